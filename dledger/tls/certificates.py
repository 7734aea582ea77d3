"""Generation of CA, server, client and self-signed certificates.

Keys use the P-256 curve. Every client of the last ten years supports it, signing takes a tenth of
RSA's time, and key generation is instant.
"""

from __future__ import annotations

import datetime
import re
import socket
from collections.abc import Sequence
from dataclasses import dataclass

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from dledger.errors import ConfigError
from dledger.net.addresses import numeric_address

CA_DAYS = 3650
CERTIFICATE_DAYS = 825
_CLOCKS_DIFFER = datetime.timedelta(minutes=5)
_DNS_NAME = re.compile(r"(\*\.)?([A-Za-z0-9_]([A-Za-z0-9_-]*[A-Za-z0-9_])?\.?)+")


@dataclass(frozen=True, kw_only=True)
class Issued:
    """A certificate and its key, both in PEM."""

    certificate: bytes
    key: bytes

    @property
    def pem(self) -> bytes:
        """Certificate and key together, so that replacing one file updates both atomically."""
        return self.certificate + self.key


def make_ca(name: str, *, days: float = CA_DAYS) -> Issued:
    """Create the CA of a cluster."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = _subject(name)
    builder = _builder(subject, subject, key.public_key(), key.public_key(), days)
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
    builder = builder.add_extension(_usage(signs_others=True), critical=True)
    return _issue(builder, key, key)


def make_certificate(
    authority: Issued | None,
    name: str,
    hosts: Sequence[str] = (),
    *,
    days: float = CERTIFICATE_DAYS,
) -> Issued:
    """Create a server or client certificate.

    Args:
        authority: The signing CA, or None for a self-signed certificate.
        name: Common name of the subject.
        hosts: The server's host names and addresses. Without any, the certificate is valid only for
            client authentication.
        days: Validity period.

    Raises:
        ConfigError: A host is neither a DNS name nor an IP address, or `authority` is invalid.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    subject, issuer, signer = _subject(name), _subject(name), key
    if authority is not None:
        issuer, signer = _signer(authority)
    builder = _builder(subject, issuer, key.public_key(), signer.public_key(), days)
    builder = builder.add_extension(
        x509.BasicConstraints(ca=False, path_length=None), critical=True
    )
    builder = builder.add_extension(_usage(signs_others=False), critical=True)
    purposes = [ExtendedKeyUsageOID.CLIENT_AUTH]
    if hosts:
        purposes.append(ExtendedKeyUsageOID.SERVER_AUTH)  # replicas dial each other, too
        names = x509.SubjectAlternativeName([_general_name(host) for host in dict.fromkeys(hosts)])
        builder = builder.add_extension(names, critical=False)
    builder = builder.add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
    return _issue(builder, key, signer)


def self_signed(names: Sequence[str]) -> bytes:
    """Return a self-signed certificate and key in PEM, for `names` and this machine's names."""
    own = socket.gethostname()
    usable = [name for name in (*names, own) if _DNS_NAME.fullmatch(name) or numeric_address(name)]
    hosts = ["localhost", "127.0.0.1", "::1", *usable]
    return make_certificate(None, "dledger", hosts, days=CA_DAYS).pem


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePublicKey,
    signed_by: ec.EllipticCurvePublicKey,
    days: float,
) -> x509.CertificateBuilder:
    now = datetime.datetime.now(datetime.UTC)
    identifier = x509.AuthorityKeyIdentifier.from_issuer_public_key(signed_by)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _CLOCKS_DIFFER)
        .not_valid_after(now + datetime.timedelta(days=days))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
        .add_extension(identifier, critical=False)
    )


def _issue(
    builder: x509.CertificateBuilder,
    key: ec.EllipticCurvePrivateKey,
    signer: ec.EllipticCurvePrivateKey,
) -> Issued:
    certificate = builder.sign(signer, hashes.SHA256())
    return Issued(
        certificate=certificate.public_bytes(serialization.Encoding.PEM),
        key=key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        ),
    )


def _signer(authority: Issued) -> tuple[x509.Name, ec.EllipticCurvePrivateKey]:
    try:
        certificate = x509.load_pem_x509_certificate(authority.certificate)
        key = serialization.load_pem_private_key(authority.key, None)
    except (ValueError, TypeError) as error:
        raise ConfigError("CA", None, f"cannot be read: {error}") from error
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        rule = "must have an elliptic-curve key, as created by `dledger cert create`"
        raise ConfigError("CA", None, rule)
    if key.public_key() != certificate.public_key():
        raise ConfigError("CA", None, "has a key that does not belong to its certificate")
    return certificate.subject, key


def _subject(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name[:64])])


def _usage(*, signs_others: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_others,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs_others,
        crl_sign=signs_others,
        encipher_only=False,
        decipher_only=False,
    )


def _general_name(host: str) -> x509.GeneralName:
    address = numeric_address(host)
    if address is not None:
        return x509.IPAddress(address)
    if not _DNS_NAME.fullmatch(host):
        raise ConfigError("host", host, "must be an ASCII host name or an IP address")
    return x509.DNSName(host)
