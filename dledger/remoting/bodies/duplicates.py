"""Header and MessagePack body of GET_DUPLICATES (dledger extension)."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

LISTED_MAX: Final = 100  # ids, and dropped messages, in one response


class DuplicatesHeader(Struct, kw_only=True):
    """A request about one topic or all. `search` is a deduplication id, a message id or a key."""

    topic: str = ""
    search: str = ""


class DedupRecord(Struct, frozen=True, kw_only=True):
    """A deduplication id within its window.

    Attributes:
        topic, dedup_id: A send to this topic with this id is a duplicate.
        message_id: The message that was stored under the id. It may be delayed, or deleted by now.
        offset_message_id, broker_name: Where the send stored it.
    """

    topic: str
    dedup_id: str
    message_id: str
    offset_message_id: str
    broker_name: str


class DroppedDuplicate(Struct, frozen=True, kw_only=True, gc=False):
    """A message that was not stored, because its topic knew its deduplication id.

    Attributes:
        topic, dedup_id: The topic and the id of the send.
        message_id, keys: Those of the dropped message. Keys beyond 256 bytes in all are omitted.
        original_id: The id of the message that was stored instead.
        dropped_ms: When the leader dropped it.
    """

    topic: str
    dedup_id: str
    message_id: str
    keys: tuple[str, ...]
    original_id: str
    dropped_ms: int


class Duplicates(Struct, frozen=True, kw_only=True):
    """What the leaders know about duplicates. Only `records` survives a change of leader.

    Attributes:
        counts: The number of dropped duplicates by topic. Empty after a search.
        dropped: The latest ones, newest first: at most 100 from each broker group.
        records: The deduplication ids that equal the search text.
        missing: The reason for each broker group that did not respond, by name.
    """

    counts: dict[str, int] = {}
    dropped: list[DroppedDuplicate] = []
    records: list[DedupRecord] = []
    missing: dict[str, str] = {}
