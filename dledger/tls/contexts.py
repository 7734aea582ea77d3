"""Creation of `ssl` contexts from files, and reloading when the files change."""

from __future__ import annotations

import logging
import os
import ssl
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Literal

from dledger.errors import ConfigError
from dledger.runtime.text_files import WIDE_RULE, is_wide
from dledger.tls.config import TlsConfig

logger = logging.getLogger(__name__)

ClientCertificates = Literal["none", "optional", "required"]

_WANTED = {
    "none": ssl.CERT_NONE,
    "optional": ssl.CERT_OPTIONAL,
    "required": ssl.CERT_REQUIRED,
}


def server_context(
    certificate: Path,
    key: Path | None = None,
    *,
    ca: Path | None = None,
    client_certificates: ClientCertificates = "none",
    protocols: Sequence[str] = (),
) -> ssl.SSLContext:
    """Create the context of a server port.

    Args:
        certificate, key, ca, client_certificates: As in `TlsSection`.
        protocols: ALPN protocols to offer, such as `h2`.

    Raises:
        ConfigError: A file cannot be used.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    _harden(context)
    context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_CIPHER_SERVER_PREFERENCE
    _load_certificate(context, certificate, key)
    if ca is not None and client_certificates != "none":
        _load_ca(context, ca)
        context.verify_mode = _WANTED[client_certificates]
    if protocols:
        context.set_alpn_protocols(list(protocols))
    return context


def client_context(tls: TlsConfig, protocols: Sequence[str] = ()) -> ssl.SSLContext:
    """Create the context for outgoing connections.

    Raises:
        ConfigError: A file cannot be used.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    _harden(context)
    if not tls.verify:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    elif tls.ca is None:
        context.load_default_certs(ssl.Purpose.SERVER_AUTH)
    else:
        _load_ca(context, Path(tls.ca))
    if tls.certificate is not None:
        _load_certificate(context, Path(tls.certificate), Path(tls.key) if tls.key else None)
    if protocols:
        context.set_alpn_protocols(list(protocols))
    return context


class ReloadingContext:
    """An `ssl` context that is rebuilt when its files change.

    The files are checked at each handshake, which takes a few microseconds. While the new files are
    unusable, for example half written, the old context stays in use and one warning is logged.
    """

    def __init__(
        self, make: Callable[[], ssl.SSLContext], files: Sequence[str | Path | None]
    ) -> None:
        """Create the initial context.

        Raises:
            ConfigError: A file cannot be used.
        """
        self._make = make
        self._files = [Path(file) for file in files if file is not None]
        self._seen = self._stat_files()
        self._context = make()
        self._is_failing = False

    def context(self) -> ssl.SSLContext:
        """Return the most recent valid context."""
        seen = self._stat_files()
        if seen != self._seen or self._is_failing:
            try:
                self._context = self._make()
            except ConfigError as error:
                if not self._is_failing:
                    logger.warning(
                        "cannot use the new certificates, keeping the old ones: error=%s", error
                    )
                self._is_failing = True
            else:
                logger.info("certificates renewed: files=%s", ", ".join(map(str, self._files)))
                self._is_failing = False
            self._seen = seen
        return self._context

    def _stat_files(self) -> list[tuple[int, int, int] | None]:
        """Return the inode, size and modification time of each file."""
        found: list[tuple[int, int, int] | None] = []
        for file in self._files:
            try:
                status = os.stat(file)
            except OSError:
                found.append(None)
            else:
                found.append((status.st_ino, status.st_size, status.st_mtime_ns))
        return found


def _harden(context: ssl.SSLContext) -> None:
    """Disable the legacy protocol versions and ciphers that Python's defaults allow."""
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    # For TLS 1.2, allow only forward-secret AEAD ciphers.
    context.set_ciphers("ECDHE+AESGCM:ECDHE+CHACHA20")


def _load_certificate(context: ssl.SSLContext, certificate: Path, key: Path | None) -> None:
    try:
        context.load_cert_chain(certificate, key, password=_no_password)
    except _EncryptedKeyError:
        rule = "is protected by a password: store it without (`openssl pkey -in … -out …`)"
        raise ConfigError("tls.key", str(key or certificate), rule) from None
    except ssl.SSLError as error:
        if error.reason == "KEY_VALUES_MISMATCH":
            rule = f"does not belong to the certificate {certificate}"
            raise ConfigError("tls.key", str(key or certificate), rule) from error
        rule = "must contain a certificate and its key in PEM, unless the key is set separately"
        for name, path in (("tls.certificate", certificate), ("tls.key", key)):
            if path is not None and is_wide(path):
                raise ConfigError(name, str(path), WIDE_RULE) from error
        raise ConfigError("tls.certificate", str(certificate), rule) from error
    except OSError as error:
        missing = next((p for p in (certificate, key) if p and not os.access(p, os.R_OK)), None)
        raise _unreadable("tls.certificate", missing or certificate, error) from error


def _load_ca(context: ssl.SSLContext, ca: Path) -> None:
    try:
        context.load_verify_locations(ca)
    except ssl.SSLError as error:
        rule = WIDE_RULE if is_wide(ca) else "must contain CA certificates in PEM"
        raise ConfigError("tls.ca", str(ca), rule) from error
    except OSError as error:
        raise _unreadable("tls.ca", ca, error) from error
    if not context.cert_store_stats()["x509_ca"] and not _trusts_itself(ca):
        rule = "is a server's certificate: use its CA's certificate (ca.pem from `dledger cert`)"
        raise ConfigError("tls.ca", str(ca), rule)


def _trusts_itself(file: Path) -> bool:
    """Return whether a file has a self-signed certificate, which can be trusted directly."""
    try:
        from dledger.tls.pem import read_certificates
    except ImportError:  # cannot check without `cryptography`
        return True
    return any(each.issuer == each.name for each in read_certificates(file))


class _EncryptedKeyError(Exception):
    pass


def _no_password() -> str:
    """Prevent OpenSSL from prompting for a password on the terminal."""
    raise _EncryptedKeyError


def _unreadable(field: str, path: Path, error: OSError) -> ConfigError:
    return ConfigError(field, str(path), f"cannot be read: {error.strerror or error}")
