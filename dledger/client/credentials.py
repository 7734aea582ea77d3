"""Resolution of a client's credentials from its arguments or the environment."""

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
    """Return a function that supplies credentials for each connection, or None if anonymous.

    If neither key is given, use `DLEDGER_ACCESS_KEY` and `DLEDGER_SECRET_KEY`. If these are unset,
    use the file named by `DLEDGER_CREDENTIALS`, which is read again for each connection. Two empty
    strings select anonymous access regardless of the environment.

    Args:
        access_key: The user's name.
        secret_key: The user's secret.
        environ: The environment. Defaults to `os.environ`.

    Raises:
        ConfigError: Only one of the keys is set, or the file is unreadable or invalid.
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
        raise ConfigError(missing, None, f"is missing; it is required when {given} is given")
    credentials = Credentials(access_key=access_key, secret_key=secret_key)
    return lambda: credentials
