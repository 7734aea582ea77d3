"""Retention spares the jobs that run or wait for a retry."""

import pytest

from broker.replicated import pop_table
from broker.replicated.commands import encode_entry
from broker.replicated.metadata_commands import TrimQueues
from broker.replicated.pop_commands import Part, Pop, PopBatch
from broker.replicated.unfinished_jobs import ABANDONED_MS
from dledger import AsyncAdmin, AsyncLiteConsumer, AsyncProducer, AsyncSimpleConsumer, Message
from dledger.codes import RequestCode
from dledger.testing import AsyncLocalCluster
from tests.integration.broker import test_space_pressure
from tests.integration.broker.test_compaction import DAY, HOUR
from tests.integration.broker.test_space_pressure import KIB
from tests.support.pop_client import Popper

pytestmark = pytest.mark.virtual_time
running = test_space_pressure.running


async def start_fourth_job(group, topic):
    """Finish the first three jobs of a topic, and return the consumer and the fourth's handle."""
    popper = Popper(group.client, topic)
    *done, (_, handle) = await popper.pop(count=4)
    for _, each in done:
        assert await popper.ack(each) == 0
    return popper, handle


@pytest.mark.parametrize("kind", ["simple", "lite"])
@pytest.mark.steady_time
async def test_a_job_outlives_its_retention_and_the_leader_until_it_is_acknowledged(kind):
    async with (
        AsyncLocalCluster() as cluster,
        AsyncAdmin(nameserver=cluster.nameserver) as admin,
        AsyncProducer(nameserver=cluster.nameserver) as producer,
    ):
        if kind == "lite":
            await admin.create_topic("t", lite=True, retention_s=3600)
            await producer.send(Message("t", b"job").with_lite_topic("a"))
            worker = AsyncLiteConsumer("g", "t", lite_topics=["a"], nameserver=cluster.nameserver)
        else:
            await admin.create_topic("t", queue_count=1, retention_s=3600)
            await producer.send(Message("t", b"job"))
            worker = AsyncSimpleConsumer(
                "g", subscriptions={"t": "*"}, nameserver=cluster.nameserver
            )
        async with worker:
            assert await worker.receive(1, invisible_s=3 * 3600, wait_s=30)
            await cluster.advance(hours=2)
            await cluster.kill_leader()
            await cluster.advance(days=4)
            [job] = await worker.receive(1, wait_s=30)
            assert (job.body, job.reconsume_times) == (b"job", 1)
            await worker.ack(job)
        await cluster.advance(minutes=1)
        assert [each.offset_min for each in await admin.bounds("t")] == [1]


async def test_a_job_keeps_neither_older_messages_nor_other_topics_nor_the_log(running):
    async with running() as group:
        await group.send("clicks", 5)
        await group.send("ticks", 100)
        popper, handle = await start_fourth_job(group, "clicks")
        await popper.change(handle, 3 * DAY)
        await group.skip(4 * DAY)
        await group.run_retention()
        assert group.lost("clicks", "ticks") == [3, 100]
        assert group.leader.log.size_bytes < 200 * KIB
        [(message, handle)] = await popper.pop(count=1)
        assert message.queue_offset == 3
        await popper.ack(handle)
        await group.run_retention()
        assert group.lost("clicks") == [5]


async def test_a_job_is_spared_without_the_table_of_consumer_groups(running, older_release):
    async with running(level=older_release) as group:
        await group.send("ticks", 5)
        await start_fourth_job(group, "ticks")
        await group.skip(4 * DAY)
        await group.run_retention()
        assert group.lost("ticks") == [3]


@pytest.mark.parametrize("end", ["abandoned", "released", "moved"])
async def test_a_job_that_nobody_will_finish_is_deleted(running, end):
    async with running() as group:
        await group.send("ticks", 5)
        await start_fourth_job(group, "ticks")
        await group.skip(ABANDONED_MS - HOUR)
        assert group.lost("ticks") == [3]
        if end == "abandoned":
            await group.skip(2 * HOUR)
        elif end == "released":
            await group.client.call(RequestCode.RELEASE_TOPIC, {"topic": "ticks", "group": "g"})
        else:
            await group.commit("ticks", 5)
        await group.run_retention()
        assert group.lost("ticks") == [5]


async def test_a_short_disk_deletes_a_job_but_the_size_limit_does_not(running):
    async with running() as group:
        await group.send("history", 40)
        await group.send("clicks", 60)
        await start_fourth_job(group, "history")
        group.limit_log(450 * KIB)
        await group.run_retention(5)
        history, clicks = group.lost("history", "clicks")
        assert history == 3
        assert 0 < clicks < 35
        group.leave_free(group.reserves().wanted - 100 * KIB)
        await group.run_retention(5)
        assert group.lost("history")[0] > 3


@pytest.mark.parametrize("is_pop_first", [True, False])
async def test_the_log_decides_between_a_pop_and_a_trim(running, is_pop_first):
    async with running() as group:
        await group.send("ticks", 2)
        store, now_ms = group.leader.store, group.context.group_clock.now_ms()
        topic_id = store.topic("ticks").topic_id
        part = Part(
            "ticks", 0, seen_cursor=-1, seen_offset=-1, begin=0, stop=1, start=0, bits=b"\1"
        )
        pop = PopBatch(now_ms, [Pop("g", HOUR, "", [part])], now_ms)
        trim = TrimQueues([(topic_id, 0, 2)], jobs_since_ms=now_ms)
        for command in (pop, trim) if is_pop_first else (trim, pop):
            await group.leader.raft.submit(encode_entry(command))
        assert pop_table.has_runs(store.rows, topic_id) == is_pop_first
        assert group.lost("ticks") == [0 if is_pop_first else 2]


async def test_many_abandoned_jobs_are_deleted_in_steps_up_to_a_live_one(running, monkeypatch):
    monkeypatch.setattr(pop_table, "_RUNS_SEARCHED_MAX", 16)
    monkeypatch.setattr(pop_table, "SPAN_MAX", 1)
    async with running() as group:
        await group.send("ticks", 40)
        popper = Popper(group.client, "ticks")
        for offset in range(40):
            await popper.pop(count=1, invisible_ms=3 * DAY if offset == 36 else HOUR)
        await group.skip(ABANDONED_MS + DAY)
        await group.run_retention(4)
        assert group.lost("ticks") == [36]
