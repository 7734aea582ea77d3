"""Tests for timer delivery on the leader, with a fake Raft and a real state machine."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import pytest

from broker.append.appender import Appender, AppenderConfig
from broker.delays import delivery
from broker.delays.delivery import TimerDelivery, TimerInFlightError
from broker.delays.round_robin import TopicRoundRobin
from broker.messages.delays import DelayRules
from broker.reading.timer_bodies import TimerBodies
from broker.replicated.applied_effects import AppliedEffects
from broker.replicated.commands import encode_delete_topic, encode_put_topic, encode_raise_level
from broker.replicated.feature_levels import Level
from broker.replicated.messages_command import EncodedMessage, decode_messages
from broker.replicated.state_machine import BrokerStateMachine, messages_of
from broker.replicated.timer_commands import TimerMoveBuilder
from broker.system_topics import TIMER_TOPIC
from broker.task_health import TaskHealth
from dledger.errors import (
    CommitTimeoutError,
    DiskFullError,
    DLedgerError,
    FlowControlError,
    ProposalRejectedError,
    StoreError,
)
from dledger.message import decode_stored, encode_stored
from dledger.model import TopicConfig
from store.state.feature_tables import RECALLS
from store.state.state_store import StateStore
from store.state.timer_table import TIMERS
from tests.support.clocks import ManualClock
from tests.support.waiting import DEADLINE_S, until

Decided = Callable[[object, DLedgerError | None], None]


class LogEntry(NamedTuple):
    index: int
    term: int
    body: bytes | memoryview
    record: bytes


class Bench:
    """A single replica whose proposals are committed on demand."""

    def __init__(self, directory: Path) -> None:
        self.store = StateStore.open(directory, map_bytes=1 << 20, boot_id=lambda: "b")
        self.machine = BrokerStateMachine(self.store, self.applied)
        self.clock = ManualClock()
        self.is_serving, self.term, self.leader_id = False, 1, None
        self.listeners: list[Any] = []
        self.log: list[tuple[bytes, Decided]] = []
        self.written = bytearray()
        self.offset_min = 0
        self.health = TaskHealth()
        self.rejection: DLedgerError | None = None
        self.is_full = False
        self.fatal: list[BaseException] = []
        self.timers: TimerDelivery | None = None
        self.appender = Appender(self, self.store, AppenderConfig(), self.clock)
        self.timers = TimerDelivery(
            self.store,
            self,
            self.appender,
            self.clock,
            bodies=TimerBodies(self.store.timers, self),
            gate=self,
            health=self.health,
            on_fatal=self.fatal.append,
        )
        self.apply(encode_put_topic(TopicConfig(name=TIMER_TOPIC)))
        self.apply(encode_put_topic(TopicConfig(name="t")))
        self.serve()

    def add_listener(self, listener: Any) -> None:
        self.listeners.append(listener)

    def serve(self) -> None:
        self.is_serving = True
        for listener in (*self.listeners, self.timers):
            listener.on_serving(self.term)

    def depose(self) -> None:
        self.is_serving, self.term = False, self.term + 1
        for listener in (*self.listeners, self.timers):
            listener.on_stopped_serving()

    def applied(self, effects: AppliedEffects) -> None:
        if effects.timers_due_ms is not None and self.timers is not None:
            self.timers.add_due_time(effects.timers_due_ms)

    def apply(self, body: bytes) -> object:
        entry = LogEntry(self.store.applied_index + 1, self.term, body, b"")
        return self.machine.apply([entry])[0]

    def check(self) -> None:
        if self.is_full:
            raise DiskFullError("no room for writes")

    def propose(self, command: Any, callback: Decided, on_committed: Any = None) -> None:
        if self.rejection is not None:
            raise self.rejection
        body = bytes(command.encode(len(self.written)) if hasattr(command, "encode") else command)
        self.written += body + bytes(40)
        self.log.append((body, callback))

    def read(self, physical_offset: int, size_bytes: int) -> bytes:
        return bytes(self.written[physical_offset : physical_offset + size_bytes])

    def commit(self) -> None:
        body, callback = self.log.pop(0)
        callback(self.apply(body), None)

    async def park(self, *delays_ms: int, queue_id: int = 0, target: str = "t") -> None:
        rules = DelayRules([1000], delay_max_ms=10**9)
        topic = self.store.topic(TIMER_TOPIC)
        assert topic is not None
        for number, delay_ms in enumerate(delays_ms):
            schedule = rules.plan_exactly(
                {"UNIQ_KEY": f"U{number}"},
                topic=target,
                queue_id=queue_id,
                delay_ms=delay_ms,
                now_ms=self.clock.wall_ms(),
            )
            record = encode_stored(
                topic=b"any",
                queue_id=0,
                flag=0,
                queue_offset=0,
                physical_offset=0,
                sys_flag=0,
                born_timestamp_ms=0,
                born_host=bytes(8),
                store_timestamp_ms=0,
                store_host=bytes(8),
                reconsume_times=0,
                prepared_transaction_offset=0,
                body=b"%d" % number,
                properties=schedule.properties.encode(),
            )
            message = EncodedMessage(record, schedule.deliver_ms)
            self.appender.append(topic, 0, [message], lambda *_: None)
        await self.run_pending()
        while self.log:
            self.commit()

    async def run_pending(self) -> None:
        for _ in range(5):
            await asyncio.sleep(0)

    async def proposals(self, count: int) -> None:
        async with asyncio.timeout(DEADLINE_S):
            while len(self.log) < count:
                await asyncio.sleep(0.005)

    async def drain(self) -> None:
        await self.proposals(1)
        while self.log:
            self.commit()
            await self.run_pending()

    @property
    def delivered(self) -> int:
        return self.delivered_to("t")

    def delivered_to(self, name: str) -> int:
        topic = self.store.topic(name)
        assert topic is not None
        low, high = self.store.queue_bounds(topic.topic_id, 0)
        return high - low


@pytest.fixture
def run(tmp_path: Path) -> Callable[..., None]:
    def run_(script: Callable[[Bench], Any]) -> None:
        async def main() -> None:
            bench = Bench(tmp_path)
            try:
                await script(bench)
                assert bench.fatal == []
            finally:
                assert bench.timers is not None
                bench.timers.close()
                bench.store.close()

        asyncio.run(main())

    return run_


def test_no_timer_is_proposed_before_it_is_due(run: Any) -> None:
    async def script(bench: Bench) -> None:
        await bench.park(5, 10, 5000)
        await asyncio.sleep(0.03)  # longer than the delays, but only the wall clock counts
        assert bench.log == []
        bench.clock.advance(0.0111)
        await bench.proposals(1)
        bench.commit()
        await bench.run_pending()
        assert (bench.delivered, bench.store.timers.count(), len(bench.log)) == (2, 1, 0)

    run(script)


def test_a_timer_in_flight_is_neither_proposed_again_nor_recalled(run: Any) -> None:
    async def script(bench: Bench) -> None:
        await bench.park(5)
        (timer,) = bench.store.timers.find(b"U0")
        bench.clock.advance(1)
        await bench.proposals(1)
        await asyncio.sleep(0.05)
        assert len(bench.log) == 1
        with pytest.raises(TimerInFlightError):
            bench.timers.cancel([timer], lambda *_: None)  # type: ignore[union-attr]
        bench.commit()
        assert bench.delivered == 1

    run(script)


def test_a_delivery_with_an_unknown_outcome_is_not_retried(run: Any) -> None:
    async def script(bench: Bench) -> None:
        await bench.park(5, 2000)
        bench.clock.advance(1)
        await bench.proposals(1)
        ((body, callback),) = bench.log
        bench.log.clear()
        callback(None, CommitTimeoutError("late"))  # the entry is still in the log
        await asyncio.sleep(0.15)
        assert bench.log == []
        bench.apply(body)
        bench.clock.advance(2)
        await bench.proposals(1)
        bench.commit()
        assert (bench.delivered, bench.store.timers.count()) == (2, 0)

    run(script)


@pytest.mark.parametrize("error", [ProposalRejectedError("another"), FlowControlError("full")])
def test_a_rejected_delivery_is_retried(run: Any, error: DLedgerError) -> None:
    async def script(bench: Bench) -> None:
        await bench.park(5)
        bench.rejection = error
        bench.clock.advance(1)
        await asyncio.sleep(0.05)
        assert bench.log == []
        bench.rejection = None
        await bench.proposals(1)
        bench.commit()
        assert bench.delivered == 1

    run(script)


def test_the_next_term_delivers_timers_left_by_the_previous_term(run: Any) -> None:
    async def script(bench: Bench) -> None:
        await bench.park(5)
        bench.clock.advance(1)
        await bench.proposals(1)
        ((_, callback),) = bench.log
        bench.log.clear()
        bench.depose()
        await asyncio.sleep(0.03)
        assert bench.log == []
        bench.serve()
        callback(None, CommitTimeoutError("of the last term"))
        await bench.proposals(1)
        bench.commit()
        assert (bench.delivered, bench.store.timers.count()) == (1, 0)

    run(script)


def test_commands_of_an_earlier_term_do_not_count_as_in_flight(run: Any) -> None:
    async def script(bench: Bench) -> None:
        count = delivery.COMMANDS_IN_FLIGHT_MAX * delivery.TIMERS_PER_COMMAND
        await bench.park(*[5] * count)
        bench.clock.advance(1)
        await bench.proposals(delivery.COMMANDS_IN_FLIGHT_MAX)
        bench.log.clear()
        bench.depose()
        bench.serve()
        await bench.proposals(1)
        while bench.log:
            bench.commit()
            await bench.run_pending()
        assert bench.delivered == count

    run(script)


def test_a_cancelled_timer_is_not_delivered(run: Any) -> None:
    async def script(bench: Bench) -> None:
        await bench.park(5)
        (timer,) = bench.store.timers.find(b"U0")
        answers: list[tuple[int, DLedgerError | None]] = []
        assert bench.timers is not None
        bench.timers.cancel([timer], lambda *answer: answers.append(answer))
        bench.clock.advance(1)
        await asyncio.sleep(0.05)
        assert len(bench.log) == 1  # only the cancellation
        bench.commit()
        assert answers == [(1, None)]
        await asyncio.sleep(0.02)
        assert (bench.log, bench.delivered, bench.store.timers.count()) == ([], 0, 0)

    run(script)


def test_timers_wait_while_writes_are_rejected(run: Any) -> None:
    async def script(bench: Bench) -> None:
        await bench.park(5, 5)
        bench.is_full = True
        bench.clock.advance(1)
        await asyncio.sleep(0.15)
        assert bench.log == []
        bench.is_full = False
        await bench.proposals(1)
        bench.commit()
        assert bench.delivered == 2

    run(script)


@pytest.mark.parametrize("is_deleted", [False, True])
def test_the_number_of_delivery_commands_in_flight_is_bounded(run: Any, is_deleted: bool) -> None:
    async def script(bench: Bench) -> None:
        count = 6 * delivery.TIMERS_PER_COMMAND
        await bench.park(*[5] * count)
        if is_deleted:
            bench.apply(encode_delete_topic("t"))
        bench.clock.advance(1)
        await bench.proposals(delivery.COMMANDS_IN_FLIGHT_MAX)
        most = 0
        while bench.log:
            most = max(most, len(bench.log))
            bench.commit()
            await bench.run_pending()
        assert most == delivery.COMMANDS_IN_FLIGHT_MAX
        assert bench.store.timers.count() == 0

    run(script)


def test_a_message_goes_to_a_queue_that_its_topic_still_has(run: Any) -> None:
    async def script(bench: Bench) -> None:
        await bench.park(5, queue_id=3)
        bench.apply(
            encode_put_topic(TopicConfig(name="t", read_queue_count=2, write_queue_count=2))
        )
        bench.clock.advance(1)
        await bench.proposals(1)
        bench.commit()
        topic = bench.store.topic("t")
        assert topic is not None
        bounds = [bench.store.queue_bounds(topic.topic_id, queue_id)[1] for queue_id in range(4)]
        assert bounds == [0, 1, 0, 0]

    run(script)


def test_a_backlog_does_not_delay_another_topic(run: Any) -> None:
    async def script(bench: Bench) -> None:
        bench.apply(encode_put_topic(TopicConfig(name="other")))
        count = 12 * delivery.TIMERS_PER_COMMAND
        await bench.park(*[5] * count)
        await bench.park(1500, target="other")
        bench.clock.advance(1)
        await bench.proposals(delivery.COMMANDS_IN_FLIGHT_MAX)
        bench.clock.advance(1)
        for _ in range(delivery.COMMANDS_IN_FLIGHT_MAX + 1):
            bench.commit()
            await bench.run_pending()
        assert bench.delivered_to("other") == 1
        await bench.drain()
        assert bench.delivered == count

    run(script)


def test_timers_that_become_due_during_a_delivery_share_the_next_command(run: Any) -> None:
    async def script(bench: Bench) -> None:
        await bench.park(5, 15, 25, 35)
        bench.clock.advance(0.01)
        await bench.proposals(1)
        for _ in range(3):
            bench.clock.advance(0.01)
            bench.timers.add_due_time(0)  # type: ignore[union-attr]
            await asyncio.sleep(0.02)
        assert len(bench.log) == 1
        bench.commit()
        await bench.proposals(1)
        bench.commit()
        assert bench.delivered == 4

    run(script)


def test_the_only_due_topic_is_read_once_for_a_command(run: Any) -> None:
    async def script(bench: Bench) -> None:
        await bench.park(*[5] * 200)
        reader, later_ms = mock.Mock(wraps=bench.store.timers), bench.clock.wall_ms() + 1000
        found = TopicRoundRobin().select(reader, later_ms, set(), count_max=256, bytes_max=1 << 20)
        assert (len(found), reader.due.call_count) == (200, 1)

    run(script)


def test_each_topic_gets_its_messages_in_order_of_delivery_time(run: Any) -> None:
    async def script(bench: Bench) -> None:
        bench.apply(encode_put_topic(TopicConfig(name="other")))
        for target in ("t", "other"):
            await bench.park(*range(400, 0, -1), target=target)
        bench.clock.advance(1)
        await bench.proposals(4)
        numbers: dict[str, list[int]] = {"t": [], "other": []}
        for body, _ in bench.log:
            messages = bytes(decode_messages(messages_of(body) or b"").messages)
            while messages:
                size = int.from_bytes(messages[:4])
                message, messages = decode_stored(messages[:size]), messages[size:]
                numbers[message.topic].append(int(message.body))
        assert numbers["t"] == numbers["other"] == list(range(399, -1, -1))

    run(script)


@pytest.mark.parametrize("level", [Level.GROUP_CLOCK, Level.TOPIC_POLICIES])
def test_delayed_messages_go_with_their_deleted_topic(run: Any, level: Level) -> None:
    async def script(bench: Bench) -> None:
        bench.apply(encode_raise_level(level))
        await bench.park(*[5000] * 600)
        bench.apply(encode_delete_topic("t"))
        bench.apply(encode_put_topic(TopicConfig(name="t")))
        left, timers = 0 if level == Level.TOPIC_POLICIES else 600, bench.store.timers
        assert timers.count() == left
        assert len(timers.due(1 << 62, count_max=1000, bytes_max=1 << 30)) == left
        assert len(timers.find(b"U1")) == (left > 0)
        if level == Level.TOPIC_POLICIES:
            await bench.drain()  # long before the orphans are due
            assert timers.used_bytes() == 0
        await bench.park(5000)
        bench.clock.advance(6)
        await bench.drain()
        assert (bench.delivered, timers.used_bytes()) == (left + 1, 0)
        assert bench.store.rows.scan(RECALLS, b"") == []

    run(script)


def test_a_deletion_does_not_disturb_a_delivery_in_flight(run: Any) -> None:
    async def script(bench: Bench) -> None:
        bench.apply(encode_raise_level(Level.TOPIC_POLICIES))
        bench.apply(encode_put_topic(TopicConfig(name="other")))
        await bench.park(5)
        await bench.park(5, target="other")
        bench.clock.advance(1)
        await bench.proposals(1)
        bench.apply(encode_delete_topic("t"))
        bench.apply(encode_put_topic(TopicConfig(name="t")))
        await bench.drain()
        assert (bench.delivered, bench.delivered_to("other")) == (0, 1)
        assert bench.store.timers.used_bytes() == 0

    run(script)


def test_a_message_stored_just_after_the_deletion_is_discarded(run: Any) -> None:
    async def script(bench: Bench) -> None:
        bench.apply(encode_raise_level(Level.TOPIC_POLICIES))
        bench.apply(encode_delete_topic("t"))
        await bench.park(5000)
        assert bench.store.timers.next_due_ms() is None

    run(script)


def test_many_timers_take_several_commands(run: Any) -> None:
    async def script(bench: Bench) -> None:
        await bench.park(*[5] * 600)
        bench.clock.advance(1)
        await bench.proposals(3)
        while bench.log:
            bench.commit()
            await bench.run_pending()
        assert (bench.delivered, bench.store.timers.count()) == (600, 0)

    run(script)


def test_a_message_is_still_delivered_after_a_rejected_recall(run: Any) -> None:
    async def script(bench: Bench) -> None:
        await bench.park(5)
        (timer,) = bench.store.timers.find(b"U0")
        bench.rejection = FlowControlError("full")
        with pytest.raises(FlowControlError):
            bench.timers.cancel([timer], lambda *_: None)  # type: ignore[union-attr]
        bench.rejection = None
        bench.clock.advance(1)
        await bench.proposals(1)
        bench.commit()
        assert bench.delivered == 1

    run(script)


def test_a_delivery_rejected_by_the_appender_is_retried(run: Any, monkeypatch: Any) -> None:
    async def script(bench: Bench) -> None:
        await bench.park(5)
        refusals = [FlowControlError("full")] * (delivery.COMMANDS_IN_FLIGHT_MAX + 1)
        append_within = bench.appender.append_within

        def refuse(*arguments: Any) -> None:
            if refusals:
                raise refusals.pop()
            append_within(*arguments)

        monkeypatch.setattr(bench.appender, "append_within", refuse)
        bench.clock.advance(1)
        await bench.proposals(1)
        bench.commit()
        assert (bench.delivered, refusals) == (1, [])

    run(script)


def replace_row(bench: Bench, key: bytes, row: bytes) -> None:
    environment = bench.store._environment
    database = environment.databases[TIMERS]
    environment.write(lambda txn: txn.put(key, row, db=database), bytes_estimate=4096)


@pytest.mark.parametrize(
    ("level", "old", "new"),
    [
        (Level.DATA_IN_LOG, b"tU0", b"uU0"),
        (Level.TOPIC_POLICIES, b"REAL_TOPIC\x01t", b"REAL_TOPIC\x01u"),
        (Level.TOPIC_POLICIES, b"REAL_QID\x010", b"REAL_QID\x01p"),
        (Level.TOPIC_POLICIES, b"\x01U0", b"\x01U8"),
        (Level.TOPIC_POLICIES, b"0\x03any", b"1\x03any"),
    ],
)
def test_a_damaged_timer_stays_while_the_others_are_delivered(
    run: Any, level: Level, old: bytes, new: bytes
) -> None:
    async def script(bench: Bench) -> None:
        bench.apply(encode_raise_level(level))
        await bench.park(5, 6, 7)
        if level < Level.DATA_IN_LOG:
            bench.offset_min = len(bench.written)
        [timer] = bench.store.timers.find(b"U0")
        assert old in timer.row
        replace_row(bench, timer.key, timer.row.replace(old, new))
        bench.clock.advance(1)
        await bench.drain()
        assert (bench.delivered, bench.store.timers.count()) == (2, 1)
        assert bench.health.failure_counts[delivery.TASK] == 1

        replace_row(bench, timer.key, timer.row)
        bench.clock.advance(2)
        bench.timers.add_due_time(0)
        await bench.drain()
        assert (bench.delivered, bench.store.timers.count()) == (3, 0)

    run(script)


def test_delivery_resumes_when_the_log_is_readable_again(run: Any, monkeypatch: Any) -> None:
    def unreadable(*_: int) -> bytes:
        raise StoreError("being repaired")

    async def script(bench: Bench) -> None:
        bench.apply(encode_raise_level(Level.DATA_IN_LOG))
        await bench.park(*[5] * 600)
        with monkeypatch.context() as patch:
            patch.setattr(bench, "read", unreadable)
            patch.setattr(delivery, "SET_ASIDE_MAX", 256)
            bench.clock.advance(1)
            bench.timers.add_due_time(0)
            await until(bench.health.failing, "the failure is reported")
            await bench.run_pending()
            assert bench.health.failure_counts[delivery.TASK] == 256
            assert bench.log == []
        while bench.delivered < 600:
            bench.clock.advance(2)
            await bench.drain()
        assert bench.health.failing() == {}

    run(script)


def test_slow_reads_end_the_iteration_and_no_topic_loses_its_turn(run: Any) -> None:
    async def script(bench: Bench) -> None:
        bench.apply(encode_raise_level(Level.DATA_IN_LOG))
        bench.apply(encode_put_topic(TopicConfig(name="u")))
        await bench.park(*[5] * 200)
        await bench.park(*[6] * 200, target="u")
        read = bench.read

        def slow_read(*place: int) -> bytes:
            bench.clock.advance(0.011)
            return read(*place)

        bench.read = slow_read
        bench.clock.advance(1)
        await bench.proposals(2)
        bench.commit()
        bench.commit()
        assert (bench.delivered, bench.delivered_to("u")) == (2, 2)

    run(script)


@pytest.mark.parametrize("is_move_first", [True, False])
def test_a_move_that_races_with_a_delivery_neither_repeats_nor_loses_it(
    run: Any, is_move_first: bool
) -> None:
    async def script(bench: Bench) -> None:
        bench.apply(encode_raise_level(Level.DATA_IN_LOG))
        await bench.park(5, 5000)
        timers, move = bench.store.timers, TimerMoveBuilder()
        for _, timer in timers.located(0, len(bench.written), count_max=2):
            move.add(timer.key, bench.read(*timer.location()))
        if is_move_first:
            bench.propose(move, lambda *_: None)
        bench.clock.advance(1)
        await bench.proposals(1 + is_move_first)
        if not is_move_first:
            bench.propose(move, lambda *_: None)
        old_end = len(bench.written) - sum(len(body) + 40 for body, _ in bench.log)
        await bench.drain()
        assert (bench.delivered, timers.count(), timers.log_bytes_before(old_end)) == (1, 1, 0)
        bench.written[:old_end] = bytes(old_end)
        bench.clock.advance(5)
        bench.timers.add_due_time(0)
        await bench.drain()
        assert (bench.delivered, timers.log_bytes_before(len(bench.written))) == (2, 0)

    run(script)
