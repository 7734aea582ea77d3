"""The stored form of users and their access rules.

Rows in `access`: "u" + name -> msgpack `User`; "r" + name -> msgpack list of `Rule`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from dledger.access.policies import Rule
from store.state.feature_tables import ACCESS, RowReader

USERS_MAX: Final = 10_000
USER_PREFIX, RULES_PREFIX = b"u", b"r"


class Secret(msgspec.Struct, frozen=True, array_like=True):
    """An encrypted secret and its expiry time (0: never)."""

    sealed: bytes
    valid_until_ms: int = 0


class User(msgspec.Struct, frozen=True, array_like=True):
    """A user of the cluster.

    Attributes:
        secrets: The secrets, newest first. Older ones stay valid for a grace period.
        is_super: Whether the user has every permission.
        is_enabled: Whether the user can authenticate.
    """

    secrets: tuple[Secret, ...]
    is_super: bool = False
    is_enabled: bool = True


encode = msgspec.msgpack.Encoder().encode
decode_user = msgspec.msgpack.Decoder(User).decode
decode_rules = msgspec.msgpack.Decoder(tuple[Rule, ...]).decode


def user_row(name: str, user: User | None) -> tuple[bytes, bytes]:
    """Return the row that stores a user, or that deletes it if `user` is None."""
    return USER_PREFIX + name.encode(), b"" if user is None else encode(user)


def rules_row(name: str, rules: Iterable[Rule]) -> tuple[bytes, bytes]:
    """Return the row that stores a user's rules, or that deletes them if `rules` is empty."""
    held = tuple(rules)
    return RULES_PREFIX + name.encode(), encode(held) if held else b""


def read_users(rows: RowReader) -> dict[str, User]:
    """Return all users by name."""
    return {key[1:].decode(): decode_user(value) for key, value in rows.scan(ACCESS, USER_PREFIX)}


def read_rules(rows: RowReader) -> Mapping[str, tuple[Rule, ...]]:
    """Return the rules of all users by user name."""
    return {key[1:].decode(): decode_rules(value) for key, value in rows.scan(ACCESS, RULES_PREFIX)}
