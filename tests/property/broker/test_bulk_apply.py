"""Property tests: applying single-message entries in bulk does not change the state."""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from broker.replicated import state_machine
from broker.replicated.applied_effects import AppliedEffects
from broker.replicated.bulk_apply import apply_single_messages
from broker.replicated.commands import (
    encode_commit_offsets,
    encode_delete_topic,
    encode_entry,
    encode_put_topic,
    encode_raise_level,
)
from broker.replicated.feature_levels import NEWEST
from broker.replicated.group_clock import TimeSeen
from broker.replicated.messages_command import EncodedMessage, MessagesBuilder, Part, SendIdentity
from broker.replicated.state_machine import BrokerStateMachine
from broker.system_topics import SCHEDULE_TOPIC
from dledger.message import encode_stored
from dledger.model import TopicConfig
from store.state.producer_state import DeduplicationLimits
from store.state.state_store import StateStore

TOPICS = (SCHEDULE_TOPIC, "a", "b")


class LogEntry(NamedTuple):
    index: int
    term: int
    body: bytes | memoryview


topic_ids = st.sampled_from([1, 2, 2, 2, 3])
alone = st.tuples(
    topic_ids,
    st.integers(0, 2),
    st.sampled_from([0, 6, 6, 6, 32]),  # length of the unique key
    st.integers(0, 2),  # number of additional keys
    st.sampled_from([None, None, 1, 2, 3, 4]),  # producer
)
# Entries of a producer that waits for each response. They dominate a long log.
usual = st.lists(
    st.tuples(
        st.sampled_from([2, 3]),
        st.integers(0, 1),
        st.just(32),
        st.just(0),
        st.sampled_from([None, 1, 2, 3, 4]),
    ).map(lambda item: [item]),
    min_size=5,
    max_size=20,
)
others = st.one_of(
    st.lists(alone, min_size=1, max_size=4),
    st.integers(1, 200),  # commands of any length
    st.sampled_from(["no-op", "delete", "time"]),
).map(lambda step: [step])
scripts = st.lists(st.one_of(usual, usual, others), min_size=1, max_size=8).map(
    lambda parts: [step for part in parts for step in part]
)


def stored(size_bytes: int) -> bytes:
    return encode_stored(
        topic=b"t",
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
        body=bytes(size_bytes),
        properties=b"UNIQ_KEY\x01u\x02",
    )


class Writer:
    """A log writer that, like a leader, may still append to a deleted topic."""

    def __init__(self, limits: DeduplicationLimits | None = None) -> None:
        self.limits = limits or DeduplicationLimits()
        self.nexts: dict[tuple[int, int], int] = {}
        self.offset = self.number = 0

    def take(self, topic_id: int, queue_id: int, count: int) -> int:
        first = self.nexts.get((topic_id, queue_id), 0)
        self.nexts[topic_id, queue_id] = first + count
        return first

    def messages(self, items: list[tuple[int, int, int, int, int | None]]) -> bytes:
        builder = MessagesBuilder(self.limits)
        for topic_id, queue_id, key_bytes, words, producer in items:
            self.number += 1
            unique = b"%032d" % self.number
            message = EncodedMessage(
                stored(self.number % 9),
                self.number % 50,
                unique[len(unique) - key_bytes :],
                [b"word-%d" % n for n in range(words)],
            )
            identity = None if producer is None else SendIdentity(producer, self.number)
            builder.add(topic_id, queue_id, Part(topic_id, [message], identity))
        return bytes(builder.encode(self.offset, 90_000_000 + 100 * self.number, self.take))

    def log(self, script: list[object]) -> list[LogEntry]:
        bodies = [encode_put_topic(TopicConfig(name=name)) for name in TOPICS]
        entries = []
        for step in [*bodies, encode_raise_level(NEWEST), *script]:
            match step:
                case bytes():
                    body = step
                case list():
                    body = self.messages(step)
                case int():
                    body = encode_commit_offsets([("g" * step, "a", 0, self.number)])
                case "delete":
                    body = encode_delete_topic("b")
                case "time":
                    self.number += 1
                    body = encode_entry(TimeSeen(10_000_000 * self.number, 0, 0))
                case _:
                    body = b"\x01"
            self.offset += len(body) + 40
            entries.append(LogEntry(len(entries) + 1, 1 + len(entries) // 20, memoryview(body)))
        return entries


def applied(log: list[LogEntry], sizes: list[int]) -> tuple[object, ...]:
    """Apply the log in batches of the given sizes and return the observable state."""
    effects: list[AppliedEffects] = []
    with tempfile.TemporaryDirectory() as directory:
        store = StateStore.open(Path(directory), map_bytes=1 << 20, boot_id=lambda: "b")
        machine = BrokerStateMachine(store, effects.append, digest_entries=7)
        results: list[object] = []
        while len(results) < len(log):
            size = sizes[len(results) % len(sizes)]
            results += machine.apply(log[len(results) : len(results) + size])
        tables = store._tables
        seen = (
            store.digest(),
            tables.digest,
            tables.checkpoints,
            dict(tables.bounds),
            list(tables.producers.items()),  # in eviction order
            results,
        )
        store.close(clean=False)
    queues: dict[tuple[int, int], int] = {}
    for effect in effects:
        queues |= effect.queues
    # Queues that are deleted within the same call are not reported, so omit topic b.
    return *seen, {
        queue: stop for queue, stop in queues.items() if queue[0] != TOPICS.index("b") + 1
    }


def test_consecutive_single_message_entries_are_applied_in_bulk() -> None:
    alone = [[(2, number % 3, 32, 0, None)] for number in range(50)]
    log = Writer().log([*alone, "no-op", *alone])
    taken: list[int] = []

    def noted(*arguments: Any) -> int:
        taken.append(apply_single_messages(*arguments))
        return taken[-1]

    with mock.patch.object(state_machine, "apply_single_messages", noted):
        applied(log, [200])
    assert sum(taken) == 100
    assert max(taken) == 7  # a bulk apply stops at each checkpoint


@pytest.mark.parametrize("length", range(1, 255, 9))
def test_an_entry_of_any_length_may_follow_a_bulk_apply(length: int) -> None:
    alone = [[(2, 0, 32, 0, producer)] for producer in (1, None, 1)]
    log = Writer().log([*alone, length, *alone, length])
    assert applied(log, [len(log)])[-2][-1] == 1  # one offset was stored


@pytest.mark.parametrize("producer", [None, 1])
def test_bulk_apply_handles_keys_of_different_lengths(producer: int | None) -> None:
    log = Writer().log([[(2, 0, length, 0, producer)] for length in (32, 32, 6, 6, 32, 6)])
    together = applied(log, [len(log)])
    with mock.patch.object(state_machine, "apply_single_messages", return_value=0):
        assert applied(log, [1]) == together


@settings(max_examples=100, deadline=None)
@given(
    script=scripts,
    sizes=st.lists(st.integers(1, 30), min_size=1, max_size=5),
    limits=st.builds(
        DeduplicationLimits,
        lanes_max=st.sampled_from([2, 5, 100]),
        idle_s=st.sampled_from([1, 2, 1000]),
        batches_max=st.integers(1, 3),
    ),
)
def test_state_does_not_depend_on_bulk_apply_or_batching(
    script: list[object], sizes: list[int], limits: DeduplicationLimits
) -> None:
    log = Writer(limits).log(script)
    together = applied(log, [len(log)])
    assert applied(log, sizes) == together
    with mock.patch.object(state_machine, "apply_single_messages", return_value=0):
        assert applied(log, sizes) == together
