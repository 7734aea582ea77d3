"""Results and effects of applied entries, as reported to the broker's services. No I/O."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple


class MessagesApplied(NamedTuple):
    """Result of a MESSAGES command.

    `missing_topic_ids` lists topics that were deleted before the command was applied. Their
    messages were not stored. It is normally empty.
    """

    missing_topic_ids: tuple[int, ...] = ()


@dataclass(slots=True)
class AppliedEffects:
    """The changes made by one call of `BrokerStateMachine.apply`.

    Attributes:
        queues: The new maximum offset of each queue that received messages, by (topic ID, queue
            ID).
        topics: Names of the topics created, changed or deleted.
        groups: Names of the consumer groups created, changed or deleted.
        offsets_stored: Number of consumer offsets stored.
        runs: Topic ID, queue ID and new maximum offset of each queue that the latest entry wrote.
        locations: Packed key and ConsumeQueue units of each queue that the latest entry wrote.
        checkpoint: Log index and digest of the latest checkpoint passed, if any.
        timers_due_ms: The earliest due time of the added timers, if any.
        resets: (topic ID, queue ID) of the queues whose pending offset resets changed.
        clock_ms: The broker group's replicated clock (the group clock), or None if it has not
            started.
        group_ms: The value to which this call set the group clock, if it did.
        settings: Whether replicated settings, users or teams changed.
        fence: Whether the broker group was fenced or unfenced.
        catalog: Whether the copy of the catalog may have changed, or may exist from now on.
        facts: Names of the topics whose consumer groups, filters, bindings or rows in the catalog
            have changed.
        is_renumbered: Whether offsets have a new base.
        filters: Whether the filter of a consumer group was stored.
        entry_index: The log index of the latest entry.
        ids_logged: The digests of the deduplication ids that stay in the log, by log index.
        ids_added: Whether state rows of deduplication ids were added.
        ids_deleted: The packed number, the topic ID and the digests of each deleted state row.
        lite_topics: (topic ID, name) of lite topics whose messages, subscribers or positions
            have changed.
        lite_deliveries: (topic ID, lite topic, consumer group, count) of first deliveries.
        lite_subscriptions: IDs of the parents whose subscriptions have changed.
        lite_runs: (topic ID, consumer group, offset) of the messages of lite topics that were
            delivered, acknowledged or given a new visibility time.
        lite_evictions: (topic ID, consumer group, client, name) of the lost subscriptions.
        trimmed_queues: (topic ID, queue ID) of the queues whose minimum offset may have risen.
        timer_topics: Names of the topics whose timers have changed.
        counted_topic_ids: IDs of the topics whose number of ids or lite topics may have changed.
        half_offsets: The queue offsets of the half messages whose transactions have changed.
    """

    queues: dict[tuple[int, int], int] = field(default_factory=dict)
    topics: list[str] = field(default_factory=list)
    groups: list[str] = field(default_factory=list)
    offsets_stored: int = 0
    checkpoint: tuple[int, bytes] | None = None
    runs: list[tuple[int, int, int | None]] = field(default_factory=list)
    locations: list[bytes] = field(default_factory=list)
    timers_due_ms: int | None = None
    resets: list[tuple[int, int]] = field(default_factory=list)
    settings: bool = False
    fence: bool = False
    catalog: bool = False
    facts: Collection[str] = ()
    is_renumbered: bool = False
    filters: bool = False
    clock_ms: int | None = None
    group_ms: int | None = None
    entry_index: int = 0
    ids_logged: dict[int, list[bytes]] = field(default_factory=dict)
    ids_added: bool = False
    ids_deleted: list[tuple[bytes, int, bytes]] = field(default_factory=list)
    lite_topics: dict[tuple[int, str], None] = field(default_factory=dict)
    lite_deliveries: list[tuple[int, str, str, int]] = field(default_factory=list)
    lite_subscriptions: list[int] = field(default_factory=list)
    lite_runs: list[tuple[int, str, int]] = field(default_factory=list)
    lite_evictions: list[tuple[int, str, bytes, str]] = field(default_factory=list)
    trimmed_queues: Sequence[tuple[int, int]] = ()
    timer_topics: Sequence[bytes] = ()
    counted_topic_ids: Sequence[int] = ()
    half_offsets: Sequence[int] = ()

    @property
    def changes_usage(self) -> bool:
        """Whether topics hold more or less than before, other than by new messages in queues."""
        return bool(
            self.trimmed_queues or self.timer_topics or self.counted_topic_ids or self.half_offsets
        )

    def clock_moved(self, now_ms: int) -> None:
        """Record the new value of the broker group's replicated clock."""
        self.clock_ms = self.group_ms = now_ms
