"""A test CA and certificate files signed by it."""

from __future__ import annotations

from pathlib import Path

from dledger.tls.certificates import Issued, make_ca, make_certificate
from dledger.tls.config import TlsConfig, TlsSection

EXPIRED_DAYS = -0.001  # validity starts five minutes in the past


class Certificates:
    """The CA and certificates of one cluster, stored in one directory."""

    def __init__(self, directory: Path, name: str = "cluster") -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.directory = directory
        self.authority = make_ca(name)
        self.ca = directory / "ca.pem"
        self.ca.write_bytes(self.authority.certificate)

    def issue(self, *hosts: str, days: float = 60) -> Issued:
        return make_certificate(self.authority, "test", hosts, days=days)

    def file(self, name: str = "server", *hosts: str, days: float = 60) -> Path:
        """Write a certificate and its key to one file. The hosts default to loopback."""
        path = self.directory / f"{name}.pem"
        path.write_bytes(self.issue(*(hosts or ("127.0.0.1", "localhost")), days=days).pem)
        return path

    def section(self, certificate: Path | None = None, **settings: object) -> TlsSection:
        """Return the TLS settings for a server."""
        given = {"certificate": certificate or self.file(), "ca": self.ca, **settings}
        return TlsSection(**given)  # type: ignore[arg-type]

    @property
    def client(self) -> TlsConfig:
        """TLS settings for a client that trusts the CA."""
        return TlsConfig(ca=self.ca)
