"""A queue's former owner does not undo an offset reset that the new owner has followed."""

import asyncio
import threading
from unittest import mock

import pytest

from dledger import AsyncPushConsumer, Message
from dledger.testing import LocalCluster
from tests.integration.client.test_output_forwarding import OutputForwarder
from tests.support.stages import Stage
from tests.support.waiting import until


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(replicas=1, groups=2) as cluster:
        yield cluster


async def follow_reset(stage, consumer):
    """Reset the offset, and return the first message, which `consumer` gets again."""
    queues = consumer.reader.queues
    await until(lambda: stage.queue in queues.windows)
    before = queues.windows[stage.queue]
    await asyncio.to_thread(stage.rewind)
    await until(lambda: queues.windows.get(stage.queue, before) is not before)
    message = await consumer.poll(30)
    assert message.body == b"0"
    return message


@pytest.mark.parametrize("first", ["old", "new"])
@pytest.mark.parametrize("is_committed", [False, True])
async def test_a_waiting_ack_and_send(cluster, first, is_committed):
    stage = Stage(cluster)
    stage.put(b"0", b"1")
    stage.fill(stage.near)
    async with stage.member("b", AsyncPushConsumer, manual_ack=True) as old:
        old.ack(await old.poll(30))
        if is_committed:
            await old.commit()
        message = await old.poll(30)
        window = old.reader.queues.windows[stage.queue]
        call = asyncio.create_task(old.ack_and_send(message, Message(stage.near, b"old")))
        async with stage.member("a", AsyncPushConsumer, manual_ack=True) as new:
            await until(lambda: window.released)
            await follow_reset(stage, new)
            if first == "new":
                await new.ack_and_send(await new.poll(30), Message(stage.second, b"new"))
            else:
                stage.limit(stage.near, 100)
            assert len(await call) == (first == "old")
            await old.close()
            assert stage.committed() == 0


async def test_the_last_commit_of_a_member_that_learns_late(cluster):
    stage = Stage(cluster)
    stage.put(b"0", b"1")
    async with stage.member("b", AsyncPushConsumer, manual_ack=True) as old:
        old.ack(await old.poll(30))
        await old.commit()
        old.ack(await old.poll(30))
        queues, has_followed, has_ended = old.reader.queues, asyncio.Event(), asyncio.Event()
        commit_last = queues._commit_last

        async def late(window):
            if window.queue == stage.queue:
                await has_followed.wait()
                await commit_last(window)
                has_ended.set()

        queues._commit_last = late
        async with stage.member("a", AsyncPushConsumer, manual_ack=True) as new:
            await until(lambda: stage.queue not in queues.windows)
            await follow_reset(stage, new)
            has_followed.set()
            await until(has_ended.is_set)
            assert stage.committed() == 0


async def test_the_only_member_follows_a_reset_after_its_request_has_ended(cluster):
    stage = Stage(cluster)
    stage.put(b"0", b"1")
    check, is_waiting, may_go_on = OutputForwarder.check, threading.Event(), threading.Event()

    async def slow(self, sets):
        is_waiting.set()
        await until(may_go_on.is_set)
        await check(self, sets)

    async with stage.member("a", AsyncPushConsumer, manual_ack=True) as member:
        member.ack(await member.poll(30))
        message, queues = await member.poll(30), member.reader.queues
        window = queues.windows[stage.queue]
        with mock.patch.object(OutputForwarder, "check", slow):
            call = asyncio.create_task(member.ack_and_send(message, Message(stage.far, b"out")))
            await until(is_waiting.is_set)
            await asyncio.to_thread(stage.rewind)
            await until(lambda: window.released)
            await asyncio.to_thread(stage.committed)  # a round trip, in which it would follow
            is_followed = window.moved
            may_go_on.set()
            await call
        assert not is_followed
        assert (await member.poll(30)).body == b"0"
        assert stage.committed() == 0


async def test_an_owner_that_was_frozen_while_another_member_followed_the_reset(cluster):
    stage = Stage(cluster)
    stage.put(b"0", b"1")
    async with stage.member("a", AsyncPushConsumer, manual_ack=True) as member:
        queues, is_frozen, thawed = member.reader.queues, asyncio.Event(), asyncio.Event()
        for _ in range(2):
            member.ack(await member.poll(30))
        pull = queues._puller.pull

        async def frozen(queue, *more, **options):
            if queue == stage.queue:
                is_frozen.set()
                await thawed.wait()
            return await pull(queue, *more, **options)

        queues._puller.pull = frozen
        await asyncio.to_thread(stage.put, b"2")  # ends the long poll
        member.ack(await member.poll(30))
        await until(is_frozen.is_set)
        await asyncio.to_thread(stage.rewind)
        await queues.offsets.commit(stage.name, stage.queue, 0)  # as the other member would

        await member.commit()
        assert stage.committed() == 0
        thawed.set()
        assert [(await member.poll(30)).body for _ in range(3)] == [b"0", b"1", b"2"]


@pytest.mark.parametrize("is_waiting_for_others", [False, True])
async def test_a_reset_does_not_leave_a_lost_queue_locked(cluster, is_waiting_for_others):
    stage = Stage(cluster)
    stage.put(b"0", b"1")
    options = {"ordered": True, "manual_ack": True}
    async with stage.member("b", AsyncPushConsumer, **options) as old:
        old.ack(await old.poll(30))
        message = await old.poll(30)
        await asyncio.to_thread(stage.rewind)
        await until(lambda: stage.queue not in old.reader.queues.windows)
        async with stage.member("a", AsyncPushConsumer, **options) as new:
            await until(lambda: not old.reader._rebalance._wanted[stage.name])
            if is_waiting_for_others:
                old.reader._rebalance._apply = mock.AsyncMock(return_value=False)
            old.ack(message)
            assert (await new.poll(30)).body == b"0", "sooner than the lock expires"


async def test_a_rebalance_leaves_a_queue_locked_until_its_last_commit(cluster):
    stage = Stage(cluster)
    stage.put(b"0", b"1")
    options = {"ordered": True, "manual_ack": True}
    async with stage.member("b", AsyncPushConsumer, **options) as old:
        old.ack(await old.poll(30))
        old.ack(await old.poll(30))
        queues, is_waiting, may_commit = old.reader.queues, asyncio.Event(), asyncio.Event()
        commit_last = queues._commit_last

        async def late(window):
            if window.queue == stage.queue:
                is_waiting.set()
                await may_commit.wait()
            await commit_last(window)

        queues._commit_last = late
        async with stage.member("a", AsyncPushConsumer, **options) as new:
            await until(is_waiting.is_set)
            await old.reader._rebalance._rebalance(stage.name)
            may_commit.set()
            await asyncio.to_thread(stage.put, b"2")
            assert (await new.poll(30)).body == b"2"
