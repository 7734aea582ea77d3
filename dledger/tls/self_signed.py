"""Self-signed certificate for a server that has none configured.

It is generated for the first TLS client. It serves clients that do not verify certificates, which
is the default in RocketMQ's clients, and protects only against passive eavesdropping.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path

from dledger.errors import ConfigError
from dledger.runtime.private_files import make_folder, write_atomic

logger = logging.getLogger(__name__)

FILE_NAME = "own-certificate.pem"


class SelfSignedCertificate:
    """A server's self-signed certificate for all ports, stored in its directory if it has one."""

    def __init__(self, directory: Path | None, names: Sequence[str]) -> None:
        self._path = None if directory is None else directory / FILE_NAME
        self._names = names
        self._pem: bytes | None = None
        self._lock = asyncio.Lock()

    async def context(self, make: Callable[[Path], ssl.SSLContext]) -> ssl.SSLContext:
        """Return a context with the certificate, generating it if necessary.

        The work runs in a thread, because importing `cryptography` takes longer than a heartbeat
        interval.

        Args:
            make: Creates a context from a PEM file with certificate and key.

        Raises:
            ConfigError: The certificate cannot be generated or stored.
        """
        async with self._lock:
            return await asyncio.to_thread(self._context, make)

    def _context(self, make: Callable[[Path], ssl.SSLContext]) -> ssl.SSLContext:
        if self._path is not None and self._path.exists():
            try:
                return make(self._path)
            except ConfigError as error:
                logger.warning(
                    ("cannot use the stored self-signed certificate, creating a new one: error=%s"),
                    error,
                )
        if self._pem is None:
            self._pem = self._make_pem()
        try:
            if self._path is not None:
                make_folder(self._path.parent)
                write_atomic(self._path, self._pem)
                return make(self._path)
            with tempfile.TemporaryDirectory() as directory:  # `ssl` reads files only
                path = Path(directory, FILE_NAME)
                write_atomic(path, self._pem)
                return make(path)
        except OSError as error:
            rule = f"the server's own certificate cannot be stored: {error.strerror or error}"
            raise ConfigError("tls.certificate", str(self._path), rule) from error

    def _make_pem(self) -> bytes:
        try:
            from dledger.tls.certificates import self_signed
        except ImportError as error:
            rule = "is not set, and generating one requires the package `cryptography`"
            raise ConfigError("tls.certificate", None, rule) from error
        return self_signed(self._names)
