"""Routing of messages from exchanges to the task queues bound to them. Leader only.

The router pops from an exchange's topic on behalf of a queue's consumer group. One log entry then
stores the copies in the queue's topic and acknowledges the originals, so each message is routed
exactly once, also across leader changes. Clients that pop from a routed topic receive nothing.

While a queue's backlog is at its limit, or has no room for copies on the disk, its messages wait in
the exchange's topic.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections import defaultdict
from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec

from broker.append.fence import RetiredError
from broker.context import BrokerContext
from broker.messages.copies import copy_of
from broker.messages.envelopes import Routing, addressed_copy, is_selected, routing_of
from broker.messages.read_budget import ReadBudget
from broker.messages.retention_policy import policy_of
from broker.pop.selection import Choice, PopCriteria, QueueView, SelectedMessage
from broker.replicated import bindings
from broker.replicated.applied_effects import AppliedEffects
from broker.replicated.commands import encode_entry
from broker.replicated.messages_command import EncodedMessage
from broker.replicated.offset_resets import PendingResets
from broker.replicated.pop_commands import Ack, PopMessages, Popped, attached_ack
from broker.replicated.pop_table import RunKey, pack_bits
from broker.scheduling.time_slices import until_deadline
from broker.send.backlog_limits import Backlog, BacklogLimits
from broker.service import Service
from broker.task_health import FATAL_ERRORS
from broker.topics.task_queues import has_task_body, may_lack_workers
from dledger.errors import DiskFullError, DLedgerError, TopicNotFoundError
from dledger.message import decode_stored, stored_properties
from dledger.message.binding_rules import BindingRule
from dledger.model import TopicConfig

BATCH_MESSAGES_MAX: Final = 256
BATCH_BYTES_MAX: Final = 1024 * 1024
INVISIBLE_MS: Final = 2000  # after this time, the next leader routes a batch that was not copied
_RETRY_S: Final = 1.0
_FULL_S: Final = 0.1  # between checks of a queue that is paused, or at its backlog limit
_SKIP_INTERVAL_S: Final = 0.05  # between log entries that only skip messages
_ROUTINGS_CACHED: Final = 4096


class RoutedRange(NamedTuple):
    """Before the physical offset `end`, the messages that match `rules` have been routed."""

    rules: list[BindingRule]
    end: int


class ExchangeRouter(Service):
    """The router of all exchanges. Call on the event loop."""

    def __init__(
        self,
        context: BrokerContext,
        limits: BacklogLimits,
        resets: PendingResets,
        *,
        store_host: bytes,
    ) -> None:
        """`store_host` is the packed broker address used in message IDs."""
        self._context = context
        self._limits = limits
        self._resets = resets
        self._store_host = store_host
        self._queues: dict[int, list[str]] = {}  # bound queues by the exchange's topic ID
        self._running: dict[tuple[int, str], tuple[asyncio.Task[None], asyncio.Event]] = {}
        self._paused_s: dict[tuple[int, str], float] = {}  # until when, in monotonic time
        self._routed: dict[tuple[int, str], RoutedRange] = {}
        self._rewriting = asyncio.Lock()  # one slow step per loop iteration, for all queues
        # Every queue of an exchange examines the same messages.
        self._routing = functools.lru_cache(_ROUTINGS_CACHED)(self._read_routing)

    def is_exchange(self, topic_id: int) -> bool:
        """Return whether new messages in a topic have to be routed."""
        return topic_id in self._queues

    def on_applied(self, effects: AppliedEffects) -> None:
        """Route the new messages, and those to which an offset was reset."""
        if self._queues:
            for topic_id, _ in (*effects.queues, *effects.resets):
                for queue in self._queues.get(topic_id, ()):
                    self._wake(topic_id, queue)

    def add(self, topic_id: int, queue: str) -> None:
        """Start routing from an exchange to a queue that has just been bound."""
        if self._context.raft.is_serving:
            queues = self._queues.setdefault(topic_id, [])
            if queue not in queues:
                queues.append(queue)
            self._wake(topic_id, queue)

    def record_routed(self, topic_id: int, queue: str, routed: RoutedRange) -> None:
        """Copy no routed message again when a new rule rewinds a queue. The next leader may."""
        self._routed[topic_id, queue] = routed

    def pause(self, topic_id: int, queue: str, seconds: float) -> None:
        """Route nothing from an exchange to a queue for the next seconds."""
        self._paused_s[topic_id, queue] = self._context.clock.monotonic() + seconds

    def is_paused(self, topic_id: int, queue: str) -> bool:
        """Return whether a `pause` is in effect."""
        if self._paused_s.get((topic_id, queue), 0.0) > self._context.clock.monotonic():
            return True
        self._paused_s.pop((topic_id, queue), None)
        return False

    def obstacle(self, source: TopicConfig, queue: str) -> str | None:
        """Return why nothing can be copied from an exchange to a queue now, or None."""
        try:
            target, backlog = self._target(source, queue)
            self._admit_copies(queue, 0)
        except (DiskFullError, RetiredError, TopicNotFoundError) as error:
            return str(error)
        has_room = min(backlog.room(policy_of(target))) > 0
        return None if has_room else f"topic {queue} is at its backlog limit"

    def on_serving(self, term: int) -> None:
        """Resume routing for all bindings."""
        for topic_id, queue in bindings.routes(self._context.store.rows):
            self._queues.setdefault(topic_id, []).append(queue)
            self._wake(topic_id, queue)

    def on_stopped_serving(self) -> None:
        """Stop routing. The next leader continues."""
        self.close()

    def close(self) -> None:
        """Stop routing."""
        running, self._running, self._queues = self._running, {}, {}
        for task, _ in running.values():
            task.cancel()
        self._paused_s.clear()
        self._routed.clear()
        self._routing.cache_clear()

    def _wake(self, topic_id: int, queue: str) -> None:
        running = self._running.get((topic_id, queue))
        if running is None:
            woken = asyncio.Event()
            task = asyncio.create_task(self._run(topic_id, queue, woken), name=f"route {queue}")
            task.add_done_callback(self._ended)
            self._running[topic_id, queue] = task, woken
        else:
            running[1].set()

    def _ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self._context.on_fatal(error)

    async def _run(self, topic_id: int, queue: str, woken: asyncio.Event) -> None:
        """Route until no message is left. Only one such task runs per exchange and queue."""
        health, instance = self._context.tasks.health, f"queue {queue} of exchange {topic_id}"
        while True:
            woken.clear()
            try:
                pause_s = await self._route(topic_id, queue)
            except FATAL_ERRORS:
                raise
            except DLedgerError as error:
                health.record_failure("exchange-routing", error, instance)
                await asyncio.sleep(_RETRY_S)
                continue
            health.record_success("exchange-routing", instance)
            if pause_s is None and not woken.is_set():
                del self._running[topic_id, queue]
                return
            if pause_s:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(woken.wait(), pause_s)

    async def _route(self, topic_id: int, queue: str) -> float | None:
        """Route one batch per queue of the exchange's topic.

        Return the seconds until there may be more to do, or None if only new messages can follow.
        """
        context, store = self._context, self._context.store
        source = store.topic_by_id(topic_id)
        rules = bindings.rules_of(store.rows, topic_id, queue)
        if source is None or rules is None:
            self._routed.pop((topic_id, queue), None)
            self._queues[topic_id].remove(queue)
            if not self._queues[topic_id]:
                del self._queues[topic_id]
            return None
        for queue_id in range(source.read_queue_count):
            self._resets.record_popped((queue, topic_id, queue_id))
        if self.is_paused(topic_id, queue):
            return _FULL_S
        target, backlog = self._target(source, queue)
        routed = self._routed.get((topic_id, queue))
        if routed is not None and routed.rules == rules:
            routed = None  # the change is yet to come
        criteria = PopCriteria(queue, test=functools.partial(self._matches, rules, routed))
        if min(room := backlog.room(policy_of(target))) > 0:
            choices = self._choose(source, criteria, *room)
        else:  # the exchange must not keep the messages of other queues for this one
            choices = [each for each in self._choose(source, criteria, 1, 1) if not each.messages]
            if all(choice.part is None for choice in choices):
                return _FULL_S
        if all(choice.part is None for choice in choices):
            if routed is not None:
                del self._routed[topic_id, queue]
            # Messages in flight, of a former leader or of a worker, return if they are not acked.
            return _RETRY_S if any(choice.visible_ms for choice in choices) else None
        context.gate.check()
        sizes = [message.size_bytes for choice in choices for message in choice.messages]
        if sizes:  # pops whose copies are refused would use up the room for acknowledgements
            self._admit_copies(queue, sum(sizes))
        backlog.begin_send(len(sizes), sum(sizes))  # before any other send can take the room
        is_stored = None
        try:
            await self._pop_and_copy(source, choices, target, rules)
            is_stored = True
        finally:
            backlog.end_send(len(sizes), sum(sizes), is_stored=is_stored)
        if not any(choice.messages or choice.rest for choice in choices):
            await asyncio.sleep(_SKIP_INTERVAL_S)
        return 0.0

    def _target(self, source: TopicConfig, queue: str) -> tuple[TopicConfig, Backlog]:
        """Return a queue's topic, and its backlog if that is limited."""
        if (target := self._context.store.topic(queue)) is None:
            raise TopicNotFoundError(
                f"tasks of {source.name} wait for the queue {queue}, which this broker group "
                "lacks: create its topic here, or delete the queue"
            )
        if not policy_of(target).has_backlog_limit:
            return target, Backlog()
        return target, self._limits.backlog_for(target, BATCH_MESSAGES_MAX, BATCH_BYTES_MAX)

    def _admit_copies(self, queue: str, size_bytes: int) -> None:
        self._context.check_room_for_outputs(size_bytes)
        self._context.gate.admit_copies([queue], size_bytes)

    def _choose(
        self, source: TopicConfig, criteria: PopCriteria, count_left: int, bytes_left: int
    ) -> list[Choice]:
        """Select a batch from each queue of an exchange's topic, as long as there is room left."""
        now_ms, choices = self._context.group_clock.now_ms(), []
        budget = ReadBudget(self._context.log.verified_range)
        for number in range(source.read_queue_count):
            # The first queue varies, so that none starves while room is scarce.
            queue_id = (now_ms + number) % source.read_queue_count
            choice = QueueView(self._context.store, criteria, source, queue_id, lambda: 0).choose(
                now_ms,
                count_max=min(BATCH_MESSAGES_MAX, count_left),
                bytes_max=min(BATCH_BYTES_MAX, bytes_left),
                budget=budget,
            )
            choices.append(choice)
            count_left -= len(choice.messages)
            bytes_left -= sum(message.size_bytes for message in choice.messages)
            if min(count_left, bytes_left) <= 0 or budget.is_spent:
                break
        return choices

    async def _pop_and_copy(
        self,
        source: TopicConfig,
        choices: Sequence[Choice],
        target: TopicConfig,
        rules: list[BindingRule],
    ) -> None:
        context, queue = self._context, target.name
        chosen = [(choice.part, choice.messages) for choice in choices if choice.part is not None]
        wall_ms, group_ms = context.clock.wall_ms(), context.group_clock.now_ms()
        pop = PopMessages(queue, wall_ms, INVISIBLE_MS, "", [part for part, _ in chosen], group_ms)
        popped = await context.raft.submit(encode_entry(pop))
        assert isinstance(popped, Popped)
        for (part, messages), is_accepted in zip(chosen, popped.accepted, strict=True):
            if is_accepted:
                run = Ack(queue, source.name, part.queue_id, RunKey(part.start, popped.pop_ms), b"")
                self._notice_tasks(source, messages)
                await self._copy(run, messages, target, rules)

    def _notice_tasks(self, source: TopicConfig, messages: Sequence[SelectedMessage]) -> None:
        """Report tasks without `TASK_PROPERTY`, which the queue of the exchange's name may need."""
        context = self._context
        sample = until_deadline(messages, context.clock)  # retention inspects the others
        if may_lack_workers(source) and any(
            has_task_body(decode_stored(bytes(stored), decompress=False))
            for stored in (context.log.read(m.physical_offset, m.size_bytes) for m in sample)
        ):
            context.appender.task_arrivals.topic_ids.add(source.topic_id)

    def _read_routing(self, physical_offset: int, size_bytes: int) -> Routing | None:
        return routing_of(bytes(self._context.log.read(physical_offset, size_bytes)))

    def _matches(
        self,
        rules: list[BindingRule],
        routed: RoutedRange | None,
        physical_offset: int,
        size_bytes: int,
    ) -> bool:
        routing = self._routing(physical_offset, size_bytes)
        if routed and physical_offset < routed.end and is_selected(routing, routed.rules):
            return False
        return is_selected(routing, rules)

    async def _copy(
        self,
        run: Ack,
        messages: Sequence[SelectedMessage],
        target: TopicConfig,
        rules: list[BindingRule],
    ) -> None:
        """Store the messages of one pop in a task queue, and acknowledge them."""
        # Without priorities all copies go to one queue, which keeps the exchange's order.
        highest = max(0, target.write_queue_count - 1) if target.has_priorities else 0
        by_queue: defaultdict[int, list[SelectedMessage]] = defaultdict(list)
        for message in messages:
            routing = self._routing(message.physical_offset, message.size_bytes) or Routing()
            by_queue[min(routing.priority, highest)].append(message)
        for queue_id in sorted(by_queue, reverse=True):
            await self._append(run, by_queue[queue_id], target, queue_id, rules[0].queue)

    async def _append(
        self,
        run: Ack,
        messages: Sequence[SelectedMessage],
        target: TopicConfig,
        queue_id: int,
        name: str,
    ) -> None:
        """Copy in steps of bounded time, because a small message can be slow to inflate."""
        context = self._context
        while messages:
            async with self._rewriting:
                step = until_deadline(messages, context.clock)
                copies = [self._addressed(each, target, queue_id, name) for each in step]
                copied, messages = messages[: len(copies)], messages[len(copies) :]
                await asyncio.sleep(0)
            bits = pack_bits(sum(1 << message.offset - run.key.start for message in copied))
            ack = attached_ack(msgspec.structs.replace(run, bits=bits))
            if error := await context.appender.append_and_wait(target, queue_id, copies, ack):
                raise error

    def _addressed(
        self, selected: SelectedMessage, target: TopicConfig, queue_id: int, name: str
    ) -> EncodedMessage:
        stored = bytes(self._context.log.read(selected.physical_offset, selected.size_bytes))
        message = addressed_copy(stored, name)
        return copy_of(
            message,
            topic=target.name,
            queue_id=queue_id,
            reconsume_times=message.reconsume_times,
            properties=message.properties,
            raw=bytes(stored_properties(stored)),
            store_host=self._store_host,
        )
