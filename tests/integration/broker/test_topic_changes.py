"""Tests that consumer groups miss no messages when a topic is resized or re-created."""

import asyncio
import json
from contextlib import suppress
from importlib import import_module
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from broker.disk.queue_trimmer import Decision, trim_queues
from broker.offsets.resets import ResetHandlers
from broker.replicated import topic_generations
from broker.replicated.commands import encode_entry, encode_put_topic
from broker.replicated.topic_groups import ReleaseTopic
from broker.scheduling.bulk_changes import PartlyDoneError, change_each
from broker.topics import queue_changes
from broker.topics.consumption import Consumption
from dledger import AsyncAdmin, MessageQueue
from dledger.attributes import KEEP_UNTIL_CONSUMED
from dledger.codes import REPLAY_GROUP, RequestCode, ResponseCode
from dledger.errors import NotLeaderError
from dledger.model import GroupConfig, TopicConfig
from dledger.remoting.admin_headers import ResetOffsetHeader
from dledger.remoting.bodies.config_tables import decode_topic_config
from dledger.remoting.bodies.queue_stats import decode_consume_stats
from dledger.remoting.headers import CreateTopicHeader
from dledger.testing import AsyncLocalCluster
from tests.support.brokers import single_broker
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


@pytest.fixture(autouse=True)
def no_periodic_checks(monkeypatch):
    monkeypatch.setattr(queue_changes, "CHECK_S", 3600.0)


async def commit(client, group, offset, topic="t", queue_id=0):
    ext = {"consumerGroup": group, "topic": topic, "queueId": queue_id, "commitOffset": offset}
    answer = await client.call(RequestCode.UPDATE_CONSUMER_OFFSET, ext)
    assert answer.code == 0, answer.remark


async def position(client, group, topic="t", queue_id=0):
    """Return the group's committed offset, or None if it has none for the queue."""
    ext = {"consumerGroup": group, "topic": topic, "queueId": queue_id}
    answer = await client.call(
        RequestCode.QUERY_CONSUMER_OFFSET, {**ext, "setZeroIfNotFound": "false"}
    )
    if answer.code == ResponseCode.QUERY_NOT_FOUND:
        return None
    assert answer.code == 0, answer.remark
    return int(answer.ext["offset"])


async def test_existing_groups_read_added_queues_from_the_start(tmp_path):
    async with single_broker(tmp_path) as (_broker, client):
        await client.create_topic("t", queues=1)
        await commit(client, "stopped", 0)
        await client.heartbeat("c", "online", {"t": "*"})
        await client.create_topic("t", queues=2)
        await client.send("t", b"x", queue_id=1)
        found = [await position(client, g, queue_id=1) for g in ("stopped", "online", "new")]
        assert found == [0, 0, None]


async def test_a_group_that_waits_for_a_topic_gets_its_first_message(tmp_path):
    async with single_broker(tmp_path) as (_broker, client):
        await client.heartbeat("c", "waiting", {"t": "*"})
        assert (await client.send("t", b"creates the topic")).code == 0
        assert await position(client, "waiting") == 0
        assert await position(client, "new") is None


async def test_offsets_in_a_recreated_topic_move_to_its_first_message(tmp_path):
    async with single_broker(tmp_path) as (_broker, client):
        await client.create_topic("t", queues=1)
        for _ in range(10):
            await client.send("t", b"old")
        await commit(client, "g", 10)
        assert (await client.call(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "t"})).code == 0
        await client.create_topic("t", queues=1)
        sent = [int((await client.send("t", b"new")).ext["queueOffset"]) for _ in range(12)]
        assert await position(client, "g") == sent[0]
        moved = await client.pull("t", 10)
        assert (moved.code, int(moved.ext["nextBeginOffset"])) == (
            ResponseCode.PULL_OFFSET_MOVED,
            sent[0],
        )
        await commit(client, "g", sent[3])
        await commit(client, "g", 10)  # stale offset from the previous topic generation
        assert await position(client, "g") == sent[3]


@pytest.mark.real_time
async def test_existing_groups_read_an_added_broker_group_from_the_start():
    async with (
        AsyncLocalCluster(replicas=1, groups=2) as cluster,
        AsyncAdmin(nameserver=cluster.nameserver) as admin,
    ):
        await admin.create_topic("t", queue_count=1, broker_names=["broker-a"])
        await admin.set_committed("g", MessageQueue("t", "broker-a", 0), 0)
        await admin.create_topic("t", queue_count=2)
        new = [MessageQueue("t", "broker-b", number) for number in range(2)]
        assert [await admin.committed("g", queue) for queue in new] == [0, 0]
        assert await admin.committed("new", new[0]) is None


@pytest.mark.parametrize("queues_before", [0, 2], ids=["new", "grown"])
@pytest.mark.real_time
async def test_create_topic_waits_for_the_queues_of_all_broker_groups(monkeypatch, queues_before):
    """With a partial route, a producer would map a key to a different queue than later."""
    registrar_class = import_module(
        "dledger.testing.server_loader.broker.cluster.registration"
    ).Registrar
    topics_changed = registrar_class.topics_changed

    def notify_late(registrar, *names):
        delay_s = 0.3 if registrar._context.config.broker_name == "broker-b" else 0
        asyncio.get_running_loop().call_later(delay_s, topics_changed, registrar, *names)

    monkeypatch.setattr(registrar_class, "topics_changed", notify_late)
    async with (
        AsyncLocalCluster(replicas=1, groups=2) as cluster,
        AsyncAdmin(nameserver=cluster.nameserver) as admin,
    ):
        if queues_before:
            await admin.create_topic("t", queue_count=queues_before)
        await admin.create_topic("t", queue_count=3)
        assert len(await admin.queues("t")) == 6


async def queue_counts(client, topic="t"):
    answer = await client.call(RequestCode.GET_TOPIC_CONFIG, {"topic": topic})
    config = decode_topic_config(answer.body)
    return config.read_queue_count, config.write_queue_count


async def test_removed_queues_stay_readable_until_consumed(tmp_path, monkeypatch):
    async with single_broker(tmp_path) as (broker, client):
        await client.create_topic("t", queues=4)
        await client.send("t", b"x", queue_id=3)
        await client.create_topic("t", queues=2)
        assert await queue_counts(client) == (4, 2)
        late = await client.send("t", b"by a producer with an old route", queue_id=3)
        assert late.code == 0
        assert (await client.pull("t", queue_id=3)).code == 0
        await commit(client, "slow", 0, queue_id=0)
        await commit(client, "g", 2, queue_id=3)
        monkeypatch.setattr(queue_changes, "QUIET_S", 0)
        await broker._services.topics.check_queues()
        assert await queue_counts(client) == (4, 2), "one group has not come to its end"
        header = CreateTopicHeader(topic="t", read_queue_count=4, write_queue_count=2)
        assert (await client.call(RequestCode.UPDATE_AND_CREATE_TOPIC, header)).code == 0
        stats = await client.call(RequestCode.GET_CONSUME_STATS, {"consumerGroup": "slow"})
        offsets = decode_consume_stats(stats.body).offsets
        assert offsets[MessageQueue("t", "broker-a", 3)].broker_offset == 2
        await commit(client, "slow", 2, queue_id=3)
        monkeypatch.setattr(queue_changes, "QUIET_S", 60)
        await broker._services.topics.check_queues()
        assert await queue_counts(client) == (4, 2), "a producer may still send there"
        monkeypatch.setattr(queue_changes, "QUIET_S", 0)
        await broker._services.topics.check_queues()
        assert await queue_counts(client) == (2, 2)


async def test_a_send_that_races_the_removal_of_its_empty_queue_stays_readable(tmp_path):
    async def send_later(topic, delay_s):
        await asyncio.sleep(delay_s)
        return await client.send(topic, b"x", queue_id=1)

    outcomes = set()
    async with single_broker(tmp_path) as (broker, client):
        for step in range(40):
            await client.create_topic(topic := f"t{step}", queues=2)
            shrink = client.create_topic(topic, queues=1)
            _, sent = await asyncio.gather(shrink, send_later(topic, step * 0.0002))
            outcomes.add(is_stored := sent.code == 0)
            assert broker.store.topic(topic).read_queue_count == 1 + is_stored, step
    assert outcomes == {True, False}


@pytest.mark.parametrize(("topic", "owner"), [("%DLQ%g", REPLAY_GROUP), ("%RETRY%g", "g")])
async def test_a_queue_of_failed_messages_waits_for_its_owner(tmp_path, monkeypatch, topic, owner):
    monkeypatch.setattr(queue_changes, "QUIET_S", 0)
    async with single_broker(tmp_path) as (broker, client):
        await client.create_topic(topic, queues=2)
        assert (await client.send(topic, b"x", queue_id=1)).code == 0
        await commit(client, "monitor", 1, topic, queue_id=1)
        await client.create_topic(topic, queues=1)
        await broker._services.topics.check_queues()
        assert broker.store.topic(topic).read_queue_count == 2
        await commit(client, owner, 1, topic, queue_id=1)
        await broker._services.topics.check_queues()
        assert broker.store.topic(topic).read_queue_count == 1


async def test_a_queue_stays_while_another_broker_group_may_know_more_groups(tmp_path, monkeypatch):
    monkeypatch.setattr(queue_changes, "QUIET_S", 0)
    async with single_broker(tmp_path) as (broker, client):
        monkeypatch.setattr(
            broker._services.other_holders, "_review_holds", AsyncMock(return_value=())
        )
        await client.create_topic("t", queues=2)
        await client.send("t", b"x", queue_id=1)
        await client.create_topic("t", queues=1)
        await commit(client, "g", 1, queue_id=1)
        for unknown, counts in ({"t"}, (2, 1)), ((), (1, 1)):
            broker._services.other_holders.held = unknown
            await broker._services.topics.check_queues()
            assert await queue_counts(client) == counts


@pytest.mark.parametrize("first", ["reset", "trim"])
async def test_a_reset_that_races_a_trim_keeps_its_message_or_fails(tmp_path, monkeypatch, first):
    async def submit(command):
        """Start the other operation while the first one's entry is in the log but not applied."""
        monkeypatch.undo()
        applied = asyncio.get_running_loop().create_future()
        broker.raft.propose(command, lambda *_: applied.set_result(None))
        await second()
        await applied

    async def trim():
        decision = Decision(lambda _: True, lambda _: 0)
        await trim_queues(
            resets._context,
            resets._context.raft.submit,
            [((topic.topic_id, 0), 1)],
            "test",
            decision,
        )

    async def reset():
        header = ResetOffsetHeader(topic="t", group="g", timestamp_ms=-1, queue_id=0, offset=0)
        command = Mock(ext={}, header=lambda _: header)
        with suppress(PartlyDoneError):
            await resets.reset(connection, command)

    async with single_broker(tmp_path) as (broker, client):
        config = TopicConfig(name="t", attributes={KEEP_UNTIL_CONSUMED: "true"})
        await broker.raft.submit(encode_put_topic(config))
        await client.send("t", b"x", queue_id=0)
        await commit(client, "g", 1)
        topic, connection = broker.store.topic("t"), Mock()
        [resets] = (each for each in broker._services.handlers if type(each) is ResetHandlers)
        monkeypatch.setattr(broker.raft, "submit", submit)
        start, second = (reset, trim) if first == "reset" else (trim, reset)
        await start()
        is_stored = broker.store.queue_bounds(topic.topic_id, 0) == (0, 1)
        assert is_stored == connection.reply.called == (first == "reset")


@pytest.mark.parametrize("goal", [0, 1], ids=["restoring", "removing"])
async def test_the_check_of_queues_does_not_undo_a_change_in_flight(tmp_path, monkeypatch, goal):
    monkeypatch.setattr(queue_changes, "QUIET_S", 0)
    async with single_broker(tmp_path) as (broker, client):
        await client.create_topic("t", queues=2)
        await client.send("t", b"x", queue_id=1)
        await commit(client, "g", goal, queue_id=1)
        smaller = TopicConfig(
            name="t", read_queue_count=1 + goal, write_queue_count=1, read_queue_goal=goal
        )
        await broker.raft.submit(encode_put_topic(smaller))
        kept = msgspec.structs.replace(smaller, attributes={KEEP_UNTIL_CONSUMED: "true"})
        broker.raft.propose(encode_put_topic(kept), lambda *_: None)
        for _ in range(2):
            await broker._services.topics.check_queues()
            await until(lambda: broker.store.applied_index == broker.log.last_index)
        topic = broker.store.topic("t")
        assert (topic.attributes, topic.read_queue_count) == (kept.attributes, 2 - goal)


@pytest.mark.real_time
def test_removed_queues_with_unconsumed_messages_become_readable_again(tmp_path, monkeypatch):
    monkeypatch.setattr(queue_changes, "QUIET_S", 0)

    async def main():
        async with single_broker(tmp_path) as (broker, client):
            await client.create_topic("t", queues=2)
            await commit(client, "g", 0)
            await client.send("t", b"x", queue_id=1)
            # Shrink the topic immediately, as older versions did.
            smaller = TopicConfig(name="t", read_queue_count=1, write_queue_count=1)
            await broker.raft.submit(encode_put_topic(smaller))
            await broker._services.topics.check_queues()
            assert await queue_counts(client) == (2, 1)
            assert await position(client, "g", queue_id=1) == 0
            await commit(client, "g", 1, queue_id=1)
            for _ in range(2):
                await broker._services.topics.check_queues()
                assert await queue_counts(client) == (1, 1)

    asyncio.run(main())


@pytest.mark.real_time
async def test_deleting_an_order_topic_deletes_its_order_config():
    async with (
        AsyncLocalCluster(replicas=1) as cluster,
        AsyncAdmin(nameserver=cluster.nameserver) as admin,
    ):
        await admin.create_topic("t", queue_count=8)
        await admin.topology().set_order("t", {"broker-a": 8})
        await admin.delete_topic("t")
        assert await admin.topology().order("t") == {}


@pytest.mark.real_time
async def test_creating_a_consumer_group_again_keeps_its_quotas():
    async with (
        AsyncLocalCluster(replicas=1) as cluster,
        AsyncAdmin(nameserver=cluster.nameserver) as admin,
    ):
        limited = GroupConfig(name="g", attributes={"quota.messages_per_second": "9"})
        await admin.create_group(limited)
        await admin.create_group(GroupConfig(name="g", retry_max=3))
        (found,) = await admin.groups()
        assert found == msgspec.structs.replace(limited, retry_max=3)
        await admin.inspector().change_group("g", {"quota.messages_per_second": None})
        (found,) = await admin.groups()
        assert found.attributes == {}


@pytest.mark.real_time
async def test_creating_a_topic_again_changes_only_the_given_fields():
    async with (
        AsyncLocalCluster(replicas=1, groups=2) as cluster,
        AsyncAdmin(nameserver=cluster.nameserver) as admin,
    ):
        await admin.create_topic("t", queue_count=8, permission=4, broker_names=["broker-a"])
        made = (await admin.topic("t"))["broker-a"]
        await admin.update_topic(msgspec.structs.replace(made, order=True))
        await admin.create_topic("t")
        configs = await admin.topic("t")
        assert configs == dict.fromkeys(
            ["broker-a", "broker-b"], msgspec.structs.replace(made, order=True)
        )
        await admin.create_topic("t", permission=6)
        found = (await admin.topic("t"))["broker-b"]
        assert (found.read_queue_count, found.permission, found.order) == (8, 6, True)


@pytest.mark.real_time
def test_a_removed_queue_becomes_readable_when_a_group_resubscribes(tmp_path, monkeypatch):
    monkeypatch.setattr(queue_changes, "QUIET_S", 0)

    async def main():
        async with single_broker(tmp_path) as (broker, client):
            check_queues = broker._services.topics.check_queues
            await client.create_topic("t", queues=2)
            await client.create_topic("u", queues=1)
            for _ in range(10):
                await client.send("t", b"x", queue_id=1)
            await commit(client, "steady", 10, queue_id=1)
            await commit(client, "away", 3, queue_id=1)
            await client.heartbeat("c", "away", {"u": "*"})
            await client.create_topic("t", queues=1)
            await check_queues()
            assert await queue_counts(client) == (2, 1)
            await broker.raft.submit(encode_entry(ReleaseTopic("t", "away")))
            for _ in range(2):
                await check_queues()
                assert await queue_counts(client) == (1, 1)
            await client.heartbeat("c", "away", {"t": "*", "u": "*"}, version=2)
            await check_queues()
            assert await queue_counts(client) == (2, 1)
            assert await position(client, "away", queue_id=1) == 3
            await commit(client, "away", 10, queue_id=1)
            for _ in range(2):
                await check_queues()
                assert await queue_counts(client) == (1, 1)

    asyncio.run(main())


async def test_a_removed_queue_does_not_wait_for_a_later_group(tmp_path, monkeypatch):
    monkeypatch.setattr(queue_changes, "QUIET_S", 0)
    async with single_broker(tmp_path) as (broker, client):
        check_queues = broker._services.topics.check_queues
        await client.create_topic("t", queues=2)
        await client.send("t", b"x", queue_id=1)
        await commit(client, "old", 1, queue_id=1)
        kept = {KEEP_UNTIL_CONSUMED: "true"}
        smaller = TopicConfig(name="t", read_queue_count=1, write_queue_count=1, attributes=kept)
        await broker.raft.submit(encode_put_topic(smaller))
        await check_queues()
        await commit(client, "new", 0)
        await check_queues()
        assert await queue_counts(client) == (1, 1)
        consumption = await Consumption.load(broker._services.context)
        assert consumption.first_unconsumed(broker.store.topic("t"), 1).offset == 1


def list_of(kind, names):
    fields = {"topic": {"readQueueNums": 1, "writeQueueNums": 1, "perm": 6}, "group": {}}[kind]
    key = "topicName" if kind == "topic" else "groupName"
    listed = [{key: name, **fields} for name in names]
    wrapped = {"topicConfigList" if kind == "topic" else "groupConfigList": listed}
    return json.dumps(wrapped).encode()


@pytest.mark.parametrize(
    ("kind", "code"),
    [
        ("topic", RequestCode.UPDATE_AND_CREATE_TOPICS),
        ("group", RequestCode.UPDATE_AND_CREATE_SUBSCRIPTION_GROUPS),
    ],
)
async def test_a_rejected_bulk_request_creates_nothing(tmp_path, kind, code):
    async with single_broker(tmp_path) as (broker, client):
        held = broker.store.topics if kind == "topic" else broker.store.groups
        limit = f"limits.{kind}s_max={len(held) + 1}".encode()
        await client.call(RequestCode.UPDATE_BROKER_CONFIG, None, limit)
        answer = await client.call(code, None, list_of(kind, ["x", "y"]))
        assert answer.ext["dlOutcome"] == "refused"
        store = broker.store
        assert (store.topic("x"), store.group("x")) == (None, None)
        assert (await client.call(code, None, list_of(kind, ["x", "x"]))).code == 0


async def test_a_partly_applied_bulk_change_is_not_a_definite_failure():
    made = []

    async def make(name):
        if name == "b":
            raise NotLeaderError()
        made.append(name)

    with pytest.raises(NotLeaderError) as nothing:
        await change_each("b", make)
    assert nothing.value.definite
    with pytest.raises(PartlyDoneError, match="already changed: a") as partly:
        await change_each("abc", make)
    assert not partly.value.definite
    assert made == ["a"]


async def test_removing_a_queue_warns_of_broadcasting_groups(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(queue_changes, "QUIET_S", 0.0)
    async with single_broker(tmp_path) as (_broker, client):
        await client.create_topic("t", queues=2)
        await client.send("t", b"x", queue_id=1)
        await commit(client, "shared", 1, queue_id=1)
        await client.heartbeat("c", "caches", {"t": "*"}, message_model="BROADCASTING")
        await client.create_topic("t", queues=1)
        assert "raise the queue count again: topic=t groups=caches" in caplog.text


async def test_forgetting_the_groups_of_a_deleted_topic_is_logged(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(topic_generations, "GENERATIONS_MAX", 1)
    async with single_broker(tmp_path) as (_broker, client):
        for topic in ("first", "second"):
            assert "forgot the consumer groups" not in caplog.text
            await client.create_topic(topic, queues=1)
            await commit(client, "g", 0, topic)
            await client.call(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": topic})
        assert "before the producers: topic=first groups=1" in caplog.text
