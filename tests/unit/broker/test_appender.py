"""Tests for the appender: gapless queue offsets and one response per request."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from broker.append.appender import Appender, AppenderConfig, EncodedMessage
from broker.replicated.applied_effects import MessagesApplied
from broker.replicated.messages_command import SendIdentity, decode_messages
from dledger.errors import (
    CommitTimeoutError,
    ConfigError,
    DiskFullError,
    DLedgerError,
    FlowControlError,
    InvariantError,
    LeadershipLostError,
    MessageRejectedError,
    NotLeaderError,
    OffsetOutOfRangeError,
    StaleSequenceError,
    TopicNotFoundError,
)
from dledger.model import QueueUnit, TopicConfig
from store.state.producer_state import DeduplicationLimits, DuplicateStatus, RecordedBatch
from tests.support.clocks import ManualClock
from tests.support.virtual_loop import run_virtual

TOPIC = TopicConfig(name="t", topic_id=1)
OTHER = TopicConfig(name="u", topic_id=2)
HEADER_BYTES = 40


class FakeRaft:
    """Fake Raft node that logs proposals and completes them on demand."""

    def __init__(self) -> None:
        self.is_serving = False
        self.term = 0
        self.leader_id: str | None = None
        self.listener: Any = None
        self.offset_end = 0
        self.bodies: list[bytes] = []
        self.decisions: list[Callable[[object, DLedgerError | None], None]] = []
        self.rejection: DLedgerError | None = None
        self.commits: list[Callable[[], bool]] = []

    def add_listener(self, listener: Any) -> None:
        self.listener = listener

    def serve(self, term: int) -> None:
        self.term, self.is_serving = term, True
        self.listener.on_serving(term)

    def stop_serving(self) -> None:
        self.is_serving = False
        self.listener.on_stopped_serving()

    def propose(
        self,
        command: Any,
        callback: Callable[[object, DLedgerError | None], None],
        on_committed: Callable[[], bool],
    ) -> None:
        if self.rejection is not None:
            raise self.rejection
        body = command.encode(self.offset_end + HEADER_BYTES)
        assert len(body) == command.size_bytes
        self.offset_end += HEADER_BYTES + len(body)
        self.bodies.append(bytes(body))
        self.decisions.append(callback)
        self.commits.append(on_committed)

    def commit(self) -> bool:
        return self.commits[-len(self.decisions)]()

    def decide(self, result: object = MessagesApplied(), error: DLedgerError | None = None) -> None:
        self.decisions.pop(0)(result, error)


class FakeStore:
    """Fake state store with the applied queue bounds and producer sequences."""

    def __init__(self) -> None:
        self.applied: dict[tuple[int, int], int] = {}
        self.sends: dict[tuple[int, int, int, int, int], RecordedBatch | DuplicateStatus] = {}
        self.min_offset = 0
        self.topics = {topic.topic_id: topic for topic in (TOPIC, OTHER)}

    def topic_by_id(self, topic_id: int) -> TopicConfig | None:
        return self.topics.get(topic_id)

    def find_send(
        self, producer_id: int, topic_id: int, queue_id: int, sequence: int, count: int
    ) -> RecordedBatch | DuplicateStatus:
        key = (producer_id, topic_id, queue_id, sequence, count)
        return self.sends.get(key, DuplicateStatus.NO)

    def read_units(self, topic_id: int, queue_id: int, start: int, count: int) -> list[QueueUnit]:
        if start < self.min_offset:
            raise OffsetOutOfRangeError(start, self.min_offset, 1000)
        return [QueueUnit(1000 + at, 100, 0) for at in range(start, start + count)]

    def queue_bounds(self, topic_id: int, queue_id: int) -> tuple[int, int]:
        return 0, self.applied.get((topic_id, queue_id), 0)


class Bench:
    """An appender with its fakes, and its responses by request name."""

    def __init__(self, **limits: Any) -> None:
        self.raft = FakeRaft()
        self.store = FakeStore()
        self.clock = ManualClock()
        self.appender = Appender(self.raft, self.store, AppenderConfig(**limits), self.clock)
        self.responses: dict[str, tuple[int, list[int], DLedgerError | None]] = {}

    def append(
        self,
        name: str,
        count: int = 1,
        *,
        queue_id: int = 0,
        topic: TopicConfig = TOPIC,
        size: int = 100,
        sequence: int | None = None,
        flush_response: Callable[[], None] | None = None,
    ) -> bool:
        def answered(first: int, offsets: list[int], error: DLedgerError | None) -> None:
            assert name not in self.responses, "answered twice"
            self.responses[name] = (first, offsets, error)

        messages = [EncodedMessage(bytes(size), 0, b"k%d" % number) for number in range(count)]
        identity = None if sequence is None else SendIdentity(7, sequence)
        return self.appender.append(
            topic, queue_id, messages, answered, identity, flush_response=flush_response
        )

    def runs(self, entry: int) -> list[tuple[int, int, int, int]]:
        return [
            (run.topic_id, run.queue_id, run.first_queue_offset, len(run.units) // 20)
            for run in decode_messages(self.raft.bodies[entry]).runs
        ]


async def run_pending() -> None:
    """Run the event loop until all callbacks scheduled so far have run."""
    await asyncio.sleep(0)
    await asyncio.sleep(0)


def scripted(script: Callable[[Bench], Any], **limits: Any) -> Bench:
    async def main() -> Bench:
        bench = Bench(**limits)
        await script(bench)
        return bench

    return asyncio.run(main())


def test_requests_of_one_loop_iteration_share_an_entry() -> None:
    async def script(bench: Bench) -> None:
        bench.raft.serve(1)
        bench.append("a", 2)
        bench.append("b", 1, queue_id=1)
        bench.append("c", 3)
        assert bench.raft.bodies == []
        await run_pending()
        assert bench.runs(0) == [(1, 0, 0, 5), (1, 1, 0, 1)]
        assert bench.responses == {}
        bench.raft.decide()
        assert [bench.responses[name][0] for name in "abc"] == [0, 0, 2]
        stored = bench.raft.bodies[0]
        for _, offsets, error in bench.responses.values():
            assert error is None
            for offset in offsets:
                at = offset - HEADER_BYTES
                assert int.from_bytes(stored[at + 28 : at + 36], "big") == offset
        bench.append("d")
        await run_pending()
        bench.raft.decide()
        assert bench.responses["d"][0] == 5
        assert bench.responses["d"][1][0] > len(stored)

    bench = scripted(script)
    assert len(bench.raft.bodies) == 2
    assert bench.appender.pending_bytes == 0


def test_a_request_that_needs_only_offsets_completes_before_the_apply() -> None:
    left: list[str] = []

    async def script(bench: Bench) -> None:
        bench.raft.serve(1)
        bench.append("early", 2, flush_response=lambda: left.append("early"))
        bench.append("reads the state")
        bench.append("gone", topic=OTHER, flush_response=lambda: left.append("gone"))
        del bench.store.topics[OTHER.topic_id]
        await run_pending()
        bench.raft.commit()
        assert (list(bench.responses), left) == (["early"], ["early"])
        bench.raft.decide(MessagesApplied((OTHER.topic_id,)))
        assert bench.responses["early"][::2] == (0, None)
        assert bench.responses["reads the state"][::2] == (2, None)
        assert isinstance(bench.responses["gone"][2], TopicNotFoundError)

    bench = scripted(script)
    assert left == ["early"]
    assert bench.appender.pending_bytes == 0


def test_a_duplicate_of_a_committed_unapplied_send_is_not_stored() -> None:
    async def script(bench: Bench) -> None:
        bench.raft.serve(1)
        bench.append("first", sequence=1, flush_response=lambda: None)
        await run_pending()
        bench.raft.commit()
        assert bench.append("again", sequence=1), "taken for a new one"
        bench.raft.decide()
        assert bench.responses["again"] == bench.responses["first"]

    assert len(scripted(script).raft.bodies) == 1


@pytest.mark.parametrize("reason", ["", "awaited", "reads the state", "gone"])
def test_apply_is_deferred_only_if_no_request_or_consumer_waits(reason: str) -> None:
    async def script(bench: Bench) -> None:
        bench.raft.serve(1)
        bench.appender.is_awaited = lambda *queue: (reason, queue) == ("awaited", (2, 3))
        bench.append("plain", flush_response=lambda: None)
        flush_response = None if reason == "reads the state" else lambda: None
        bench.append("other", topic=OTHER, queue_id=3, flush_response=flush_response)
        if reason == "gone":
            del bench.store.topics[OTHER.topic_id]
        await run_pending()
        assert bench.raft.commit() is (not reason)

    scripted(script)


def test_offsets_continue_from_the_store_and_entries_in_flight() -> None:
    async def script(bench: Bench) -> None:
        bench.store.applied[1, 0] = 10
        bench.raft.serve(1)
        for name in "abc":
            bench.append(name, 2)
            await run_pending()
        # The store lags behind the entries in flight, so it must not be read again.
        assert [bench.runs(entry)[0][2] for entry in range(3)] == [10, 12, 14]

    scripted(script)


def test_a_rejected_proposal_leaves_no_offset_gap() -> None:
    async def script(bench: Bench) -> None:
        bench.raft.serve(1)
        bench.raft.rejection = DiskFullError("full")
        bench.append("a", 5)
        await run_pending()
        assert isinstance(bench.responses["a"][2], DiskFullError)
        assert bench.responses["a"][:2] == (-1, [])
        bench.raft.rejection = None
        bench.append("b")
        await run_pending()
        bench.raft.decide()
        assert bench.responses["b"][0] == 0

    bench = scripted(script)
    assert bench.appender.statistics().commands_in_flight == 0
    assert bench.appender.pending_bytes == 0


@pytest.mark.parametrize("error", [LeadershipLostError("lost"), CommitTimeoutError("late")])
def test_an_unknown_outcome_reaches_every_request_and_keeps_its_offsets(
    error: DLedgerError,
) -> None:
    async def script(bench: Bench) -> None:
        bench.raft.serve(1)
        bench.append("a", 2)
        bench.append("b", queue_id=3)
        await run_pending()
        bench.raft.decide(None, error)
        assert bench.responses["a"] == (-1, [], error)
        assert bench.responses["b"] == (-1, [], error)
        # The entry is still in the log and may be committed, so its offsets stay reserved.
        bench.append("c")
        await run_pending()
        assert bench.runs(1) == [(1, 0, 2, 1)]

    scripted(script)


def test_a_new_term_starts_from_the_store() -> None:
    async def script(bench: Bench) -> None:
        bench.raft.serve(1)
        bench.append("a", 2)
        await run_pending()
        bench.raft.stop_serving()
        bench.raft.decide(None, LeadershipLostError("lost"))
        with pytest.raises(NotLeaderError):
            bench.append("b")
        bench.store.applied[1, 0] = 1  # another leader's message has offset 0
        bench.raft.serve(3)
        bench.append("c")
        await run_pending()
        assert bench.runs(1) == [(1, 0, 1, 1)]

    scripted(script)


def test_a_new_term_starts_from_the_store_even_if_the_old_one_never_ended() -> None:
    async def script(bench: Bench) -> None:
        bench.raft.serve(1)
        bench.append("a", 5)
        await run_pending()
        bench.append("late")
        bench.raft.serve(2)
        assert isinstance(bench.responses["late"][2], NotLeaderError)
        bench.append("b")
        await run_pending()
        assert bench.runs(1) == [(1, 0, 0, 1)]

    scripted(script)


def test_unproposed_requests_fail_definitely_when_serving_ends() -> None:
    async def script(bench: Bench) -> None:
        with pytest.raises(NotLeaderError):
            bench.append("early")
        bench.raft.serve(1)
        bench.append("a")
        bench.raft.stop_serving()
        error = bench.responses["a"][2]
        assert isinstance(error, NotLeaderError)
        assert error.definite
        await run_pending()
        assert bench.raft.bodies == []

    bench = scripted(script)
    assert bench.appender.pending_bytes == 0


def test_an_entry_gets_no_offsets_while_not_serving() -> None:
    """Offsets taken from a store that lags behind the log would stop every replica."""

    async def script(bench: Bench) -> None:
        bench.raft.serve(1)
        taken: list[Any] = []
        bench.raft.propose = lambda command, *_: taken.append(command)  # type: ignore[method-assign]
        bench.append("a")
        await run_pending()
        bench.raft.stop_serving()
        with pytest.raises(InvariantError, match="not serving"):
            taken[0].encode(0)

    scripted(script)


def test_a_large_batch_is_split_into_entries_in_order() -> None:
    async def script(bench: Bench) -> None:
        bench.raft.serve(1)
        for number in range(10):
            bench.append(f"{number}", 3, size=100)
        bench.append("big", size=5000)
        bench.append("after")
        await run_pending()
        assert all(len(body) <= 1500 for body in bench.raft.bodies[:-2])
        assert len(bench.raft.bodies[-2]) > 5000
        firsts = [bench.runs(entry)[0] for entry in range(len(bench.raft.bodies))]
        expected = 0
        for _, _, first, count in firsts:
            assert first == expected
            expected += count
        assert expected == 32

    bench = scripted(script, command_bytes_max=1500)
    assert len(bench.raft.bodies) > 5


def test_requests_are_batched_while_the_in_flight_window_is_full() -> None:
    async def script(bench: Bench) -> None:
        bench.raft.serve(1)
        for name in "abcdef":
            bench.append(name)
            await run_pending()
        assert len(bench.raft.bodies) == 2
        assert bench.appender.statistics().commands_waiting == 1
        bench.raft.decide()
        await run_pending()
        assert bench.runs(2) == [(1, 0, 2, 4)]
        while bench.raft.decisions:
            bench.raft.decide()
            await run_pending()
        assert [bench.responses[name][0] for name in "abcdef"] == list(range(6))

    scripted(script, commands_in_flight_max=2)


def test_appends_are_rejected_while_too_many_bytes_are_pending() -> None:
    async def script(bench: Bench) -> None:
        bench.raft.serve(1)
        bench.append("a", size=3000)
        with pytest.raises(FlowControlError, match="pending_bytes_max"):
            bench.append("b", size=3000)
        await run_pending()
        with pytest.raises(FlowControlError):
            bench.append("b", size=3000)
        bench.raft.decide()
        bench.append("b", size=3000)
        await run_pending()
        bench.raft.decide()
        with pytest.raises(MessageRejectedError, match="the limit is 4000"):
            bench.append("c", size=4001)

    bench = scripted(script, pending_bytes_max=5000, request_bytes_max=4000)
    assert set(bench.responses) == {"a", "b"}


def test_an_append_fails_if_its_topic_is_deleted_in_flight() -> None:
    async def script(bench: Bench) -> None:
        bench.raft.serve(1)
        bench.append("a")
        bench.append("b", topic=OTHER)
        await run_pending()
        bench.raft.decide(MessagesApplied((1,)))
        assert isinstance(bench.responses["a"][2], TopicNotFoundError)
        assert bench.responses["b"][2] is None

    scripted(script)


def test_store_timestamps_never_go_back_within_a_term() -> None:
    async def script(bench: Bench) -> None:
        bench.raft.serve(1)
        start = bench.clock.wall_ms()
        for seconds in (5, -3, 1, 4):
            bench.clock.advance(seconds)
            bench.append(f"{seconds}")
            await run_pending()
        stamps = [decode_messages(body).store_timestamp_ms - start for body in bench.raft.bodies]
        assert stamps == [5000, 5000, 5000, 7000]

    scripted(script)


def test_a_failing_callback_does_not_affect_other_requests(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def script(bench: Bench) -> None:
        bench.raft.serve(1)

        def broken(*_: object) -> None:
            raise ZeroDivisionError

        bench.appender.append(TOPIC, 0, [EncodedMessage(bytes(100))], broken)
        bench.append("a")
        await run_pending()
        bench.raft.decide()
        assert bench.responses["a"][0] == 1

    scripted(script)
    assert "append callback failed" in caplog.text


@pytest.mark.parametrize(
    "limits",
    [{"command_bytes_max": 0}, {"pending_bytes_max": 0}],
)
def test_limits_are_checked(limits: dict[str, int]) -> None:
    with pytest.raises(ConfigError):
        AppenderConfig(**limits)


# --- deduplication ------------------------------------------------------------------------------


def test_a_producer_sequence_is_recorded_in_its_entry() -> None:
    async def script(bench: Bench) -> None:
        bench.store.applied[1, 0] = 5
        bench.raft.serve(1)
        bench.append("plain")
        assert not bench.append("a", 2, sequence=10)
        await run_pending()
        bench.append("only plain")
        await run_pending()

    limits = DeduplicationLimits(lanes_max=3, idle_s=4, batches_max=5)
    bench = scripted(script, deduplication=limits)
    command = decode_messages(bench.raft.bodies[0])
    (send,) = command.sends
    assert send[:6] == (7, 10, 1, 0, 6, 2)
    stored_at = send.physical_offset - HEADER_BYTES
    assert bench.raft.bodies[0][stored_at + 20 : stored_at + 28] == (6).to_bytes(8, "big")
    assert command.limits == limits
    assert bench.raft.bodies[0][1] == 2
    assert bench.raft.bodies[1][1] == 1


def test_a_duplicate_waits_for_the_first_attempt() -> None:
    async def script(bench: Bench) -> None:
        bench.raft.serve(1)
        assert not bench.append("first", 2, sequence=0)
        assert bench.append("gathering", 2, sequence=0)
        await run_pending()
        assert bench.append("proposed", 2, sequence=0)
        assert not bench.append("next", 1, sequence=2)
        assert not bench.append("other queue", 2, queue_id=1, sequence=0)
        await run_pending()
        assert bench.responses == {}
        bench.raft.decide()
        assert bench.responses["first"][0] == 0
        assert (
            bench.responses["first"] == bench.responses["gathering"] == bench.responses["proposed"]
        )
        bench.raft.decide()
        assert bench.responses["next"][0] == 2

    bench = scripted(script)
    assert [run for entry in range(2) for run in bench.runs(entry)] == [
        *[(1, 0, 0, 2), (1, 0, 2, 1), (1, 1, 0, 2)],
    ]


def test_a_duplicate_of_a_stored_request_gets_the_original_offsets() -> None:
    async def script(bench: Bench) -> None:
        bench.store.sends[7, 1, 0, 4, 2] = RecordedBatch(4, 2, 30, 1030)
        bench.raft.serve(1)
        assert bench.append("again", 2, sequence=4)
        assert bench.responses == {}
        await run_pending()
        assert bench.responses["again"] == (30, [1030, 1031], None)
        bench.store.min_offset = 31
        assert bench.append("trimmed", 2, sequence=4)
        await run_pending()
        assert bench.responses["trimmed"] == (30, [1030], None)
        assert bench.raft.bodies == []
        assert bench.appender.pending_bytes == 0

    scripted(script)


@pytest.mark.parametrize("error", [NotLeaderError(), DiskFullError("full")])
def test_a_rejected_request_can_be_retried(error: DLedgerError) -> None:
    async def script(bench: Bench) -> None:
        bench.raft.serve(1)
        bench.raft.rejection = error
        bench.append("first", sequence=0)
        bench.append("waiting", sequence=0)
        await run_pending()
        assert bench.responses["first"][2] is bench.responses["waiting"][2] is error
        bench.raft.rejection = None
        assert not bench.append("again", sequence=0)
        await run_pending()
        bench.raft.decide()
        assert bench.responses["again"][0] == 0

    scripted(script)


def test_a_retry_does_not_wait_for_an_attempt_of_an_earlier_term() -> None:
    """In the new term, the earlier attempt is either in the store or lost."""

    async def script(bench: Bench) -> None:
        bench.raft.serve(1)
        bench.append("first", sequence=0)
        bench.append("later", sequence=1)
        await run_pending()
        bench.raft.decide(None, LeadershipLostError("lost"))
        bench.raft.stop_serving()
        bench.raft.serve(2)
        assert not bench.append("again", sequence=0)
        await run_pending()
        bench.raft.decide()
        assert bench.responses["again"][2] is None

    scripted(script)


def test_a_timed_out_request_is_not_appended_again_in_its_term() -> None:
    async def main() -> None:
        bench = Bench()
        bench.raft.serve(1)
        bench.append("first", sequence=0)
        bench.append("other", queue_id=1, sequence=0)
        await run_pending()
        bench.raft.decide(None, CommitTimeoutError("slow"))
        assert bench.append("again", sequence=0)
        await run_pending()
        assert "again" not in bench.responses, "it would be asked again at once"
        await asyncio.sleep(0.6)
        answer = bench.responses["again"][2]
        assert isinstance(answer, CommitTimeoutError)
        assert bench.append("applied meanwhile", sequence=0)
        bench.store.sends[7, 1, 0, 0, 1] = RecordedBatch(0, 1, 0, 1000)
        await asyncio.sleep(0.6)
        assert bench.responses["applied meanwhile"] == (0, [1000], None)
        # Once a later proposal is applied, so are the timed-out ones: only the store counts now.
        bench.append("later")
        await run_pending()
        bench.raft.decide()
        assert not bench.append("not applied", queue_id=1, sequence=0)

    run_virtual(main())


def test_stale_sequences_are_rejected() -> None:
    async def script(bench: Bench) -> None:
        bench.raft.serve(1)
        bench.store.sends[7, 1, 1, 3, 1] = DuplicateStatus.TOO_OLD
        with pytest.raises(StaleSequenceError, match="0000000000000007"):
            bench.append("a", queue_id=1, sequence=3)
        bench.append("b", 2, sequence=10)
        for sequence, count in ((9, 1), (10, 1), (11, 1), (8, 5)):
            with pytest.raises(StaleSequenceError):
                bench.append("c", count, sequence=sequence)
        assert not bench.append("d", sequence=12)
        assert bench.raft.bodies == []

    scripted(script)


def test_a_request_to_a_deleted_topic_can_be_retried() -> None:
    async def script(bench: Bench) -> None:
        bench.raft.serve(1)
        bench.append("first", sequence=0)
        await run_pending()
        bench.raft.decide(MessagesApplied((1,)))
        assert isinstance(bench.responses["first"][2], TopicNotFoundError)
        assert not bench.append("again", sequence=0)

    scripted(script)
