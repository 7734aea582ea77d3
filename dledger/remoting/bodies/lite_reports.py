"""Headers and bodies of the requests that report on lite topics (dledger extensions)."""

from __future__ import annotations

from typing import Final

import msgspec
from msgspec import Struct

from dledger.errors import InvalidParameterError
from dledger.model import QueueOffset
from dledger.remoting.bodies.codec import decode_json
from dledger.remoting.headers import Int32, Int64

PAGE_MAX: Final = 1000  # lite topics in one response


class ListLiteTopicsHeader(Struct, kw_only=True):
    """A request for up to `count` lite topics of a parent whose names sort after `after`."""

    topic: str
    group: str = ""
    after: str = ""
    count: Int32 = PAGE_MAX
    prefix: str = ""  # older brokers ignore it


class FindLiteTopicHeader(Struct, kw_only=True, rename="camel"):
    """FIND_LITE_TOPIC: a request for a `LiteTopicStatus` from one parent, or from each."""

    topic: str = ""
    lite_topic: str


class ReadLiteTopicHeader(Struct, kw_only=True, rename="camel"):
    """READ_LITE_TOPIC: a request for up to `count` stored messages, from an offset on."""

    topic: str
    lite_topic: str
    offset: Int64 = 0
    count: Int32 = PAGE_MAX


class RankLiteLagsHeader(Struct, kw_only=True):
    """RANK_LITE_LAGS: a request for a `LiteLagList` of up to `count` lite topics."""

    topic: str
    group: str
    count: Int32 = PAGE_MAX


class LiteProgress(Struct, frozen=True, kw_only=True, rename="camel"):
    """A consumer group's progress in a lite topic.

    Attributes:
        lag: Retained messages that the group has not finished, even if it does not subscribe.
        in_flight: How many of them are leased to a consumer or delayed after a failure.
        blocked_until_ms: When the last of these leases and delays ends, or 0 if there is none.
        subscribers: The group's clients that subscribe by name or with a wildcard.
    """

    lag: int
    in_flight: int
    blocked_until_ms: int
    subscribers: int


class LiteTopicInfo(Struct, frozen=True, kw_only=True, rename="camel", omit_defaults=True):
    """A lite topic.

    Attributes:
        name: The lite topic's name.
        messages: The number of retained messages, consumed or not.
        last_stored_ms: The store time of the newest message, or 0 if retention has deleted it.
        progress: None unless the request named a consumer group.
    """

    name: str
    messages: int
    last_stored_ms: int
    progress: LiteProgress | None = None


class LiteTopicList(Struct, frozen=True, kw_only=True, rename="camel"):
    """Lite topics of one parent, sorted by name.

    Attributes:
        topics: One page of lite topics.
        total: The number of all lite topics of the parent.
        has_more: Whether more names follow. To get them, pass the last name as `after`.
    """

    topics: list[LiteTopicInfo]
    total: int
    has_more: bool


class LiteLag(Struct, frozen=True, kw_only=True, rename="camel"):
    """A consumer group's lag in a lite topic.

    Attributes:
        name, group: The lite topic and the consumer group.
        progress: The lag, and what holds it up.
        oldest_offset: The parent's offset of the oldest unfinished message, or None.
        oldest_stored_ms: That message's store time, or 0.
    """

    name: str
    group: str
    progress: LiteProgress
    oldest_offset: QueueOffset | None
    oldest_stored_ms: int


class LiteLagList(Struct, frozen=True, kw_only=True, rename="camel"):
    """The lite topics in which a consumer group lags most.

    Attributes:
        lags: The largest first.
        is_complete: False if only a sample was examined, so that others may lag more.
    """

    lags: list[LiteLag]
    is_complete: bool


class LiteTopicStatus(Struct, frozen=True, kw_only=True, rename="camel"):
    """A lite topic and its consumer groups.

    Attributes:
        parent, topic: The parent's name, and the lite topic.
        end_offset: One more than the parent's offset of the newest message.
        lags: One for each of the parent's groups of lite consumers that the user may see.
    """

    parent: str
    topic: LiteTopicInfo
    end_offset: QueueOffset
    lags: list[LiteLag]


def check_page_size(count: int) -> None:
    """Raise `InvalidParameterError` unless one response can hold so many items."""
    if not 0 < count <= PAGE_MAX:
        raise InvalidParameterError(f"invalid count {count}: expected 1 to {PAGE_MAX}")


def encode_lite_topics(body: LiteTopicList) -> bytes:
    """Encode the response body of LIST_LITE_TOPICS."""
    return msgspec.json.encode(body)


def decode_lite_topics(data: bytes) -> LiteTopicList:
    """Decode the response body of LIST_LITE_TOPICS."""
    return decode_json(data, LiteTopicList)
