"""Body of PUT_USERS, with which a broker group shares its users with other servers.

Secrets stay encrypted, so only holders of the cluster's own credentials can use them.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from dledger.access.policies import Rule
from dledger.errors import MalformedBodyError


class SharedUser(msgspec.Struct, frozen=True, array_like=True):
    """A user who may log in.

    Attributes:
        name: The user name.
        secrets: Valid secrets, encrypted, each with its expiry time in ms (0 for never).
        is_super: Whether the user has all permissions.
        rules: ACL rules of a user who is not a superuser.
    """

    name: str
    secrets: tuple[tuple[bytes, int], ...]
    is_super: bool = False
    rules: tuple[Rule, ...] = ()


_decoder = msgspec.msgpack.Decoder(tuple[SharedUser, ...])


def encode_users(users: Iterable[SharedUser]) -> bytes:
    """Encode the body of PUT_USERS as MessagePack."""
    return msgspec.msgpack.encode(tuple(users))


def decode_users(data: bytes | memoryview) -> tuple[SharedUser, ...]:
    """Decode the body of PUT_USERS.

    Raises:
        MalformedBodyError: The body is malformed.
    """
    try:
        return _decoder.decode(data)
    except msgspec.DecodeError as error:
        raise MalformedBodyError(f"malformed user list: {error}") from error
