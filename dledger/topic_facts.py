"""What a broker group states about a topic, in the catalog and to other broker groups."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct
from msgspec.structs import replace

from dledger.catalog import Count
from dledger.message.binding_rules import BindingRule
from dledger.model import TopicConfig

# The intents to create a topic. Any other is the name of a queue whose bindings are changing.
CREATION: Final = "/topic"
PARENT_CREATION: Final = "/parent"

# Names become parts of keys, whose size is limited.
_Name = Annotated[str, Meta(pattern=r"\A[\x00-\x7f]{1,255}\Z")]
TopicKey = Annotated[str, Meta(pattern=r"\A[\x00-.0-\x7f]{0,255}\Z")]  # without a slash


class Settings(TopicConfig, frozen=True, kw_only=True, omit_defaults=True):
    """A topic's configuration in a short encoding."""

    read_queue_count: Count = 4
    write_queue_count: Count = 4


class Facts(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What one member states about a topic, which it need not have.

    Attributes:
        position: Orders the statements of one member.
        leader_ms: When the leader that made the statement began to serve.
        generation: The time of the member's latest restore or forced switch, or 0.
        topic_id: The topic's ID there, or 0 if the member does not have it.
        settings: Those that it has, or had at its deletion. None stands for the defaults.
        groups: The consumer groups that have used it there, or that it had at its deletion.
        filters: The filter of each consumer group.
        bindings: For an exchange, the rules of each queue. None if an older version has them.
        was_deleted, deleted_ms: Whether it was ever deleted there, and when, if it is missing.
        intents: What the member is about to change.
        is_complete: In a row of its own: the member has stated all its facts.
        joined_ms: In that row: when it first joined a catalog. It grows if data is lost.
    """

    position: tuple[Count, Count] = (0, 0)
    leader_ms: Count = 0
    generation: Count = 0
    topic_id: Count = 0
    settings: Settings | None = None
    groups: list[_Name] = []
    filters: dict[_Name, list[tuple[str, str]]] = {}
    bindings: dict[_Name, list[BindingRule] | None] = {}
    was_deleted: bool = False
    deleted_ms: Count = 0
    intents: list[str] = []
    is_complete: bool = False
    joined_ms: Count = 0

    @property
    def changing_queues(self) -> set[str]:
        """The queues whose rules the member is about to change."""
        return set(self.intents) - {CREATION, PARENT_CREATION}

    def is_like(self, other: Facts) -> bool:
        """Return whether two statements differ only in their position and leader."""
        return self == replace(other, position=self.position, leader_ms=self.leader_ms)


class Deletion(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The deletion of a topic or a consumer group in one member. With both names, a release.

    Attributes:
        topic, group: The names.
        with_offsets: Whether a deleted group loses its offsets.
        generation, topic_id: The member's generation, and a deleted topic's ID there.
        is_by_administrator: Whether an administrator has requested it.
    """

    topic: TopicKey = ""
    group: TopicKey = ""
    with_offsets: bool = False
    generation: Count = 0
    topic_id: Count = 0
    is_by_administrator: bool = False

    def __str__(self) -> str:
        names = (("topic", self.topic), ("group", self.group))
        return " ".join(f"{kind}={name}" for kind, name in names if name)
