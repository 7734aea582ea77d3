"""Names, attributes and change ids of lite topics. No I/O.

A *lite topic* is an ordered queue below a *parent* topic. It appears with its first message.
"""

from __future__ import annotations

import re
from typing import Annotated, Final

from msgspec import Meta, Struct

from dledger.errors import InvalidParameterError

NAME_LENGTH_MAX: Final = 64
WILDCARD: Final = "*"

# Attributes of a parent topic.
TYPE: Final = "LITE"  # the value of `message.type`
EXPIRATION: Final = "lite.topic.expiration"
EXPIRATION_MINUTES_MAX: Final = 43_200
WAIT_ONLY_FOR_SUBSCRIBERS: Final = "lite.wait.only.for.subscribers"

# Attributes of a consumer group.
BIND_TOPIC: Final = "lite.bind.topic"
MODEL: Final = "lite.sub.model"
ALWAYS_WILDCARD: Final = "lite.sub.wildcard"
CLIENT_QUOTA: Final = "lite.sub.client.quota"
REWIND_ON_TAKEOVER: Final = "lite.sub.reset.offset.exclusive"
REWIND_ON_UNSUBSCRIBE: Final = "lite.sub.reset.offset.unsubscribe"
SHARED: Final = "Shared"
EXCLUSIVE: Final = "Exclusive"
CLIENT_QUOTA_DEFAULT: Final = 2000
CLIENT_QUOTA_MAX: Final = 20_000

_NAME: Final = re.compile(rf"[A-Za-z0-9_-]{{1,{NAME_LENGTH_MAX}}}")
_Int64 = Annotated[int, Meta(ge=-(1 << 63), le=(1 << 63) - 1)]


class ChangeId(Struct, frozen=True, array_like=True):
    """The identity of a subscription change, which its retries share (dledger extension).

    Attributes:
        instance: Tells apart the consumers that use one client id after each other.
        sequence: The number of this consumer's earlier changes.
    """

    instance: _Int64
    sequence: _Int64


def is_lite_name(name: object) -> bool:
    """Return whether a value is a valid name for a lite topic."""
    return isinstance(name, str) and _NAME.fullmatch(name) is not None


def check_lite_name(name: str) -> str:
    """Return the name of a lite topic, or raise `InvalidParameterError` if it is invalid."""
    if not is_lite_name(name):
        raise InvalidParameterError(
            f"invalid lite topic {name!r:.80}: expected 1 to {NAME_LENGTH_MAX} ASCII letters, "
            "digits, '-' or '_'"
        )
    return name


def check_subscribed_name(name: str) -> str:
    """Like `check_lite_name`, but also accept `WILDCARD`."""
    return name if name == WILDCARD else check_lite_name(name)
