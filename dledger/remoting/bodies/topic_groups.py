"""Bodies of the requests about the consumer groups that topics wait for (dledger extensions)."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

EXT_RELEASED: Final = "released"  # in the response of RELEASE_TOPIC: "1" if the topic was waiting

Filters = list[tuple[str, str]]  # the type and the expression of each


class ReleaseTopicHeader(Struct, kw_only=True):
    """Header of RELEASE_TOPIC."""

    topic: str
    group: str


class GroupMemberHeader(Struct, kw_only=True):
    """Header of REPORT_GROUP_MEMBER: a gRPC client has sent a heartbeat, or has terminated."""

    group: str
    client_id: str
    has_left: bool = False


class GroupFilterHeader(Struct, kw_only=True):
    """Header of GET_GROUP_FILTER and SET_GROUP_FILTER, whose bodies are `Filters`."""

    topic: str
    group: str


class SubscriptionTime(Struct, kw_only=True):
    """Response header of GET_SUBSCRIPTION_TIME. Both times are in milliseconds since the epoch.

    Attributes:
        subscribed_ms: When the consumer group first subscribed to the topic, or else `now_ms`.
        now_ms: The leader's wall clock.
        end_offset: Where the queue ended when this broker group recorded the subscription.
        is_kept: Whether the topic keeps its messages until the group has consumed them.
        has_earlier_group: Whether a kept topic has a consumer group that subscribed before this one
            and has a committed offset. None from a broker before 0.4.
        kept_end: Where a group begins whose start a recent forced switch or restore may have lost.
    """

    subscribed_ms: int
    now_ms: int
    end_offset: int | None = None
    is_kept: bool = False
    has_earlier_group: bool | None = None
    kept_end: int | None = None
