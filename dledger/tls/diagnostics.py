"""Translation of TLS failures into messages that name the cause and the remedy.

Each message is a predicate whose subject is the peer, such as "presents an expired certificate".
"""

from __future__ import annotations

import ssl
from enum import Enum

from dledger.errors import ProtocolError


class Cause(Enum):
    """Cause of a failed handshake. The value is also the metric label."""

    PLAIN = "plain_text"
    HEADER = "no_proxy_header"
    EXPIRED = "expired"
    AUTHORITY = "unknown_authority"
    NAME = "wrong_name"
    REFUSED = "refused"
    MISSING = "no_certificate"
    TIMEOUT = "timeout"
    CLOSED = "closed"
    OTHER = "other"


# Causes that may be transient, such as a server that is stopping or overloaded.
TRANSIENT_CAUSES = frozenset({Cause.TIMEOUT, Cause.CLOSED, Cause.OTHER})
# During a migration to TLS, some servers have no TLS yet and others only a self-signed certificate.
# These causes allow a fallback to plaintext.
NO_TLS_YET = frozenset({Cause.PLAIN, Cause.CLOSED})
NO_CERTIFICATE_YET = NO_TLS_YET | {Cause.AUTHORITY}


class HandshakeError(ProtocolError):
    """The TLS handshake failed. No application data was processed."""

    definite = True

    def __init__(self, cause: Cause, text: str) -> None:
        super().__init__(text)
        self.cause = cause


# OpenSSL's certificate verification codes (X509_V_ERR_…).
_NOT_YET, _EXPIRED = 9, 10
_UNKNOWN = frozenset({2, 18, 19, 20, 21, 24})
_WRONG_PURPOSE = 26
_WRONG_NAME = frozenset({62, 64})

_NO_TLS = "speaks plain text on this port: disable TLS here, or enable it there (tls.mode)"

# OpenSSL's reasons for non-TLS input. Which one it reports depends on the first bytes.
_NO_TLS_REASONS = frozenset(
    {
        "WRONG_VERSION_NUMBER",
        "HTTP_REQUEST",
        "HTTPS_PROXY_REQUEST",
        "PACKET_LENGTH_TOO_LONG",
        "UNKNOWN_PROTOCOL",
        "RECORD_LAYER_FAILURE",
        "BAD_RECORD_TYPE",
    }
)

# TLS alerts received from the peer.
_ALERTS = {
    "UNKNOWN_CA": (Cause.AUTHORITY, "does not trust the CA of our certificate"),
    "CERTIFICATE_EXPIRED": (Cause.EXPIRED, "says that our certificate has expired: renew it"),
    "CERTIFICATE_REQUIRED": (
        Cause.MISSING,
        "requires a client certificate: set certificate or DLEDGER_TLS_CERTIFICATE",
    ),
    "BAD_CERTIFICATE": (Cause.REFUSED, "refuses our certificate"),
    "CERTIFICATE_UNKNOWN": (Cause.REFUSED, "refuses our certificate"),
    "UNSUPPORTED_CERTIFICATE": (Cause.REFUSED, "refuses our certificate for this purpose"),
    "PROTOCOL_VERSION": (Cause.OTHER, "uses an unsupported TLS version: expected 1.2 or 1.3"),
    "HANDSHAKE_FAILURE": (
        Cause.OTHER,
        ("shares no cipher with us, or requires a client certificate"),
    ),
}


def explain(error: BaseException | None, host: str | None = None) -> HandshakeError:
    """Convert an `ssl` exception to a `HandshakeError` that describes the peer.

    Args:
        error: The exception, or None if the connection closed during the handshake.
        host: The host that was dialed, or None on the server side.
    """
    if isinstance(error, HandshakeError):
        return error
    if isinstance(error, ssl.SSLCertVerificationError):
        return _certificate(error, host)
    if isinstance(error, ssl.SSLError):
        reason = (error.reason or "").upper()
        if reason in _NO_TLS_REASONS:
            return HandshakeError(Cause.PLAIN, _NO_TLS)
        if reason == "PEER_DID_NOT_RETURN_A_CERTIFICATE":
            return HandshakeError(
                Cause.MISSING, ("presents no certificate, which this port requires")
            )
        for name, (cause, text) in _ALERTS.items():
            if "ALERT" in reason and reason.endswith(name):
                return HandshakeError(cause, text)
        return HandshakeError(Cause.OTHER, f"TLS failed: {reason.lower().replace('_', ' ')}")
    if error is None or isinstance(error, ConnectionError):
        # `host` is None on the server side.
        why = "it does not trust our certificate" if host is None else "it speaks plain text only"
        text = f"closed the connection in the middle of the TLS handshake: perhaps {why}"
        return HandshakeError(Cause.CLOSED, text)
    return HandshakeError(Cause.OTHER, f"TLS failed: {error}")


def _certificate(error: ssl.SSLCertVerificationError, host: str | None) -> HandshakeError:
    code, detail = error.verify_code, error.verify_message
    if code == _EXPIRED:
        return HandshakeError(Cause.EXPIRED, "presents a certificate that has expired: renew it")
    if code == _NOT_YET:
        text = "presents a certificate that is not valid yet: compare the clocks"
        return HandshakeError(Cause.EXPIRED, text)
    if code in _WRONG_NAME:
        text = (
            f"presents a certificate that is not valid for {host}: issue one that "
            "includes this name"
        )
        return HandshakeError(Cause.NAME, text)
    if code in _UNKNOWN:
        text = (
            "presents a certificate from an untrusted CA: set ca or DLEDGER_TLS_CA to the right CA"
        )
        return HandshakeError(Cause.AUTHORITY, text)
    if code == _WRONG_PURPOSE:
        text = "presents a certificate for another purpose: servers need one that names their hosts"
        return HandshakeError(Cause.NAME, text)
    return HandshakeError(Cause.OTHER, f"presents a certificate that is not valid: {detail}")
