"""Tests for `with message:` and unread messages on simple and lite consumers, on virtual time."""

import asyncio
import contextlib
import contextvars

import pytest

from dledger import Message
from dledger.client.consumer.passed_on import OVERDUE_S
from dledger.errors import ClientClosedError, DLedgerError, LocalProtocolError, ReceiptHandleError
from jepsen_tests.sim.application.payloads import id_of
from tests.support import leasing
from tests.support.leasing import LEASE_S, only_plain
from tests.support.waiting import until

simulated = leasing.simulated


async def work(job, done, delay_s=3 * LEASE_S):
    with job:
        await asyncio.sleep(delay_s)
        if id_of(job.body) == "bad":
            raise OSError("the database is down")
        done.append(id_of(job.body))


async def stop_at_once(consumer):
    async for _ in consumer:
        break


@pytest.mark.parametrize("manual_ack", [False, True])
@pytest.mark.parametrize("has_own_task", [False, True])
def test_a_job_that_was_not_read_before_break_is_released(simulated, manual_ack, has_own_task):
    @simulated("a")
    async def _(rig):
        async with rig.consumer(manual_ack=manual_ack) as consumer:
            stopping = stop_at_once(consumer)
            await (asyncio.create_task(stopping) if has_own_task else stopping)
        assert await rig.rest(wait_s=1) == {"a": 0}


def test_blocks_in_other_tasks_decide_the_outcomes(simulated, caplog):
    @simulated("a bad c", retries=1)
    async def _(rig):
        done, tasks = [], []
        async with rig.consumer(manual_ack=True) as consumer:
            async for job in consumer.messages(idle_timeout_s=5 * LEASE_S):
                tasks.append(asyncio.create_task(work(job, done)))
        await asyncio.gather(*tasks, return_exceptions=True)
        assert (sorted(done), len(tasks)) == (["a", "c"], 4)
        [letter] = await rig.read("%DLQ%g")
        assert letter.properties["DL_RETRY_REASON"] == "OSError: the database is down"
        assert await rig.rest() == {}


@only_plain
def test_a_loop_leases_no_more_than_the_limit_and_reports_forgotten_jobs(simulated, monkeypatch):
    warnings = []
    monkeypatch.setattr(
        "dledger.client.consumer.passed_on.logger.warning", lambda *words: warnings.append(words)
    )

    @simulated("a b c d")
    async def _(rig):
        async with rig.consumer(manual_ack=True, unacknowledged_max=2) as consumer:
            jobs = [job async for job in consumer.messages(idle_timeout_s=OVERDUE_S + 5)]
            assert (len(jobs), len(warnings)) == (2, 1)
            await consumer.ack(jobs[0])
            jobs[1].nack(0)
            again = [id_of(job.body) async for job in consumer.messages(idle_timeout_s=2)]
            assert len(again) == 2
            assert id_of(jobs[0].body) not in again


def test_the_wait_for_running_blocks_is_not_idle_time(simulated):
    @simulated("a1 a2 a3 a4 a5")
    async def _(rig):
        done = []
        async with rig.consumer(manual_ack=True, unacknowledged_max=2) as consumer:
            async for job in consumer.messages(idle_timeout_s=1):
                asyncio.create_task(work(job, done))
        assert sorted(done) == ["a1", "a2", "a3", "a4", "a5"]


def test_a_block_succeeds_only_together_with_its_handler(simulated):
    async def handle(_consumer, job):
        await work(job, [], 0)
        if not job.reconsume_times:
            raise OSError("the commit has failed")

    @simulated("a")
    async def _(rig):
        rig.start(handle)
        await until(lambda: rig.done)
        assert rig.began == ["a", "a"]
        await asyncio.sleep(1)
        assert await rig.rest() == {}


def test_close_waits_for_open_blocks_and_releases_the_other_jobs(simulated):
    @simulated("a b")
    async def _(rig):
        done = []
        async with rig.consumer(manual_ack=True) as consumer:
            first, second = [job async for job in consumer.messages(idle_timeout_s=1)]
            running = asyncio.create_task(work(first, done))
            await asyncio.sleep(0)
        assert running.done()
        with pytest.raises(ClientClosedError):
            await work(second, done)
        assert await rig.rest(wait_s=1) == {id_of(second.body): 0}


def test_close_waits_for_the_jobs_that_are_queued_for_a_block(simulated):
    async def pool(jobs, done):
        for job in jobs:
            await asyncio.sleep(1)
            await work(job, done)

    @simulated("a b c")
    async def _(rig):
        done = []
        async with rig.consumer(manual_ack=True) as consumer:
            jobs = [job async for job in consumer.messages(idle_timeout_s=1) if job.body]
            asyncio.create_task(pool(jobs[:2], done))
        assert len(done) == 2
        assert await rig.rest(wait_s=1) == {id_of(jobs[2].body): 0}


def test_a_block_can_close_its_consumer(simulated):
    @simulated("a")
    async def _(rig):
        await (consumer := rig.consumer()).start()
        [job] = await consumer.receive(invisible_s=LEASE_S, wait_s=5)
        with job:
            await asyncio.create_task(consumer.close())
        assert await rig.rest() == {"a": 1}


def test_a_block_settles_a_job_from_receive(simulated):
    @simulated("a bad c")
    async def _(rig):
        async with rig.consumer() as consumer:
            jobs = {}
            while len(jobs) < 3:
                found = await consumer.receive(3, invisible_s=600, wait_s=5)
                jobs |= {id_of(job.body): job for job in found}
            await work(jobs["a"], [], 0)
            with pytest.raises(OSError, match="down"):
                await work(jobs["bad"], [], 0)
            async with jobs["c"]:
                jobs["c"].nack(dead_letter=True)
        assert await rig.rest() == {"bad": 1}
        assert [id_of(each.body) for each in await rig.read("%DLQ%g")] == ["c"]
        await asyncio.sleep(600)
        assert await rig.rest() == {"bad": 2}


def test_a_caught_exception_fails_the_job_of_a_block(simulated):
    @simulated("bad")
    async def _(rig):
        counts = []
        async with rig.consumer() as consumer:
            async for job in consumer.messages(idle_timeout_s=10):
                counts.append(job.reconsume_times)
                with contextlib.suppress(OSError):
                    await work(job, [], 0)
        assert counts == [0, 1, 2]


def test_a_timeout_of_a_block_uses_up_a_retry_and_a_shutdown_does_not(simulated):
    @simulated("a")
    async def _(rig):
        async with rig.consumer(manual_ack=True) as consumer:
            async for job in consumer:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(work(job, []), 1)
                if job.reconsume_times:
                    break
        assert await rig.rest(wait_s=1) == {"a": 1}


def test_a_block_that_begins_too_late_runs_and_stops_the_consumer(simulated):
    @simulated("a b c d")
    async def _(rig):
        done, tasks = [], []
        async with rig.consumer() as consumer:
            with pytest.raises(LocalProtocolError, match="manual_ack=True"):
                async for job in consumer:
                    tasks.append(asyncio.create_task(work(job, done)))
        await asyncio.gather(*tasks)
        assert len(done) == 1
        assert len(await rig.read("t")) == 4


def test_a_job_has_at_most_one_block_and_none_after_its_outcome(simulated):
    @simulated("a b")
    async def _(rig):
        async with rig.consumer(manual_ack=True) as consumer:
            first, second = [job async for job in consumer.messages(idle_timeout_s=1)]
            await work(first, [], 0)
            with pytest.raises(LocalProtocolError, match="already had"):
                await work(first, [], 0)
            await consumer.change_invisible_duration(second, 0)
            with pytest.raises(ReceiptHandleError, match="given back"):
                await work(second, [], 0)


@pytest.mark.parametrize("has_block", [False, True])
def test_a_job_whose_outputs_have_failed_comes_again(simulated, has_block):
    @simulated("a")
    async def _(rig):
        async with rig.consumer(manual_ack=True) as consumer:
            [job] = [job async for job in consumer.messages(idle_timeout_s=1)]
            with job if has_block else contextlib.nullcontext(), pytest.raises(DLedgerError):
                await consumer.ack_and_send(job, Message("not a topic", b""))
            assert await rig.rest() == {"a": 1}


def test_each_job_has_its_own_task_and_context(simulated):
    tenant, seen = contextvars.ContextVar("tenant", default="none"), []

    async def handle(_consumer, job):
        for task, _ in seen:
            task.cancel()
        seen.append((asyncio.current_task(), tenant.get()))
        tenant.set(id_of(job.body))
        await asyncio.sleep(0.1)

    @simulated("a b c")
    async def _(rig):
        rig.start(handle, concurrency=1)
        await until(lambda: len(rig.done) == 3)
        assert [name for _, name in seen] == ["none"] * 3
        assert len(rig.began) == 3
