"""Tests that one team's expensive requests neither delay nor hide another team.

The expensive function of each test takes virtual time.
"""

import asyncio
from contextlib import AsyncExitStack

import pytest

from broker.append.validation import MessageEncoder
from broker.consumers.group_filters import GroupFilters
from broker.filters.sql import SqlFilter
from broker.monitoring import consume_stats, metrics
from broker.pop import retry_sweeper
from broker.pop.selection import QueueView
from broker.reading.message_reader import MessageReader
from broker.replicated import pop_table
from broker.replicated.commands import encode_entry
from broker.replicated.pop_commands import Part, PopMessages
from broker.replicated.pop_table import RUNS_DROPPED_MAX
from dledger import (
    AsyncAdmin,
    AsyncProducer,
    AsyncPushConsumer,
    AsyncSimpleConsumer,
    GroupConfig,
    Message,
    Sql,
)
from dledger.codes import RequestCode as Code
from dledger.message import encode_batch
from dledger.remoting.bodies import clients
from store.state.feature_tables import POP
from tests.support.brokers import TestClient as Client
from tests.support.cluster import cluster
from tests.support.metrics import scrape
from tests.support.pop_client import Popper
from tests.support.waiting import until
from tests.support.work_time import make_slow

pytestmark = pytest.mark.virtual_time

FILTER = " OR ".join(f"(region = 'x{n}' AND amount > {n})" for n in range(40))
PROPERTIES = {"region": "eu", "amount": "5"}
SEND_MAX_S = 0.2  # each load takes at least four times as long


class Stage:
    """Three replicas with the teams `shop` and `bank`, and a connection of `shop`."""

    def __init__(self, directory, **settings):
        self._cluster, self._stack = cluster(directory, **settings), AsyncExitStack()

    async def __aenter__(self):
        self.enter = self._stack.enter_async_context
        self.servers = await self.enter(self._cluster)
        self.place, self.leader = (
            {"nameserver": self.servers.nameserver},
            await self.servers.leader(),
        )
        self.admin = await self.enter(AsyncAdmin(**self.place))
        self.client = self.connect()
        for team in ("shop", "bank"):
            await self.admin.teams().set(team)
            await self.admin.create_topic(team, queue_count=1)
        return self

    async def __aexit__(self, *_):
        await self._stack.aclose()

    def connect(self, broker=None):
        client = Client((broker or self.leader).address)
        self._stack.push_async_callback(client.close)
        return client

    async def fill(self, count, topic="shop"):
        body = encode_batch([Message(topic, b"x", properties=PROPERTIES)] * count)
        response = await self.client.send(topic, body, code=Code.SEND_BATCH_MESSAGE)
        assert response.code == 0, response.remark
        return int(response.ext["queueOffset"])

    async def postpone(self, count):
        """Let messages wait an hour for their retry."""
        options = {"subscriptions": {"shop": "*"}, "consume_from": "earliest"}
        async with AsyncSimpleConsumer("shop", **options, **self.place) as worker:
            for left in range(count, 0, -32):
                jobs = await worker.receive(min(left, 32))
                await asyncio.gather(*(worker.change_invisible_duration(it, 3600) for it in jobs))

    async def check_beside(self, load):
        """Run a load, and check that the other team's sends stay quick. Return its result."""
        now, term, waits = asyncio.get_running_loop().time, self.leader.raft.term, []
        async with AsyncProducer("bank", **self.place) as producer:
            await producer.send(Message("bank", b"first"))
            running = asyncio.ensure_future(load)
            while not running.done():
                began_s = now()
                await producer.send(Message("bank", b"1 EUR"))
                await asyncio.sleep(0.02)
                waits.append(now() - began_s - 0.02)
        assert max(waits) < SEND_MAX_S
        assert len(waits) > 10
        assert self.leader.raft.term == term
        return running.result()


async def test_groups_that_catch_up_with_sql_filters(tmp_path, monkeypatch):
    async def catch_up():
        options = {"subscriptions": {"shop": Sql(FILTER)}, "consume_from": "earliest"}
        groups = [f"shop-{number}" for number in range(8)]
        for group in groups:
            await stage.enter(AsyncPushConsumer(group, **options, **stage.place))
        offset = stage.leader.store.consumer_offset
        await until(lambda: all(offset(group, "shop", 0) == 1200 for group in groups))

    async with Stage(tmp_path) as stage:
        await stage.admin.teams().set("shop", delivery_messages_per_second=100)
        await stage.fill(1200)
        make_slow(monkeypatch, SqlFilter, "matches_raw", 0.0005)
        await stage.check_beside(catch_up())


async def test_pops_with_sql_filters(tmp_path, monkeypatch):
    async def pop():
        wanted = {"expression_type": "SQL92", "expression": "amount = 6", "poll_ms": 20_000}
        poppers = [Popper(stage.connect(), "shop", f"shop-{number}") for number in range(4)]
        return await asyncio.gather(*(each.pop(**wanted) for each in poppers))

    async with Stage(tmp_path) as stage:
        await stage.fill(500)
        await stage.client.send("shop", b"wanted", properties={"amount": "6"})
        make_slow(monkeypatch, SqlFilter, "matches_raw", 0.0005)
        found = await stage.check_beside(pop())
        assert [[message.body for message, _ in each] for each in found] == [[b"wanted"]] * 4


async def test_long_polls_that_one_message_wakes(tmp_path, monkeypatch):
    async def wake():
        await stage.client.send("shop", b"x", properties={"amount": "6"})
        return await pulls

    async with Stage(tmp_path) as stage:
        wanted = {"expression_type": "SQL92", "expression": "amount = 6", "wait_ms": 20_000}
        pulls = asyncio.gather(
            *(stage.client.pull("shop", group="shop", **wanted) for _ in range(200))
        )
        await until(lambda: stage.leader._services.context.long_poll_count == 200)
        make_slow(monkeypatch, SqlFilter, "matches_raw", 0.005)
        assert {each.code for each in await stage.check_beside(wake())} == {0}


async def test_a_large_batch_which_later_sends_do_not_pass(tmp_path, monkeypatch):
    async def send():
        return await asyncio.gather(
            stage.fill(4000), stage.fill(1), stage.client.send("shop", b"x")
        )

    async with Stage(tmp_path) as stage:
        make_slow(monkeypatch, MessageEncoder, "_encode_one", 0.00025)
        first, second, last = await stage.check_beside(send())
        assert (first, second, last.ext["queueOffset"]) == (0, 4000, "4001")


async def test_a_follower_forwards_teams_apart_and_each_client_in_order(tmp_path, monkeypatch):
    async with Stage(tmp_path) as stage:
        follower = next(it for it in stage.servers.brokers.values() if it is not stage.leader)
        stage.client, bank = stage.connect(follower), stage.connect(follower)
        await until(lambda: follower.store.topic("bank"))
        make_slow(monkeypatch, MessageEncoder, "_encode_one", 0.00025)
        filling = asyncio.gather(stage.fill(4000), stage.client.send("bank", b"after the batch"))
        await asyncio.sleep(0.1)
        assert (await bank.send("bank", b"1 EUR")).ext["queueOffset"] == "0"
        assert not filling.done()
        assert (await filling)[1].ext["queueOffset"] == "1"


async def test_a_batch_whose_topic_is_closed_between_its_steps_is_refused(tmp_path, monkeypatch):
    async with Stage(tmp_path) as stage:
        make_slow(monkeypatch, MessageEncoder, "_encode_one", 0.001)
        filling = asyncio.ensure_future(stage.fill(4000))
        await asyncio.sleep(0.1)
        await stage.connect().create_topic("shop", queues=1, permission=4)
        with pytest.raises(AssertionError, match="shop"):
            await filling


async def test_a_heartbeat_of_many_groups(tmp_path, monkeypatch):
    subscriptions = [clients.SubscriptionData(topic="shop")]
    groups = [
        clients.ConsumerData(group=f"shop-{n}", subscriptions=subscriptions) for n in range(50)
    ]
    body = clients.encode_heartbeat(clients.HeartbeatData(client_id="c", consumers=groups))
    async with Stage(tmp_path) as stage:
        await stage.fill(1)
        make_slow(monkeypatch, GroupFilters, "announced", 0.02)
        assert (await stage.check_beside(stage.client.call(Code.HEART_BEAT, None, body))).code == 0
        assert len(stage.leader._services.context.clients.consumer_groups()) == 50


async def test_a_worker_of_many_topics(tmp_path, monkeypatch):
    async def work():
        options = {"subscriptions": dict.fromkeys(topics, "*"), "consume_from": "earliest"}
        async with AsyncSimpleConsumer("shop", **options, **stage.place) as worker:
            return await worker.receive(1, wait_s=60)

    topics = [f"shop-{number}" for number in range(10)]
    async with Stage(tmp_path) as stage:
        for topic in topics:
            await stage.admin.create_topic(topic, queue_count=100)
        await stage.client.send(topics[-1], b"last", queue_id=99)
        make_slow(monkeypatch, QueueView, "choose", 0.0005)
        assert [each.body for each in await stage.check_beside(work())] == [b"last"]


async def test_a_report_on_many_topics(tmp_path, monkeypatch):
    async with Stage(tmp_path) as stage:
        await stage.admin.create_group(GroupConfig(name="shop"))
        for topic in (f"shop-{number}" for number in range(20)):
            await stage.admin.create_topic(topic, queue_count=2)
            await stage.admin.reset_offsets("shop", topic, 0)
        make_slow(monkeypatch, MessageReader, "store_timestamp", 0.01)
        assert len(await stage.check_beside(stage.admin.consumer_progress("shop"))) == 40


@pytest.mark.parametrize("change", ["topic", "group", "new group", "reset"])
async def test_waiting_retries_are_removed_a_few_at_a_time(tmp_path, monkeypatch, change):
    def counted(rows, *arguments):
        removed.append(stage.leader.raft.applied_index)
        delete(rows, *arguments)

    count, removed, delete = 3 * RUNS_DROPPED_MAX + 1, [], pop_table._delete_run
    async with Stage(tmp_path, count=1) as stage:
        await stage.fill(count + 1)
        await stage.postpone(count)
        assert len(await Popper(stage.client, "shop", "shop").pop()) == 1
        rows = stage.leader.store.rows
        assert len(rows.scan(POP, b"T")) == count
        monkeypatch.setattr(pop_table, "_delete_run", counted)
        if change == "topic":
            await stage.admin.delete_topic("shop")
        elif change == "reset":
            await stage.admin.reset_offsets("shop", "shop", 0)
        else:
            await stage.admin.delete_group("shop")
        leases = []
        if change in ("new group", "reset"):
            leases = await Popper(stage.client, "shop", "shop").pop(count=1)
            assert [(it.queue_offset, it.reconsume_times) for it, _ in leases] == [(0, 0)]
        await until(lambda: not any(rows.scan(POP, kind) for kind in (b"T", b"N", b"E", b"D")))
        assert len(rows.scan(POP, b"r")) == len(leases)
        assert max(map(removed.count, removed)) <= RUNS_DROPPED_MAX


async def test_an_offset_that_is_moved_back_during_the_removal_loses_no_retries(tmp_path):
    count = 3 * RUNS_DROPPED_MAX
    async with Stage(tmp_path, count=1) as stage:
        await stage.fill(count)
        await stage.postpone(count)
        (queue,), store = await stage.admin.queues("shop"), stage.leader.store
        await stage.admin.set_committed("shop", queue, count)
        restart = Part("shop", 0, -1, count, begin=count, stop=count, start=count, bits=b"")
        await stage.leader.raft.submit(encode_entry(PopMessages("shop", 1, 1, "", [restart])))
        assert 0 < len(store.rows.scan(POP, b"T")) < count
        await stage.admin.set_committed("shop", queue, 0)
        popper, offsets = Popper(stage.client, "shop", "shop"), []
        while leases := await popper.pop(count=32):
            offsets += [message.queue_offset for message, _ in leases]
        assert offsets == list(range(count))


async def test_the_sweep_spares_the_retries_of_a_recreated_group(tmp_path, monkeypatch):
    monkeypatch.setattr(retry_sweeper, "has_dropped_retries", lambda _: False)
    async with Stage(tmp_path, count=1) as stage:
        await stage.fill(2 * RUNS_DROPPED_MAX)
        await stage.postpone(2 * RUNS_DROPPED_MAX)
        await stage.admin.delete_group("shop")
        await stage.postpone(5)
        rows = stage.leader.store.rows
        assert pop_table.has_dropped_retries(rows)
        await stage.leader.raft.submit(encode_entry(pop_table.SweepRetries()))
        assert not pop_table.has_dropped_retries(rows)
        assert len(rows.scan(POP, b"T")) == 5


@pytest.mark.parametrize(("limit", "value"), [("LAGS_MAX", 6), ("LAG_QUEUES_MAX", 6)])
async def test_many_pairs_do_not_hide_the_lag_of_another_team(tmp_path, monkeypatch, limit, value):
    names = [f"bank-{number}" for number in range(6)]  # before `shop` in every order
    async with Stage(tmp_path, count=1, metrics_port=0) as stage:
        for name in [*names, "shop-orders"]:
            await stage.admin.create_topic(name, queue_count=1)
        for group, topic in [*((it, at) for it in names for at in names), ("shop", "shop-orders")]:
            await stage.admin.create_group(GroupConfig(name=group))
            await stage.admin.reset_offsets(group, topic, 0)
        await stage.fill(3, "shop-orders")
        before = await scrape(stage.leader.metrics_port)
        monkeypatch.setattr(metrics, limit, value)
        monkeypatch.setattr(consume_stats, "GROUP_TOPICS_MAX", 7)
        after = await scrape(stage.leader.metrics_port)
        report = await stage.client.call(Code.GET_BROKER_CONSUME_STATS)

    def of_shop(found):
        return {key for key in found if any(it.startswith("shop") for _, it in key[1])}

    assert of_shop(after) == of_shop(before)
    assert (
        after["dledger_consumer_lag_messages", (("group", "shop"), ("topic", "shop-orders"))] == 3
    )
    assert sum(name == "dledger_consumer_lag_messages" for name, _ in after) == value
    assert not any(before[key] for key in before if key[0] == "dledger_metrics_omitted")
    assert after["dledger_metrics_omitted", (("kind", "groups"), ("team", "bank"))] == 6
    assert b"shop-orders" in report.body
    assert report.remark == "only 7 of 37 pairs of group and topic are listed"
