"""Warnings about certificates that are about to expire."""

from __future__ import annotations

import logging
import ssl
import time
from collections.abc import Mapping
from functools import lru_cache
from pathlib import Path

from dledger.errors import ConfigError
from dledger.tls.config import TlsSection
from dledger.tls.contexts import server_context

logger = logging.getLogger(__name__)

WARNING_DAYS = 21
_CHECK_INTERVAL_S = 12 * 3600.0
_DAY_S = 24 * 3600.0
_HAS_EXPIRED = 10  # OpenSSL's X509_V_ERR_CERT_HAS_EXPIRED


class ExpiryWatch:
    """Expiry check of a server's certificate and CAs, run at most twice a day."""

    def __init__(self, tls: TlsSection) -> None:
        self._tls = tls
        self._next_s = 0.0

    def check(self) -> None:
        """Log a warning for each file that expires soon. Do nothing if checked recently."""
        if self._tls.certificate is None and self._tls.ca is None:
            return
        if self._tls.mode == self._tls.raft_mode == "disabled":
            return
        now = time.monotonic()
        if now < self._next_s:
            return
        self._next_s = now + _CHECK_INTERVAL_S
        for path, end_s in _ends_of(self._tls).items():
            days = (end_s - time.time()) / _DAY_S
            if days < WARNING_DAYS:
                date = time.strftime("%Y-%m-%d", time.gmtime(end_s))
                logger.warning(
                    (
                        "%s %s: connections fail after expiry. Replace it (`dledger cert "
                        "create --dir` with the folder of its CA); no restart is needed"
                    ),
                    path,
                    "has expired" if days <= 0 else f"expires in {days:.0f} days, on {date}",
                )


def days_left(tls: TlsSection) -> int | None:
    """Return the days until the first certificate expires, or None if none is configured.

    Return 0 if a file is unusable, for example a renewed file that the server's user cannot read.
    The server then keeps using the old certificate, but would fail to restart.
    """
    ends = _ends_of(tls).values()
    if not ends:
        return None if tls.certificate is None and tls.ca is None else 0
    return max(0, int((min(ends) - time.time()) / _DAY_S))


def _ends_of(tls: TlsSection) -> Mapping[Path, float]:
    """Return the expiry time of each file, or an empty mapping if any file is unusable."""
    files = [file for file in (tls.certificate, tls.key, tls.ca) if file is not None]
    try:
        return _read_ends(tls, tuple(file.stat().st_mtime_ns for file in files))
    except (ConfigError, OSError) as error:  # reported by the code that loads the file
        logger.debug("cannot check when certificates expire: error=%s", error)
        return {}


@lru_cache(maxsize=8)
def _read_ends(tls: TlsSection, _written_ns: tuple[int, ...]) -> Mapping[Path, float]:
    """Read the expiry times. Cached by modification time, since this takes milliseconds."""
    ends: dict[Path, float] = {}
    if tls.certificate is not None:
        ends[tls.certificate] = certificate_expiry(tls.certificate, tls.key)
    if tls.ca is not None:
        ends[tls.ca] = ca_expiry(tls.ca)
        if tls.certificate is not None and ends[tls.certificate]:
            # The file may also have the successor of the CA that has signed the certificate.
            ends[tls.ca] = min([ends[tls.ca], *_chain_ends(tls.certificate, tls.key, tls.ca)[1:]])
    return ends


def certificate_expiry(certificate: Path, key: Path | None = None) -> float:
    """Return the expiry of a server certificate as a Unix time, or 0 if it has expired.

    An intermediate CA in the same file can bring that time forward.

    Raises:
        ConfigError: The file cannot be loaded.
        OSError: The certificate is unusable.
    """
    return min(_chain_ends(certificate, key, None), default=0.0)


def _chain_ends(certificate: Path, key: Path | None, ca: Path | None) -> list[float]:
    """Return the expiry of a certificate and then of its CAs, or nothing if `ca` rejects it.

    `ssl` exposes only a peer's certificate, so this performs a handshake in memory. Importing
    `cryptography` instead would take 12 MB and longer than a heartbeat interval.
    """
    trusting = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    trusting.check_hostname = False
    if ca is None:
        trusting.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # trust it without its CA
    serving = server_context(certificate, key)
    trusting.load_verify_locations(ca or certificate)
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = trusting.wrap_bio(back, there)
    server = serving.wrap_bio(there, back, server_side=True)
    try:
        for end in (client, server, client):
            try:
                end.do_handshake()
            except ssl.SSLWantReadError:
                continue
    except ssl.SSLCertVerificationError as error:
        return [0.0, 0.0] if error.verify_code == _HAS_EXPIRED else []
    chain = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    chain.load_verify_locations(cadata=b"".join(client.get_verified_chain()))
    return [*map(_end_of, [client.getpeercert(), *chain.get_ca_certs()])]


def ca_expiry(ca: Path) -> float:
    """Return the latest expiry of the CA certificates in a file, as a Unix time.

    Raises:
        OSError: The file cannot be used.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(ca)
    return max(map(_end_of, context.get_ca_certs()), default=0.0)


def _end_of(certificate: object) -> float:
    ends = certificate.get("notAfter") if isinstance(certificate, dict) else None
    return ssl.cert_time_to_seconds(ends) if isinstance(ends, str) else 0.0
