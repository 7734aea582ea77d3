"""Backlog limits, time to live and the consumption index, through every send and read route."""

import asyncio
import contextlib
from unittest import mock

import pytest

from broker.append.kept_share import KeptShare
from broker.messages import expiry
from broker.topics.consumption import Consumption
from dledger import AsyncAdmin, AsyncProducer
from dledger.codes import EXT_OUTCOME, OUTCOME_REFUSED, ResponseCode
from dledger.codes import RequestCode as Code
from dledger.grpc.codes import Code as GrpcCode
from dledger.message import Message, encode_batch, iter_stored
from dledger.remoting.headers import CreateTopicHeader
from dledger.testing import AsyncLocalCluster
from tests.support.brokers import TestClient as Client
from tests.support.brokers import single_broker
from tests.support.clocks import FreezableClock
from tests.support.grpc_clients import address_of, connected, followers, grpc_group, message
from tests.support.grpc_consumer import grpc_consumer
from tests.support.pop_client import Popper
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time
TTL = {"DL_TTL_MS": "60000"}
DAY_S = 86_400


async def configure(client, attributes, topic="t"):
    header = CreateTopicHeader(
        topic=topic, read_queue_count=1, write_queue_count=1, attributes=attributes
    )
    response = await client.call(Code.UPDATE_AND_CREATE_TOPIC, header)
    assert response.code == 0, response.remark


async def commit(client, group, offset, topic="t"):
    fields = {"consumerGroup": group, "topic": topic, "queueId": 0, "commitOffset": offset}
    assert (await client.call(Code.UPDATE_CONSUMER_OFFSET, fields)).code == 0


async def pulled(client, topic="t", **more):
    """Return all messages of a queue, following the offsets as a consumer does."""
    found, offset = [], 0
    while (response := await client.pull(topic, offset, **more)).code in (0, 20):
        found += iter_stored(response.body)
        offset = int(response.ext["nextBeginOffset"])
    assert response.code == ResponseCode.PULL_NOT_FOUND, response.remark
    return found


def bodies(messages):
    return [each.body for each in messages]


@contextlib.asynccontextmanager
async def broker_with(directory, attributes=""):
    clock = FreezableClock()
    async with single_broker(directory, grpc_port=0, clock=clock) as (broker, client):
        await configure(client, attributes)
        yield broker, client, clock


# --- consumption --------------------------------------------------------------------------------


async def test_the_slowest_group_that_still_consumes_holds_the_queue(tmp_path):
    async with broker_with(tmp_path) as (broker, client, _):

        async def first():
            consumption = await Consumption.load(broker._services.context)
            return consumption.first_unconsumed(broker.store.topic("t"), 0)

        for _ in range(6):
            await client.send("t", b"x")
        assert await first() == (0, None)
        for group, offset in (("offline", 3), ("deleted", 1), ("gone", 2)):
            await commit(client, group, offset)
        assert await first() == (1, "deleted")
        await client.call(Code.DELETE_SUBSCRIPTION_GROUP, {"groupName": "deleted"})
        await client.heartbeat("c", "gone", {"other": "*"})
        assert await first() == (2, "gone")
        await client.call(Code.RELEASE_TOPIC, {"topic": "t", "group": "gone"})
        assert await first() == (3, "offline")
        popper = Popper(client, "t")
        handles = [handle for _, handle in await popper.pop(count=4)]
        await popper.ack(handles[0])
        await popper.ack(handles[2])
        assert await first() == (1, "g")


async def test_only_the_newest_dead_letters_are_kept(tmp_path):
    async with broker_with(tmp_path) as (broker, client, _):

        async def first(attributes):
            await configure(client, attributes, "%DLQ%g")
            consumption = await Consumption.load(broker._services.context)
            return consumption.first_unconsumed(broker.store.topic("%DLQ%g"), 0).offset

        await first("")
        for _ in range(10):
            assert (await client.send("%DLQ%g", bytes(10_000))).code == 0
        await commit(client, "observer", 10, "%DLQ%g")
        assert await first("") == 0
        assert await first("+backlog.messages.max=6") == 4
        assert await first("+backlog.bytes.max=35000") == 7
        assert (await client.send("%DLQ%g", b"never refused")).code == 0


# --- backlog limits -----------------------------------------------------------------------------


async def test_a_full_backlog_refuses_every_kind_of_send_until_it_is_consumed(tmp_path):
    async with broker_with(tmp_path, "+backlog.messages.max=5") as (broker, client, _):
        await commit(client, "quick", 0)
        await commit(client, "slow", 0)
        sends = [client.send("t", b"x", properties={"UNIQ_KEY": f"K{n}"}) for n in range(8)]
        assert [each.code for each in await asyncio.gather(*sends)] == [0] * 5 + [2] * 3
        await commit(client, "quick", 5)

        async def names_the_group():
            return "slowest consumer group is slow" in (await client.send("t", b"x")).remark

        await until(names_the_group, "the slowest group is named")
        before = broker.counters.backlog_refusals["t"]
        for refused in (
            await client.send("t", b"x", properties={"UNIQ_KEY": "K"}),
            await client.send("t", encode_batch([Message("t", b"x")]), batch=True),
            await client.send("t", b"x", properties={"DELAY": "1"}),
            await client.send("t", b"x", properties={"TRAN_MSG": "true"}, sys_flag=4),
        ):
            assert refused.code == ResponseCode.SYSTEM_BUSY
            assert refused.ext[EXT_OUTCOME] == OUTCOME_REFUSED
            assert refused.ext["dlRefusal"] == "backlog-full"
            assert "topic t " in refused.remark
            assert "backlog.messages.max = 5" in refused.remark
        async with connected(address_of(broker)) as grpc:
            [entry] = await grpc.send(message())
        assert entry.status.code == GrpcCode.TOO_MANY_REQUESTS
        assert broker.counters.backlog_refusals["t"] == before + 5
        await commit(client, "slow", 1)

        async def is_accepted():
            return (await client.send("t", b"x")).code == 0

        await until(is_accepted, "a send is accepted")
        assert not await is_accepted()
        assert len(await pulled(client, group="quick")) == 6


async def test_a_backlog_in_bytes_follows_the_offset_both_ways(tmp_path):
    async with broker_with(tmp_path, "+backlog.bytes.max=35000") as (_, client, _):

        async def is_accepted(size=10_000):
            return (await client.send("t", bytes(size))).code == 0

        async def is_refused():
            return not await is_accepted(1)

        await commit(client, "g", 0)
        assert [await is_accepted() for _ in range(4)] == [True, True, True, False]
        await commit(client, "g", 3)
        await until(lambda: is_accepted(50_000), "an empty backlog takes any message")
        assert await is_refused()
        await commit(client, "g", 4)
        await until(is_accepted, "a send is accepted")
        await commit(client, "g", 0)
        await until(is_refused, "the reset backlog counts again")


async def test_a_retry_of_a_stored_send_succeeds_at_the_limit(tmp_path):
    async with broker_with(tmp_path, "+backlog.messages.max=1") as (_, client, _):
        responses = [
            await client.send("t", b"x", producer_id="01" * 8, sequence=number)
            for number in (0, 0, 1)
        ]
        assert [each.code for each in responses] == [0, 0, ResponseCode.SYSTEM_BUSY]


async def test_a_short_disk_refuses_only_the_topics_that_are_kept(tmp_path):
    timing = {"retention_check_s": 3600}
    async with single_broker(tmp_path, grpc_port=0, timing=timing) as (broker, client):
        await configure(client, "+keep.until.consumed=true")
        await configure(client, "+retention.ms=1000", "other")
        await configure(client, "", "%RETRY%g")
        gate, plain = broker._services.context.gate, {"UNIQ_KEY": "K"}
        assert (await client.send("t", b"x", properties=plain)).code == 0
        gate.observe_kept = lambda _: None  # a retention pass may still be running
        gate.kept = KeptShare(100, 90, {"t": 45, "%RETRY%g": 45})
        refused = await client.send("t", b"x", properties=plain)
        assert "the disk is nearly full" in refused.remark
        assert refused.ext[EXT_OUTCOME] == OUTCOME_REFUSED
        assert refused.ext["dlRefusal"] == "backlog-full"
        async with connected(address_of(broker)) as grpc:
            assert "the disk is nearly full" in (await grpc.send(message()))[0].status.message
        assert (await client.send("other", b"x", properties=plain)).code == 0
        assert (await client.send("%RETRY%g", b"x")).code == 0
        gate.kept = KeptShare()
        assert (await client.send("t", b"x", properties=plain)).code == 0


# --- time to live -------------------------------------------------------------------------------


async def skip_a_minute(leader):
    await leader.time_skipper.skip_to(await leader.time_skipper.mark() + 61_000)


@pytest.mark.parametrize("wrong_at", ["send", "read"])
@pytest.mark.parametrize("reader", ["pull", "pop"])
async def test_a_wrong_wall_clock_expires_nothing(tmp_path, reader, wrong_at):
    async with broker_with(tmp_path, "+message.ttl.ms=3600000") as (broker, client, clock):
        await commit(client, "g", 0)
        clock.set_forward(-DAY_S if wrong_at == "send" else 0)
        await client.send("t", b"x")
        clock.set_forward(DAY_S)
        await skip_a_minute(broker)
        if reader == "pull":
            assert bodies(await pulled(client)) == [b"x"]
        else:
            assert [each.body for each, _ in await Popper(client, "t").pop()] == [b"x"]


async def test_a_message_with_a_timestamp_from_the_future_expires(tmp_path):
    async with broker_with(tmp_path, "+message.ttl.ms=50") as (_, client, clock):
        clock.set_forward(DAY_S)
        await client.send("t", b"x")
        clock.set_forward(-DAY_S)

        async def is_skipped():
            return not await pulled(client)

        await until(is_skipped, "the message expires")


@pytest.mark.parametrize("route", ["single", "batch", "grpc"])
async def test_a_message_s_own_ttl_needs_no_topic_setting(tmp_path, route, caplog):
    async with broker_with(tmp_path) as (broker, client, _):
        await client.send("t", b"stays")
        if route == "single":
            await client.send("t", b"goes", properties={"UNIQ_KEY": "K", **TTL})
        elif route == "batch":
            batch = encode_batch([Message("t", b"goes", properties={"UNIQ_KEY": "K", **TTL})])
            await client.send("t", batch, batch=True)
        else:
            async with connected(address_of(broker)) as grpc:
                await grpc.send(message(body=b"goes", users=TTL))
        assert bodies(await pulled(client, group="early")) == [b"stays", b"goes"]
        await skip_a_minute(broker)
        assert bodies(await pulled(client, group="late")) == [b"stays"]
        assert len(await pulled(client, group="TOOLS_CONSUMER")) == 2
        assert broker.counters.expired == {("t", "late"): 1}
        await pulled(client, group="late")
        assert caplog.text.count("--dead-letter-expired`: topic=t group=late") == 1


@pytest.mark.parametrize("dead_letters", [False, True])
@pytest.mark.parametrize("reader", ["pull", "pop", "grpc"])
async def test_expired_messages_are_passed_exactly_once(
    tmp_path, monkeypatch, reader, dead_letters
):
    monkeypatch.setattr(expiry, "DEAD_LETTER_BYTES_MAX", 2000)  # several scans
    attributes = f"+message.ttl.ms=60000,+message.ttl.dead.letter={dead_letters}"
    async with broker_with(tmp_path, attributes) as (broker, client, _):
        await commit(client, "g", 0)
        old = [b"%d" % number for number in range(40)]
        await client.send("t", encode_batch([Message("t", body) for body in old[:30]]), batch=True)
        await client.send("t", b"long", properties={"DL_TTL_MS": "3600000"})
        await client.send("t", encode_batch([Message("t", body) for body in old[30:]]), batch=True)
        await skip_a_minute(broker)
        await client.send("t", b"new")
        found = await pulled(client) if reader == "pull" else []
        async with grpc_consumer(broker.grpc_port) as consumer:
            while len(found) < 2:
                if reader == "pop":
                    found += [each for each, _ in await Popper(client, "t").pop(poll_ms=5000)]
                else:
                    found += await consumer.receive(poll_s=5)
        assert bodies(found) == [b"long", b"new"]
        assert broker.counters.expired == {("t", "g"): 40}
        if dead_letters:
            letters = await pulled(client, "%DLQ%g")
            assert bodies(letters) == old
            assert {each.properties["DL_RETRY_REASON"] for each in letters} == {"expired"}
        else:
            assert broker.store.topic("%DLQ%g") is None


async def test_a_delivered_message_is_redelivered_after_its_ttl(tmp_path):
    async with broker_with(tmp_path, "+message.ttl.ms=60000") as (broker, client, _):
        await client.send("t", b"x")
        popper = Popper(client, "t")
        [(_, handle)] = await popper.pop(invisible_ms=600_000)
        await skip_a_minute(broker)
        await popper.change(handle, 1)
        assert [each.body for each, _ in await popper.pop(poll_ms=20_000)] == [b"x"]


async def test_a_grpc_consumer_s_job_outlives_both_its_ttl_and_its_retention(tmp_path):
    async with broker_with(tmp_path, "+message.ttl.ms=60000,+retention.ms=60000") as found:
        broker, client, _ = found
        await commit(client, "g", 0)
        await client.send("t", b"x")
        async with grpc_consumer(broker.grpc_port) as consumer:
            for _ in range(2):
                assert bodies(await consumer.receive(poll_s=20)) == [b"x"]
                await broker.time_skipper.skip_to(await broker.time_skipper.mark() + 1000 * DAY_S)


async def test_a_pull_at_a_follower_dead_letters_through_the_leader(tmp_path):
    async with grpc_group(tmp_path) as (brokers, leader):
        follower = followers(brokers, leader)[0]
        async with contextlib.AsyncExitStack() as stack:
            client = Client(follower.address)
            stack.push_async_callback(client.close)
            await configure(client, "+message.ttl.ms=60000,+message.ttl.dead.letter=true")
            await client.send("t", b"old")
            await commit(client, "g", 0)
            await skip_a_minute(leader)
            last = leader.raft.applied_index
            await until(lambda: follower.raft.applied_index >= last, "it is applied")
            assert await pulled(client) == []
            letters = leader.store.topic("%DLQ%g")
            assert leader.store.queue_bounds(letters.topic_id, 0) == (0, 1)


@pytest.mark.parametrize("outdated", ["ttl", "reset"])
async def test_a_lagging_follower_skips_nothing(tmp_path, monkeypatch, outdated):
    async with grpc_group(tmp_path) as (brokers, leader), contextlib.AsyncExitStack() as stack:
        follower = followers(brokers, leader)[0]
        client = Client(follower.address)
        stack.push_async_callback(client.close)
        await configure(client, "+message.ttl.ms=60000")
        await client.send("t", b"old")
        await commit(client, "g", 0)
        if outdated == "ttl":
            await skip_a_minute(leader)
        last = leader.raft.applied_index
        await until(lambda: follower.raft.applied_index >= last, "it is applied")
        monkeypatch.setattr(follower.raft, "apply", lambda entries: False)
        if outdated == "ttl":
            await configure(client, "-message.ttl.ms")
        else:
            monkeypatch.setattr(follower._services.pulls._resets, "target", lambda key: 1)
        assert (await client.pull("t")).body


async def test_a_follower_orders_no_reset_to_a_waiting_pull(tmp_path, monkeypatch):
    async with grpc_group(tmp_path) as (brokers, leader), contextlib.AsyncExitStack() as stack:
        follower = followers(brokers, leader)[0]
        client, pulls = Client(follower.address), follower._services.pulls
        stack.push_async_callback(client.close)
        await configure(client, "")
        await commit(client, "g", 0)
        await leader.raft.apply_barrier()
        waiting = asyncio.ensure_future(client.pull("t", wait_ms=20_000))
        await until(lambda: pulls.polls.table, "the pull waits")
        monkeypatch.setattr(pulls._resets, "target", lambda key: 1)
        await client.send("t", b"kept")
        assert (await waiting).ext["nextBeginOffset"] == "0"
        assert (await client.pull("t")).body


# --- size limits and quotas ---------------------------------------------------------------------


@pytest.mark.steady_time
async def test_an_oversized_message_does_not_fail_those_that_share_its_request():
    async with AsyncLocalCluster(replicas=1) as cluster:
        async with AsyncAdmin(nameserver=cluster.nameserver) as admin:
            await admin.create_topic("t", queue_count=1, message_bytes_max=100)
        async with AsyncProducer(nameserver=cluster.nameserver) as producer:
            sends = [producer.send(Message("t", bytes(size))) for size in (100, 1, 101, 100)]
            results = await asyncio.gather(*sends, return_exceptions=True)
    assert "of 101 bytes exceeds" in str(results.pop(2))
    assert [each.queue_offset for each in results] == [0, 1, 2]


async def test_a_retry_of_a_stored_send_is_neither_charged_nor_refused_by_a_quota(tmp_path):
    async with broker_with(tmp_path, "+quota.messages_per_second=0.001") as (_, client, _):
        responses = [
            await client.send("t", b"x", producer_id="01" * 8, sequence=number)
            for number in (0, 0, 1)
        ]
        assert [each.code for each in responses] == [0, 0, ResponseCode.SYSTEM_BUSY]


@pytest.mark.steady_time
async def test_one_oversized_message_costs_its_batch_few_requests():
    async with AsyncLocalCluster(replicas=1) as cluster:
        async with AsyncAdmin(nameserver=cluster.nameserver) as admin:
            await admin.create_topic("t", queue_count=1, message_bytes_max=100)
        async with AsyncProducer(nameserver=cluster.nameserver) as producer:
            with mock.patch.object(
                producer._sender, "deliver", wraps=producer._sender.deliver
            ) as deliver:
                sends = [
                    producer.send(Message("t", bytes(101 if n == 300 else 1))) for n in range(512)
                ]
                results = await asyncio.gather(*sends, return_exceptions=True)
    del results[300]
    assert [each.queue_offset for each in results] == list(range(511))
    assert deliver.call_count < 30


async def test_a_waiting_pull_does_not_stop_at_the_end_of_one_scan(tmp_path):
    async with broker_with(tmp_path) as (broker, client, _):
        pull = asyncio.ensure_future(client.pull("t", 0, expression="wanted", wait_ms=60_000))
        await until(lambda: broker._services.context.long_poll_count, "the pull waits")
        batch = [Message("t", b"", tags="other")] * 9000 + [Message("t", b"", tags="wanted")]
        assert (await client.send("t", encode_batch(batch), batch=True)).code == 0
        assert int((await asyncio.wait_for(pull, 30)).ext["nextBeginOffset"]) > 0
