"""Bodies of the requests about the consumer groups that topics wait for (dledger extensions)."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from dledger.message.binding_rules import BindingRule
from dledger.model import TopicConfig

EXT_RELEASED: Final = "released"  # in the response of RELEASE_TOPIC: "1" if the topic was waiting
ALL_TOPICS: Final = ""  # in `TopicReport.released`: the consumer group was deleted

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


class TopicGroups(Struct, frozen=True):
    """One topic in the response of EXCHANGE_TOPIC_GROUPS.

    Attributes:
        is_kept: Whether the responding broker group keeps the topic until it is consumed.
        groups: The consumer groups that have used the topic there.
        protections: The topic's own attributes there with which a higher value keeps more.
        bindings: For an exchange, the rules of each task queue there, or None if they are unknown.
        is_lite: Whether the topic is a parent of lite topics there.
        filters: Each consumer group's filter there, if the source is creating the topic.
    """

    is_kept: bool
    groups: list[str]
    protections: dict[str, int] = {}
    bindings: dict[str, list[BindingRule] | None] = {}
    is_lite: bool = False
    filters: dict[str, Filters] = {}


class Binding(Struct, frozen=True):
    """One rule by which the exchange in `topic` routes to a task queue."""

    topic: str
    queue: str
    rule: BindingRule


class TopicQuery(Struct, frozen=True):
    """Request body of EXCHANGE_TOPIC_GROUPS.

    Attributes:
        source: The requesting broker group.
        topics: The topics whose consumer groups are wanted.
        is_creating: The source is about to create the one topic in `topics`. The report includes
            the consumer groups that are known from other broker groups.
        is_lite: The source creates it as a parent of lite topics.
        is_narrow: Report no other topic.
        new_bindings, removed_bindings: The bindings that the source is about to add or remove.
        peers: The broker groups that respond to the source. The report includes the consumer
            groups that are known from any other one.
        is_adopting: The source takes over from the responding broker group, which is retired.
    """

    source: str
    topics: list[str]
    is_creating: bool = False
    is_lite: bool = False
    is_narrow: bool = False
    new_bindings: list[Binding] = []
    removed_bindings: list[Binding] = []
    peers: list[str] = []
    is_adopting: bool = False


class TopicReport(Struct, frozen=True):
    """Response body of EXCHANGE_TOPIC_GROUPS.

    Attributes:
        topics: The topics about which there is more to say than that they exist.
        names: All topics of the responding broker group. Empty for a narrow query.
        waiting_groups: If it lacks the topic that is being created: the consumer groups that have
            subscribed to it, or that had it before it was deleted.
        is_contended: It is creating that topic too, and one of the two is a parent of lite topics.
        deleted: The consumer groups of its deleted topics, by topic. Empty for a narrow query.
        subscribers: Like `waiting_groups`, for each wanted topic that it lacks. For an adoption,
            for every topic that it lacks.
        released: The (topic, consumer group) pairs that a command has recently removed there.
        settings: Those that the topic which is being created has there, or had at its deletion.
        was_deleted, deleted_ms: Whether it has ever deleted that topic, and when, if it lacks it.
    """

    topics: dict[str, TopicGroups]
    names: frozenset[str]
    waiting_groups: list[str] = []
    is_contended: bool = False
    deleted: dict[str, list[str]] = {}
    subscribers: dict[str, list[str]] = {}
    released: frozenset[tuple[str, str]] = frozenset()
    settings: TopicConfig | None = None
    was_deleted: bool = False
    deleted_ms: int = 0

    def states_release(self, topic: str, group: str) -> bool:
        """Return whether a command explains why one of `topics` omits a consumer group."""
        is_unbound = self.topics[topic].bindings.get(group) == []
        return is_unbound or not self.released.isdisjoint([(topic, group), (ALL_TOPICS, group)])
