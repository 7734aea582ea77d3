"""The consumer groups that a topic waits for, before and after the feature level of their table."""

import asyncio
import contextlib
from unittest.mock import create_autospec

import pytest

from broker.admin.deletion_guard import DeletionGuard
from broker.catalog.rounds import Round
from broker.pull.latest_offset import first_seen_ms
from broker.replicated import commands, topic_groups
from broker.replicated.feature_levels import NEWEST
from broker.replicated.interim_subscriptions import with_subscriptions
from broker.topics.automatic_attributes import keep_until_consumed
from broker.topics.consumption import Consumption, awaited_groups
from broker.topics.subscribers import Subscribers
from broker.topics.task_queues import TaskQueues
from dledger.codes import TASK_PROPERTY, RequestCode
from dledger.errors import StoreError
from dledger.findings import Finding, Kind
from dledger.model import GroupConfig
from dledger.remoting.bodies.config_tables import decode_group_config, encode_group_config
from dledger.remoting.bodies.migration import decode_body, encode_body
from dledger.topic_facts import Facts, Settings
from store.state.write_batch import ConsumerOffset
from tests.support.brokers import TestClient, broker_group, ready_leader
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


@contextlib.asynccontextmanager
async def running(directory, level):
    async with broker_group(directory, 1) as brokers:
        leader = await ready_leader(brokers, level)
        client = TestClient(leader.address)
        try:
            await client.create_topic("t", 1)
            yield leader, client
        finally:
            await client.close()


async def commit(client, group, **changes):
    fields = {"consumerGroup": group, "topic": "t", "queueId": 0, "commitOffset": 0, **changes}
    assert (await client.call(RequestCode.UPDATE_CONSUMER_OFFSET, fields)).code == 0


async def subscribe_and_delete(leader, client, group):
    """Delete a group that has subscribed and gone offline."""
    await commit(client, group)
    await client.heartbeat("member", group, {"t": "*", "u": "*"})
    await client.call(RequestCode.UNREGISTER_CLIENT, {"clientID": "member", "consumerGroup": group})
    await leader.raft.submit(
        commands.encode_delete_group(group, delete_offsets=leader.store.level < NEWEST)
    )


async def wait_for_later_subscription(leader, client):
    await client.heartbeat("member", "later", {"u": "*"})
    await until(lambda: "later" in topic_groups.groups_of(leader.store.rows, "u"))


async def test_a_group_that_was_deleted_before_the_raise_stays_deleted(tmp_path, older_release):
    async with running(tmp_path, older_release) as (leader, client):
        await commit(client, "staying")
        await subscribe_and_delete(leader, client, "gone")
        assert (await Consumption.load(leader._services.context)).groups_of("t") == {"staying"}
        await leader.raft.submit(commands.encode_raise_level(NEWEST))
        await wait_for_later_subscription(leader, client)
        assert list(topic_groups.groups_of(leader.store.rows, "t")) == ["staying"]
        assert leader.store.group("gone") is None


async def deletable(leader, task_queues):
    """Return the offset below which retention may delete the messages of the topic."""
    services, queue = leader._services, (leader.store.topic("t").topic_id, 0)
    guard = DeletionGuard(
        services.context, task_queues, services.other_holders, services.lite_sweeper
    )
    minimums = await guard.review([(queue, leader.store.queue_bounds(*queue)[1])], lambda _: 0)
    return dict(minimums).get(queue, 0)


async def findings(client):
    found = decode_body((await client.call(RequestCode.GET_FINDINGS, {})).body, list[Finding])
    return {each.kind: each.text for each in found}


async def test_kept_messages_are_deleted_only_after_the_raise(tmp_path, older_release):
    async with running(tmp_path, older_release) as (leader, client):
        context = leader._services.context
        task_queues = TaskQueues(context)
        await client.send("t", b"x", queue_id=0)
        await commit(client, "g", commitOffset=1)
        assert await deletable(leader, task_queues) == 1, "it is not kept yet"
        assert Kind.DELETION_PAUSED not in await findings(client)

        await keep_until_consumed(context, leader.store.topic("t"), "a user wants it")
        assert await deletable(leader, task_queues) == 0
        assert "waits for broker-a-0" in (await findings(client))[Kind.DELETION_PAUSED]
        await until(lambda: "t" in context.gate.held_topics, "its consumed messages count as kept")

        await leader.raft.submit(commands.encode_raise_level(NEWEST))
        assert await deletable(leader, task_queues) == 1
        assert Kind.DELETION_PAUSED not in await findings(client)


@pytest.mark.parametrize("is_kept", [False, True])
async def test_a_task_queue_keeps_its_tasks_for_its_first_worker(tmp_path, older_release, is_kept):
    async with running(tmp_path, older_release) as (leader, client):
        context = leader._services.context
        task_queues = TaskQueues(context)
        if is_kept:
            await keep_until_consumed(context, leader.store.topic("t"), "a user wants it")
        await client.send("t", b"task", properties={TASK_PROPERTY: "1"}, queue_id=0)
        await commit(client, "looker", commitOffset=1)
        await task_queues.mark()
        assert await deletable(leader, task_queues) == 0
        await leader.raft.submit(commands.encode_raise_level(NEWEST))
        assert await deletable(leader, task_queues) == 0, "this pass began before the raise"
        await task_queues.mark()
        assert await deletable(leader, task_queues) == 0
        assert (await Consumption.load(context)).groups_of("t") == {"t", "looker"}
        assert leader.store.group("t") is None, "`retire` would wait for a worker"


async def subscribe_and_leave(client, group, topics):
    await client.heartbeat("member", group, dict.fromkeys(topics, "*"))
    await client.call(RequestCode.UNREGISTER_CLIENT, {"clientID": "member", "consumerGroup": group})


async def test_the_subscriptions_that_version_0_3_has_stored_enter_the_table(
    tmp_path, older_release, monkeypatch
):
    monkeypatch.setattr(topic_groups, "SEEDED_PER_COMMAND", 2)
    async with running(tmp_path, older_release) as (leader, client):
        context = leader._services.context
        for group in "gh":
            stored = with_subscriptions(GroupConfig(name=group), {"t": 77, "u": 77})
            await leader.raft.submit(commands.encode_put_group(stored))
        forged = with_subscriptions(GroupConfig(name="g", retry_max=3), {"v": 1})
        code = RequestCode.UPDATE_AND_CREATE_SUBSCRIPTION_GROUP
        assert (await client.call(code, {}, encode_group_config(forged))).code == 0
        shown = await client.call(RequestCode.GET_SUBSCRIPTION_GROUP_CONFIG, {"group": "g"})
        assert decode_group_config(shown.body).attributes == {}
        assert first_seen_ms(context, "g", "t") == 77
        for _ in range(4):
            await leader.raft.submit(commands.encode_raise_level(NEWEST))
        assert topic_groups.has_group_table(leader.store)
        for topic, groups in {"t": {"g", "h"}, "u": {"g", "h"}, "v": set()}.items():
            assert awaited_groups(context, topic) == groups
        assert topic_groups.subscribed_ms(leader.store.rows, "t", "g") == 77
        assert leader.store.group("g") == GroupConfig(name="g", retry_max=3)


async def test_a_subscription_without_offsets_is_recorded_after_the_raise(tmp_path, older_release):
    async with running(tmp_path, older_release) as (leader, client):
        await subscribe_and_leave(client, "g", "t")
        reported = encode_body([("t", "of-a-follower", 0)])
        assert (await client.call(RequestCode.ADD_TOPIC_GROUPS, {}, reported)).code == 0
        await asyncio.sleep(5)
        assert not any(group.attributes for group in leader.store.groups.values())
        assert awaited_groups(leader._services.context, "t") == {"g", "of-a-follower"}
        await leader.raft.submit(commands.encode_raise_level(NEWEST))
        await until(lambda: len(topic_groups.groups_of(leader.store.rows, "t")) == 2)


async def test_an_unreported_subscription_counts_until_a_snapshot_deletes_its_group(
    tmp_path, monkeypatch
):
    report = create_autospec(Subscribers._report, side_effect=StoreError("no leader (test)"))
    monkeypatch.setattr(Subscribers, "_report", report)
    async with running(tmp_path, NEWEST) as (leader, client):
        await subscribe_and_leave(client, "gone", "u")
        await until(lambda: leader.store.group("gone"))
        subscribers = report.call_args.args[0]
        subscribers.subscribed("not-created-yet", ["u"])
        with monkeypatch.context() as patch:
            patch.setattr(subscribers, "_withdraw_deleted", lambda: None)
            await leader.raft.submit(commands.encode_delete_group("gone"))
        subscribers.on_state_replaced()
        consumption = await Consumption.load(leader._services.context)
        assert consumption.groups_of("u") == {"not-created-yet"}


KEPT = Settings(name="t", attributes={"keep.until.consumed": "true"})


async def adopt(leader, facts, **complete):
    """Adopt what broker-b states about the topic."""
    holders = leader._services.other_holders
    await holders.view.store("broker-b", {"t": facts, "": Facts(is_complete=True, **complete)})
    await holders.adoption.adopt("t", Round(responded={"broker-b"}))


@pytest.mark.parametrize(("generation", "left"), [(0, {"staying"}), (7, {"omitted", "staying"})])
async def test_a_restored_broker_group_releases_nothing(tmp_path, generation, left):
    async with running(tmp_path, NEWEST) as (leader, _):
        await adopt(leader, Facts(topic_id=1, settings=KEPT, groups=["omitted", "staying"]))
        later = Facts(topic_id=1, settings=KEPT, groups=["staying"], generation=generation)
        await adopt(leader, later, generation=generation)
        assert awaited_groups(leader._services.context, "t") == left


async def test_a_queue_with_messages_is_removed_only_after_the_raise(
    tmp_path, older_release, monkeypatch
):
    monkeypatch.setattr("broker.topics.queue_changes.QUIET_S", 0)
    async with running(tmp_path, older_release) as (leader, client):
        await client.create_topic("t", 2)
        await client.send("t", b"x", queue_id=1)
        await commit(client, "fast", queueId=1, commitOffset=1)
        await client.create_topic("t", 1)
        assert leader.store.topic("t").read_queue_count == 2
        await leader.raft.submit(commands.encode_raise_level(NEWEST))
        await until(lambda: leader.store.topic("t").read_queue_count == 1)


async def test_offline_groups_get_offsets_in_new_queues_before_the_raise(tmp_path, older_release):
    async with running(tmp_path, older_release) as (leader, client):
        await leader.raft.submit(
            commands.encode_commit_offsets([ConsumerOffset("remote", "t", 0, 0)])
        )
        await client.create_topic("t", 2)
        assert leader.store.consumer_offset("remote", "t", 1) == 0
        await client.heartbeat("member", "g", {"u": "*"})
        await client.call(
            RequestCode.UNREGISTER_CLIENT, {"clientID": "member", "consumerGroup": "g"}
        )
        assert (await leader._services.other_holders._rounds.own.unreported())["u"].groups == ["g"]
        await client.send("u", b"creates the topic")
        assert leader.store.consumer_offset("g", "u", 0) == 0


async def test_a_late_report_of_a_subscription_does_not_restore_a_deleted_group(
    tmp_path, monkeypatch
):
    async def fail(_self, _pairs):
        raise StoreError("no leader (test)")

    async with running(tmp_path, NEWEST) as (leader, client):
        with monkeypatch.context() as patch:
            patch.setattr(Subscribers, "_record", fail)
            await subscribe_and_delete(leader, client, "gone")
        await wait_for_later_subscription(leader, client)
        assert topic_groups.topics_of(leader.store.rows, "gone") == []
        assert leader.store.group("gone") is None


async def test_a_group_from_a_lost_broker_group_is_awaited(tmp_path, older_release):
    async with running(tmp_path, older_release) as (leader, client):
        await client.send("t", b"x", queue_id=0)
        offsets = [ConsumerOffset("remote", "t", 0, 0)]  # as version 0.3 has stored it
        await leader.raft.submit(commands.encode_commit_offsets(offsets))
        assert (await Consumption.load(leader._services.context)).groups_of("t") == {"remote"}
        await leader.raft.submit(commands.encode_raise_level(NEWEST))
        assert list(topic_groups.groups_of(leader.store.rows, "t")) == ["remote"]


async def test_reported_groups_are_stored_only_after_the_raise(tmp_path, older_release):
    facts = Facts(topic_id=1, settings=KEPT, groups=["remote"])
    async with running(tmp_path, older_release) as (leader, client):
        await adopt(leader, facts)
        assert leader.store.consumer_offset("remote", "t", 0) is None
        refused = await client.call(RequestCode.ADOPT_TOPIC_GROUPS, {}, encode_body("broker-b"))
        assert "requires feature level 4" in refused.remark
        await leader.raft.submit(commands.encode_raise_level(NEWEST))
        await adopt(leader, facts)
        assert list(topic_groups.groups_of(leader.store.rows, "t")) == ["remote"]
        assert leader.store.consumer_offset("remote", "t", 0) == 0


@pytest.mark.parametrize("is_raised", [False, True])
async def test_a_late_report_keeps_the_time_of_each_subscription(
    tmp_path, older_release, is_raised
):
    async with running(tmp_path, older_release) as (leader, _):
        if is_raised:
            await leader.raft.submit(commands.encode_raise_level(NEWEST))
        context, hour_ms = leader._services.context, 3_600_000
        subscribers = Subscribers(context, leader._services.creator, None)
        began_ms = context.clock.wall_ms()
        subscribers.subscribed("g", "t", hour_ms)
        subscribers.subscribed("g", "tu")
        await asyncio.sleep(5)
        await leader.raft.submit(commands.encode_raise_level(NEWEST))
        await until(lambda: not context.unrecorded_subscriptions)
        for at_ms in first_seen_ms(context, "g", "t") + hour_ms, first_seen_ms(context, "g", "u"):
            assert began_ms - 2 <= at_ms < began_ms + 1000


async def test_an_older_report_leaves_the_start_of_a_new_queue_to_its_binding(
    tmp_path, older_release, monkeypatch
):
    async with running(tmp_path, older_release) as (leader, _):
        await leader.raft.submit(commands.encode_raise_level(NEWEST))
        queues = ["new", "other"]
        facts = Facts(topic_id=1, settings=KEPT, groups=queues, bindings={"new": None})
        async with leader._services.other_holders._rounds.binding("t", "new"):
            await adopt(leader, facts)
        assert [leader.store.consumer_offset(each, "t", 0) for each in queues] == [None, 0]
        monkeypatch.setattr("broker.catalog.rounds.BINDING_S", 0)  # the binding has failed
        await adopt(leader, facts)
        assert leader.store.consumer_offset("new", "t", 0) == 0
