"""The parts of the state that `StateStore` keeps in memory."""

from __future__ import annotations

from collections import OrderedDict
from typing import NamedTuple

from msgspec import Struct, field

from dledger.model import GroupConfig, TopicConfig
from store.state import keys
from store.state.producer_state import ProducerTable


class Sweep(NamedTuple):
    """The progress of removing expired messages from the key index.

    A pass covers the whole index and keeps its goal even if retention advances meanwhile. If each
    advance restarted the pass, it would never reach the end of a large index.

    Attributes:
        done: The index has no entries below this physical offset.
        goal: The current pass removes entries below this physical offset. 0 between passes.
        key: The key at which the pass resumes, or empty to start from the first key.
    """

    done: int = 0
    goal: int = 0
    key: bytes = b""

    def towards(self, retained_offset: int) -> Sweep:
        """Return the cleanup pass in progress, or start one if retention has advanced."""
        if self.goal or self.done >= retained_offset:
            return self
        return Sweep(done=self.done, goal=retained_offset)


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
    garbage: tuple[int, ...] = ()  # ids of deleted topics that still have rows
    trimmed: tuple[tuple[int, int], ...] = ()  # queues that have chunks below their minimum
    digest: bytes = bytes(keys.DIGEST_BYTES)  # running hash of all applied entries and results
    checkpoints: tuple[tuple[int, bytes], ...] = ()  # (log index, digest), oldest first
    retained_offset: int = 0  # messages below this physical offset have expired
    level: int = 0  # the broker group's feature level
    sweep: Sweep = field(default_factory=Sweep)  # progress of the key index cleanup
