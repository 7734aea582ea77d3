"""Model-based tests that push consumers never skip a message or commit one too early.

Readers consume by iteration, polling, handlers and batch handlers. A script sets the outcome of
each message: success, failure, leaving the loop, or the death of the reader. Some members
acknowledge manually, late and out of order. Meanwhile members pause, commit, join and leave,
offsets are reset, and batches arrive. The broker returns a whole batch even if a pull starts in its
middle.

The topic is prefilled, is created by the first batch, or holds old messages that the consumer group
must skip. Finally the member shuts down in one of several ways, usually with unacked messages, and
a new member consumes the rest.

Invariants:

* A commit covers only messages that were processed or sent back to the broker.
* No commit lowers an offset.
* No message from before the initial offset is delivered.
* No message is delivered twice without a cause.
* Every message is eventually processed.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
import zlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import zip_longest
from typing import Any

from hypothesis import Phase, example, given, settings
from hypothesis import strategies as st

from dledger.client.consumer.manual_ack import ManualAckQueue
from dledger.client.consumer.push_consumer import AsyncPushConsumer
from dledger.client.producer.producer import AsyncProducer
from dledger.client.sync.producer import Producer
from dledger.client.sync.push_consumer import PushConsumer
from dledger.clock import SystemClock
from dledger.errors import ClientClosedError
from dledger.message import Message, ReceivedMessage
from dledger.model import ConsumeFrom, MessageQueue
from tests.support.consumer_shutdown import WAYS, End, EndError
from tests.support.consuming import SENDING, consumer, fill, running, sync_consumer
from tests.support.fake_cluster import FakeCluster
from tests.support.virtual_time import run_simulated
from tests.support.waiting import DEADLINE_S, until, wait_until

QUEUES = 2
MESSAGES = 40
OLD = b"-1"
OUTCOMES = ("done", "done", "fails", "nack", "leaves", "dies")

ways = st.sampled_from(["loop", "poll", "handler", "batches"])
readers = st.lists(
    st.tuples(ways, st.lists(st.sampled_from(OUTCOMES), max_size=12)), min_size=1, max_size=3
)
events = st.lists(
    st.sampled_from(["commit", "joins", "leaves", "pauses", "reset", "waits"]), max_size=6
)
topic_states = st.sampled_from(["filled", "later", "older"])
batches = st.lists(st.integers(1, 9), min_size=1, max_size=4)
settings_of_members = st.fixed_dictionaries(
    {
        "failed_messages": st.sampled_from(["local", "broker"]),
        "ordered": st.booleans(),
        "manual_ack": st.booleans(),
    }
)


@dataclass(frozen=True)
class Scenario:
    """A scenario: the initial topic contents, the batches to send and the events.

    Attributes:
        topic_state: The initial topic. `filled`: has messages to consume. `older`: has
            messages, but the consumer group starts at the end. `later`: does not exist
            until the first batch.
        batches: Batch sizes.
        actions: Events, one after each batch; any surplus follows the last batch.
        config: Consumer settings.
    """

    topic_state: str
    batches: list[int]
    actions: list[str]
    config: dict[str, Any]

    @property
    def count(self) -> int:
        """The number of messages stored before the first member starts."""
        return {"filled": MESSAGES, "older": 5, "later": 0}[self.topic_state]

    @property
    def body(self) -> bytes | None:
        """The body of the initial messages, or None for sequence numbers."""
        return OLD if self.topic_state == "older" else None

    @property
    def expected(self) -> int:
        """The number of messages that the consumer group must process."""
        return sum(self.batches) + (MESSAGES if self.topic_state == "filled" else 0)

    def steps(self) -> Iterator[tuple[str | None, list[Message]]]:
        """Yield the event and the batch of each step."""
        number = self.expected - sum(self.batches)
        for event, size in zip_longest(self.actions, self.batches, fillvalue=None):
            batch = [Message("t", b"%d" % (number + more)) for more in range(size or 0)]
            number += len(batch)
            yield event, batch

    def members(self) -> dict[str, Any]:
        """Return the consumer settings."""
        start = ConsumeFrom.EARLIEST if self.topic_state == "filled" else ConsumeFrom.LATEST
        quick = {"commit_interval_s": 0.01, "drain_timeout_s": 0.2, "pull_count_max": 7}
        return {**self.config, **quick, "consume_from": start}

    def prepare(self, cluster: FakeCluster) -> None:
        """Configure the fake cluster for this scenario."""
        cluster.group.gives_whole_batches = True
        cluster.group.retry_max = -1  # scripts may exceed the default retry limit
        # Otherwise only the first member knows the start time, and another may get a queue first.
        cluster.group.sets_initial_offsets = "joins" in self.actions
        # During a rebalance, either owner's pull may carry an offset that the other has passed.
        cluster.group.ignores_lower_pull_offsets = "joins" in self.actions


scenarios = st.builds(Scenario, topic_states, batches, events, settings_of_members)
endings = st.tuples(st.sampled_from(WAYS), st.integers(0, 9))  # shutdown mode, message count
IDLE = ("idle", 0)
PHASES = (Phase.explicit, Phase.generate)  # shrinking a hang would take minutes


def each_shutdown_mode(test: Callable[..., None]) -> Callable[..., None]:
    """Add an explicit example for each shutdown mode, with all kinds of readers."""
    plan: list[tuple[str, list[str]]] = [("handler", []), ("loop", []), ("poll", [])]
    for way in WAYS[1:]:
        test = example(plan, Scenario("filled", [1], [], {}), (way, 5))(test)
        later = Scenario("filled", [1], ["pauses"], {"manual_ack": True})
        test = example([("batches", []), *plan[::2]], later, (way, 5))(test)
    ordered = Scenario("filled", [9], ["reset"], {"ordered": True, "failed_messages": "broker"})
    return example([("batches", ["done", "fails", "nack"]), *plan[2:]], ordered, IDLE)(test)


class FailedError(Exception):
    """A scripted failure while processing a message."""


class DiedError(Exception):
    """A scripted failure that terminates a reader."""


def acknowledges(member: AsyncPushConsumer | PushConsumer) -> bool:
    """Return whether `member` uses manual acknowledgement."""
    return isinstance(member._deliveries, ManualAckQueue)


class Ledger:
    """A record of processed messages, checked against every commit."""

    def __init__(self, cluster: FakeCluster, expected: int, ending: tuple[str, int]) -> None:
        self._cluster = cluster
        self._expected = expected
        self.end = End(ending[0], min(ending[1], expected - 1))
        self.done: set[int] = set()
        self.older = 0  # deliveries from before the initial offset
        self.again = 0  # deliveries of already processed messages
        self.wrong: list[str] = []
        self._pending_acks: list[tuple[ReceivedMessage, Callable[[ReceivedMessage], bool]]] = []
        cluster.group.watch_commit = self.check

    def check(self, key: tuple[str, str, int], offset: int) -> None:
        """Record a violation if the commit covers an unprocessed message."""
        _, topic, queue_id = key
        if topic != "t":
            return
        handed_back = {int(body) for body in self._cluster.group.bodies("%RETRY%cg", 0)}
        bodies = self._cluster.group.bodies(topic, queue_id)[:offset]
        covered = {int(body) for body in bodies if body != OLD}
        if early := covered - self.done - handed_back:
            self.wrong.append(f"queue {queue_id} committed up to {offset} without {sorted(early)}")

    def acknowledge(self) -> None:
        """Send the pending manual acks, newest first."""
        while self._pending_acks:
            message, ack = self._pending_acks.pop()
            if message.body != OLD:
                self.done.add(int(message.body))
            ack(message)

    def process(
        self,
        message: ReceivedMessage,
        outcomes: Iterator[str],
        member: AsyncPushConsumer | PushConsumer,
    ) -> str:
        """Apply the next scripted outcome to `message` and return that outcome."""
        is_later = acknowledges(member)
        outcome = next(outcomes, "done")
        if message.body == OLD:
            self.older += 1
            if is_later:
                self._pending_acks.append((message, member.ack))
            return "done"
        if outcome == "fails":
            raise FailedError
        if outcome == "dies":
            raise DiedError
        if outcome == "nack":
            message.nack(0.001)
        else:
            self.again += int(message.body) in self.done
            if is_later:
                self._pending_acks.append((message, member.ack))
            else:
                self.done.add(int(message.body))
        return outcome

    def process_polled(
        self,
        message: ReceivedMessage,
        outcomes: Iterator[str],
        member: AsyncPushConsumer | PushConsumer,
    ) -> None:
        """Call `process` and nack on failure, which `poll` cannot detect by itself."""
        try:
            self.process(message, outcomes, member)
        except FailedError:
            message.nack()

    @property
    def is_complete(self) -> bool:
        return len(self.done) == self._expected

    @property
    def is_settled(self) -> bool:
        """Whether all messages are processed or the shutdown point is reached."""
        return self.is_complete or self.end.is_reached

    def check_duplicates(self, plan: list[tuple[str, list[str]]], actions: list[str]) -> None:
        """Record a violation for duplicates without a cause. Call before the shutdown."""
        is_calm = {"done"}.issuperset(word for _, script in plan for word in script)
        if is_calm and {"commit", "pauses", "waits"}.issuperset(actions) and self.again:
            self.wrong.append(f"{self.again} messages came again")

    def verdict(self, actions: list[str]) -> list[str]:
        """Return the violations. After a reset, old messages and lower offsets are allowed."""
        if "reset" in actions:
            return self.wrong
        older = [f"{self.older} messages are older than the group"] if self.older else []
        lowered = [str(change) for change in self._cluster.group.lowered]
        return self.wrong + older + lowered


# --- with asyncio ---------------------------------------------------------------------------------


async def read(member: AsyncPushConsumer, way: str, script: list[str], ledger: Ledger) -> None:
    """Consume in the given way until the member stops or the script kills the reader."""
    outcomes = iter(script)

    async def handle(message: ReceivedMessage) -> None:
        await ledger.end.hold(len(ledger.done))
        if ledger.process(message, outcomes, member) == "leaves":
            raise asyncio.CancelledError  # raised by the handler, not by a cancellation

    async def handle_all(messages: list[ReceivedMessage]) -> None:
        for message in messages:
            await handle(message)

    while not member.reader.deliveries.is_stopping:
        with contextlib.suppress(FailedError):
            if way == "batches" and not (member._ordered and acknowledges(member)):
                await member.run_batches(handle_all, count_max=5, wait_s=0.01, concurrency=2)
            elif way in ("handler", "batches"):
                await member.run(handle, concurrency=2)
            elif way == "loop":
                async for message in member.messages(idle_timeout_s=0.05):
                    await ledger.end.hold(len(ledger.done))
                    if ledger.process(message, outcomes, member) == "leaves":
                        break
            elif (polled := await member.poll(0.05)) is not None:
                await ledger.end.hold(len(ledger.done))
                ledger.process_polled(polled, outcomes, member)


async def acknowledge(ledger: Ledger) -> None:
    """Send the pending manual acks periodically."""
    while True:
        ledger.acknowledge()
        await asyncio.sleep(0.005)


async def apply_event(
    event: str | None,
    cluster: FakeCluster,
    members: list[AsyncPushConsumer],
    config: dict[str, Any],
) -> None:
    match event:
        case "commit":
            await members[0].commit()
        case "joins":
            members.append(consumer(cluster, **config))
            await members[-1].start()
        case "leaves" if len(members) > 1:
            await members.pop().close()
        case "pauses":
            members[0].pause()
            await asyncio.sleep(0.02)
            members[0].resume()
        case "reset":
            cluster.group.reset("cg", MessageQueue("t", "broker-a", 0), 0)
        case _:
            await asyncio.sleep(0.02)


@settings(max_examples=20, deadline=None, derandomize=True, phases=PHASES)
@given(readers, scenarios, endings)
@example([("poll", ["dies"]), ("loop", [])], Scenario("filled", [3], [], {}), IDLE)
@example([("loop", [])], Scenario("later", [9, 9], [], {}), IDLE)
@example([("loop", [])], Scenario("older", [9, 9], ["commit"], {}), IDLE)
@example(
    [("loop", []), ("loop", [])],
    Scenario("filled", [1], ["waits", "reset", "waits"], {"ordered": True}),
    ("cancelled", 0),
)
@each_shutdown_mode
def test_async_consumers_keep_the_invariants(
    plan: list[tuple[str, list[str]]], scenario: Scenario, ending: tuple[str, int]
) -> None:
    async def main() -> None:
        async with (
            FakeCluster(replica_count=1, clock=SystemClock()) as cluster,
            AsyncProducer("pg", nameserver=cluster.nameserver, config=SENDING) as producer,
        ):
            scenario.prepare(cluster)
            if scenario.topic_state != "later":
                await fill(cluster, scenario.count, QUEUES, body=scenario.body)
            ledger, config = Ledger(cluster, scenario.expected, ending), scenario.members()
            members = [consumer(cluster, **config)]
            await members[0].start()
            tasks = [
                asyncio.create_task(read(members[0], way, script, ledger)) for way, script in plan
            ]
            acknowledging = asyncio.create_task(acknowledge(ledger))
            for event, batch in scenario.steps():
                if batch:
                    await producer.send_batch(batch)
                await apply_event(event, cluster, members, config)
            while len(members) > 1:
                await members.pop().close()
            await until(lambda: members[0].assignment or ledger.is_settled)
            await until(lambda: ledger.is_settled or all(task.done() for task in tasks))
            ledger.check_duplicates(plan, scenario.actions)
            await ledger.end.shut_down(cluster, members[0], tasks)
            async with consumer(cluster, **config) as last:
                reading = asyncio.create_task(read(last, "loop", [], ledger))
                await until(lambda: ledger.is_complete or ledger.wrong)
                last.stop()
                await reading
            acknowledging.cancel()
            assert ledger.verdict(scenario.actions) == []

    seed = zlib.crc32(repr((plan, scenario, ending)).encode())
    run_simulated(main(), seed, jitter_s=(0.0001, 0.002, 0.02, 0.2)[seed % 4])


# --- with threads ---------------------------------------------------------------------------------


def read_in_thread(member: PushConsumer, way: str, script: list[str], ledger: Ledger) -> None:
    """Run the blocking equivalent of `read`."""
    outcomes = iter(script)

    def handle(message: ReceivedMessage) -> None:
        ledger.end.hold_thread(len(ledger.done))
        ledger.process(message, outcomes, member)

    def handle_all(messages: list[ReceivedMessage]) -> None:
        for message in messages:
            handle(message)

    def read_on() -> None:
        if way == "batches" and not (member._inner._ordered and acknowledges(member)):
            member.run_batches(handle_all, count_max=5, wait_s=0.01, concurrency=2)
        elif way in ("handler", "batches"):
            member.run(handle, threads=2)
        elif way == "loop":
            for message in member.messages(idle_timeout_s=0.05):
                ledger.end.hold_thread(len(ledger.done))
                if ledger.process(message, outcomes, member) == "leaves":
                    break
        elif (polled := member.poll(0.05)) is not None:
            ledger.end.hold_thread(len(ledger.done))
            ledger.process_polled(polled, outcomes, member)

    with contextlib.suppress(DiedError, ClientClosedError, EndError):
        while not member._deliveries.is_stopping:
            with contextlib.suppress(FailedError):
                read_on()


def acknowledge_in_thread(ledger: Ledger, over: threading.Event) -> None:
    """Send the pending manual acks periodically until `over` is set."""
    while not over.wait(0.005):
        ledger.acknowledge()


def apply_event_in_thread(
    event: str | None, cluster: FakeCluster, members: list[PushConsumer], config: dict[str, Any]
) -> None:
    """Apply a scenario event to blocking consumers."""
    match event:
        case "commit":
            members[0].commit()
        case "joins":
            members.append(sync_consumer(cluster, **config))
            members[-1].start()
        case "leaves" if len(members) > 1:
            members.pop().close()
        case "pauses":
            members[0].pause()
            time.sleep(0.02)
            members[0].resume()
        case _:
            time.sleep(0.02)


@settings(max_examples=8, deadline=None, derandomize=True, phases=PHASES)
@given(readers, scenarios, endings)
@example([("poll", ["dies"]), ("loop", [])], Scenario("filled", [3], [], {}), IDLE)
@example([("loop", [])], Scenario("later", [9, 9], [], {}), IDLE)
@each_shutdown_mode
def test_blocking_consumers_keep_the_invariants(
    plan: list[tuple[str, list[str]]], scenario: Scenario, ending: tuple[str, int]
) -> None:
    with (
        running(scenario.count, QUEUES, body=scenario.body, clock=SystemClock()) as cluster,
        Producer("pg", nameserver=cluster.nameserver, config=SENDING) as producer,
    ):
        scenario.prepare(cluster)
        ledger, config = Ledger(cluster, scenario.expected, ending), scenario.members()
        members = [sync_consumer(cluster, **config)]
        members[0].start()
        threads = [
            threading.Thread(target=read_in_thread, args=(members[0], way, script, ledger))
            for way, script in plan
        ]
        over = threading.Event()
        acknowledging = threading.Thread(
            target=acknowledge_in_thread, args=(ledger, over), daemon=True
        )
        acknowledging.start()
        try:
            for thread in threads:
                thread.start()
            for event, batch in scenario.steps():
                if batch:
                    producer.send_batch(batch)
                apply_event_in_thread(event, cluster, members, config)
            while len(members) > 1:
                members.pop().close()
            wait_until(lambda: members[0].assignment or ledger.is_settled)
            wait_until(lambda: ledger.is_settled or not any(t.is_alive() for t in threads))
            ledger.check_duplicates(plan, scenario.actions)
            ledger.end.shut_down_threads(cluster, members[0], threads)
        finally:
            ledger.end.is_over = True
            for member in members:
                member.close()
        with sync_consumer(cluster, **config) as last:
            deadline = time.monotonic() + DEADLINE_S
            while not (ledger.is_complete or ledger.wrong):
                assert time.monotonic() < deadline
                if (message := last.poll(0.05)) is not None:
                    ledger.process(message, iter(()), last)
        over.set()
        acknowledging.join()
        assert ledger.verdict(scenario.actions) == []
