"""A token in a file: by it somebody gets in who can neither sign nor log in, as Prometheus."""

from __future__ import annotations

import hmac
import logging
from pathlib import Path
from typing import Final

from dledger.errors import ConfigError
from dledger.runtime.private_files import is_secret

TOKEN_MIN: Final = 8
_FILE_BYTES_MAX: Final = 4096

logger = logging.getLogger(__name__)


class TokenFile:
    """The token that a file holds now: it can be exchanged while the server runs."""

    def __init__(self, path: Path) -> None:
        """Reads it.

        Raises:
            ConfigError: The file cannot be read, others than its owner can read it, or it holds no
                token.
        """
        self._path = path
        self._seen = (0, 0, 0)
        self._token = self._read()

    def is_shown(self, authorization: str) -> bool:
        """Whether the header of a request, `Bearer TOKEN`, has the token."""
        kind, _, shown = authorization.strip().partition(" ")
        self._renew()
        return kind.lower() == "bearer" and hmac.compare_digest(
            shown.strip().encode("utf-8", "replace"), self._token
        )

    def _renew(self) -> None:
        """Reads the file again if it has changed; one that is of no use changes nothing."""
        try:
            if self._stamp() != self._seen:
                self._token = self._read()
        except (OSError, ConfigError) as error:
            logger.warning("the token file cannot be used, the old token stays valid: %s", error)

    def _stamp(self) -> tuple[int, int, int]:
        status = self._path.stat()
        return status.st_mtime_ns, status.st_ino, status.st_size

    def _read(self) -> bytes:
        name, value = "metrics_token_file", str(self._path)
        try:
            self._seen = self._stamp()
            if not is_secret(self._path):
                rule = f"can be read by others; run: chmod 600 {self._path}"
                raise ConfigError(name, value, rule)
            with self._path.open("rb") as file:
                token = file.read(_FILE_BYTES_MAX).strip()
        except OSError as error:
            raise ConfigError(name, value, f"cannot be read: {error.strerror}") from error
        if len(token) < TOKEN_MIN:
            raise ConfigError(name, value, f"must hold a token of at least {TOKEN_MIN} characters")
        return token
