"""Credentials files, which contain a user's name and secret.

    access_key = "name"
    secret_key = "the user's secret"
    seal_key = "32 bytes in base64"      # servers only

All replicas and nameservers of a cluster share the file of the cluster's own user. Its `seal_key`
encrypts the secrets of the other users before they are written to the log.
"""

from __future__ import annotations

import base64
import binascii
import re
import secrets
from dataclasses import dataclass, field
from pathlib import Path

from dledger.config import expand_path, read_toml, render_toml
from dledger.errors import ConfigError
from dledger.runtime.private_files import is_secret, write_atomic

SEAL_KEY_BYTES = 32
NAME = re.compile(r"[A-Za-z0-9_.@-]{1,64}")
SECRET_MIN, SECRET_MAX = 8, 256


@dataclass(frozen=True, kw_only=True)
class Credentials:
    """A user's name and secret.

    Attributes:
        access_key: The user name.
        secret_key: The secret. It is never displayed, logged or sent.
        seal_key: Key with which a cluster's servers encrypt user secrets. Empty except for the
            cluster's internal user.
    """

    access_key: str
    secret_key: str = field(repr=False)
    seal_key: bytes = field(default=b"", repr=False)

    def __post_init__(self) -> None:
        check_name(self.access_key, "access_key")
        check_secret(self.secret_key)
        if self.seal_key and len(self.seal_key) != SEAL_KEY_BYTES:
            raise ConfigError("seal_key", "(hidden)", f"must be {SEAL_KEY_BYTES} bytes in base64")


def check_name(name: str, field_name: str = "user") -> None:
    """Raise ConfigError if a user name is invalid."""
    if not NAME.fullmatch(name):
        rule = "must be 1 to 64 letters, digits, '_', '.', '@' or '-'"
        raise ConfigError(field_name, name[:80], rule)


def check_secret(secret: str) -> None:
    """Raise ConfigError if a secret has an invalid length or unprintable characters."""
    if not SECRET_MIN <= len(secret) <= SECRET_MAX or not secret.isprintable():
        rule = f"must be {SECRET_MIN} to {SECRET_MAX} printable characters"
        raise ConfigError("secret_key", "(hidden)", rule)


def make_secret() -> str:
    """Return a random secret."""
    return secrets.token_urlsafe(24)


def make_credentials(access_key: str = "cluster") -> Credentials:
    """Generate the servers' shared credentials, including the key that encrypts user secrets."""
    return Credentials(
        access_key=access_key,
        secret_key=make_secret(),
        seal_key=secrets.token_bytes(SEAL_KEY_BYTES),
    )


def read_credentials(path: str | Path) -> Credentials:
    """Read a credentials file.

    Raises:
        ConfigError: The file is unreadable, is readable by other users, or has a missing or invalid
            value. The message never contains a secret.
    """
    expanded = expand_path(path)
    values = read_toml(expanded)
    if not is_secret(expanded):
        rule = f"can be read by others; run: chmod 600 {expanded}"
        raise ConfigError("credentials", str(expanded), rule)
    unknown = set(values) - {"access_key", "secret_key", "seal_key"}
    if unknown:
        raise ConfigError("credentials", str(expanded), f"has the unknown key {min(unknown)[:80]}")
    texts: dict[str, str] = {}
    for name in ("access_key", "secret_key"):
        value = values.get(name)
        if not isinstance(value, str) or not value:
            raise ConfigError("credentials", str(expanded), f"needs {name}, a non-empty string")
        texts[name] = value
    try:
        sealed_by = base64.b64decode(str(values.get("seal_key", "")), validate=True)
    except binascii.Error:
        raise ConfigError("seal_key", "(hidden)", "is not base64") from None
    return Credentials(
        access_key=texts["access_key"], secret_key=texts["secret_key"], seal_key=sealed_by
    )


def write_credentials(path: str | Path, credentials: Credentials) -> None:
    """Write a credentials file that only its owner can read.

    Raises:
        OSError: The file cannot be written.
    """
    values = {"access_key": credentials.access_key, "secret_key": credentials.secret_key}
    if credentials.seal_key:
        values["seal_key"] = base64.b64encode(credentials.seal_key).decode()
    write_atomic(expand_path(path), render_toml(values).encode())
