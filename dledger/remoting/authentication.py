"""Client side of authentication for remoting connections.

A dledger server authenticates a connection once: it sends a nonce, which the client signs. Apache
RocketMQ servers have no login, so each request to them carries a signature.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec

from dledger.access.credentials import Credentials
from dledger.access.signing import ACCESS_KEY, NONCE, SIGNATURE, sign, sign_login
from dledger.codes import RequestCode, ResponseCode
from dledger.errors import ConnectFailedError, NotAdmittedError

if TYPE_CHECKING:
    from dledger.remoting.connection import Body, Link

# Called for each new connection, so that a rotated secret takes effect without a restart.
CredentialsSource = Callable[[], Credentials]

_fields = msgspec.json.Decoder(dict[str, str])


async def log_in(link: Link, credentials: Credentials, timeout_s: float) -> bool:
    """Authenticate a new connection.

    Returns:
        False if the server does not support login. Each request must then be signed.

    Raises:
        NotAdmittedError: The user is unknown or the secret is wrong.
        ConnectFailedError: The server is at capacity, or has yet to apply its log.
        ConnectionLostError, RequestTimeoutError: The server did not respond.
    """
    response = await link.request(RequestCode.AUTHENTICATE, timeout_s=timeout_s)
    if response.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
        return False
    nonce = response.ext.get(NONCE)
    if response.code == ResponseCode.SUCCESS and nonce:
        signature = sign_login(credentials.secret_key, nonce)
        fields = {ACCESS_KEY: credentials.access_key, SIGNATURE: signature}
        response = await link.request(RequestCode.AUTHENTICATE, fields, timeout_s=timeout_s)
    if response.code != ResponseCode.SUCCESS:
        is_refused = response.code == ResponseCode.NO_PERMISSION
        kind = NotAdmittedError if is_refused else ConnectFailedError
        raise kind(
            f"{link.peer} refused the login of user {credentials.access_key}: {response.remark}"
        )
    return True


def signed(ext_json: bytes, body: Body, credentials: Credentials) -> bytes:
    """Return a request's extension fields with the access key and signature added."""
    fields = _fields.decode(ext_json) if ext_json else {}
    fields[ACCESS_KEY] = credentials.access_key
    whole = body if isinstance(body, (bytes, memoryview)) else b"".join(_pieces(body))
    fields[SIGNATURE] = sign(credentials.secret_key, fields, whole)
    return msgspec.json.encode(fields)


def _pieces(body: Body) -> list[bytes | bytearray | memoryview]:
    return [body] if isinstance(body, (bytes, bytearray, memoryview)) else list(body)
