"""The parts of the state that `StateStore` keeps in memory."""

from __future__ import annotations

from collections import OrderedDict

from msgspec import Struct, field

from dledger.model import GroupConfig, TopicConfig
from store.state import keys
from store.state.producer_state import ProducerTable


class StateTables(Struct):
    """The in-memory tables of a `StateStore`, replaced as a whole after each commit.

    `bounds` and `producers` (the producer state) can be large, so a commit updates them in place.
    """

    applied_index: int = 0
    applied_term: int = 0
    next_topic_id: int = 1
    topics: dict[str, TopicConfig] = field(default_factory=dict)
    topic_names: dict[int, str] = field(default_factory=dict)
    groups: dict[str, GroupConfig] = field(default_factory=dict)
    bounds: dict[tuple[int, int], tuple[int, int]] = field(default_factory=dict)
    producers: ProducerTable = field(default_factory=OrderedDict)  # least recently used first
    digest: bytes = bytes(keys.DIGEST_BYTES)  # running hash of all applied entries and results
    checkpoints: tuple[tuple[int, bytes], ...] = ()  # (log index, digest), oldest first
    retained_offset: int = 0  # messages below this physical offset have expired
    level: int = 0  # the broker group's feature level


class UnwrittenRows(Struct):
    """The changes to the in-memory tables that LMDB does not have yet.

    Attributes:
        exists: Whether there are any, including a new applied index or digest.
        bounds: The new bounds of the changed queues.
        producers: The changed rows of the producer state. None marks a deletion.
    """

    exists: bool = False
    bounds: dict[tuple[int, int], tuple[int, int]] = field(default_factory=dict)
    producers: dict[bytes, bytes | None] = field(default_factory=dict)
