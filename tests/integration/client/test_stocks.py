"""Tests of the messages that a leader leases ahead of the pops, and of pops that share a run."""

import asyncio
import pickle
import random

import pytest

from broker.append.write_gate import WriteGate
from broker.pop.stocks import LIFETIME_S
from dledger import AsyncAdmin, GroupConfig, Message
from dledger.client.leasing.pop_requests import FOR_CALLERS, Terms, is_from_stock
from dledger.codes import EXT_ACKS, EXT_EXTEND_IF_BLOCKED, RequestCode
from dledger.errors import BrokerResponseError, FlowControlError, ReceiptHandleError
from dledger.message import STOCK_LEASE_MS
from jepsen_tests.sim.application.payloads import id_of
from tests.support import leasing
from tests.support.waiting import until

simulated = leasing.simulated
pytestmark = leasing.only_plain

COUNT, BUSY = 120, 60
NAMES = [str(number) for number in range(COUNT)]
JOBS = " ".join(NAMES)
LEASE_S = 60.0


@pytest.fixture(autouse=True)
def long_leases(monkeypatch):
    monkeypatch.setattr(leasing, "LEASE_S", LEASE_S)


async def stall(rig, then=lambda _consumer: asyncio.Future()):
    """Start a worker whose job `BUSY` comes from a stock, and return when that job begins."""
    reached = asyncio.Event()

    async def work(consumer, message):
        if id_of(message.body) == str(BUSY) and not reached.is_set():
            assert is_from_stock(message)
            reached.set()
            await then(consumer)

    rig.start(work, concurrency=1)
    await reached.wait()


async def drain(rig, wait_s=0.0):
    found = []
    async with rig.consumer() as consumer:
        while messages := await consumer.receive(wait_s=wait_s):
            found += [(id_of(each.body), each.reconsume_times) for each in messages]
            await consumer.ack_all(messages)
    return found


def fresh(names):
    return [(name, 0) for name in names]


async def progress(rig):
    async with AsyncAdmin(**rig.place) as admin:
        [queue] = await admin.consumer_progress("g", "t")
    return queue.lag, queue.unacked


def test_a_lone_worker_gets_its_jobs_in_order_with_few_entries(simulated):
    @simulated(JOBS, replicas=3)
    async def _(rig):
        world = rig.cluster.worlds["broker-a"]
        before = world.leader().app.node.commit_index
        rig.start(lambda *_: asyncio.sleep(0), concurrency=1)
        await until(lambda: len(rig.done) == COUNT)
        await asyncio.sleep(1)
        assert rig.done == NAMES and await progress(rig) == (0, 0)
        assert world.leader().app.node.commit_index - before < COUNT


def test_another_kind_of_pop_gets_the_stocked_messages_at_once_and_in_order(simulated):
    @simulated(JOBS)
    async def _(rig):
        await stall(rig)
        assert await drain(rig) == fresh(NAMES[BUSY + 1 :])


def test_unused_messages_return_as_if_they_had_never_been_leased(simulated):
    @simulated(JOBS)
    async def _(rig):
        await stall(rig)
        await asyncio.sleep(2 * LIFETIME_S)
        assert await progress(rig) == (COUNT - BUSY, 1)


def test_a_job_from_a_stock_has_its_full_lease_and_a_counted_delivery(simulated):
    @simulated(JOBS)
    async def _(rig):
        async def die(_consumer):
            rig.cluster.network.isolate(
                "consumer-0", [rig.cluster.worlds["broker-a"].leader().name]
            )
            await asyncio.Future()

        await stall(rig, die)
        began_s = rig.now()
        await drain(rig)
        assert await rig.rest(10 * LEASE_S) == {str(BUSY): 1}
        assert rig.now() - began_s >= LEASE_S


def test_a_failed_job_from_a_stock_uses_up_an_attempt(simulated):
    @simulated(JOBS)
    async def _(rig):
        async def fail(consumer):
            consumer.stop()
            raise ValueError

        await stall(rig, fail)
        assert [each for each in await drain(rig, 3) if each[1]] == [(str(BUSY), 1)]


def test_after_a_failover_a_stock_is_soon_ready_but_a_running_job_is_not(simulated):
    @simulated(JOBS, replicas=3)
    async def _(rig):
        await stall(rig)
        world = rig.cluster.worlds["broker-a"]
        world.kill(world.leader())
        await asyncio.sleep(STOCK_LEASE_MS / 1000 + 2)
        assert sorted(await drain(rig)) == sorted(fresh(NAMES[BUSY + 1 :]))
        assert await rig.rest(2 * LEASE_S) == {}


def test_a_reset_ends_the_stock(simulated):
    @simulated(JOBS)
    async def _(rig):
        async with AsyncAdmin(**rig.place) as admin:
            await admin.consumer_progress("g", "t")
            await stall(rig, lambda _: admin.reset_offsets("g", "t", "latest"))
            await asyncio.sleep(2 * LEASE_S)
        assert rig.began == NAMES[: BUSY + 1]


def test_a_message_that_is_given_back_comes_before_the_stock(simulated):
    @simulated(JOBS)
    async def _(rig):
        seen = []
        async with rig.consumer() as consumer:
            async for message in consumer.messages(idle_timeout_s=1):
                seen.append(id_of(message.body))
                if len(seen) == BUSY:
                    assert is_from_stock(message)
                    await consumer.change_invisible_duration(message, 0)
        assert seen == NAMES[:BUSY] + NAMES[BUSY - 1 :]


@pytest.mark.parametrize("obstacle", ["receive", "ordered", "last attempt", "ttl", "priorities"])
def test_nothing_is_leased_ahead_where_that_could_be_noticed(simulated, obstacle):
    @simulated(JOBS)
    async def _(rig):
        group = {"ordered": {"consume_message_orderly": True}, "last attempt": {"retry_max": 0}}
        topic = {"ttl": {"message.ttl.ms": "86400000"}, "priorities": {"message.type": "PRIORITY"}}
        async with AsyncAdmin(**rig.place) as admin:
            await admin.create_group(GroupConfig(name="g", **group.get(obstacle, {})))
            if obstacle in topic:
                await admin.inspector().change_topic("t", topic[obstacle])
        async with rig.consumer() as consumer:
            if obstacle == "receive":
                found = [(await consumer.receive(1))[0] for _ in NAMES]
            else:
                found = [each async for each in consumer.messages(idle_timeout_s=1)]
        assert len(found) == COUNT and not any(map(is_from_stock, found))


def test_consumers_that_share_a_run_succeed_and_fail_on_their_own(simulated):
    @simulated(JOBS, replicas=3)
    async def _(rig):
        consumers = [rig.consumer() for _ in range(6)]
        await asyncio.gather(*(each.start() for each in consumers))
        for _ in range(2):
            found = await asyncio.gather(*(each.receive(1) for each in consumers))
        messages = [message for [message] in found]
        assert len({each.properties["POP_CK"].rsplit(" ", 1)[0] for each in messages}) < 5
        stale = dict(messages[-1].properties)
        await consumers[-1].change_invisible_duration(messages[-1], LEASE_S)
        messages[-1].properties = stale
        acks = (each.ack(message) for each, message in zip(consumers, messages, strict=True))
        *others, error = await asyncio.gather(*acks, return_exceptions=True)
        assert others == [None] * 5 and isinstance(error, ReceiptHandleError)
        assert await progress(rig) == (COUNT - 5, 7)
        await asyncio.gather(*(each.close() for each in consumers))


@pytest.mark.parametrize("text", ["x", "[1,[]]", '[1,[[0,0,0,"0"]]]', '[1,[[0,-1,0,"1"]]]'])
def test_a_pop_with_malformed_acknowledgements_is_refused(simulated, text):
    @simulated("a")
    async def _(rig):
        fields = {"consumerGroup": "g", "topic": "t", "queueId": "-1", "maxMsgNums": "1"}
        fields |= {"invisibleTime": "1000", "pollTime": "0", "bornTime": "0", "initMode": "0"}
        async with rig.consumer() as consumer:
            with pytest.raises(BrokerResponseError, match="malformed acknowledgements"):
                await consumer._session.call_leader(
                    "broker-a", RequestCode.POP_MESSAGE, {**fields, EXT_ACKS: text}
                )


@pytest.mark.parametrize("position", [0, 1])
@pytest.mark.parametrize("ending", ["ack", "ack_and_send", "retry", "reject", "expiry"])
def test_a_renewal_that_leaves_a_shared_run_keeps_the_handle(simulated, position, ending):
    @simulated("a b")
    async def _(rig):
        async with rig.consumer() as consumer:
            message = (await consumer.receive(invisible_s=10))[position]
            copy, name = pickle.loads(pickle.dumps(message)), id_of(message.body)
            for _ in range(2):
                await consumer._popper.change(message, 30_000, is_renewal=True)
                assert message.properties == copy.properties
            await asyncio.sleep(11)
            assert await drain(rig) == [("ba"[position], 1)]
            if ending == "expiry":
                await asyncio.sleep(20)
                assert await rig.rest(0) == {name: 1}
                with pytest.raises(ReceiptHandleError):
                    await consumer.ack(copy)
                return
            calls = {
                "ack": lambda: consumer.ack(copy),
                "ack_and_send": lambda: consumer.ack_and_send(copy, [Message("out", b"x")]),
                "retry": lambda: consumer.change_invisible_duration(copy, 0),
                "reject": lambda: consumer.reject(copy),
            }
            await calls[ending]()
            assert await rig.rest(0) == ({name: 1} if ending == "retry" else {})
            assert await progress(rig) == ((1, 1) if ending == "retry" else (0, 0))


def test_a_refused_end_of_a_stock_is_repeated(simulated, monkeypatch):
    def refuse(_gate):
        raise FlowControlError("too many entries are pending")

    @simulated(JOBS)
    async def _(rig):
        await stall(rig)
        with monkeypatch.context() as patch:
            patch.setattr(WriteGate, "check", refuse)
            await asyncio.sleep(2 * LIFETIME_S)
        assert await drain(rig) == fresh(NAMES[BUSY + 1 :])


def test_no_acknowledgement_waits_in_the_process_while_a_pop_is_in_flight(simulated):
    @simulated(JOBS)
    async def _(rig):
        durations, waiting = random.Random(1), []

        async def work(consumer, _message):
            waiting.extend(consumer._popper._acks._deferred)
            await asyncio.sleep(durations.uniform(0, 0.004))

        rig.start(work, concurrency=8)
        await until(lambda: len(rig.done) == COUNT)
        assert waiting == []


@pytest.mark.parametrize(("lease_s", "runs"), [(30.0, 1), (90.0, 2)])
def test_a_job_whose_handler_removes_the_receipt_handle_is_delivered_again(
    simulated, monkeypatch, lease_s, runs
):
    """Its acknowledgement is retried for 60 s. Within that time, it uses the new handle."""
    monkeypatch.setattr(leasing, "LEASE_S", lease_s)

    @simulated("a")
    async def _(rig):
        async def work(_consumer, message):
            if not message.reconsume_times:
                del message.properties["POP_CK"]

        rig.start(work)
        await asyncio.sleep(3 * LEASE_S)
        assert rig.done == ["a"] * runs and await progress(rig) == (0, 0)


def test_a_leadership_transfer_ends_the_stock(simulated):
    @simulated(JOBS, replicas=3)
    async def _(rig):
        await stall(rig)
        async with AsyncAdmin(**rig.place) as admin:
            await admin.transfer_leader("broker-a")
        assert await drain(rig) == fresh(NAMES[BUSY + 1 :])


def test_a_leadership_transfer_gives_the_last_job_of_a_stock_its_full_lease(simulated):
    @simulated(" ".join(NAMES[: BUSY + 1]), replicas=3)
    async def _(rig):
        await stall(rig)
        world = rig.cluster.worlds["broker-a"]
        rig.cluster.network.isolate("consumer-0", list(world.hosts))
        async with AsyncAdmin(**rig.place) as admin:
            await admin.transfer_leader("broker-a")
        assert await rig.rest(LEASE_S / 2) == {}


def test_a_blocked_worker_keeps_only_its_own_message_of_a_shared_run(simulated):
    @simulated(JOBS, replicas=3)
    async def _(rig):
        terms = Terms(4.0, {**FOR_CALLERS, EXT_EXTEND_IF_BLOCKED: "1"})
        workers = [(rig.cluster.process("consumer-0"), rig.consumer()) for _ in range(6)]

        async def on_all(call):
            return await asyncio.gather(*(process.spawn(call(each)) for process, each in workers))

        await on_all(lambda each: each.start())
        for _ in range(2):
            found = await on_all(lambda each: each._receives.receive(1, terms, 0))
        runs = [message.properties["POP_CK"].rsplit(" ", 1)[0] for [message] in found]
        dead, *blocked = [at for at, run in enumerate(runs) if run == max(runs, key=runs.count)]
        assert len(blocked) >= 2
        for process, _ in workers:
            process.pause()
        workers[dead][0].kill()
        rig.cluster.network.process_died(workers[dead][0])
        await asyncio.sleep(6)
        last = {id_of(message.body) for [message] in found}
        assert [each for each in await drain(rig) if each[0] in last] == [
            (id_of(found[dead][0].body), 1)
        ]
        for at in blocked:
            process, consumer = workers[at]
            process.resume()
            await process.spawn(consumer.ack(found[at][0]))
