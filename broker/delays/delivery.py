"""Delivery of delayed messages when they are due. Runs on the serving leader only.

Pending timers are replicated state (`store.state.timer_table`). This module tracks only the timers
in flight: proposed but not yet resolved. An in-flight timer is neither proposed again nor recalled,
so each timer is proposed once per term. An earlier leader's proposals are applied or discarded
before a new leader serves. A proposal that times out may still be in the log, so its timers stay in
flight until it is applied or the term ends.

A message is never proposed before it is due by this replica's clock, or while writes are refused.
The wall clock can jump, so it is checked at least once a second while timers are pending.
Topics are served round robin (`round_robin`), and each topic's messages in order of delivery time.
Timers that become due while a command is in flight wait for it, and then share the next one.

A timer whose message cannot be read or verified is *set aside*: it stays pending, the others are
delivered, and it is tried again every second.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from itertools import islice
from typing import Final

from broker.append.appender import Appender
from broker.append.write_gate import WriteGate
from broker.delays.round_robin import Selection, TopicRoundRobin
from broker.interfaces import RaftView
from broker.messages import delays as delay_rules
from broker.messages.copies import queue_for
from broker.reading.timer_bodies import TimerBodies
from broker.replicated.applied_effects import AppliedEffects
from broker.replicated.messages_command import EncodedMessage
from broker.replicated.timer_commands import (
    MOVED,
    TimersCancelled,
    TimersDelivered,
    deliver_prefix,
    encode_cancel,
)
from broker.scheduling.time_slices import READ_S, until_deadline
from broker.service import Service
from broker.task_health import FATAL_ERRORS, TaskHealth
from dledger.clock import Clock
from dledger.errors import DLedgerError, InvariantError, NotFoundError, NotLeaderError
from dledger.model import TopicConfig
from store.state.state_store import StateStore
from store.state.timer_table import Timer

logger = logging.getLogger(__name__)

COMMANDS_IN_FLIGHT_MAX: Final = 4
TIMERS_PER_COMMAND: Final = 256
COMMAND_BYTES_MAX: Final = 128 * 1024
CLOCK_CHECK_S: Final = 1.0
RETRY_S: Final = 0.1
SET_ASIDE_MAX: Final = 4096  # each selection skips them; with more, delivery waits for a repair
TASK: Final = "timer-delivery"

type _Item = tuple[TopicConfig, int, list[EncodedMessage]]


class TimerInFlightError(NotFoundError):
    """The delayed message is already being delivered or recalled."""


class TimerDelivery(Service):
    """Scheduler that delivers delayed messages when they are due."""

    def __init__(
        self,
        store: StateStore,
        raft: RaftView,
        appender: Appender,
        clock: Clock,
        *,
        bodies: TimerBodies,
        gate: WriteGate,
        health: TaskHealth,
        on_fatal: Callable[[BaseException], None],
    ) -> None:
        self._store = store
        self._raft = raft
        self._appender = appender
        self._clock = clock
        self._bodies = bodies
        self._gate = gate
        self._health = health
        self._on_fatal = on_fatal
        self._term: int | None = None
        self._in_flight: set[bytes] = set()
        self._indeterminate: set[bytes] = set()  # in-flight timers whose proposal is indeterminate
        self._set_aside: dict[bytes, None] = {}  # in the order in which they are tried again
        self._next_recheck_s = 0.0
        self._commands_in_flight = 0
        self._handle: asyncio.TimerHandle | asyncio.Handle | None = None
        self._armed_ms = 0
        self._topics = TopicRoundRobin()
        self.delivered_count = 0

    # --- leadership -------------------------------------------------------------------------

    def on_serving(self, term: int) -> None:
        """Start delivering delayed messages, now that this replica serves as leader."""
        self._reset(term)
        self._soon()

    def on_stopped_serving(self) -> None:
        """Stop delivering delayed messages. The next leader delivers the remaining messages."""
        self._reset(None)

    def on_applied(self, effects: AppliedEffects) -> None:
        """Schedule the delayed messages that were stored."""
        if effects.timers_due_ms is not None:
            self.add_due_time(effects.timers_due_ms)

    def close(self) -> None:
        """Stop delivering."""
        self._reset(None)

    def _reset(self, term: int | None) -> None:
        self._term = term
        self._in_flight = set()
        self._indeterminate = set()
        self._set_aside = {}
        self._health.record_success(TASK)
        self._commands_in_flight = 0
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None

    # --- events -----------------------------------------------------------------------------

    def add_due_time(self, due_ms: int) -> None:
        """Wake the scheduler earlier if a newly stored delayed message is the next one due."""
        if self._term is None or self._commands_in_flight:
            return  # the next completed command resumes delivery
        if self._handle is None or due_ms < self._armed_ms:
            self._arm(due_ms)

    def cancel(
        self, timers: Sequence[Timer], callback: Callable[[int, DLedgerError | None], None]
    ) -> None:
        """Remove timers, so that they are never delivered.

        Args:
            timers: Timers just read from the store.
            callback: Called once with the number of removed timers, or an error.

        Raises:
            TimerInFlightError: One of the timers is in flight. Nothing was proposed.
            DLedgerError: The removal was refused. Nothing was proposed.

        Durability: committed on a majority before a successful callback.
        """
        self._cancel([timer.key for timer in timers], callback)

    def _cancel(
        self, timer_keys: list[bytes], callback: Callable[[int, DLedgerError | None], None]
    ) -> None:
        if not self._in_flight.isdisjoint(timer_keys):
            raise TimerInFlightError("the message is being delivered or recalled")
        term = self._mark_in_flight(timer_keys)

        def decided(result: object, error: DLedgerError | None) -> None:
            self._record_outcome(term, timer_keys, error)
            if error is not None:
                callback(0, error)
            elif isinstance(result, TimersCancelled):
                callback(len(result.removed), None)
            else:
                raise InvariantError(
                    f"unexpected result of the command that recalls delayed messages: {result!r}"
                )

        try:
            self._raft.propose(encode_cancel(timer_keys), decided)
        except DLedgerError:
            self._record_outcome(term, timer_keys)
            raise

    def is_in_flight(self, timer: Timer) -> bool:
        """Return whether a timer is being delivered, recalled or moved."""
        return timer.key in self._in_flight

    def has_due(self, now_ms: int) -> bool:
        """Return whether a timer is due and has been neither delivered nor set aside."""
        due_ms = self._store.timers.next_due_ms(skip=self._set_aside)
        return due_ms is not None and due_ms <= now_ms

    async def move(self, timers: Sequence[Timer], copy: Callable[[], Awaitable[None]]) -> None:
        """Remove timers once `copy` has stored them in another broker group.

        The timers are neither delivered nor recalled in the meantime.

        Args:
            timers: Timers just read from the store, none of which is in flight.
            copy: Stores the timers' messages durably elsewhere.

        Raises:
            DLedgerError: The copy or the removal failed. The timers may be in both broker groups.
        """
        timer_keys = [timer.key for timer in timers]
        term = self._mark_in_flight(timer_keys)
        unconfirmed: DLedgerError | None = None
        try:
            await copy()
            if term != self._term:  # the timers are no longer marked as in flight
                raise NotLeaderError(self._raft.leader_id, self._raft.term)
            try:
                await self._raft.submit(encode_cancel(timer_keys, MOVED))
            except DLedgerError as error:
                unconfirmed = error
                raise
        finally:
            self._record_outcome(term, timer_keys, unconfirmed)
            self._soon()

    # --- delivering -------------------------------------------------------------------------

    def _soon(self) -> None:
        if self._handle is not None:
            self._handle.cancel()
        self._armed_ms = 0
        self._handle = asyncio.get_running_loop().call_soon(self._run_guarded)

    def _arm(self, due_ms: int) -> None:
        """Schedule the next check for `due_ms`, but at most `CLOCK_CHECK_S` from now."""
        if self._handle is not None:
            self._handle.cancel()
        self._armed_ms = due_ms
        delay_s = min(max(due_ms - self._clock.wall_ms(), 1) / 1000, CLOCK_CHECK_S)
        self._handle = asyncio.get_running_loop().call_later(delay_s, self._run_guarded)

    def _retry(self) -> None:
        if self._handle is not None:
            self._handle.cancel()
        self._armed_ms = 0
        self._handle = asyncio.get_running_loop().call_later(RETRY_S, self._run_guarded)

    def _run_guarded(self) -> None:
        self._handle = None
        if self._term is None:
            return
        try:
            self._run()
        except Exception as error:
            # Expected errors are handled for each timer or command, so this is a bug.
            logger.exception("internal error while delivering delayed messages; they may be late")
            self._on_fatal(error)

    def _run(self) -> None:
        if self._indeterminate:
            done = {key for key in self._indeterminate if not self._store.timers.exists(key)}
            self._indeterminate -= done
            self._in_flight -= done
        self._recheck_set_aside()
        try:
            self._gate.check()
            self._deliver_due()
        except FATAL_ERRORS:
            raise
        except DLedgerError as error:
            if self.has_due(self._clock.wall_ms()):
                self._health.record_failure(TASK, error)
            self._retry()

    def _deliver_due(self) -> None:
        """Propose the due timers, up to the limit on commands, and schedule the next run."""
        timers, aside_count = self._store.timers, len(self._set_aside)
        deadline_s = self._clock.monotonic() + READ_S
        while self._commands_in_flight < COMMANDS_IN_FLIGHT_MAX:
            if aside_count >= SET_ASIDE_MAX:
                self._retry()
                return
            skip = self._in_flight.union(self._set_aside)
            now_ms = self._clock.wall_ms()
            selection = self._topics.select(
                timers, now_ms, skip, count_max=TIMERS_PER_COMMAND, bytes_max=COMMAND_BYTES_MAX
            )
            if not selection and self._commands_in_flight:
                break
            if not selection:
                if not self._set_aside and not self._in_flight:
                    self._health.record_success(TASK)
                next_ms = timers.next_due_ms(skip=skip)
                if next_ms is not None or self._set_aside:
                    self._arm(now_ms + int(CLOCK_CHECK_S * 1000) if next_ms is None else next_ms)
                return
            self._deliver(selection)
            if len(self._set_aside) > aside_count or self._clock.monotonic() >= deadline_s:
                self._soon()
                return
        # The next completed command resumes delivery.

    def _recheck_set_aside(self) -> None:
        """Try some timers that were set aside again, at most once a second."""
        now_s = self._clock.monotonic()
        if self._set_aside and now_s < self._next_recheck_s:
            return
        self._next_recheck_s = now_s + CLOCK_CHECK_S
        for key in until_deadline(list(islice(self._set_aside, TIMERS_PER_COMMAND)), self._clock):
            del self._set_aside[key]
            if (timer := self._store.timers.get(key)) is not None:
                self._item(timer)

    def _deliver(self, selection: Selection) -> None:
        """Propose delivering timers, and dropping orphans and timers whose topic is gone."""
        timer_keys: list[bytes] = []
        items: dict[tuple[int, int], _Item] = {}  # one for each queue
        dropped: list[bytes] = []
        used_count = 0
        for timer in until_deadline(selection.timers, self._clock):
            used_count += 1
            if (item := self._item(timer)) is not None:
                timer_keys.append(timer.key)
                topic, queue_id, messages = item
                items.setdefault((topic.topic_id, queue_id), (topic, queue_id, []))[2].extend(
                    messages
                )
            elif timer.key not in self._set_aside:
                dropped.append(timer.key)
        self._topics.put_back(selection, used_count)
        if dropped:
            logger.warning(
                "delayed messages dropped, their topic no longer exists: count=%d", len(dropped)
            )
        if dropped := dropped + selection.orphans:
            self._commands_in_flight += 1
            term = self._term
            try:
                self._cancel(dropped, lambda _count, error: self._decided(term, error))
            except DLedgerError:
                self._commands_in_flight -= 1
                raise
        if timer_keys:
            self._propose(timer_keys, list(items.values()))

    def _item(self, timer: Timer) -> _Item | None:
        """Return a timer's topic, queue ID and message.

        Return None if the topic does not exist, or after setting the timer aside.
        """
        try:
            stored = self._bodies.read(timer)
            topic = self._store.topic(timer.names()[0].decode(errors="replace"))
            if topic is None:
                return None
            delivery = delay_rules.delivered(stored)
            queue_id = queue_for(topic, delivery.queue_id)
            return topic, queue_id, [delivery.encode(queue_id)]
        except FATAL_ERRORS:
            raise
        except DLedgerError as error:
            self._set_aside[timer.key] = None
            self._health.record_failure(TASK, error)
            return None

    def _propose(
        self,
        timer_keys: list[bytes],
        items: list[_Item],
    ) -> None:
        term = self._mark_in_flight(timer_keys)
        self._commands_in_flight += 1

        def decided(result: object, error: DLedgerError | None) -> None:
            self._record_outcome(term, timer_keys, error)
            if error is not None:
                logger.warning(
                    (
                        "the delivery of delayed messages failed or is unconfirmed: count=%d "
                        "reason=%s"
                    ),
                    len(timer_keys),
                    error,
                )
            elif not isinstance(result, TimersDelivered) or result.messages is None:
                raise InvariantError(
                    f"unexpected result of the command that delivers delayed messages: {result!r}"
                )
            else:
                self.delivered_count += len(timer_keys)
            self._decided(term, error)

        try:
            self._appender.append_within(deliver_prefix(timer_keys), items, decided)
        except DLedgerError:
            self._commands_in_flight -= 1
            self._record_outcome(term, timer_keys)
            raise

    def _decided(self, term: int | None, error: DLedgerError | None) -> None:
        """Resume delivery after one of this scheduler's commands has completed."""
        if term == self._term:
            self._commands_in_flight -= 1
            if error is None:
                if not self._set_aside:
                    self._health.record_success(TASK)
                self._soon()
            else:
                self._health.record_failure(TASK, error)
                self._retry()

    def _mark_in_flight(self, timer_keys: Sequence[bytes]) -> int | None:
        self._in_flight.update(timer_keys)
        return self._term

    def _record_outcome(
        self, term: int | None, timer_keys: Sequence[bytes], error: DLedgerError | None = None
    ) -> None:
        # A leadership change has reset the sets, so these keys are no longer in them.
        if term != self._term:
            return
        if error is None or error.definite:
            self._in_flight.difference_update(timer_keys)
        else:
            self._indeterminate.update(timer_keys)
