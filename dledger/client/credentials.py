"""Whose a client is: what it is given, else what the environment says."""

from __future__ import annotations

import os
from collections.abc import Mapping
from functools import partial

from dledger.access.credentials import Credentials, read_credentials
from dledger.errors import ConfigError
from dledger.remoting.authentication import CredentialsSource

ACCESS_KEY_VARIABLE, SECRET_KEY_VARIABLE = "DLEDGER_ACCESS_KEY", "DLEDGER_SECRET_KEY"
CREDENTIALS_VARIABLE = "DLEDGER_CREDENTIALS"


def client_credentials(
    access_key: str | None = None,
    secret_key: str | None = None,
    environ: Mapping[str, str] | None = None,
) -> CredentialsSource | None:
    """Returns whose connections are to be, for each new one; None: nobody's.

    Args:
        access_key: The user's name; by default that of `DLEDGER_ACCESS_KEY`, or of the file that
            `DLEDGER_CREDENTIALS` names, which is read again for each connection.
        secret_key: His secret; by default `DLEDGER_SECRET_KEY`, or from the same file. Both empty:
            nobody's, whatever the environment says.
        environ: The environment; the process's own by default.

    Raises:
        ConfigError: One of the two is missing, or the file cannot be used.
    """
    environ = os.environ if environ is None else environ
    if access_key == secret_key == "":
        return None
    if access_key is None and secret_key is None:
        access_key = environ.get(ACCESS_KEY_VARIABLE) or None
        secret_key = environ.get(SECRET_KEY_VARIABLE) or None
        path = environ.get(CREDENTIALS_VARIABLE)
        if access_key is None and secret_key is None and path:
            read_credentials(path)
            return partial(read_credentials, path)
    if access_key is None and secret_key is None:
        return None
    if access_key is None or secret_key is None:
        missing, given = ("access_key", "secret_key") if access_key is None else (
            "secret_key", "access_key")  # fmt: skip
        raise ConfigError(missing, None, f"is missing; {given} is given")
    credentials = Credentials(access_key=access_key, secret_key=secret_key)
    return lambda: credentials
