"""Why TLS did not come about, in words that name the cause and what to do."""

from __future__ import annotations

import ssl
from enum import Enum

from dledger.errors import ProtocolError


class Cause(Enum):
    """What kept two ends from each other; also the label in metrics."""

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


# These may be over soon: a server that is about to stop, a machine without time.
PASSING = frozenset({Cause.TIMEOUT, Cause.CLOSED, Cause.OTHER})
# While a cluster moves to TLS some servers know none yet, and some have a certificate that they
# have made themselves: plain text is what is left.
NO_TLS_YET = frozenset({Cause.PLAIN, Cause.CLOSED})
NO_CERTIFICATE_YET = NO_TLS_YET | {Cause.AUTHORITY}


class HandshakeError(ProtocolError):
    """TLS could not be agreed on. Nothing else was sent."""

    definite = True

    def __init__(self, cause: Cause, text: str) -> None:
        super().__init__(text)
        self.cause = cause


# OpenSSL's numbers for what is wrong with a certificate (X509_V_ERR_…).
_NOT_YET, _EXPIRED = 9, 10
_UNKNOWN = frozenset({2, 18, 19, 20, 21, 24})
_WRONG_PURPOSE = 26
_WRONG_NAME = frozenset({62, 64})

_NO_TLS = "speaks plain text here, no TLS: leave TLS out, or switch it on there (tls.mode)"

# What OpenSSL calls an answer that is no TLS; which one depends on the first bytes.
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

# Alerts of the other end: what it has against us.
_ALERTS = {
    "UNKNOWN_CA": (Cause.AUTHORITY, "does not trust the authority of our certificate"),
    "CERTIFICATE_EXPIRED": (Cause.EXPIRED, "says that our certificate has expired: renew it"),
    "CERTIFICATE_REQUIRED": (
        Cause.MISSING,
        "wants a certificate of ours: name one (certificate, DLEDGER_TLS_CERTIFICATE)",
    ),
    "BAD_CERTIFICATE": (Cause.REFUSED, "does not take our certificate"),
    "CERTIFICATE_UNKNOWN": (Cause.REFUSED, "does not take our certificate"),
    "UNSUPPORTED_CERTIFICATE": (Cause.REFUSED, "does not take our certificate for this purpose"),
    "PROTOCOL_VERSION": (Cause.OTHER, "speaks another version of TLS; 1.2 and 1.3 are taken"),
    "HANDSHAKE_FAILURE": (Cause.OTHER, "shares no cipher with us, or wants a certificate of ours"),
}


def explain(error: BaseException | None, host: str | None = None) -> HandshakeError:
    """Returns the failure behind an exception of `ssl`, said of the other end.

    Args:
        error: What was raised; None: the connection ended before its time.
        host: The name under which it was dialled; None if it was the one to dial.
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
            return HandshakeError(Cause.MISSING, "shows no certificate, which this port requires")
        for name, (cause, text) in _ALERTS.items():
            if "ALERT" in reason and reason.endswith(name):
                return HandshakeError(cause, text)
        return HandshakeError(Cause.OTHER, f"TLS failed: {reason.lower().replace('_', ' ')}")
    if error is None or isinstance(error, ConnectionError):
        # Where we were dialled there is no name.
        why = "it does not trust our certificate" if host is None else "it speaks plain text only"
        text = f"closed the connection in the middle of the TLS handshake: perhaps {why}"
        return HandshakeError(Cause.CLOSED, text)
    return HandshakeError(Cause.OTHER, f"TLS failed: {error}")


def _certificate(error: ssl.SSLCertVerificationError, host: str | None) -> HandshakeError:
    code, detail = error.verify_code, error.verify_message
    if code == _EXPIRED:
        return HandshakeError(Cause.EXPIRED, "shows a certificate that has expired: renew it")
    if code == _NOT_YET:
        text = "shows a certificate that is not valid yet: compare the clocks"
        return HandshakeError(Cause.EXPIRED, text)
    if code in _WRONG_NAME:
        text = f"shows a certificate for other names than {host}: make one for that name too"
        return HandshakeError(Cause.NAME, text)
    if code in _UNKNOWN:
        text = (
            "shows a certificate of an authority that is not trusted here: "
            "name the right one (ca, DLEDGER_TLS_CA)"
        )
        return HandshakeError(Cause.AUTHORITY, text)
    if code == _WRONG_PURPOSE:
        text = "shows a certificate for another purpose: servers need one that names their hosts"
        return HandshakeError(Cause.NAME, text)
    return HandshakeError(Cause.OTHER, f"shows a certificate that is not valid: {detail}")
