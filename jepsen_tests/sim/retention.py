"""Tracking of the messages that retention and topic deletion remove.

The checkers need the complete log, but the final reads see only the remaining messages. Messages
are therefore added to the history just before deletion, which is checked against the
retention time.
"""

from __future__ import annotations

import contextlib
import functools
from bisect import bisect_right
from collections.abc import Callable, Sequence
from typing import Any

from broker.dedup.log_rows import index_at
from broker.replicated import id_ranges
from broker.replicated.command_types import CommandType
from broker.replicated.commands import decode_entry
from broker.replicated.metadata_commands import DeleteTopic, TrimLog, TrimQueues
from broker.replicated.unfinished_jobs import effective_minimums
from dledger.codes import DEAD_LETTER_PREFIX
from dledger.errors import DLedgerError, RepairPendingError
from dledger.message import decode_stored, stored_physical_offset
from jepsen_tests.history import BatchAppend, Read, make_value, queue_name
from jepsen_tests.sim.broker_client import BROKER_NAME
from jepsen_tests.sim.world import World
from store.state.keys import QUEUE_START_ALIGNMENT, UNIT

_DROPPING = (CommandType.TRIM_QUEUES, CommandType.TRIM_LOG, CommandType.DELETE_TOPIC)
HOLES = 1 << 26  # first process ID of the synthetic appends that fill offset gaps
_SAMPLE_S = 0.2  # precision of the log growth samples


def value_of(data: memoryview) -> int:
    """Return the value in a stored message."""
    return _value_of(bytes(data))


@functools.lru_cache(maxsize=1024)  # all replicas store the same bytes
def _value_of(data: bytes) -> int:
    return int.from_bytes(decode_stored(data, verify_crc=True).body[:8], "big")


def check_released(world: World, store: Any, log: Any, physical_offset: int) -> None:
    """Check that the released part of the log has no message or id that must stay."""
    with contextlib.suppress(RepairPendingError):  # a damaged entry cannot be located
        if id_ranges.bytes_before(id_ranges.ranges(store.rows), index_at(log, physical_offset)):
            text = f"a deduplication id lies before the released offset {physical_offset}"
            world.oracle.violated("log-dropped", text)
    if (store.timers.first_position() or physical_offset) < physical_offset:
        text = f"a delayed message waits before the released offset {physical_offset}"
        world.oracle.violated("log-dropped", text)
    for queue, (low, high) in store.queues.items():
        units = UNIT.iter_unpack(store.index.read(queue, low, high))
        if any(unit[0] < physical_offset for unit in units):
            text = f"queue {queue} has messages before the released offset {physical_offset}"
            world.oracle.violated("log-dropped", text)


class DeletionTracker:
    """An observer of deleting entries, run before the first replica applies them."""

    def __init__(self, world: World, topics: Callable[[], Sequence[str]]) -> None:
        """Start observing. `topics` returns the topics whose messages carry values."""
        self._world = world
        self._topics = topics
        self._newest = 0  # index of the last deleting entry seen
        self._log_growth: list[tuple[int, float]] = []  # (log end offset, time) samples
        self.count = 0
        self.ended: dict[str, int] = {}  # next offset of each deleted queue
        self._holes = 0
        self.values: dict[str, set[int]] = {}  # by topic
        self._checks_age = "disk-full" not in world.plan.weights  # a full disk deletes early
        if world.plan.retention_s:
            world.watchers.append(self._sample)

    def _sample(self) -> None:
        ends = [host.app.log.offset_end for host in self._world.hosts.values() if _has_log(host)]
        end = max(ends, default=0)
        if end and (not self._log_growth or end > self._log_growth[-1][0]):
            self._log_growth.append((end, self._world.loop.time()))
        elif self._log_growth and end == self._log_growth[-1][0]:
            self._log_growth[-1] = (end, self._world.loop.time())

    def drops(self, entry: Any) -> bool:
        """Return whether an entry deletes messages."""
        return entry.body[0] in _DROPPING

    def record_deletions(self, entries: Sequence[Any], store: Any, log: Any) -> None:
        """Record the messages that the entries delete, once per entry."""
        for entry in entries:
            if entry.body[0] in _DROPPING and entry.index > self._newest:
                self._newest = entry.index
                command = decode_entry(entry.body)
                if isinstance(command, TrimQueues):
                    for topic_id, queue_id, minimum in effective_minimums(store, command):
                        self._record_messages(
                            store, log, (topic_id, queue_id), minimum, is_old=True
                        )
                elif isinstance(command, TrimLog):
                    check_released(self._world, store, log, command.physical_offset)
                elif isinstance(command, DeleteTopic) and store.topic(command.name) is not None:
                    topic_id = store.topic(command.name).topic_id
                    for queue_key, (_, high) in list(store.queues.items()):
                        if queue_key[0] == topic_id:
                            self._record_messages(store, log, queue_key, high, is_old=False)
                            if command.name in self._topics():
                                self._fill_gap(command.name, queue_key[1], high)

    def _fill_gap(self, topic: str, queue_id: int, high: int) -> None:
        """Fill the offset gap after a topic deletion with a synthetic append.

        A re-created queue continues at the next chunk boundary, but the checkers require logs
        without gaps.
        """
        begin = -(-high // QUEUE_START_ALIGNMENT) * QUEUE_START_ALIGNMENT
        name, now = queue_name(topic, BROKER_NAME, queue_id), self._world.now_ns()
        self.ended[name] = begin
        if begin > high:
            self._holes += 1
            self._world.history.append(
                BatchAppend(
                    process=0,
                    queue=name,
                    values=[make_value(HOLES + self._holes, at) for at in range(high, begin)],
                    inv=now,
                    ret=now + 1,
                    status="ok",
                    offset=high,
                )
            )

    def _record_messages(
        self, store: Any, log: Any, queue_key: tuple[int, int], stop: int, *, is_old: bool
    ) -> None:
        topic = store.topic_by_id(queue_key[0])
        low, high = store.queue_bounds(*queue_key)
        is_judged = topic is not None and topic.name in self._topics()
        is_dead = topic is not None and topic.name.startswith(DEAD_LETTER_PREFIX)
        if topic is None or not (is_judged or is_dead) or min(stop, high) <= low:
            return
        try:
            units = store.read_units(*queue_key, low, min(stop, high) - low)
            messages = [log.read(unit.physical_offset, unit.size_bytes) for unit in units]
        except DLedgerError:
            return  # a replica restored from a snapshot may lack this part of the log
        values = [value_of(message) for message in messages]
        self.values.setdefault(topic.name, set()).update(values)
        self.count += len(units)
        if is_dead:
            return
        name, now = queue_name(topic.name, BROKER_NAME, queue_key[1]), self._world.now_ns()
        if is_old and self._checks_age:
            origin = stored_physical_offset(messages[-1])
            self._check_age(name, stop - 1, origin, self._world.plan.retention_s or 1.0)
        self._world.history.append(
            Read(
                process=0,
                queue=name,
                inv=now,
                ret=now + 1,
                status="ok",
                start=low,
                max=len(values) + 1,
                values=[*values],
                eventual=True,
            )
        )

    def _check_age(self, name: str, offset: int, origin: int, kept_s: float) -> None:
        """Check that the newest deleted message was kept for the retention time."""
        at = bisect_right(self._log_growth, (origin, float("inf"))) - 1
        if at < 0:
            return
        age_s = self._world.loop.time() - self._log_growth[at][1]
        if age_s < kept_s - _SAMPLE_S:
            self._world.oracle.violated(
                "retained",
                (
                    f"{name}: offset {offset} was deleted after at most "
                    f"{age_s:.1f} s; the retention time is "
                    f"{kept_s:g} s"
                ),
            )


def _has_log(host: Any) -> bool:
    return bool(host.is_running) and host.app.log is not None
