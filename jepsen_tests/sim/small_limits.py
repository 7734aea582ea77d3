"""Lowered production limits, so that a few messages reach the boundary cases.

Topic maintenance and the expiry of lite subscriptions also occur within a run, and LMDB pages are
zeroed so that snapshots are deterministic.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from random import Random
from types import ModuleType, SimpleNamespace
from typing import Any

from broker import dispatcher
from broker.disk import compaction, indexer, queue_trimmer
from broker.lite import delivery, ready_topics, subscriptions, sweeper
from broker.messages import read_budget
from broker.pop import selection
from broker.pull import handler
from broker.replicated import lite_commands
from broker.scheduling import scheduler, time_slices
from broker.topics import queue_changes
from dledger.client.consumer import lite_subscriptions
from store.state import index_buffer, index_file, lmdb_env, message_index

# These limits only bound the work done in one step.
_SMALL: tuple[tuple[ModuleType, str, float], ...] = (
    (selection, "UNITS_SCANNED_MAX", 6),
    (read_budget, "CHARGES_PER_TIME_CHECK", 2),
    (scheduler, "UNIT_S", 0.002),
    (selection, "CANDIDATES_MAX", 4),
    (selection, "RUNS_SEEN_MAX", 3),
    (selection, "RUNS_MAX", 8),
    (handler, "UNITS_SCANNED_MAX", 6),
    (queue_trimmer, "MINIMUMS_PER_COMMAND", 2),
    (compaction, "COMMAND_BYTES", 1000),
    (compaction, "QUEUES_PER_ITERATION", 2),
    (time_slices, "ITEMS_PER_ITERATION", 2),
    (index_buffer, "SIZE_BYTES_MAX", 1000),
    (index_file, "UNITS_PER_VALUE", 3),
    (message_index, "FILES_OPEN_MAX", 2),
    (indexer, "ENTRIES_PER_READ", 7),
    (delivery, "NAMES_PER_ITERATION", 2),
    (ready_topics, "LOAD_PAGE", 2),
    (sweeper, "PAGE", 2),
    (lite_commands, "DELETIONS_PER_COMMAND_MAX", 2),
)
_NO_PROGRESS = SimpleNamespace(advance=lambda _count: None)
_ALWAYS = (
    (queue_changes, "CHECK_S", 0.4),
    (queue_changes, "QUIET_S", 0.4),
    (lite_subscriptions, "RENEWAL_S", 1.5),
    (subscriptions, "RENEWAL_RACE_MS", 500),
    (subscriptions, "SILENCE_MAX_MS", 3000),
    (indexer, "StartProgress", lambda *_: _NO_PROGRESS),  # it reads the real clock
    (indexer, "INTERVAL_S", 0.3),
    (index_buffer, "ENTRIES_MAX", 60),
    (lmdb_env, "CLEARS_PAGES", True),
    (lmdb_env, "_USES_PER_CHECK", 1 << 30),  # the check reads real memory usage
)


@contextmanager
def small_limits(seed: int) -> Iterator[None]:
    """Lower a seed-dependent subset of the limits for the duration of the context."""
    random = Random(f"limits/{seed}")
    share = random.choice((0.0, 0.5, 1.0))
    chosen = [*_ALWAYS, *(limit for limit in _SMALL if random.random() < share)]
    if any(name == "UNIT_S" for _, name, _ in chosen):  # or a change would pause its team for 1 s
        chosen.append((dispatcher, "_CHANGE_UNITS", 2))
    before: list[Any] = [getattr(module, name) for module, name, _ in chosen]
    try:
        for module, name, value in chosen:
            setattr(module, name, value)
        yield
    finally:
        for (module, name, _), value in zip(chosen, before, strict=True):
            setattr(module, name, value)
