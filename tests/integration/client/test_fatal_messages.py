"""Tests for messages that kill the process of their push consumer.

Most run real brokers and clients in simulated processes, on virtual time.
"""

import asyncio
import contextlib
import functools
import itertools
import os
import random
import subprocess
import sys
from collections import Counter

import pytest

from broker.clients.crashes import CrashHandlers
from dledger import (
    AsyncProducer,
    AsyncPushConsumer,
    AsyncSimpleConsumer,
    Message,
    Producer,
    PushConsumer,
    PushConsumerConfig,
    SimpleConsumerConfig,
)
from dledger.client.consumer.isolation import ISOLATION_S, Isolation
from dledger.testing import LocalCluster
from jepsen_tests.sim.application.cluster import NAMESERVER_ADDRESS, SimulatedCluster
from jepsen_tests.sim.application.ledger.journal import DEAD_LETTERS
from jepsen_tests.sim.application.operator import Operator
from jepsen_tests.sim.application.payloads import body_of, id_of
from jepsen_tests.sim.application.scenario import Cluster, Scenario, Topic
from jepsen_tests.sim.scenario import Settings, run_isolated
from tests.support.waiting import DEADLINE_S, until

SEED = int(os.environ.get("SEED", "1"))
HISTORIES = int(os.environ.get("HISTORIES", "4"))


async def plain_loop(consumer, handle):
    async for message in consumer:
        await handle(message)


async def caught_loop(consumer, handle):
    with contextlib.suppress(ValueError):
        await plain_loop(consumer, handle)


async def loop_with_blocks(consumer, handle):
    async for message in consumer:
        with message:
            await handle(message)


async def polling_loop(consumer, handle):
    while message := await consumer.poll(3600):
        await handle(message)


FAILING_LOOPS = {
    "with": plain_loop,
    "caught": caught_loop,
    "block": loop_with_blocks,
    "poll": polling_loop,
}


class Service:
    """A process with a consumer of topic t for each group. It restarts after a crash."""

    def __init__(
        self, cluster, handle, *, way="run", groups=("g",), number=0, retries=0, **options
    ):
        self.cluster, self.handle, self.way, self.groups = cluster, handle, way, groups
        self.failed_messages = options.pop("failed_messages", "broker")
        self.numbers = options.pop("numbers", itertools.repeat(number))  # for the client ids
        self.retries, self.options = retries, options
        self.got, self.done, self.crashes = Counter(), [], 0
        self.start()

    def start(self):
        self.number = next(self.numbers)
        self.process, self.consumers = self.cluster.process("consumer-0"), []
        for group in self.groups:
            self.process.spawn(self._consume(group))

    def kill(self):
        self.crashes += 1
        self.process.kill()
        self.cluster.network.process_died(self.process)
        self.cluster.network.after(0.3, self.start)

    async def crash(self):
        self.kill()
        await asyncio.Future()

    async def restart(self):
        await self.process.spawn(self.consumers[0].close())
        self.process.kill()
        self.start()

    async def _consume(self, group):
        session = self.cluster.session(f"{group}-{self.number}")
        consumer = AsyncPushConsumer(
            group,
            subscriptions={"t": "*"},
            nameserver=NAMESERVER_ADDRESS,
            consume_from="earliest",
            reconsume_max=self.retries,
            config=PushConsumerConfig(
                session=session, drain_timeout_s=0.1, failed_messages=self.failed_messages
            ),
            clock=self.cluster.clock,
            **self.options,
        )
        self.consumers.append(consumer)

        async def handle(message):
            name = id_of(message.body)
            self.got[name] += 1
            await self.handle(self, name, message)
            self.done.append(name)

        await consumer.start()
        if self.way == "run":
            await consumer.run(handle, concurrency=4)
        elif self.way == "batches":
            await consumer.run_batches(lambda batch: asyncio.gather(*map(handle, batch)))
        elif self.way != "loop":
            with contextlib.suppress(ValueError, asyncio.CancelledError):
                async with consumer:
                    await FAILING_LOOPS[self.way](consumer, handle)
            await self.crash()
        else:
            await plain_loop(consumer, handle)


def simulated(*queues, replicas=1):
    """Run a test in a cluster whose topic t has these messages, as one string per queue."""
    scenario = Scenario(
        seed=1,
        seconds=0,
        cluster=Cluster(replicas=replicas),
        topics=(Topic(name="t", queue_count=len(queues)),),
        groups=(),
        steps=(),
    )

    async def prepare(cluster):
        await cluster.start(["broker-a"])
        await Operator(cluster, None, {}, None).set_up()
        async with AsyncProducer("p", nameserver=NAMESERVER_ADDRESS, clock=cluster.clock) as sender:
            for number, names in enumerate(queues):
                for name in names.split():
                    await sender.send(Message("t", body_of(name)), queue=number)

    async def main(test, loop, _result):
        cluster = SimulatedCluster(loop, scenario, Settings())
        with cluster.opened():
            await cluster.process("operator").spawn(prepare(cluster))
            await test(cluster)
        assert loop.problems == []

    def run(test):
        assert run_isolated(1, Settings(), functools.partial(main, test)).violations == []

    return run


def dead_letters(cluster, group="g"):
    journal = cluster.journal
    return sorted(
        name for name in list(journal.copies) for _ in journal.copies_in(DEAD_LETTERS + group, name)
    )


async def dies_of_bad(service, name, _message):
    """Take longer for the other messages, so that they are in progress at each crash."""
    await asyncio.sleep(0.05)
    if name.startswith("bad"):
        await service.crash()
    await asyncio.sleep(0.2)


async def hangs(*_):
    await asyncio.Future()


async def kill_at_work(service, times):
    """Kill a service repeatedly, and wait until its successor has a message."""
    for left in reversed(range(times + 1)):
        await until(lambda: service.got)
        if left:
            service.kill()
            service.got.clear()


@pytest.fixture
def isolations(monkeypatch):
    begun, begin = [], Isolation.begin
    monkeypatch.setattr(Isolation, "begin", lambda *given: begun.append(begin(*given)))
    return begun


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("way", ["run", "batches", "loop"])
def test_only_the_fatal_messages_become_dead_letters(way, ordered):
    @simulated("a bad1 b c", "x y bad2 z")
    async def _(cluster):
        service = Service(cluster, dies_of_bad, way=way, ordered=ordered)
        await until(lambda: {*service.done} == {*"abcxyz"} and len(dead_letters(cluster)) > 1)
        assert dead_letters(cluster) == ["bad1", "bad2"]
        assert [name for name in dict.fromkeys(service.done) if name in "abc"] == [*"abc"]


def is_drained(cluster, queues, group):
    store = cluster.running["broker-a"].leader().app.broker.store
    offsets = [store.consumer_offset(group, "t", number) for number in range(len(queues))]
    return offsets == [len(names) for names in queues]


@pytest.mark.parametrize("seed", range(SEED, SEED + HISTORIES))
def test_random_services_get_past_their_fatal_messages(seed):
    """For a longer search, set the environment variables SEED and HISTORIES."""
    draw = random.Random(seed)
    kinds = ["bad"] * draw.randint(1, 3)
    kinds += draw.choices(["quick", "slow", "flaky", "failing"], [4, 1, 1, 1], k=draw.randint(3, 7))
    draw.shuffle(kinds)
    names = [f"{kind}{number}" for number, kind in enumerate(kinds)]
    count = draw.randint(1, 3)
    queues = [names[number::count] for number in range(count)]
    members, kill_s, retry_s = draw.randint(1, 2), draw.choice([0, 0.1, 2]), draw.choice([1, 20])
    options = {
        "way": draw.choice(["run", "batches", "loop"]),
        "ordered": draw.random() < 0.4,
        "groups": draw.choice(["g", "g", "gh"]),
        "failed_messages": draw.choice(["broker", "local"]),
    }
    if not options["ordered"] and draw.random() < 0.5:  # a new id would wait for the old locks
        options["numbers"] = itertools.count(100)
    raises = options["way"] == "run" and draw.random() < 0.5
    fatal = [name for name in names if name.startswith("bad")]
    doomed = {*fatal, *(name for name in names if name.startswith("failing"))}
    victims = draw.choice(["g", options["groups"]])  # the groups in which messages are doomed
    fatal_attempt, slow_s = draw.choice([0, 0, 1]), draw.choice([0.5, 1.2]) * ISOLATION_S
    crashes_max = (7 * len(fatal) * (1 + 3 * fatal_attempt) + len(names)) * members * len(victims)
    handled = {group: [] for group in options["groups"]}
    print(queues, options, f"{members=} {kill_s=} {retry_s=} {raises=}")
    print(f"{victims=} {fatal_attempt=} {slow_s=}")

    async def handle(service, name, message):
        group = message.delivery_state.group
        if group in victims and name in fatal and message.reconsume_times >= fatal_attempt:
            await asyncio.sleep(kill_s)
            await service.crash()
        await asyncio.sleep(slow_s if name.startswith("slow") else 0.2)
        is_flaky = name.startswith("flaky") and not message.reconsume_times
        if not (is_flaky or (group in victims and name in doomed)):
            handled[group].append(name)
        elif raises:
            raise ValueError(name)
        else:
            message.nack(retry_s)

    @simulated(*map(" ".join, queues))
    async def _(cluster):
        services = [
            Service(cluster, handle, number=number, retries=2, **options)
            for number in range(members)
        ]

        def is_done(group):
            dead = dead_letters(cluster, group)
            assert sum(each.crashes for each in services) <= crashes_max
            assert {*dead} <= (doomed if group in victims else set())
            return {*dead, *handled[group]} == {*names} and is_drained(cluster, queues, group)

        await until(lambda: all(map(is_done, handled)), lambda: handled, within_s=1800)
        if members == 1 and not fatal_attempt:  # rebalances and uncommitted retries make copies
            assert [name for name in dead_letters(cluster) if name in fatal] == sorted(fatal)
        if options["ordered"] and options["way"] != "batches":  # those are handled concurrently
            for queue in queues:
                order = [name for name in dict.fromkeys(handled["g"]) if name in queue]
                assert order == [name for name in queue if name not in doomed]


@pytest.mark.parametrize(("retries", "crashes"), [(0, 5), (2, 5), (4, 7), (None, 19)])
def test_isolated_crashes_count_toward_the_retry_limit(retries, crashes):
    @simulated("a bad b")
    async def _(cluster):
        service = Service(cluster, dies_of_bad, retries=retries)
        await until(lambda: "b" in service.done)
        assert service.crashes == crashes
        assert service.done.count("a") <= 2


def test_a_handler_that_needs_another_consumer_loses_no_message_to_isolation():
    async def handle(service, _name, message):
        if service.crashes < 2:
            await asyncio.Future()
        arrived.add(message.delivery_state.group)
        await until(lambda: len(arrived) == 2, within_s=5)

    arrived = set()

    @simulated("a")
    async def _(cluster):
        service = Service(cluster, handle, groups=("g", "h"))
        for count in (2, 4):
            await until(lambda count=count: service.got["a"] == count)
            service.kill()
        await until(lambda: len(service.done) == 2, within_s=200)
        assert dead_letters(cluster) == dead_letters(cluster, "h") == []


def test_a_message_whose_prompt_retry_is_fatal_stops_crashing_the_service():
    async def handle(service, _name, message):
        if message.reconsume_times:
            await service.crash()
        message.nack(0.1)

    @simulated("bad")
    async def _(cluster):
        service = Service(cluster, handle, retries=2)
        await asyncio.sleep(90)
        crashes = service.crashes
        await asyncio.sleep(30)
        assert service.crashes == crashes
        assert set(dead_letters(cluster)) == {"bad"}


@pytest.mark.parametrize("names", ["failing bad b", "bad b"])
def test_ordered_retries_do_not_hide_a_fatal_message(names):
    async def handle(service, name, message):
        if name == "bad" and message.reconsume_times:
            await service.crash()
        if name != "b":
            message.nack(16 if name == "failing" else 0)

    @simulated(names)
    async def _(cluster):
        service = Service(cluster, handle, ordered=True, retries=2)
        await until(lambda: "b" in service.done, within_s=200)


def test_a_message_from_the_retry_topic_keeps_its_earlier_failures():
    async def handle(service, _name, message):
        if message.reconsume_times:
            await service.crash()
        message.nack(6)  # beyond the next commit

    @simulated("bad")
    async def _(cluster):
        service = Service(cluster, handle, retries=4)
        assert await until(lambda: dead_letters(cluster)) == ["bad"]
        assert service.crashes == 6


def test_another_consumer_of_the_process_loses_no_message():
    async def handle(service, name, message):
        if message.delivery_state.group == "g":
            await dies_of_bad(service, name, message)
        await asyncio.sleep(2)

    @simulated("bad")
    async def _(cluster):
        service = Service(cluster, handle, groups=("g", "other"))
        await until(lambda: dead_letters(cluster) and service.done)
        assert dead_letters(cluster, "other") == []


def test_a_fatal_job_of_a_simple_consumer_takes_no_message_with_it():
    class WithJobs(Service):
        def start(self):
            super().start()
            self.process.spawn(self._work())

        async def _work(self):
            consumer = AsyncSimpleConsumer(
                "jobs",
                subscriptions={"t": "*"},
                nameserver=NAMESERVER_ADDRESS,
                config=SimpleConsumerConfig(lease_s=3, session=self.cluster.session("jobs")),
                clock=self.cluster.clock,
            )
            await consumer.start()
            await consumer.run(functools.partial(dies_of_bad, self, "bad"))

    @simulated("a")
    async def _(cluster):
        service = WithJobs(cluster, lambda *_: asyncio.sleep(5))
        await until(lambda: service.done or dead_letters(cluster))
        assert dead_letters(cluster) == []


@pytest.mark.parametrize("names", ["failing bad1 bad2", "failing slow bad1"])
def test_a_local_retry_neither_hides_nor_repeats_later_fatal_messages(names):
    async def handle(service, name, message):
        await dies_of_bad(service, name, message)
        if name == "slow":
            await asyncio.sleep(ISOLATION_S)
        else:
            message.nack(5)

    @simulated(names)
    async def _(cluster):
        Service(cluster, handle, retries=2, failed_messages="local")
        await until(lambda: names.split()[-1] in dead_letters(cluster), within_s=200)
        assert dead_letters(cluster) == sorted({*names.split()} - {"slow"})


def test_a_fatal_message_is_found_although_its_queue_moves_before_each_crash():
    async def handle(service, *_):
        await asyncio.sleep(3)
        await service.crash()

    @simulated("bad")
    async def _(cluster):
        numbers = itertools.count(999, -1)  # the newest member gets the queue
        for _ in range(3):
            Service(cluster, handle, numbers=numbers)
            await asyncio.sleep(1)
        await until(lambda: is_drained(cluster, [["bad"]], "g"))


def test_a_message_that_kills_slowly_is_found():
    async def handle(service, *_):
        await asyncio.sleep(ISOLATION_S + 5)
        await service.crash()

    @simulated("bad")
    async def _(cluster):
        Service(cluster, handle)
        await until(lambda: dead_letters(cluster), within_s=200)


def test_restarts_rebalances_and_one_kill_isolate_nothing(isolations):
    @simulated("a", "b")
    async def _(cluster):
        services = [Service(cluster, hangs, number=number) for number in range(2)]
        await kill_at_work(services[0], 1)
        for service in services * 3:
            service.got.clear()
            await service.restart()
            await until(service.got.total)
        assert isolations == []


def test_restarts_during_isolation_count_against_no_message(isolations):
    @simulated("a")
    async def _(cluster):
        service = Service(cluster, hangs)
        await kill_at_work(service, 4)  # one short of a dead letter
        for _ in range(4):
            service.got.clear()
            await service.restart()
            await until(service.got.total)
        assert len(isolations) == 7
        assert dead_letters(cluster) == []


def test_lost_connections_during_isolation_count_against_no_message():
    @simulated("a")
    async def _(cluster):
        await kill_at_work(Service(cluster, hangs, number=9), 4)
        for number in (8, 7, 6):  # each takes the queue from a member that is still at work
            cluster.network.reset_connections(
                "consumer-0", cluster.running["broker-a"].leader().name
            )
            await until(Service(cluster, hangs, number=number).got.total)
        assert dead_letters(cluster) == []


def test_a_new_leader_counts_from_zero():
    @simulated("a bad b", replicas=3)
    async def _(cluster):
        service, world = Service(cluster, dies_of_bad), cluster.running["broker-a"]
        await until(lambda: service.crashes == 4)
        world.kill(world.leader())
        await until(lambda: "b" in service.done)
        assert (dead_letters(cluster), service.crashes) == (["bad"], 9)


def test_crashes_of_a_consumer_that_asks_for_nothing_count_against_no_message(isolations):
    @simulated("a")
    async def _(cluster):
        service = Service(cluster, hangs)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(AsyncPushConsumer, "run", lambda *_, **__: hangs())
            while len(isolations) < 5:
                await asyncio.sleep(1)
                service.kill()
        await until(service.got.total)
        assert dead_letters(cluster) == []


def test_isolation_ends_in_time_despite_a_backlog():
    @simulated(" ".join("abcdefghijkl"))
    async def _(cluster):
        service = Service(cluster, lambda *_: asyncio.sleep(ISOLATION_S / 3))
        await kill_at_work(service, 2)
        await until(lambda: service.got.total() - len(service.done) == 4)
        assert service.done == [*"abc"]


def test_isolation_ends_if_the_application_collects_messages_before_it_acknowledges():
    @simulated("a b c")
    async def _(cluster):
        service = Service(cluster, lambda *_: asyncio.sleep(0), manual_ack=True)
        await kill_at_work(service, 2)
        assert [*service.got] == ["a"]
        await until(lambda: [*service.got] == [*"abc"])


def test_a_broker_that_ignores_claims_causes_no_isolation(monkeypatch, isolations):
    monkeypatch.setattr(CrashHandlers, "claim", lambda *_: b"")

    @simulated("bad")
    async def _(cluster):
        service = Service(cluster, dies_of_bad)
        await until(lambda: service.crashes == 7)
        assert isolations == []


BLOCKING_SERVICE = """
import atexit, os, sys
from dledger import PushConsumer, PushConsumerConfig

def handle(message):
    if message.body == b"bad":
        if sys.argv[2:] == ["batches", "exit"]:
            sys.excepthook = lambda *_: atexit.register(os._exit, 9)
            raise BaseException("a panic")
        (sys.exit if sys.argv[3] == "exit" else os._exit)(9)
    if message.body == b"after":
        consumer.stop()

with PushConsumer(
    "g", subscriptions={"t": "*"}, consume_from="earliest", nameserver=sys.argv[1],
    config=PushConsumerConfig(reconsume_max=2),
) as consumer:
    if sys.argv[2] == "run":
        consumer.run(handle)
    elif sys.argv[2] == "batches":
        consumer.run_batches(lambda batch: [*map(handle, batch)], wait_s=0)
    for message in consumer:
        handle(message)
"""


@pytest.mark.parametrize("end", ["crash", "exit"])
def test_a_blocking_consumer_gets_past_a_fatal_message(end):
    with LocalCluster(replicas=1) as cluster:
        cluster.create_topic("t", queue_count=1)
        with Producer("p", nameserver=cluster.nameserver) as producer:
            producer.send_batch([Message("t", body) for body in (b"before", b"bad", b"after")])
        command = [sys.executable, "-c", BLOCKING_SERVICE, cluster.nameserver]
        ways = ("run", "batches", "loop") * 2 if end == "crash" else ("run", "batches") * 3
        statuses = [subprocess.call([*command, way, end], timeout=DEADLINE_S) for way in ways]
        assert statuses == [9, 9, 9, 9, 9, 0]
        with PushConsumer(
            "reader",
            subscriptions={"%DLQ%g": "*"},
            consume_from="earliest",
            nameserver=cluster.nameserver,
        ) as reader:
            letter = reader.poll(DEADLINE_S)
        assert letter.body == b"bad"
        assert "died 3 times" in letter.properties["DL_RETRY_REASON"]


@pytest.mark.parametrize(
    ("way", "options", "restarts", "reason"),
    [
        ("with", {}, 3, "ValueError: bad"),
        ("poll", {}, 3, "ValueError: bad"),
        ("block", {}, 1, "ValueError: bad"),
        ("with", {"ordered": True}, 5, "died 3 times"),
        ("with", {"failed_messages": "local"}, 5, "died 3 times"),
        ("caught", {}, 5, "died 3 times"),
    ],
)
def test_a_message_whose_exception_ends_the_program_becomes_a_dead_letter(
    way, options, restarts, reason
):
    async def handle(_service, name, _message):
        if name == "bad":
            raise ValueError(name)

    @simulated("a bad b")
    async def _(cluster):
        service = Service(cluster, handle, way=way, **options)
        await until(lambda: "b" in service.done and dead_letters(cluster))
        assert (service.done, service.crashes) == (["a", "b"], restarts)
        assert dead_letters(cluster) == ["bad"]
        place = {"nameserver": NAMESERVER_ADDRESS, "clock": cluster.clock}

        async def read_reason():
            async with AsyncSimpleConsumer("r", subscriptions={"%DLQ%g": "*"}, **place) as reader:
                [letter] = await reader.receive(wait_s=20)
            return letter.properties["DL_RETRY_REASON"]

        assert reason in await cluster.process("operator").spawn(read_reason())


def test_ctrl_c_in_a_loop_counts_against_no_message():
    @simulated("a")
    async def _(cluster):
        async def handle(*_):
            raise asyncio.CancelledError  # as `asyncio.run` does on Ctrl-C

        service = Service(cluster, handle, way="with")
        await until(lambda: service.crashes == 8)
        assert dead_letters(cluster) == []
