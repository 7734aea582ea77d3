"""What each topic holds of the shared resources, and who is refused when they run out."""

import asyncio

import pytest

from broker.replicated.commands import encode_delete_topic, encode_raise_level
from broker.replicated.feature_levels import NEWEST
from dledger.codes import DEDUP_ID_PROPERTY
from dledger.resources import Resource
from tests.integration.broker.test_delayed_bodies import running
from tests.integration.broker.test_delays import crash
from tests.integration.broker.test_ids_in_the_log import restart, send, set_window
from tests.support.brokers import make_leader
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

HALF = {"properties": {"TRAN_MSG": "true", "PGROUP": "p"}, "sys_flag": 4}


def usage_of(group):
    group.leader.raft.apply_deferred()
    return group.leader._services.context.usage


async def held(group, topic="t"):
    usage = usage_of(group)
    await usage.refresh()
    return {each: amount for each in Resource if (amount := usage.by_topic(each).get(topic))}


async def test_usage_follows_retention_a_snapshot_a_failover_and_a_deletion(tmp_path):
    async with running(tmp_path) as group:
        absent = next(broker for broker in group.brokers.values() if broker is not group.leader)
        await crash(group.brokers, absent)
        await set_window(group, 10)
        await send(group.client, range(5))
        assert usage_of(group).of(Resource.STORED_BYTES, "t") > 5 * 500
        await group.delay(bytes(3000), 40)
        await group.turn_log_over()
        moved = await held(group)
        assert 3000 < moved[Resource.STORED_BYTES] == moved[Resource.DELAYED_BYTES] < 3500
        assert (moved[Resource.DEDUP_IDS], moved[Resource.DELAYED_MESSAGES]) == (5, 1)

        await send(group.client, ["later"])
        assert (await group.client.send("t", b"open", **HALF)).code == 0
        before = await held(group)
        assert before[Resource.TRANSACTIONS] == 1
        former, back = group.leader, await restart(group, absent)
        await until(lambda: back.store.digest() == group.leader.store.digest(), "it has caught up")
        await make_leader(group.brokers, back.config.replica_id)
        await group.connect()
        assert await held(group) == before

        await group.leader.raft.submit(encode_delete_topic("t"))
        left = await held(group)
        assert set(left) == {Resource.TRANSACTIONS, Resource.STORED_BYTES, Resource.KEPT_BYTES}
        assert left[Resource.STORED_BYTES] < 500  # the transaction stays open
        await make_leader(group.brokers, former.config.replica_id)
        await group.connect()
        assert await held(group) == left


async def test_data_of_the_previous_level_counts_until_it_is_gone(tmp_path, older_release):
    async with running(tmp_path, older_release, count=1) as group:
        await send(group.client, range(3))
        await group.delay(bytes(3000), 2)
        before = await held(group)
        assert before[Resource.DEDUP_IDS] == 3
        assert before[Resource.DELAYED_BYTES] > 3000
        await group.leader.stop()
        await restart(group, group.leader)
        await group.connect()
        assert await held(group) == before

        await group.leader.raft.submit(encode_raise_level(NEWEST))
        await group.leader._services.timer_upkeep.migrate()
        await send(group.client, range(5))
        upgraded = await held(group)
        assert upgraded[Resource.DEDUP_IDS] == 5
        assert 3000 < upgraded[Resource.DELAYED_BYTES] < 3500
        await group.skip(2)
        await until(lambda: not usage_of(group).by_topic(Resource.DEDUP_IDS), "the ids expire")
        await until(lambda: not usage_of(group).by_topic(Resource.KEPT_BYTES), "it is delivered")


@pytest.mark.parametrize(
    ("resource", "setting", "limit", "accepted"),
    [
        (Resource.DEDUP_IDS, "limits.dedup_ids_max", 20, 16),
        (Resource.DELAYED_MESSAGES, "timers.pending_max", 20, 16),
        (Resource.DELAYED_BYTES, "timers.pending_bytes_max", 1_100_000, 8),
    ],
)
async def test_a_burst_stops_at_its_fair_share(tmp_path, resource, setting, limit, accepted):
    async with running(tmp_path, count=1) as group:
        section, name = setting.split(".")
        object.__setattr__(getattr(group.leader._services.context.config, section), name, limit)
        key = DEDUP_ID_PROPERTY if resource is Resource.DEDUP_IDS else "TIMER_DELAY_SEC"
        body = bytes(100_000 if resource is Resource.DELAYED_BYTES else 1)

        def take(topic, number):
            return group.client.send(topic, body, properties={key: str(9000 + number)})

        answers = await asyncio.gather(*(take("busy", number) for number in range(30)))
        assert sum(not answer.code for answer in answers) == accepted
        assert f"{setting} = {limit} is reached: topic busy holds" in answers[-1].remark
        assert usage_of(group).shortage(resource, amount=len(body)).holder == "busy"
        assert usage_of(group).shortage(resource, "t") is None
        assert (await take("t", 0)).code == 0
        if resource is Resource.DEDUP_IDS:
            assert (await take("busy", 0)).code == 0  # a duplicate


async def test_the_retries_of_one_group_leave_timers_for_another(tmp_path):
    async with running(tmp_path, count=1) as group:
        object.__setattr__(group.leader._services.context.config.timers, "pending_max", 20)
        delay = {"TIMER_DELAY_SEC": "9000"}
        for topic, accepted in (("%RETRY%g", 19), ("%RETRY%h", 1)):
            await group.client.create_topic(topic, 1)
            answers = [await group.client.send(topic, b"x", properties=delay) for _ in range(20)]
            assert sum(not answer.code for answer in answers) == accepted
