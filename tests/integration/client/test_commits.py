"""Tests for races between offset commits, pulls and offset resets."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from dledger import AsyncProducer, AsyncPullConsumer, Message
from dledger.client.cluster.session import ClientSession
from dledger.client.consumer.offset_requests import Offsets
from dledger.codes import PullFlag, RequestCode
from dledger.errors import ConnectFailedError, DLedgerError, RequestTimeoutError
from dledger.model import MessageQueue
from dledger.testing import LocalCluster
from tests.support.consuming import committed, consumer, fill
from tests.support.fake_cluster import FakeCluster
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


async def test_a_queued_commit_does_not_undo_a_reset(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with FakeCluster() as cluster:
        await fill(cluster, 10)
        async with consumer(cluster, commit_interval_s=60.0) as reader:
            asked: list[int] = []
            answer = asyncio.Event()
            commit = Offsets.commit

            async def slow(self: Offsets, *place: Any, **more: Any) -> None:
                asked.append(place[-1])
                await answer.wait()
                await commit(self, *place, **more)

            async def process(count: int) -> None:
                for _ in range(count):
                    assert await reader.poll(60) is not None

            await process(3)
            monkeypatch.setattr(Offsets, "commit", slow)
            commits = [asyncio.create_task(reader.commit())]
            await until(lambda: asked == [3])
            cluster.group.reset("cg", MessageQueue("t", "broker-a", 0), 0)
            window = reader.reader._queues.windows[MessageQueue("t", "broker-a", 0)]
            await until(lambda: window.dropped)
            reader.reader.deliveries.apply_finished()
            window.finish(3)
            commits.append(asyncio.create_task(reader.commit()))
            await asyncio.sleep(0)
            answer.set()
            await asyncio.gather(*commits)
            assert asked[:2] == [3, 0]
            assert committed(cluster) == {0: 0}


@pytest.mark.parametrize("is_asked", [True, False])
async def test_a_commit_failure_is_definite_only_if_no_attempt_was_sent(
    monkeypatch: pytest.MonkeyPatch, is_asked: bool
) -> None:
    """The first attempt, if any, times out; after that the broker group has no leader."""

    async with FakeCluster() as cluster:
        await fill(cluster, 1)
        async with consumer(cluster, commit_interval_s=60.0) as reader:
            session = reader.reader._session
            leaders = ["there"] if is_asked else []

            async def leader(*_place: object, **_more: object) -> str:
                if not leaders:
                    raise ConnectFailedError("nobody leads (test)")
                return leaders.pop()

            async def silent(*_request: object, **_more: object) -> None:
                raise RequestTimeoutError("no answer (test)")

            with monkeypatch.context() as patched:
                patched.setattr(ClientSession, "leader", leader)
                patched.setattr(ClientSession, "request_leader", silent)
                with pytest.raises(DLedgerError, match="nobody leads") as caught:
                    await Offsets(session).commit("g", MessageQueue("t", "broker-a", 0), 1)
            assert caught.value.definite is not is_asked


async def test_a_pull_during_a_commit_does_not_undo_the_commit() -> None:
    """A pull carries the last committed offset, except while a commit is in flight."""

    async with FakeCluster() as cluster:
        await fill(cluster, 10)
        async with consumer(cluster, commit_interval_s=60.0, pull_count_max=1) as reader:
            window = reader.reader._queues.windows
            await until(lambda: window)
            assert await reader.poll(60) is not None
            cluster.group.commit_delay_s = 0.2
            committing = asyncio.create_task(reader.commit())
            await until(lambda: committed(cluster) == {0: 1})
            pulls = cluster.group.replicas[0].requests
            before = pulls.count(RequestCode.PULL_MESSAGE)
            await fill(cluster, 3)  # completes the long poll, so new pulls follow
            await until(lambda: pulls.count(RequestCode.PULL_MESSAGE) > before + 1)
            assert committed(cluster) == {0: 1}
            await committing
        assert cluster.group.lowered == []


@pytest.mark.steady_time
async def test_a_new_owners_pull_does_not_undo_the_former_owners_late_commit(monkeypatch) -> None:
    """The new owner has started at offset 0, which each of its pulls repeats."""
    queue, pulled = MessageQueue("t", "broker-a", 0), []
    long_poll = ClientSession.long_poll

    async def noted(*request: Any, **more: Any) -> Any:
        response, ext = await long_poll(*request, **more), request[-1]
        if ext["topic"] == "t" and int(ext["sysFlag"]) & PullFlag.COMMIT_OFFSET:
            pulled.append(int(ext["commitOffset"]))
        return response

    monkeypatch.setattr(ClientSession, "long_poll", noted)
    with LocalCluster(replicas=1) as cluster:
        cluster.create_topic("t", queue_count=1)
        async with (
            AsyncProducer("pg", nameserver=cluster.nameserver) as producer,
            consumer(cluster) as owner,
        ):
            await producer.send(Message("t", b"0"))
            await until(lambda: owner.assignment)
            former = Offsets(producer._session)  # no member, so it takes no queue
            await former.commit("cg", queue, 1)
            pulled.clear()
            await until(lambda: pulled.count(0) >= 2)
            assert await former.committed("cg", queue) == 1


async def test_releasing_a_queue_overwrites_a_late_stale_commit() -> None:
    async with FakeCluster() as cluster:
        await fill(cluster, 4)
        queue = MessageQueue("t", "broker-a", 0)
        async with consumer(cluster, commit_interval_s=60.0, suspend_s=60.0) as reader:
            for _ in range(4):
                assert await reader.poll(60) is not None
            await reader.commit()
            cluster.group.offsets["cg", "t", 0] = 1  # a previous owner's late commit
            await reader.reader._queues.revoke([queue])
            assert committed(cluster) == {0: 4}


@pytest.mark.steady_time
async def test_an_attempt_that_arrives_late_does_not_lower_the_offset(monkeypatch) -> None:
    queue, call, commits = MessageQueue("t", "broker-a", 0), ClientSession.call_leader, []

    async def noted(*request: Any, **more: Any) -> Any:
        if RequestCode.UPDATE_CONSUMER_OFFSET in request:
            commits.append(request)
        return await call(*request, **more)

    monkeypatch.setattr(ClientSession, "call_leader", noted)
    with LocalCluster(replicas=1) as cluster:
        cluster.create_topic("t")
        async with AsyncPullConsumer("g", nameserver=cluster.nameserver) as reader:
            await reader.commit(queue, 35)
            await reader.commit(queue, 51)
            first, _ = commits
            await call(*first)
            assert await reader.committed(queue) == 51
            await reader.commit(queue, 7)
            assert await reader.committed(queue) == 7


async def test_an_offset_from_a_broker_without_epochs_is_fenced_by_its_first_reset():
    async with FakeCluster() as cluster, consumer(cluster) as member:
        await fill(cluster, 1, 1)
        queue = MessageQueue("t", "broker-a", 0)
        await member.reader.queues.offsets.commit("cg", queue, 1)
        assert (await member.reader.queues.offsets.lookup("cg", queue)).epoch == 0
