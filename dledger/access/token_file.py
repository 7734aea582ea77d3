"""Bearer token authentication for clients that cannot sign or log in, such as Prometheus."""

from __future__ import annotations

import hmac
import logging
from pathlib import Path
from typing import Final

from dledger.errors import ConfigError
from dledger.runtime.private_files import is_secret
from dledger.runtime.text_files import decode_text

TOKEN_MIN: Final = 8
_FILE_BYTES_MAX: Final = 4096

logger = logging.getLogger(__name__)


class TokenFile:
    """A bearer token that is reloaded when its file changes."""

    def __init__(self, path: Path) -> None:
        """Read the token.

        Raises:
            ConfigError: The file is unreadable, is readable by other users, or has no valid token.
        """
        self._path = path
        self._seen = (0, 0, 0)
        self._token = self._read()

    def accepts(self, authorization: str) -> bool:
        """Return whether an Authorization header, `Bearer TOKEN`, carries the token."""
        kind, _, shown = authorization.strip().partition(" ")
        self._renew()
        return kind.lower() == "bearer" and hmac.compare_digest(
            shown.strip().encode("utf-8", "replace"), self._token
        )

    def _renew(self) -> None:
        """Reload the file if it has changed. Keep the old token if the file is unusable."""
        try:
            if self._stamp() != self._seen:
                self._token = self._read()
        except (OSError, ConfigError) as error:
            logger.warning(
                "cannot reload the token file, the old token stays valid: error=%s", error
            )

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
                token = decode_text(file.read(_FILE_BYTES_MAX)).strip().encode()
        except OSError as error:
            raise ConfigError(name, value, f"cannot be read: {error.strerror}") from error
        except ValueError as error:
            raise ConfigError(name, value, str(error)) from error
        if len(token) < TOKEN_MIN:
            raise ConfigError(name, value, f"must hold a token of at least {TOKEN_MIN} characters")
        return token
