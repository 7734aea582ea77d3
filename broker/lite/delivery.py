"""Handler for POP_LITE_MESSAGE, which delivers the messages of lite topics. Leader only.

A pop takes names from the client's queue of ready lite topics and proposes them. A pop that finds
none waits until an applied entry or a timer makes one ready.

Source: RocketMQ `PopLiteMessageProcessor`, `LiteEventDispatcher`. Unlike in RocketMQ, the order
survives a leader change, and a consumer group starts at the oldest message.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from broker.access.permissions import SUB, on_group, on_topic
from broker.activity.consumer_activity import GroupQueue
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.lite.ready_topics import EVERYONE, ReadyTopics
from broker.lite.subscriptions import LiteSubscriptions, admit_consumer
from broker.messages.dead_letters import is_exhausted
from broker.messages.read_budget import ReadBudget
from broker.pop.crash_fields import crash_fields
from broker.pop.dead_letters import PopDeadLetters
from broker.pop.handler import BYTES_MAX, COUNT_MAX, check_lease, poll_time_ms
from broker.pop.lease_batcher import LeaseBatcher
from broker.pop.leases import PopLeases
from broker.pop.request_state import Run
from broker.pop.responses import redelivered
from broker.pop.selection import DeadLetterCandidate, SelectedMessage
from broker.pull.admission import charge_quota, check_group, is_paused, read_limits
from broker.pull.long_polls import LongPolls
from broker.replicated.applied_effects import AppliedEffects
from broker.replicated.attempts import EXTRA_ATTEMPTS_MAX
from broker.replicated.lite_commands import LitePop, LitePopped, is_blocked, lite_name
from broker.replicated.lite_table import QUEUE_ID, GroupRow, InFlight, LiteTable
from broker.replicated.pop_leases import holder_of
from broker.replicated.pop_table import RunKey
from broker.scheduling.alarm import Alarm
from broker.scheduling.waiting_requests import WaitingRequest
from broker.service import Service
from broker.topics.auto_creation import AutoCreator
from dledger.codes import EXT_CRASHES, ResponseCode
from dledger.codes import RequestCode as Code
from dledger.errors import DLedgerError, OffsetOutOfRangeError, RepairPendingError
from dledger.lite import WILDCARD
from dledger.message import stored_reconsume_times
from dledger.model import TopicConfig
from dledger.remoting.bodies.lite import EXT_EVICTED, PopLiteHeader
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection
from store.state.keys import UNIT

NAMES_PER_ITERATION: Final = 512  # checked between yields to the event loop
RETRY_MS: Final = 1000  # when to look at a lite topic again after a selection, at the latest
NAMES_MAX: Final = 4096  # cached for each consumer group
EVICTIONS_MAX: Final = 256  # per client and response; a renewal reports the rest

_Key = tuple[int, str]  # topic id, consumer group


class _Pop(WaitingRequest):
    """A validated request. `reader` is `client`, or `EVERYONE` with a wildcard subscription."""

    __slots__ = ("client", "header", "reader")

    def __init__(
        self, connection: Connection, command: Command, header: PopLiteHeader, topic: TopicConfig
    ) -> None:
        super().__init__(connection, command, header.consumer_group, topic)
        self.header = header
        self.client = holder_of(header.client_id)
        self.reader = EVERYONE

    @property
    def key(self) -> _Key:
        return self.topic.topic_id, self.group


@dataclass(slots=True)
class _Consumers:
    """The leader's view of one consumer group below one parent.

    Attributes:
        alarm: Rings when the next blocked lite topic is due.
        ready: None until a pop has found the group's replicated state to be current.
        proposed: The lite topics in pops that are not applied yet.
        names: A cache of the lite topics of recently selected messages, by offset.
        evicted: By client, the lite topics that it has lost and not been told about.
        throttled: Some lite topics whose dead letters wait for capacity. Others wait for a timer.
    """

    alarm: Alarm
    ready: ReadyTopics | None = None
    proposed: set[str] = field(default_factory=set)
    names: dict[int, str] = field(default_factory=dict)
    evicted: dict[bytes, list[str]] = field(default_factory=dict)
    throttled: dict[str, None] = field(default_factory=dict)


@dataclass(slots=True)
class _Selection:
    """The messages that a pop asks for.

    Attributes:
        counts: Their number, by lite topic.
        is_unfinished: Whether names are left to check.
    """

    counts: dict[str, int] = field(default_factory=dict)
    count: int = 0
    size_bytes: int = 0
    is_unfinished: bool = True


class LiteDelivery(Service):
    """Handler that serves pops from lite topics."""

    def __init__(
        self,
        context: BrokerContext,
        creator: AutoCreator,
        subscriptions: LiteSubscriptions,
        leases: PopLeases,
        dead_letters: PopDeadLetters,
        *,
        batcher: LeaseBatcher,
        redirect: Callable[[Connection, Command], None],
    ) -> None:
        """`redirect` receives requests that had no effect because leadership was lost."""
        self._context = context
        self._creator = creator
        self._subscriptions = subscriptions
        self._batcher = batcher
        self._leases = leases
        self._dead_letters = dead_letters
        self.polls: LongPolls[_Pop] = LongPolls(
            context, serve=self._serve, respond_empty=self._respond, redirect=redirect
        )
        self._parents: dict[int, dict[str, _Consumers]] = {}  # by topic id and consumer group

    @handles(Code.POP_LITE_MESSAGE, at=HandledBy.LEADER, requires=[on_group(SUB), on_topic(SUB)])
    def pop(self, connection: Connection, command: Command) -> None:
        """Deliver messages from the client's lite topics, or wait until there are some.

        Raises:
            DLedgerError: The request was refused.
        """
        context, header = self._context, command.header(PopLiteHeader)
        check_lease(header.invisible_ms, min(header.message_count_max, header.per_topic_max))
        group = header.consumer_group
        topic, _ = admit_consumer(context, header.topic, group, header.client_id)
        check_group(context, self._creator, group, topic.name)
        pop = _Pop(connection, command, header, topic)
        self._subscriptions.seen(*pop.key, pop.client)
        self.polls.admit(pop, poll_time_ms(context, command, header.poll_ms))
        self.polls.attempt(self.polls.check_and_serve, pop)

    # --- delivery -------------------------------------------------------------------------------

    def _serve(self, pop: _Pop) -> None:
        """Serve a new or resumed pop."""
        context, header, group = self._context, pop.header, pop.group
        context.gate.check()
        topic, rules = admit_consumer(context, header.topic, group, header.client_id)
        pop.topic = topic
        if header.can_renew:
            self._subscriptions.check_confirmed(*pop.key, pop.client)
        table = LiteTable(context.store.rows, topic.topic_id)
        groups = self._parents.setdefault(topic.topic_id, {})
        if (consumers := groups.get(group)) is None:
            consumers = groups[group] = _Consumers(Alarm(partial(self._wake_due, pop.key)))
        gets_all = rules.follows_all or table.has_wildcard(group, pop.client)
        pop.signature = pop.reader = EVERYONE if gets_all else pop.client
        offset = context.store.consumer_offset(group, topic.name, QUEUE_ID)
        state = table.current_group(group, offset)
        if state is None:  # new, or reset
            self._propose(pop, consumers, _Selection(), follows_all=rules.follows_all)
            return
        if consumers.ready is None or consumers.ready.generation != state.generation:
            consumers.ready = ReadyTopics(table, group, state.generation)
            self.polls.wake_all(pop.key)
        if is_paused(context, group):
            selection = _Selection(is_unfinished=False)
        else:
            selection = self._select(pop, consumers, consumers.ready, table, state)
        self._set_alarm(consumers)
        if selection.count:
            self._propose(pop, consumers, selection, follows_all=rules.follows_all)
        elif selection.is_unfinished:
            asyncio.get_running_loop().call_soon(self.polls.resume, pop)
        elif pop.client in consumers.evicted:
            self._respond(pop)
        else:
            self.polls.wait(pop, pop.key, pop.reader)

    def _select(
        self,
        pop: _Pop,
        consumers: _Consumers,
        ready: ReadyTopics,
        table: LiteTable,
        state: GroupRow,
    ) -> _Selection:
        context, group = self._context, pop.group
        low, _ = context.store.queue_bounds(pop.topic.topic_id, QUEUE_ID)
        now_ms, wanted = context.group_clock.now_ms(), min(pop.header.message_count_max, COUNT_MAX)
        count_max, bytes_max = read_limits(context, group, wanted, BYTES_MAX)
        selection, budget = _Selection(), ReadBudget(context.log.verified_range)
        first_in_flight = table.first_in_flight(group)
        if len(consumers.names) > NAMES_MAX:
            consumers.names.clear()
        for _ in range(NAMES_PER_ITERATION):
            name = ready.take(pop.reader)
            if name is None:
                selection.is_unfinished = False
                break
            if (
                name in selection.counts
                or name in consumers.proposed
                or not (pop.reader == EVERYONE or table.is_subscribed(group, pop.client, name))
            ):
                continue
            progress = table.progress(name, group, state, low, first_in_flight)
            if is_blocked(progress, now_ms):
                ready.add_at(name, progress.visible_ms)
                continue
            limit = min(count_max - selection.count, pop.header.per_topic_max)
            if progress.in_flight:
                offsets = [progress.in_flight[0].key.start]
            elif not (offsets := table.offsets(name, progress.cursor, limit)):
                continue
            # If anything below fails or has no effect, this timer brings the name back.
            ready.add_at(name, now_ms + RETRY_MS)
            if progress.in_flight and self._dead_letter(pop, progress.in_flight[0]):
                if len(consumers.throttled) < NAMES_PER_ITERATION:
                    consumers.throttled[name] = None
                continue
            for count, offset in enumerate(offsets, 1):
                selection.counts[name], consumers.names[offset] = count, name
                selection.count += 1
                at, size_bytes, _ = self._unit(pop.topic.topic_id, offset)
                selection.size_bytes += size_bytes
                is_spent = budget.charge(at, size_bytes)
                if is_spent or selection.count >= count_max or selection.size_bytes >= bytes_max:
                    return selection
        return selection

    def _dead_letter(self, pop: _Pop, message: InFlight) -> bool:
        """Return whether a message has no deliveries left, and if so start dead-lettering it."""
        key, deliveries = message.key, message.run.deliveries
        group, topic = pop.group, pop.header.topic
        if self._dead_letters.is_in_flight((group, topic, QUEUE_ID, key.start)):
            return True
        config, (at, size, _) = (
            self._context.store.group(group),
            self._unit(pop.topic.topic_id, key.start),
        )
        read = self._context.log.read
        is_spared = EXT_CRASHES in pop.command.ext and message.run.has_unproven_crashes(0)
        counted = deliveries - EXTRA_ATTEMPTS_MAX * is_spared
        if not is_exhausted(config, counted, lambda: stored_reconsume_times(read(at, size))):
            return False
        dead = DeadLetterCandidate(key, key.start, at, size, deliveries, message.run.reason)
        self._dead_letters.dead_letter(group, topic, QUEUE_ID, dead)
        return True

    def _propose(
        self, pop: _Pop, consumers: _Consumers, selection: _Selection, *, follows_all: bool
    ) -> None:
        counts, invisible_ms = selection.counts, pop.header.invisible_ms
        due_ms = self._context.group_clock.now_ms() + min(invisible_ms, RETRY_MS)

        def done(popped: LitePopped | None, error: DLedgerError | None) -> None:
            consumers.proposed.difference_update(counts)
            if (ready := consumers.ready) is not None and self._consumers(pop.key) is consumers:
                # Other pops have skipped these names, and a name that this one did not get is free.
                is_complete = popped is not None and len(popped[1]) == selection.count
                for name in counts:
                    if is_complete:
                        ready.add_at(name, due_ms)
                    else:
                        self._wake(pop.key, ready.add(name))
                self._set_alarm(consumers)
            if popped is not None:
                self.polls.attempt(partial(self._deliver, popped), pop)
            elif error is not None:
                self.polls.fail(pop, error)

        request = LitePop(*pop.key, pop.client, invisible_ms, list(counts.items()), follows_all)
        self._batcher.pop_lite(request, selection.size_bytes, done)
        consumers.proposed.update(counts)
        # Before the delivery, or concurrent pops would all get the same unused quota.
        charge_quota(self._context, pop.group, selection.count, selection.size_bytes)

    def _deliver(self, popped: LitePopped, pop: _Pop) -> None:
        (pop_ms, delivered), activity = popped, self._context.activity

        def send() -> None:
            body, again, topic_id = [], [], pop.topic.topic_id
            for offset, earlier in delivered:
                if (stored := self._read(topic_id, offset)) is not None:
                    body.append(redelivered(stored, earlier))
                    if earlier:
                        message = SelectedMessage(
                            offset, *self._unit(topic_id, offset)[:2], earlier
                        )
                        again.append(Run(QUEUE_ID, offset, [message]))
            if body:
                self._respond(pop, pop_ms, body, again)
                queue = GroupQueue(pop.group, pop.topic.name, QUEUE_ID)
                for offset, _ in delivered:
                    activity.popped(queue, RunKey(offset, pop_ms), 1, pop.header.client_id)
            else:
                asyncio.get_running_loop().call_soon(self.polls.resume, pop)

        messages = ((QUEUE_ID, RunKey(offset, pop_ms), offset) for offset, _ in delivered)
        self._leases.deliver(pop, messages, pop.header.invisible_ms, send)

    def _respond(
        self,
        pop: _Pop,
        pop_ms: int = 0,
        body: Iterable[bytes | memoryview] = (),
        redeliveries: Iterable[Run] = (),
    ) -> None:
        header, messages, consumers = pop.header, list(body), self._consumers(pop.key)
        ext = {"popTime": str(pop_ms), "invisibleTime": str(header.invisible_ms), "reviveQid": "0"}
        if consumers is not None and (lost := consumers.evicted.pop(pop.client, None)):
            # The client may have subscribed again since.
            table = LiteTable(self._context.store.rows, pop.topic.topic_id)
            lost = [name for name in lost if not table.is_subscribed(pop.group, pop.client, name)]
            ext[EXT_EVICTED] = ",".join(lost)
        if messages:
            if self._context.numbering.base:
                messages = [self._context.numbering.messages(each) for each in messages]
            size_bytes = sum(map(len, messages))
            self._context.statistics.fetched(pop.group, header.topic, len(messages), size_bytes)
            ext |= crash_fields(self._context, pop, redeliveries, pop_ms)
            pop.connection.reply(pop.command, 0, ext, "FOUND", messages)
        else:
            self._context.statistics.found_nothing()
            code = int(ResponseCode.POLLING_TIMEOUT)
            pop.connection.reply(pop.command, code, ext, "NO_MESSAGE_IN_QUEUE")

    def _unit(self, topic_id: int, offset: int) -> tuple[int, int, int]:
        return UNIT.unpack(self._context.store.read_unit_bytes(topic_id, QUEUE_ID, offset, 1))

    def _read(self, topic_id: int, offset: int) -> memoryview | None:
        """Return a stored message, or None if it was deleted."""
        try:
            unit = self._context.store.read_unit_bytes(topic_id, QUEUE_ID, offset, 1)
        except OffsetOutOfRangeError:
            return None
        return self._context.log.read(*UNIT.unpack(unit)[:2]) if unit else None

    # --- waiting --------------------------------------------------------------------------------

    def _wake(self, key: _Key, readers: Iterable[bytes]) -> None:
        for reader in readers:
            self.polls.wake(key, reader)

    def _set_alarm(self, consumers: _Consumers) -> None:
        if consumers.ready is not None and (due_ms := consumers.ready.next_due_ms) is not None:
            consumers.alarm.set(due_ms - self._context.group_clock.now_ms())

    def _wake_due(self, key: _Key) -> None:
        if (consumers := self._consumers(key)) is not None and consumers.ready is not None:
            for name in consumers.ready.due(self._context.group_clock.now_ms()):
                self._wake(key, consumers.ready.add(name))
            self._set_alarm(consumers)

    def _consumers(self, key: _Key) -> _Consumers | None:
        return self._parents.get(key[0], {}).get(key[1])

    # --- events ---------------------------------------------------------------------------------

    def on_applied(self, effects: AppliedEffects) -> None:
        """Make the lite topics ready that applied entries may have unblocked."""
        for topic_id, group, client, name in effects.lite_evictions:
            self._evicted((topic_id, group), client, name)
        if not self._parents:
            return
        for topic_id, name in effects.lite_topics:
            for group, consumers in self._parents.get(topic_id, {}).items():
                if name == WILDCARD or consumers.ready is None:
                    self.polls.wake_all((topic_id, group))
                else:
                    self._wake((topic_id, group), consumers.ready.add(name))
        for topic_id, group, offset in effects.lite_runs:
            self._run_changed((topic_id, group), offset)
        if effects.resets or effects.topics or effects.groups:
            self._settings_changed()

    def _evicted(self, key: _Key, client: bytes, name: str) -> None:
        """Tell a client of a takeover, through its next pop or through a renewal."""
        consumers = self._consumers(key)
        if consumers is not None and len(consumers.evicted.get(client, ())) < EVICTIONS_MAX:
            consumers.evicted.setdefault(client, []).append(name)
        else:
            self._subscriptions.require_renewal(*key, client)
        self._wake(key, [client])

    def _run_changed(self, key: _Key, offset: int) -> None:
        """React to the delivery, acknowledgement or new visibility time of a message."""
        consumers = self._consumers(key)
        if consumers is None or (ready := consumers.ready) is None:
            return
        if (name := consumers.names.get(offset)) is None:
            try:
                stored = self._read(key[0], offset)
            except RepairPendingError:
                consumers.ready = None  # the lite topic is unknown, so the next pop checks them all
                self.polls.wake_all(key)
                return
            if stored is None:
                return  # retention has deleted it; the sweeper makes its lite topic ready
            name = lite_name(stored)
        if name not in consumers.proposed:  # otherwise the pop's completion brings it back
            consumers.names.pop(offset, None)
            ready.cancel(name)
            self._wake(key, ready.add(name))

    def make_ready(self, topic_id: int, names: Iterable[str]) -> None:
        """Have pops check lite topics again, as after retention deleted a message in flight."""
        self.on_applied(AppliedEffects(lite_topics={(topic_id, name): None for name in names}))

    def resume_dead_letters(self, topic: str) -> None:
        """Have pops check the lite topics again whose dead letters had to wait."""
        if (parent := self._context.store.topic(topic)) is not None:
            for consumers in self._parents.get(parent.topic_id, {}).values():
                names, consumers.throttled = consumers.throttled, {}
                self.make_ready(parent.topic_id, names)

    def time_skipped(self) -> None:
        """Fire the timers that are due after the group clock has jumped. For tests."""
        for groups in self._parents.values():
            for consumers in groups.values():
                consumers.alarm.ring()

    def _settings_changed(self) -> None:
        """Resume all pops: an offset reset, a deletion or a new attribute may concern them."""
        for topic_id, groups in self._parents.items():
            for group in groups:
                self.polls.wake_all((topic_id, group))

    def forget_idle(self, is_active: Callable[[int, str, bytes | None], bool]) -> None:
        """Drop what is kept for clients, and for whole groups (None), that no longer pop."""
        for topic_id, groups in list(self._parents.items()):
            for group, consumers in list(groups.items()):
                ready = consumers.ready
                for client in {*consumers.evicted, *(() if ready is None else ready.clients)}:
                    if not is_active(topic_id, group, client or None):
                        consumers.evicted.pop(client, None)
                        if ready is not None:
                            ready.forget(client)
                is_waiting = self.polls.table.sources((topic_id, group))
                if not is_waiting and not is_active(topic_id, group, None):
                    self._drop(topic_id, group)

    def _drop(self, topic_id: int, group: str) -> None:
        self._parents[topic_id].pop(group).alarm.cancel()
        if not self._parents[topic_id]:
            del self._parents[topic_id]

    def is_awaited(self, topic_id: int) -> bool:
        """Return whether consumers are popping from a topic's lite topics."""
        return topic_id in self._parents

    def on_stopped_serving(self) -> None:
        """Drop the queues of ready lite topics. The next leader fills its own."""
        self.close()

    def close(self) -> None:
        """Drop the queues of ready lite topics, and stop their timers."""
        for topic_id, groups in list(self._parents.items()):
            for group in list(groups):
                self._drop(topic_id, group)
