"""Consumers that get no messages say why, and all of them start during an outage."""

import asyncio
import contextlib

import pytest

from dledger import (
    AsyncAdmin,
    AsyncLiteConsumer,
    AsyncProducer,
    AsyncPullConsumer,
    AsyncPushConsumer,
    AsyncSimpleConsumer,
    AsyncTransactionProducer,
    Message,
    Sql,
)
from dledger.errors import RouteNotFoundError
from dledger.testing import AsyncLocalCluster
from tests.support.cluster import cluster
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


def warnings(caplog, text):
    return [each for each in caplog.messages if text in each]


@contextlib.asynccontextmanager
async def filled(tmp_path):
    """Yield a cluster whose topic `t` has a message with the tag `a`."""
    async with cluster(tmp_path, 1) as servers, servers.producer() as producer:
        await servers.create_topic("t")
        await producer.send(Message("t", b"", tags="a"), queue=0)
        yield servers


async def run_for(consumer, seconds):
    got = []
    asyncio.get_running_loop().call_later(seconds, consumer.stop)
    await consumer.run(got.append)
    return got


@pytest.mark.parametrize("kind", [AsyncPushConsumer, AsyncSimpleConsumer])
@pytest.mark.parametrize("others", [{}, {"t": "*"}])
async def test_a_mistyped_topic_is_reported_once(tmp_path, caplog, kind, others):
    async with (
        filled(tmp_path) as servers,
        kind("g", subscriptions={"typo": "*", **others}, nameserver=servers.nameserver) as consumer,
    ):
        await run_for(consumer, 40)
    [line] = warnings(caplog, "no running broker has")
    assert line.endswith("group=g topic=typo")


async def test_a_deleted_topic_is_reported(tmp_path, caplog):
    async with (
        filled(tmp_path) as servers,
        servers.consumer() as consumer,
        AsyncAdmin(nameserver=servers.nameserver) as admin,
    ):
        await admin.delete_topic("t")
        await run_for(consumer, 40)
    assert len(warnings(caplog, "no running broker has")) == 1


async def test_lite_and_pull_consumers_refuse_a_mistyped_topic(tmp_path):
    async with filled(tmp_path) as servers:
        with pytest.raises(RouteNotFoundError, match="typo"):
            await AsyncLiteConsumer("g", "typo", nameserver=servers.nameserver).start()
        async with AsyncPullConsumer(nameserver=servers.nameserver) as consumer:
            with pytest.raises(RouteNotFoundError, match="typo"):
                await consumer.queues("typo")


@pytest.mark.parametrize(
    ("expression", "count"), [("a,b", 1), (Sql("n > 5"), 1), ("a || b", 0), ("*", 0)]
)
async def test_a_filter_that_matches_nothing_is_reported(tmp_path, caplog, expression, count):
    async with filled(tmp_path) as servers, servers.producer() as producer:
        await producer.send(Message("t", b"", tags="other"), queue=1)
        async with servers.consumer(subscriptions={"t": expression}) as consumer:
            assert bool(await run_for(consumer, 20)) != bool(count)
    assert len(warnings(caplog, "skipped every message")) == count


@pytest.mark.parametrize(("start", "count"), [(None, 1), ("latest", 0), ("earliest", 0)])
async def test_a_new_group_that_skips_messages_by_default_is_told(tmp_path, caplog, start, count):
    async with filled(tmp_path) as servers:
        await asyncio.sleep(1)
        for _ in range(2):
            async with AsyncPushConsumer(
                "g", subscriptions={"t": "*"}, consume_from=start, nameserver=servers.nameserver
            ):
                pass
    assert len(warnings(caplog, "skips the stored messages")) == count


@pytest.mark.parametrize(
    ("use", "after_s"), [("none", 10), ("stop", 10), ("poll", 30), ("pause", None), ("run", None)]
)
async def test_a_consumer_that_nobody_reads_is_reported(
    tmp_path, caplog, monkeypatch, use, after_s
):
    monkeypatch.setattr("dledger.client.consumer.progress_reporter._UNREAD_BUSY_S", 30)
    async with filled(tmp_path) as servers, servers.producer() as producer:
        await producer.send(Message("t", b""))
        async with servers.consumer(suspend_s=15, commit_interval_s=5) as consumer:
            if use == "run":
                await run_for(consumer, 15)
            elif use == "poll":
                assert await consumer.poll(10)
            elif use != "none":
                getattr(consumer, use)()
            await asyncio.sleep((after_s or 10) - 2)
            assert not warnings(caplog, "has taken no message")
            await asyncio.sleep(20)
    assert len(warnings(caplog, "has taken no message")) == bool(after_s)


async def test_every_client_starts_without_a_nameserver():
    at, subscribed = {"nameserver": "127.0.0.1:1"}, {"subscriptions": {"t": "*"}}
    for client in (
        AsyncProducer(**at),
        AsyncTransactionProducer("g", checker=print, **at),
        AsyncAdmin(**at),
        AsyncPullConsumer("g", **at),
        AsyncPushConsumer("g", **subscribed, **at),
        AsyncSimpleConsumer("g", **subscribed, **at),
        AsyncLiteConsumer("g", "t", lite_topics="*", **at),
    ):
        async with client:
            pass


@pytest.mark.real_time
@pytest.mark.parametrize(("groups", "names"), [(1, "*"), (2, "alice")])
async def test_a_lite_consumer_starts_while_its_broker_group_is_down(groups, names):
    async with AsyncLocalCluster(1, groups) as servers:
        at = {"nameserver": servers.nameserver}
        await servers.create_topic("jobs", lite=True, groups=["broker-a"])
        async with AsyncProducer(**at) as producer:
            await producer.send(Message("jobs", b"export").with_lite_topic("alice"))
        await servers.kill_leader("broker-a")
        async with AsyncAdmin(**at) as admin:

            async def is_unlisted():
                return "jobs" not in await admin.topics()

            await until(is_unlisted)
        async with AsyncLiteConsumer("g", "jobs", lite_topics=names, **at) as consumer:
            receiving = asyncio.create_task(consumer.receive(wait_s=60))
            await servers.restart()
            assert [message.body for message in await receiving] == [b"export"]
