"""Limits of the product, made small: what takes thousands of messages elsewhere takes five here.

And what looks after topics comes within a run, not after it. A snapshot's bytes are the seed's.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from random import Random
from types import ModuleType
from typing import Any

from broker.disk import retention
from broker.pop import selection
from broker.pull import handler
from broker.topics import changes
from store.state import garbage_collection, lmdb_env

# Each decides only how much is looked at, taken or removed at once.
_SMALL: tuple[tuple[ModuleType, str, int], ...] = (
    (selection, "UNITS_SCANNED_MAX", 6),
    (selection, "MESSAGES_TESTED_MAX", 4),
    (selection, "CANDIDATES_MAX", 4),
    (selection, "RUNS_SEEN_MAX", 3),
    (selection, "RUNS_MAX", 8),
    (handler, "UNITS_SCANNED_MAX", 6),
    (retention, "MINIMUMS_PER_COMMAND", 2),
    (retention, "QUEUES_PER_TURN", 2),
    (garbage_collection, "GARBAGE_REMOVED_MAX", 2),
)
_ALWAYS = (
    (changes, "CHECK_S", 0.4),
    (changes, "QUIET_S", 0.4),
    (lmdb_env, "CLEARS_PAGES", True),
    (lmdb_env, "_USES_PER_LOOK", 1 << 30),  # it would look at the memory of the real process
)


@contextmanager
def small_limits(seed: int) -> Iterator[None]:
    """Makes some of them small, for the time of the block."""
    random = Random(f"limits/{seed}")
    share = random.choice((0.0, 0.5, 1.0))
    chosen = [*_ALWAYS, *(limit for limit in _SMALL if random.random() < share)]
    before: list[Any] = [getattr(module, name) for module, name, _ in chosen]
    try:
        for module, name, value in chosen:
            setattr(module, name, value)
        yield
    finally:
        for (module, name, _), value in zip(chosen, before, strict=True):
            setattr(module, name, value)
