"""The users of a broker group as it tells them to the cluster's other servers.

Their secrets stay sealed: only who has the cluster's own credentials can use them.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from dledger.access.policies import Rule
from dledger.errors import MalformedBodyError


class SharedUser(msgspec.Struct, frozen=True, array_like=True):
    """One user who may log in.

    Attributes:
        name: His name.
        secrets: Those that count, sealed, with their ends in ms (0: never).
        is_super: Whether he may do everything.
        rules: What he may do otherwise.
    """

    name: str
    secrets: tuple[tuple[bytes, int], ...]
    is_super: bool = False
    rules: tuple[Rule, ...] = ()


_decoder = msgspec.msgpack.Decoder(tuple[SharedUser, ...])


def encode_users(users: Iterable[SharedUser]) -> bytes:
    """Returns the body of a PUT_USERS: msgpack."""
    return msgspec.msgpack.encode(tuple(users))


def decode_users(data: bytes | memoryview) -> tuple[SharedUser, ...]:
    """Returns the users in a PUT_USERS.

    Raises:
        MalformedBodyError: It is none.
    """
    try:
        return _decoder.decode(data)
    except msgspec.DecodeError as error:
        raise MalformedBodyError(f"these are no users: {error}") from error
