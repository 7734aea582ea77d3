"""Consumers in programs that do anything around them: nothing is skipped or counted too early.

Readers take messages in every way there is. A script says what becomes of each: it is processed, it
fails, the loop is left, or who reads it dies. Some members say later, and in another order, what is
processed. Meanwhile they pause, commit, come and go, the group is moved back, and batches arrive,
of which the broker returns the whole to who wants the rest. The topic is there from the beginning,
or its first batch creates it; or it holds what is older than the group, which begins at the end. At
last the member ends in one of all ways, mostly with messages in its readers' hands, and another one
reads on.

These things hold: a commit never covers a message that is neither processed nor handed back to the
broker; no commit lowers an offset; nobody gets what is older than the group, or a message twice
without a reason; and in the end every message is processed.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import zip_longest
from typing import Any

from hypothesis import Phase, example, given, settings
from hypothesis import strategies as st

from dledger.client.consumer.manual_ack import AcknowledgedDeliveries
from dledger.client.consumer.push_consumer import AsyncPushConsumer
from dledger.client.producer.producer import AsyncProducer
from dledger.client.sync.producer import Producer
from dledger.client.sync.push_consumer import PushConsumer
from dledger.clock import SystemClock
from dledger.errors import ClientClosedError
from dledger.message import Message, ReceivedMessage
from dledger.model import ConsumeFrom, MessageQueue
from tests.support.consuming import SENDING, consumer, fill, running, sync_consumer
from tests.support.endings import WAYS, End, EndError
from tests.support.fake_cluster import FakeCluster
from tests.support.steady_loop import steady_loops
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
births = st.sampled_from(["filled", "later", "older"])
batches = st.lists(st.integers(1, 9), min_size=1, max_size=4)
settings_of_members = st.fixed_dictionaries(
    {
        "failed_messages": st.sampled_from(["local", "broker"]),
        "ordered": st.booleans(),
        "manual_ack": st.booleans(),
    }
)


@dataclass(frozen=True)
class Story:
    """What there is to be read, and when it comes.

    Attributes:
        birth: `filled`: the topic holds messages for the group. `older`: it holds some, but the
            group begins at the end. `later`: the first batch creates it.
        batches: Sizes.
        happenings: One before each batch; the rest behind the last.
        config: Of members.
    """

    birth: str
    batches: list[int]
    happenings: list[str]
    config: dict[str, Any]

    @property
    def count(self) -> int:
        """How many messages there are before a member starts."""
        return {"filled": MESSAGES, "older": 5, "later": 0}[self.birth]

    @property
    def body(self) -> bytes | None:
        """The body of each of them; None: numbers."""
        return OLD if self.birth == "older" else None

    @property
    def expected(self) -> int:
        """How many messages are for the group."""
        return sum(self.batches) + (MESSAGES if self.birth == "filled" else 0)

    def steps(self) -> Iterator[tuple[str | None, list[Message]]]:
        """Yields what happens, and the batch that is sent then."""
        number = self.expected - sum(self.batches)
        for event, size in zip_longest(self.happenings, self.batches, fillvalue=None):
            batch = [Message("t", b"%d" % (number + more)) for more in range(size or 0)]
            number += len(batch)
            yield event, batch

    def members(self) -> dict[str, Any]:
        """Returns the settings of members."""
        start = ConsumeFrom.EARLIEST if self.birth == "filled" else ConsumeFrom.LATEST
        quick = {"commit_interval_s": 0.01, "drain_timeout_s": 0.2, "pull_count_max": 7}
        return {**self.config, **quick, "consume_from": start}

    def prepare(self, cluster: FakeCluster) -> None:
        """Has a cluster behave as the story wants it."""
        cluster.group.gives_whole_batches = True
        cluster.group.retry_max = -1  # scripts fail more often than others would have it
        # Else only the member that was there knows when it came, and another may be asked first.
        cluster.group.lets_groups_begin = "joins" in self.happenings


stories = st.builds(Story, births, batches, events, settings_of_members)
endings = st.tuples(st.sampled_from(WAYS), st.integers(0, 9))  # how, after how many messages
IDLE = ("idle", 0)
PHASES = (Phase.explicit, Phase.generate)  # to shrink what hangs would take minutes


def each_ending(test: Callable[..., None]) -> Callable[..., None]:
    """Adds an example of each ending, with readers of all kinds at work."""
    plan: list[tuple[str, list[str]]] = [("handler", []), ("loop", []), ("poll", [])]
    for way in WAYS[1:]:
        test = example(plan, Story("filled", [1], [], {}), (way, 5))(test)
        later = Story("filled", [1], ["pauses"], {"manual_ack": True})
        test = example([("batches", []), *plan[::2]], later, (way, 5))(test)
    ordered = Story("filled", [9], ["reset"], {"ordered": True, "failed_messages": "broker"})
    return example([("batches", ["done", "fails", "nack"]), *plan[2:]], ordered, IDLE)(test)


class FailedError(Exception):
    """What a program raises in the middle of a message."""


class DiedError(Exception):
    """What ends a reader."""


def acknowledges(member: AsyncPushConsumer | PushConsumer) -> bool:
    """Whether a member says itself what is processed."""
    return isinstance(member._deliveries, AcknowledgedDeliveries)


class Ledger:
    """What was processed, and what the group's offsets claim."""

    def __init__(self, cluster: FakeCluster, expected: int, ending: tuple[str, int]) -> None:
        self._cluster = cluster
        self._expected = expected
        self.end = End(ending[0], min(ending[1], expected - 1))
        self.done: set[int] = set()
        self.older = 0  # messages that came though they are older than the group
        self.again = 0  # messages that came though they are processed
        self.wrong: list[str] = []
        self._owed: list[tuple[ReceivedMessage, Callable[[ReceivedMessage], bool]]] = []
        cluster.group.watch_commit = self.check

    def check(self, key: tuple[str, str, int], offset: int) -> None:
        """Compares a commit with what was processed."""
        _, topic, queue_id = key
        if topic != "t":
            return
        handed_back = {int(body) for body in self._cluster.group.bodies("%RETRY%cg", 0)}
        bodies = self._cluster.group.bodies(topic, queue_id)[:offset]
        covered = {int(body) for body in bodies if body != OLD}
        if early := covered - self.done - handed_back:
            self.wrong.append(f"queue {queue_id} committed up to {offset} without {sorted(early)}")

    def acknowledge(self) -> None:
        """Says what is processed where that is not clear by itself; the last first."""
        while self._owed:
            message, ack = self._owed.pop()
            if message.body != OLD:
                self.done.add(int(message.body))
            ack(message)

    def process(
        self,
        message: ReceivedMessage,
        outcomes: Iterator[str],
        member: AsyncPushConsumer | PushConsumer,
    ) -> str:
        """Does with a message what the script says; returns whether its reader stays."""
        is_later = acknowledges(member)
        outcome = next(outcomes, "done")
        if message.body == OLD:
            self.older += 1
            if is_later:
                self._owed.append((message, member.ack))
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
                self._owed.append((message, member.ack))
            else:
                self.done.add(int(message.body))
        return outcome

    def process_polled(
        self,
        message: ReceivedMessage,
        outcomes: Iterator[str],
        member: AsyncPushConsumer | PushConsumer,
    ) -> None:
        """As `process`; nobody but the program can tell that a polled message has failed."""
        try:
            self.process(message, outcomes, member)
        except FailedError:
            message.nack()

    @property
    def is_complete(self) -> bool:
        return len(self.done) == self._expected

    @property
    def is_settled(self) -> bool:
        """Whether the member can end: all is processed, or the last messages are in hand."""
        return self.is_complete or self.end.is_reached

    def check_repeats(self, plan: list[tuple[str, list[str]]], happenings: list[str]) -> None:
        """Looks whether messages came twice without a reason; before members leave."""
        is_calm = {"done"}.issuperset(word for _, script in plan for word in script)
        if is_calm and {"commit", "pauses", "waits"}.issuperset(happenings) and self.again:
            self.wrong.append(f"{self.again} messages came again")

    def verdict(self, happenings: list[str]) -> list[str]:
        """Returns what went wrong; who is moved back gets what lies there."""
        if "reset" in happenings:
            return self.wrong
        older = [f"{self.older} messages are older than the group"] if self.older else []
        lowered = [str(change) for change in self._cluster.group.lowered]
        return self.wrong + older + lowered


# --- with asyncio ---------------------------------------------------------------------------------


async def read(member: AsyncPushConsumer, way: str, script: list[str], ledger: Ledger) -> None:
    """Reads in one way until the member is closed, or the script has the reader die of it."""
    outcomes = iter(script)

    async def handle(message: ReceivedMessage) -> None:
        await ledger.end.hold(len(ledger.done))
        if ledger.process(message, outcomes, member) == "leaves":
            raise asyncio.CancelledError  # of its own making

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
    """Says now and then what is processed."""
    while True:
        ledger.acknowledge()
        await asyncio.sleep(0.005)


async def happen(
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
@given(readers, stories, endings)
@example([("poll", ["dies"]), ("loop", [])], Story("filled", [3], [], {}), IDLE)
@example([("loop", [])], Story("later", [9, 9], [], {}), IDLE)
@example([("loop", [])], Story("older", [9, 9], ["commit"], {}), IDLE)
@example(
    [("loop", []), ("loop", [])],
    Story("filled", [1], ["waits", "reset", "waits"], {"ordered": True}),
    ("cancelled", 0),
)
@each_ending
def test_tasks(plan: list[tuple[str, list[str]]], story: Story, ending: tuple[str, int]) -> None:
    async def main() -> None:
        async with (
            FakeCluster(replica_count=1, clock=SystemClock()) as cluster,
            AsyncProducer("pg", nameserver=cluster.nameserver, config=SENDING) as producer,
        ):
            story.prepare(cluster)
            if story.birth != "later":
                await fill(cluster, story.count, QUEUES, body=story.body)
            ledger, config = Ledger(cluster, story.expected, ending), story.members()
            members = [consumer(cluster, **config)]
            await members[0].start()
            tasks = [
                asyncio.create_task(read(members[0], way, script, ledger)) for way, script in plan
            ]
            acknowledging = asyncio.create_task(acknowledge(ledger))
            for event, batch in story.steps():
                if batch:
                    await producer.send_batch(batch)
                await happen(event, cluster, members, config)
            while len(members) > 1:
                await members.pop().close()
            await until(lambda: members[0].assignment or ledger.is_settled)
            await until(lambda: ledger.is_settled or all(task.done() for task in tasks))
            ledger.check_repeats(plan, story.happenings)
            await ledger.end.come(cluster, members[0], tasks)
            async with consumer(cluster, **config) as last:
                reading = asyncio.create_task(read(last, "loop", [], ledger))
                await until(lambda: ledger.is_complete or ledger.wrong)
                last.stop()
                await reading
            acknowledging.cancel()
            assert ledger.verdict(story.happenings) == []

    with steady_loops():
        asyncio.run(main())


# --- with threads ---------------------------------------------------------------------------------


def read_in_thread(member: PushConsumer, way: str, script: list[str], ledger: Ledger) -> None:
    """As `read`."""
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
    """As `acknowledge`."""
    while not over.wait(0.005):
        ledger.acknowledge()


def happen_in_thread(
    event: str | None, cluster: FakeCluster, members: list[PushConsumer], config: dict[str, Any]
) -> None:
    """As `happen`."""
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
@given(readers, stories, endings)
@example([("poll", ["dies"]), ("loop", [])], Story("filled", [3], [], {}), IDLE)
@example([("loop", [])], Story("later", [9, 9], [], {}), IDLE)
@each_ending
def test_threads(plan: list[tuple[str, list[str]]], story: Story, ending: tuple[str, int]) -> None:
    with (
        running(story.count, QUEUES, body=story.body, clock=SystemClock()) as cluster,
        Producer("pg", nameserver=cluster.nameserver, config=SENDING) as producer,
    ):
        story.prepare(cluster)
        ledger, config = Ledger(cluster, story.expected, ending), story.members()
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
            for event, batch in story.steps():
                if batch:
                    producer.send_batch(batch)
                happen_in_thread(event, cluster, members, config)
            while len(members) > 1:
                members.pop().close()
            wait_until(lambda: members[0].assignment or ledger.is_settled)
            wait_until(lambda: ledger.is_settled or not any(t.is_alive() for t in threads))
            ledger.check_repeats(plan, story.happenings)
            ledger.end.come_to_threads(cluster, members[0], threads)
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
        assert ledger.verdict(story.happenings) == []
