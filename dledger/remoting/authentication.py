"""How a connection to a server shows whose it is.

Our servers are told once: they make up a number, and the client signs it. RocketMQ's own know no
logins; there each request carries a signature.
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

# Asked for at each new connection: a file with a new secret counts from then on.
CredentialsSource = Callable[[], Credentials]

_fields = msgspec.json.Decoder(dict[str, str])


async def log_in(link: Link, credentials: Credentials, timeout_s: float) -> bool:
    """Makes a new connection its user's.

    Returns:
        False if the server knows no logins: requests have to be signed then.

    Raises:
        NotAdmittedError: The server knows no such user, or the secret is wrong.
        ConnectFailedError: It has no room.
        ConnectionLostError, RequestTimeoutError: It does not answer.
    """
    answer = await link.request(RequestCode.AUTHENTICATE, timeout_s=timeout_s)
    if answer.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
        return False
    nonce = answer.ext.get(NONCE)
    if answer.code == ResponseCode.SUCCESS and nonce:
        signature = sign_login(credentials.secret_key, nonce)
        fields = {ACCESS_KEY: credentials.access_key, SIGNATURE: signature}
        answer = await link.request(RequestCode.AUTHENTICATE, fields, timeout_s=timeout_s)
    if answer.code != ResponseCode.SUCCESS:
        is_refused = answer.code == ResponseCode.NO_PERMISSION
        kind = NotAdmittedError if is_refused else ConnectFailedError
        raise kind(f"{link.peer} does not take user {credentials.access_key}: {answer.remark}")
    return True


def signed(ext_json: bytes, body: Body, credentials: Credentials) -> bytes:
    """Returns a request's extension fields with its signature."""
    fields = _fields.decode(ext_json) if ext_json else {}
    fields[ACCESS_KEY] = credentials.access_key
    whole = body if isinstance(body, (bytes, memoryview)) else b"".join(_pieces(body))
    fields[SIGNATURE] = sign(credentials.secret_key, fields, whole)
    return msgspec.json.encode(fields)


def _pieces(body: Body) -> list[bytes | bytearray | memoryview]:
    return [body] if isinstance(body, (bytes, bytearray, memoryview)) else list(body)
