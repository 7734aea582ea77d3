"""The consumer groups that a topic waits for: how they enter and leave, and what that keeps."""

import asyncio
import json

import pytest

from broker.cluster.raft_setup import raise_level
from broker.replicated import feature_levels, topic_groups
from broker.replicated.bindings import ChangeBindings
from broker.replicated.commands import encode_entry, encode_raise_level
from broker.topics.consumption import Consumption, awaited_groups
from dledger.codes import RequestCode as Code
from dledger.codes import ResponseCode
from dledger.message import Message, encode_batch, iter_stored
from dledger.message.binding_rules import BindingRule
from dledger.remoting.bodies.lists import decode_group_list
from tests.integration.broker.test_topic_retention import broker_with, commit, configure
from tests.support.brokers import TestClient as Client
from tests.support.grpc_clients import followers, grpc_group
from tests.support.pop_client import Popper
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


def listed(broker, topic="t"):
    return sorted(topic_groups.groups_of(broker.store.rows, topic))


async def release(client, group, topic="t"):
    return await client.call(Code.RELEASE_TOPIC, {"topic": topic, "group": group})


async def leave(client, client_id, group):
    await client.call(Code.UNREGISTER_CLIENT, {"clientID": client_id, "consumerGroup": group})


async def test_a_group_enters_by_using_a_topic_and_leaves_only_by_a_command(tmp_path):
    async with broker_with(tmp_path) as (broker, client, _):
        await client.send("t", b"x")
        await commit(client, "commits", 0)
        await Popper(client, "t", "pops").pop()
        await client.heartbeat("c", "subscribes", {"t": "*", "later": "*"})
        await until(lambda: listed(broker) == ["commits", "pops", "subscribes"], "all are listed")
        assert "stop those consumers" in (await release(client, "subscribes")).remark
        await client.heartbeat("c", "subscribes", {"other": "*"})
        await leave(client, "c", "subscribes")
        response = await client.call(Code.GET_TOPIC_GROUPS, {"topic": "t"})
        assert decode_group_list(response.body) == ["commits", "pops", "subscribes"]

        assert [(await release(client, "commits")).ext["released"] for _ in range(2)] == ["1", "0"]
        await client.call(Code.DELETE_SUBSCRIPTION_GROUP, {"groupName": "pops"})
        await client.create_topic("t", queues=2)  # the offsets that both left bring neither back
        assert listed(broker) == ["subscribes"]
        await commit(client, "commits", 1)
        assert listed(broker) == ["commits", "subscribes"]

        await client.call(Code.DELETE_TOPIC_IN_BROKER, {"topic": "t"})
        assert listed(broker) == []
        assert sorted(topic_groups.topics_of(broker.store.rows, "subscribes")) == ["later", "other"]
        assert "delete the group" in (await release(client, "g", "%RETRY%g")).remark


async def test_a_pull_counts_although_no_heartbeat_names_its_topic(tmp_path):
    models = {"each": "BROADCASTING", "shop|celery%readers": "CLUSTERING", "pulls": "CLUSTERING"}
    consumers = [
        {"groupName": group, "consumeType": "CONSUME_ACTIVELY", "messageModel": model}
        for group, model in models.items()
    ]
    async with broker_with(tmp_path) as (broker, client, _):
        await client.send("t", b"x")
        heartbeat = json.dumps({"clientID": "c", "consumerDataSet": consumers}).encode()
        assert (await client.call(Code.HEART_BEAT, {}, heartbeat)).code == 0
        for group in models:
            await client.pull("t", group=group)
        await until(lambda: "pulls" in listed(broker), "the pull is recorded")
        assert listed(broker) == ["pulls"]


async def test_a_subscription_that_only_a_follower_sees_is_replicated(tmp_path):
    async with grpc_group(tmp_path) as (brokers, leader):
        client = Client(followers(brokers, leader)[0]._services.context.address)
        await client.heartbeat("c", "shy", {"t": "*"})
        await client.close()
        await until(lambda: all(listed(b) == ["shy"] for b in brokers.values()), "all list it")


async def test_the_offsets_of_the_previous_level_fill_the_table(
    tmp_path, monkeypatch, older_release
):
    monkeypatch.setattr("tests.support.brokers.NEWEST", older_release)
    async with broker_with(tmp_path) as (broker, client, _):
        await commit(client, "old", 0)
        await client.heartbeat("c", "old", {"other": "*"})
        await client.heartbeat("c", "brief", {"t": "*"})
        await leave(client, "c", "brief")
        binding = ChangeBindings(
            "t",
            "bound",
            [BindingRule(exchange="t", kind="fanout", routing_key="", queue="bound")],
            [],
            [0],
        )
        await broker.raft.submit(encode_entry(binding))
        assert listed(broker) == []
        context = broker._services.context
        assert (await Consumption.load(context)).groups_of("t") == {"old", "bound", "brief"}
        assert awaited_groups(context, "t") == {"old", "bound", "brief"}
        assert "feature level 4" in (await release(client, "old")).remark
        await broker.raft.submit(encode_raise_level(feature_levels.Level.DATA_IN_LOG))
        assert "old" in listed(broker)
        await until(
            lambda: listed(broker) == ["bound", "brief", "old"], "the subscription is recorded"
        )


async def test_the_table_is_filled_in_steps_and_offsets_count_meanwhile(
    tmp_path, monkeypatch, older_release
):
    monkeypatch.setattr("tests.support.brokers.NEWEST", older_release)
    monkeypatch.setattr("broker.server.raise_level", lambda *_: asyncio.Event().wait())
    monkeypatch.setattr(topic_groups, "SEEDED_PER_COMMAND", 2)
    groups = ["a", "bb", "c", "dd", "e"]
    async with broker_with(tmp_path) as (broker, client, _):
        for group in groups:
            await commit(client, group, 0)
        await broker.raft.submit(encode_raise_level(feature_levels.Level.DATA_IN_LOG))
        assert listed(broker) == ["a", "c"]
        assert (await Consumption.load(broker._services.context)).groups_of("t") == set(groups)
        assert (await release(client, "e")).code != 0, "a later step would undo it"
        broker.raft._level = feature_levels.NEWEST
        await asyncio.wait_for(raise_level(broker.raft, broker.store, lambda _: None), 30)
        assert listed(broker) == groups
        assert (await release(client, "e")).code == 0
        await broker.raft.submit(encode_raise_level(feature_levels.Level.DATA_IN_LOG))
        assert listed(broker) == groups[:-1]


async def test_a_bound_queue_without_a_worker_enters_the_table(
    tmp_path, monkeypatch, older_release
):
    monkeypatch.setattr("tests.support.brokers.NEWEST", older_release)
    rules = [BindingRule(exchange="t", kind="fanout", routing_key="", queue="bound")]
    async with broker_with(tmp_path) as (broker, _, _):
        await broker.raft.submit(encode_entry(ChangeBindings("t", "bound", rules, [], [0])))
        await broker.raft.submit(encode_raise_level(feature_levels.Level.DATA_IN_LOG))
        assert listed(broker) == ["bound"]


async def test_a_pull_never_uses_the_filter_of_another_member(tmp_path):
    async with broker_with(tmp_path) as (broker, client, _):

        async def pulled():
            response = await client.pull("t", sys_flag=0, sub_version=1)
            return [message.body for message in iter_stored(response.body)]

        for tag in "AB":
            await client.send("t", tag.encode(), properties={"TAGS": tag})
        other = Client(broker._services.context.address)
        await client.heartbeat("one", "g", {"t": "A"})
        await other.heartbeat("two", "g", {"t": "B"}, version=2)
        assert await pulled() == [b"A"]
        popped = await Popper(client, "t").pop(expression="A")
        assert [message.body for message, _ in popped] == [b"A"]
        await leave(other, "two", "g")
        await other.close()
        assert broker._services.context.clients.subscription("g", "t").expression == "A"


async def test_dead_letters_within_their_limit_are_not_read(tmp_path, monkeypatch):
    async with broker_with(tmp_path) as (broker, client, _):
        await configure(client, "", "%DLQ%g")
        await client.send("%DLQ%g", encode_batch([Message("%DLQ%g", b"x")] * 100), batch=True)
        consumption = await Consumption.load(broker._services.context)
        with monkeypatch.context() as patch:
            patch.setattr(type(broker.store), "read_unit_bytes", None)
            assert consumption.first_unconsumed(broker.store.topic("%DLQ%g"), 0).offset == 0


@pytest.mark.parametrize("limit", ["+backlog.messages.max=3", "+backlog.bytes.max=35000"])
async def test_only_unacknowledged_pops_count_toward_a_backlog_limit(tmp_path, limit):
    async with broker_with(tmp_path, limit) as (_, client, _):
        poppers = [Popper(client, "t", group) for group in ("g", "h")]

        async def is_accepted():
            return (await client.send("t", bytes(10_000))).code == 0

        for number in range(8):  # each group holds a different message
            await until(is_accepted, "the send is accepted")
            for slow, popper in enumerate(poppers):
                [(_, handle)] = await popper.pop()
                if number != slow:
                    await popper.ack(handle)
        await until(is_accepted, "the third message is accepted")
        assert (await client.send("t", bytes(10_000))).code == ResponseCode.SYSTEM_BUSY


async def test_the_groups_of_other_broker_groups_get_offsets_in_added_queues(tmp_path, monkeypatch):
    async def remote(_topic):
        return {"remote"}

    async with broker_with(tmp_path) as (broker, client, _):
        await client.send("t", b"x")
        monkeypatch.setattr(broker._services.other_holders, "groups_elsewhere", remote)
        await client.create_topic("t", queues=9)
        assert broker.store.consumer_offset("remote", "t", 8) == 0
