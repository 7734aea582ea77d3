"""Observation of what a broker group stores and deletes, for the ledger.

It reads the replicas' state directly, because a client cannot see a message just before its
deletion. It reports facts, and judges nothing.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import Any, Final

from broker.replicated.command_types import CommandType
from broker.replicated.commands import decode_entry
from broker.replicated.forced_switch import RewindConsumers
from broker.replicated.metadata_commands import DeleteTopic, TrimQueues
from broker.replicated.queue_deletion import end_of
from broker.replicated.unfinished_jobs import effective_minimums
from dledger.errors import DLedgerError
from dledger.message import Property, decode_stored
from jepsen_tests.sim.application.jobs import miscounted_retries
from jepsen_tests.sim.application.ledger.journal import (
    ABANDONED,
    DEAD_LETTERS,
    Copy,
    Journal,
    Position,
    Removal,
)
from jepsen_tests.sim.application.payloads import id_of
from jepsen_tests.sim.application.sites import Sites
from jepsen_tests.sim.host import Host
from jepsen_tests.sim.retention import check_released
from jepsen_tests.sim.world import World

_DELETING: Final = (
    *(CommandType.TRIM_QUEUES, CommandType.TRIM_LOG, CommandType.DELETE_TOPIC),
    CommandType.REWIND_CONSUMERS,  # it begins a generation, which lacks the lost messages
)
_RESERVED_SHARE: Final = 0.85  # the most that the reserves of a small disk can take

_Queue = tuple[int, int]  # topic id and queue id


class Census:
    """The observer of one broker group."""

    def __init__(self, world: World, broker_name: str, journal: Journal) -> None:
        self._world = world
        self._broker_name = broker_name
        self._journal = journal
        self._topics = {ABANDONED, *(topic.name for topic in journal.scenario.topics)}
        self._groups = [group.name for group in journal.scenario.groups]
        self._copies: dict[_Queue, list[Copy]] = {}  # those that are still stored
        self._seen: list[tuple[_Queue, Copy]] = []  # the deleted ones too
        self._generation = self._rewound_ms = 0
        self._ends: dict[_Queue, int] = {}
        self._removals: dict[_Queue, list[tuple[int, Removal]]] = {}  # with their end offsets
        self._applied_index = 0
        self._deleting_index = 0
        self._restored_index = 0  # the end of a restored log
        self._bases = {0}  # of all generations, also the lost ones
        self.base = 0  # of the current generation
        self.has_trimmed_log = False
        self.count = 0  # of deleted messages

    @property
    def stored_bytes(self) -> int:
        """The size of the messages and dead letters that the broker group still has."""
        return sum(copy.size_bytes for copies in self._copies.values() for copy in copies)

    def observe(self) -> None:
        """Record the leader's new messages and offsets, and whether disks are short."""
        if self._are_disks_short():
            self._journal.short_disks[self._broker_name].append(self._journal.now())
        self._record_bases()
        leader = self._world.leader()
        if leader is None or self._is_former(leader):
            return
        self.base = _base(leader)
        if leader.app.node.applied_index > self._applied_index:
            self._applied_index = leader.app.node.applied_index
            self._update(leader.app.broker.store, leader.app.broker.log)
            with contextlib.suppress(DLedgerError):  # damaged
                if text := miscounted_retries(leader.app.broker.store.rows):
                    self._world.oracle.violated("retry-counters", text)

    def stored_offset(self, offset: int) -> int:
        """Return the store's offset for one that a client has just got, in any generation."""
        self._record_bases()
        return offset - max(base for base in self._bases if base <= offset)

    def _record_bases(self) -> None:
        self._bases.update(_base(host) for host in self._world.hosts.values() if host.is_running)

    def _is_former(self, host: Host) -> bool:
        is_overruled = host.name in Sites.of(self._world).overruled
        return is_overruled or self._world.oracle.generation_of(host.name) < self._generation

    def _are_disks_short(self) -> bool:
        """Return whether the leader may find no majority of replicas that have space."""
        hosts, count = list(self._world.hosts.values()), self._world.plan.replicas
        return self._is_site_short(hosts[:count]) or self._is_site_short(hosts[count:])

    def _is_site_short(self, hosts: Sequence[Host]) -> bool:
        short = sum(_is_short(host) for host in hosts)
        faults = self._journal.scenario.faults - {"disk-full", "disk-full-leader", "clock-jump"}
        may_be_unavailable = faults or self._world.outside
        return 2 * short > len(hosts) or bool(short and may_be_unavailable)

    def drops(self, entry: Any) -> bool:
        """Return whether a log entry deletes messages."""
        return entry.body[0] in _DELETING

    def record_deletions(self, entries: Sequence[Any], store: Any, log: Any) -> None:
        """Record what the entries delete, before the first replica applies them."""
        for entry in filter(self.drops, entries):
            if entry.index <= self._restored_index or self._is_former(self._owner(log)):
                continue
            if entry.body[0] == CommandType.REWIND_CONSUMERS:
                self._begin_generation(entry, store, log)
                continue
            if entry.index >= self._deleting_index:  # another replica may have a damaged log
                self._update(store, log)
            if entry.index <= self._deleting_index:
                continue
            self._deleting_index = entry.index
            command = decode_entry(entry.body)
            if isinstance(command, TrimQueues):
                ends = {
                    (topic, queue): end for topic, queue, end in effective_minimums(store, command)
                }
                self._remove(store, log, ends, "retention")
            elif not isinstance(command, DeleteTopic):
                self.has_trimmed_log = True
                check_released(self._world, store, log, command.physical_offset)  # type: ignore[union-attr]
            elif (topic := store.topic(command.name)) is not None:
                queues = [queue for queue in store.queues if queue[0] == topic.topic_id]
                ends = {queue: store.queues[queue][1] for queue in queues}
                is_late = command.if_end is not None
                has_timers = store.timers.count_of(topic.name.encode())
                if not is_late or (end_of(store, topic) == command.if_end and not has_timers):
                    self._remove(store, log, ends, "topic-deleted", is_late=is_late)

    def _owner(self, log: Any) -> Host:
        hosts = (host for host in self._world.hosts.values() if host.app and host.app.broker)
        return next(it for it in hosts if it.app.broker.opened and it.app.broker.opened.log is log)

    def _begin_generation(self, entry: Any, store: Any, log: Any) -> None:
        """Return to the state that a forced switch has kept, and forget the copies that it lost."""
        command = decode_entry(entry.body)
        if not isinstance(command, RewindConsumers) or command.switched_ms <= self._rewound_ms:
            return
        # A superseding leader may fail to begin the generation that its command announces.
        self._generation = self._world.oracle.generation_of(self._owner(log).name)
        self._rewound_ms, self._applied_index = command.switched_ms, 0
        self._deleting_index = entry.index

        def is_deleted(queue: _Queue, offset: int) -> bool:
            return store.topic_by_id(queue[0]) is None or offset < store.queue_bounds(*queue)[0]

        for queue, removals in self._removals.items():
            removals[:] = [each for each in removals if is_deleted(queue, each[0] - 1)]
        earlier = [(copy, dict(copy.passed_s)) for _, copy in self._seen]
        self._seen = [
            (queue, copy)
            for queue, copy in self._seen
            if copy.removal is not None and is_deleted(queue, copy.position.offset)
        ]
        self._copies, self._ends = {}, {}
        self._update(store, log)
        kept = {id(copy) for _, copy in self._seen}
        for copy, passed_s in earlier:
            if id(copy) in kept:
                copy.passed_s = {name: passed_s.get(name, at) for name, at in copy.passed_s.items()}
            else:
                copies = self._journal.copies[copy.id]
                copies[:] = [each for each in copies if each is not copy]
                self._journal.lost_copies_s[copy.position.topic, copy.id] = self._journal.now()
                if copy.position.topic in self._topics:
                    self._journal.lost_identities[copy.id].add(copy.identity)
                if not copies:
                    self._journal.lost_s[copy.id] = self._journal.now()
                self._world.trace.note(self._broker_name, f"lost {copy.id} at {copy.position}")

    def catch_up(self) -> None:
        """Record all that the leader has acknowledged. There must be one."""
        broker = self._leader()
        self._update(broker.store, broker.log)

    def record_retirement(self) -> None:
        """Record that all messages end with the broker group, right after `catch_up`."""
        broker = self._leader()
        ends = {queue: end for queue, (_, end) in broker.store.queues.items()}
        self._remove(broker.store, broker.log, ends, "retired")

    def _leader(self) -> Any:
        leader = self._world.leader()
        if leader is None:
            raise LookupError(f"{self._broker_name} has no leader")
        leader.app.node.apply_deferred()  # the read barrier that every request passes
        return leader.app.broker

    def restart(self, last_index: int) -> None:
        """Look for all messages again, in a restored log that ends at an index."""
        self._copies, self._ends, self._removals = {}, {}, {}
        self._seen, self._generation, self._rewound_ms = [], 0, 0
        self._applied_index, self._deleting_index, self._restored_index = 0, 0, last_index

    def continue_from(self, last_index: int) -> None:
        """Expect a generation that continues from a survivor's log, which ends at an index."""
        self._rewound_ms, self._restored_index = 0, min(last_index, self._deleting_index)

    def _update(self, store: Any, log: Any) -> None:
        for queue, (low, high) in list(store.queues.items()):
            topic = store.topic_by_id(queue[0])
            if topic is None or not (topic.name in self._topics or DEAD_LETTERS in topic.name):
                continue
            with contextlib.suppress(DLedgerError):  # damaged: another replica will have it
                start = max(low, self._ends.get(queue, 0))
                units = store.read_units(*queue, start, high - start) if high > start else ()
                for offset, unit in enumerate(units, start):
                    stored = log.read(unit.physical_offset, unit.size_bytes)
                    self._add(
                        queue, Position(self._broker_name, topic.name, queue[1], offset), stored
                    )
            if topic.name in self._topics:
                self._record_offsets(self._offsets(store, queue), self._copies.get(queue, ()))

    def _add(self, queue: _Queue, position: Position, stored: memoryview) -> None:
        message = decode_stored(bytes(stored), verify_crc=True)
        body = message.body
        copies = self._journal.copies[id_of(body)]
        copy = next((each for each in copies if each.position == position), None)  # if restored
        if copy is None:
            now_s = self._journal.now()
            copy = Copy(
                id=id_of(body), position=position, body=body, size_bytes=len(stored), seen_s=now_s
            )
            copies.append(copy)
        copy.body, copy.passed_s = body, {}
        copy.only_for = message.properties.get(Property.ONLY_FOR_GROUP, "")
        former_id = message.properties.get(Property.FORMER_ID)
        copy.identity = message.unique_key, former_id or message.offset_message_id
        copy.is_recovered = bool(former_id)
        self._seen.append((queue, copy))
        self._ends[queue] = position.offset + 1
        removals = self._removals.get(queue, ())
        copy.removal = next((each for end, each in removals if position.offset < end), None)
        if copy.removal is None:
            self._copies.setdefault(queue, []).append(copy)
        self._world.trace.note(self._broker_name, f"stored {copy.id} at {position}")

    def _offsets(self, store: Any, queue: _Queue) -> dict[str, int]:
        topic = store.topic_by_id(queue[0]).name
        found = {group: store.consumer_offset(group, topic, queue[1]) for group in self._groups}
        return {group: offset for group, offset in found.items() if offset is not None}

    def _record_offsets(self, offsets: dict[str, int], copies: Sequence[Copy]) -> None:
        now_s = self._journal.now()
        for group, offset in offsets.items():
            for copy in copies:
                if copy.position.offset < offset:
                    copy.passed_s.setdefault(group, now_s)
                else:
                    copy.passed_s.pop(group, None)

    def _remove(
        self, store: Any, log: Any, ends: dict[_Queue, int], cause: Any, *, is_late: bool = False
    ) -> None:
        removed_bytes = sum(
            copy.size_bytes
            for queue, copies in self._copies.items()
            for copy in copies
            if copy.position.offset < ends.get(queue, 0)
        )
        log_bytes = log.offset_end - store.retained_offset
        oldest = log.offset_end - self._journal.scenario.cluster.retention_bytes
        sizes = (each.end - each.base for each in log.segments() if each.base < oldest < each.end)
        segment_bytes = next(sizes, 0)
        for queue, end in ends.items():
            if store.topic_by_id(queue[0]) is None:
                continue
            removal = Removal(
                at_s=self._journal.now(),
                cause=cause,
                offsets=self._offsets(store, queue),
                log_bytes=log_bytes,
                segment_bytes=segment_bytes,
                removed_bytes=removed_bytes,
                is_late=is_late,
            )
            self._removals.setdefault(queue, []).append((end, removal))
            copies = self._copies.get(queue, [])
            for copy in copies:
                if copy.position.offset < end:
                    copy.removal = removal
                    self.count += 1
                    self._world.trace.note(self._broker_name, f"deleted {copy.id} ({cause})")
            self._copies[queue] = [copy for copy in copies if copy.removal is None]


def _base(host: Host) -> int:
    services = host.app.broker and host.app.broker._services
    return int(services.context.numbering.base) if services else 0


def _is_short(host: Host) -> bool:
    disk = host.disk
    return disk.is_full or disk.files.used_bytes() > (1 - _RESERVED_SHARE) * disk.size_bytes
