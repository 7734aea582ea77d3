"""HMAC signatures for requests and logins.

RocketMQ's clients sign each request: the values of all extension fields except the signature,
sorted by name, followed by the body. dledger's clients sign a server nonce once per connection.
Neither scheme encrypts anything; only TLS protects against eavesdropping and tampering.
"""

from __future__ import annotations

import base64
import hmac
from collections.abc import Collection, Mapping
from functools import lru_cache

ACCESS_KEY, SIGNATURE, NONCE = "AccessKey", "Signature", "nonce"
# 4.x clients up to this version add _UNIQUE_KEY_QUERY after signing.
_WITHOUT_UNIQUE_KEY_QUERY = 399
_ADDED_AFTER_SIGNING = ("__ZONE_NAME", "__ZONE_MODE")
_LOGIN = b"dledger login "


def sign(secret: str, fields: Mapping[str, str], body: bytes | memoryview = b"") -> str:
    """Return a request's signature, computed as RocketMQ's clients do."""
    return base64.b64encode(_digest(secret, fields, body)).decode()


def is_signed(
    secret: str, fields: Mapping[str, str], body: bytes | memoryview, *, version: int = 0
) -> bool:
    """Return whether a request has a valid signature.

    Args:
        secret: Secret of the user named in the request.
        fields: Extension fields as received.
        body: Body as received.
        version: Protocol version declared by the sender.
    """
    given = fields.get(SIGNATURE, "").encode()
    if 0 < version <= _WITHOUT_UNIQUE_KEY_QUERY:
        fields = _without(fields, ("_UNIQUE_KEY_QUERY",))
    if hmac.compare_digest(given, sign(secret, fields, body).encode()):
        return True
    if not any(name in fields for name in _ADDED_AFTER_SIGNING):
        return False
    signed = _without(fields, _ADDED_AFTER_SIGNING)
    return hmac.compare_digest(given, sign(secret, signed, body).encode())


def sign_login(secret: str, nonce: str) -> str:
    """Return the login signature for a server's nonce."""
    digest = hmac.digest(secret.encode(), _LOGIN + nonce.encode(), "sha256")
    return base64.b64encode(digest).decode()


def verify_login(secret: str, nonce: str, signature: str) -> bool:
    """Return whether a login signature is valid for a nonce."""
    return hmac.compare_digest(sign_login(secret, nonce).encode(), signature.encode())


def is_signed_date(secret: str, date: str, signature: str) -> bool:
    """Verify a gRPC call's signature: the HMAC of its date, in hexadecimal of either case."""
    digest = hmac.digest(secret.encode(), date.encode(), "sha1").hex()
    return hmac.compare_digest(digest.encode(), signature.lower().encode())


def _without(fields: Mapping[str, str], names: Collection[str]) -> Mapping[str, str]:
    return {name: value for name, value in fields.items() if name not in names}


@lru_cache(maxsize=1024)
def _keyed(secret: str) -> hmac.HMAC:
    """Return a cached HMAC object initialized with `secret`. Callers must copy it.

    Initializing the object costs as much as the rest of a signature.
    """
    return hmac.new(secret.encode(), digestmod="sha1")


def _digest(secret: str, fields: Mapping[str, str], body: bytes | memoryview) -> bytes:
    made = _keyed(secret).copy()
    texts = [fields[name] for name in sorted(fields) if name != SIGNATURE]
    made.update("".join(texts).encode("utf-8", "surrogatepass"))
    made.update(body)
    return made.digest()
