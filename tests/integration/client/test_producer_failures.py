"""Tests for producer retries and deduplication when brokers fail, reject or time out."""

from __future__ import annotations

import asyncio

import pytest

from dledger.client.producer.producer import AsyncProducer
from dledger.client.results import SendResult
from dledger.codes import RequestCode
from dledger.errors import (
    BrokerResponseError,
    SendFailedError,
)
from dledger.message import Message
from tests.support.fake_broker import Fault
from tests.support.fake_cluster import FakeCluster
from tests.support.loop_time import loop_time
from tests.support.scripted_producer import distinct, producer_config, run_producer

pytestmark = pytest.mark.virtual_time


def test_a_leader_hint_is_followed_immediately() -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        group = cluster.group
        cluster.stale_leader["broker-a"] = group.replicas[0].address
        group.elect(2)
        result = await producer.send(Message("t", b"x"), queue=0)
        assert result.attempts == 2
        assert result.outcome_unknown_attempts == 0  # a rejection is definite
        assert group.bodies("t", 0) == [b"x"]
        assert RequestCode.SEND_MESSAGE_V2 not in group.replicas[1].requests

    run_producer(scenario)


def test_failover_takes_little_longer_than_the_election() -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        loop = asyncio.get_running_loop()
        group = cluster.group
        await producer.send(Message("t", b"before"), queue=0)
        group.stale_leader_hint = group.replicas[0].address
        group.leader = None
        await group.replicas[0].kill()
        async with loop_time() as clock:
            loop.call_later(0.3, group.elect, 1)
            results = await asyncio.gather(
                *(producer.send(Message("t", b"%d" % n), queue=0) for n in range(100))
            )
            assert clock.seconds < 0.3 + 0.3
        assert group.bodies("t", 0) == [b"before", *(b"%d" % n for n in range(100))]
        assert all(result.queue_offset == n + 1 for n, result in enumerate(results))

    run_producer(scenario)


def test_a_leader_that_is_not_ready_is_probed_without_resending_the_batch() -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        group = cluster.group
        await producer.send(Message("t", b"before"), queue=0)
        group.elect(1)
        group.replicas[1].serving = False
        loop = asyncio.get_running_loop()
        loop.call_later(0.4, setattr, group.replicas[1], "serving", True)
        result = await producer.send(Message("t", b"x"), queue=0)
        assert group.bodies("t", 0) == [b"before", b"x"]
        assert result.attempts <= 5
        assert result.outcome_unknown_attempts == 0

    run_producer(scenario)


@pytest.mark.parametrize("recognises", [False, True])
@pytest.mark.parametrize("stored", [False, True])
def test_order_is_preserved_when_connections_break_during_sends(
    stored: bool, recognises: bool
) -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        group = cluster.group
        group.send_delay_s = 0.002
        faults = group.replicas[0].faults
        futures: list[asyncio.Future[SendResult]] = []
        for round_number in range(30):
            if round_number % 5 == 2:
                faults.append(Fault(store=stored, close=True))
            for _ in range(20):
                number = len(futures)
                futures.append(producer.send(Message("t", b"%d" % number), queue=0))
            await asyncio.sleep(0.003)
        results = await asyncio.gather(*futures)
        bodies = group.bodies("t", 0)
        assert distinct(bodies) == [b"%d" % n for n in range(len(futures))]
        # Every duplicate was reported as having an attempt with an unknown outcome.
        unknown = {b"%d" % n for n, result in enumerate(results) if result.outcome_unknown_attempts}
        assert unknown
        twice = {body for body in bodies if bodies.count(body) > 1}
        assert twice <= unknown
        assert bool(twice) is (stored and not recognises)
        announced = {b"%d" % n for n, result in enumerate(results) if result.may_be_twice}
        assert announced == (set() if recognises else unknown)
        noticed = {b"%d" % n for n, result in enumerate(results) if result.deduplicated}
        assert noticed == (unknown if stored and recognises else set())
        keys: dict[bytes, set[str]] = {}
        for message in group.log["t", 0]:
            keys.setdefault(message.body, set()).add(message.unique_key)
        assert all(len(found) == 1 for found in keys.values())

    run_producer(scenario, recognises=recognises)


def test_retries_reuse_the_sequence_number_and_new_batches_advance_it() -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        group = cluster.group
        group.replicas[0].faults += [Fault(store=True, close=True), Fault(store=True, close=True)]
        results = await asyncio.gather(
            *(producer.send(Message("t", b"%d" % n), queue=1) for n in range(3))
        )
        assert {result.outcome_unknown_attempts for result in results} == {2}
        assert [result.queue_offset for result in results] == [0, 1, 2]
        await producer.send(Message("t", b"x"), queue=1)
        await producer.send(Message("t", b"y"), queue=2)
        (producer_id,) = {send[0] for send in group.sends}
        assert len(bytes.fromhex(producer_id)) == 8
        assert [send[2:] for send in group.sends] == [
            *[(1, 0, 3)] * 3,
            *[(1, 3, 1), (2, 0, 1)],
        ]
        assert group.bodies("t", 1) == [b"0", b"1", b"2", b"x"]

    run_producer(scenario, recognises=True)


def test_a_possibly_stored_batch_is_not_split_when_a_message_expires() -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        group = cluster.group
        await producer.send(Message("t", b"a"), queue=0)
        group.send_delay_s = 0.7
        slow = producer.send(Message("t", b"b"), queue=0)
        await asyncio.sleep(0.01)
        early = producer.send(Message("t", b"c"), queue=0)
        await asyncio.sleep(0.6)
        late = producer.send(Message("t", b"d"), queue=0)
        # Both form one batch after `slow`. Its first two attempts are stored but get no response.
        group.send_delay_s = 0.0
        group.replicas[0].faults += [Fault(store=True), Fault(store=True)]
        assert (await slow).queue_offset == 1
        with pytest.raises(SendFailedError) as caught:
            await early
        assert caught.value.outcome_unknown_attempts
        result = await late
        assert (result.queue_offset, result.deduplicated) == (3, True)
        assert group.bodies("t", 0) == [b"a", b"b", b"c", b"d"]
        statistics = producer.statistics()
        assert (statistics.sent, statistics.failed) == (3, 1)

    settings = producer_config(send_timeout_s=2.0, attempt_timeout_s=0.8)
    run_producer(scenario, settings, recognises=True)


def test_a_possibly_stored_batch_is_retried_in_the_same_broker_group() -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        await asyncio.gather(*(producer.send(Message("t", b"x")) for _ in range(500)))
        group = cluster.groups["broker-a"]
        group.replicas[0].faults += [Fault(store=True, close=True)]
        group.leader = 0
        sends = [producer.send(Message("t", b"%d" % n)) for n in range(500)]
        loop = asyncio.get_running_loop()
        loop.call_later(0.2, group.elect, 1)
        results = await asyncio.gather(*sends)
        everywhere = [
            body
            for each in cluster.groups.values()
            for queue_id in range(4)
            for body in each.bodies("t", queue_id)
            if body != b"x"
        ]
        assert sorted(everywhere) == sorted(b"%d" % n for n in range(500))
        assert any(result.deduplicated for result in results)

    run_producer(scenario, group_names=("broker-a", "broker-b"), recognises=True)


def test_a_non_idempotent_producer_may_store_duplicates() -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        cluster.group.replicas[0].faults.append(Fault(store=True, close=True))
        result = await producer.send(Message("t", b"x"), queue=0)
        assert result.may_be_twice
        assert not result.deduplicated
        assert {send[0] for send in cluster.group.sends} == {""}
        assert cluster.group.bodies("t", 0) == [b"x", b"x"]

    run_producer(scenario, producer_config(idempotent=False), recognises=True)


def test_an_unknown_outcome_raises_if_retry_unknown_is_off() -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        group = cluster.group
        group.replicas[0].faults.append(Fault(store=True, close=True))
        with pytest.raises(SendFailedError) as caught:
            await producer.send(Message("t", b"x"), queue=0)
        assert not caught.value.definite
        assert caught.value.outcome_unknown_attempts == 1
        group.replicas[0].faults.append(Fault(code=1, ext={"dlOutcome": "unknown"}))
        with pytest.raises(SendFailedError) as caught:
            await producer.send(Message("t", b"x"), queue=0)
        assert not caught.value.definite
        assert group.bodies("t", 0) == [b"x"]

    run_producer(scenario, producer_config(retry_unknown=False))


def test_a_rejection_after_an_unknown_attempt_is_not_definite() -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        faults = cluster.group.replicas[0].faults
        faults += [Fault(store=True, close=True), Fault(code=13, ext={"dlOutcome": "refused"})]
        with pytest.raises(SendFailedError) as caught:
            await producer.send(Message("t", b"x"), queue=0)
        assert not caught.value.definite
        assert caught.value.attempts == 2

    run_producer(scenario)


def test_a_timed_out_attempt_counts_as_unknown_and_is_retried() -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        cluster.group.replicas[0].faults.append(Fault(store=True))
        result = await producer.send(Message("t", b"x"), queue=0)
        assert (result.attempts, result.outcome_unknown_attempts) == (2, 1)
        assert cluster.group.bodies("t", 0) == [b"x", b"x"]

    run_producer(scenario, producer_config(attempt_timeout_s=0.2))


def test_an_unresponsive_leader_is_abandoned_once_a_new_leader_serves() -> None:
    """A frozen process keeps its connections open; only its peers can report the new leader."""

    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        loop = asyncio.get_running_loop()
        group = cluster.group
        await producer.send(Message("t", b"before"), queue=0)
        group.replicas[0].faults += [Fault(), Fault()]  # no responses
        loop.call_later(0.7, group.elect, 2)
        async with loop_time() as clock:
            result = await producer.send(Message("t", b"x"), queue=0)
            assert clock.seconds < 2.5
        assert (result.attempts, result.outcome_unknown_attempts) == (2, 1)
        assert group.bodies("t", 0) == [b"before", b"x"]

    run_producer(scenario, producer_config(attempt_timeout_s=8.0))


def test_a_retry_at_the_new_leader_closes_the_connection_to_the_old_one() -> None:
    """Otherwise the first attempt could arrive after the old leader is elected again."""

    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        session, (old, _, new) = producer.session, cluster.group.replicas
        await producer.send(Message("t", b"x"), queue=0)
        connection = await session.remoting.connect(old.address)
        old.mute = True
        cluster.group.elect(2)
        code = RequestCode.DELETE_TOPIC_IN_BROKER
        await session.call_leader("broker-a", code, {"topic": "t"})
        assert code in old.requests
        assert code in new.requests
        assert connection.is_closing
        old.mute = False

    run_producer(scenario)


def test_a_timeout_is_definite_if_nothing_was_sent() -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        group = cluster.group
        await producer.send(Message("t", b"x"), queue=0)
        group.leader = None
        with pytest.raises(SendFailedError) as caught:
            await producer.send(Message("t", b"y"), queue=0)
        assert caught.value.definite
        group.elect(1)
        await producer.send(Message("t", b"z"), queue=0)
        assert group.bodies("t", 0) == [b"x", b"z"]

    run_producer(scenario, producer_config(send_timeout_s=0.4))


def test_a_timeout_after_only_rejections_is_definite() -> None:
    """The deadline must not cut the last attempt short and make the outcome unknown."""

    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        replica = cluster.group.replicas[0]
        fail = replica._fail
        loop = asyncio.get_running_loop()
        replica._fail = lambda *arguments: loop.call_later(0.06, fail, *arguments)  # type: ignore[method-assign]
        replica.faults += [Fault(code=14, ext={"dlOutcome": "refused"})] * 1000
        for _ in range(5):
            with pytest.raises(SendFailedError, match="scripted") as caught:
                await producer.send(Message("t", b"x"), queue=0)
            assert caught.value.definite
        replica.faults.clear()
        assert cluster.group.bodies("t", 0) == []

    run_producer(scenario, producer_config(send_timeout_s=0.5))


def test_busy_responses_are_retried() -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        cluster.group.replicas[0].faults += [Fault(code=2), Fault(code=215), Fault(code=2)]
        result = await producer.send(Message("t", b"x"), queue=0)
        assert (result.attempts, result.outcome_unknown_attempts) == (4, 0)

    run_producer(scenario)


def test_a_rejection_is_raised_after_three_attempts() -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        cluster.group.refused["t"] = 16
        with pytest.raises(BrokerResponseError) as caught:
            await producer.send(Message("t", b"x"))
        assert caught.value.code == 16
        assert caught.value.definite
        assert producer.statistics().requests == 3

    run_producer(scenario)


def test_an_invalid_message_does_not_fail_its_batch() -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        cluster.group.poison.append(b"poison")
        results = await asyncio.gather(
            *(
                producer.send(Message("t", b"poison" if n == 5 else b"%d" % n), queue=0)
                for n in range(10)
            ),
            return_exceptions=True,
        )
        assert isinstance(results[5], BrokerResponseError)
        assert results[5].definite
        assert sum(isinstance(result, SendResult) for result in results) == 9
        expected = [b"%d" % n for n in range(10) if n != 5]
        assert cluster.group.bodies("t", 0) == expected

    run_producer(scenario)


def test_a_rejected_batch_does_not_fail_others_in_the_same_request() -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        await producer.send(Message("t", b"first"), queue=0)
        cluster.group.poison.append(b"bad")
        bodies = [[b"a", b"b"], [b"c", b"bad"], [b"d"]]
        results = await asyncio.gather(
            *(producer.send_batch([Message("t", b) for b in each], queue=0) for each in bodies),
            return_exceptions=True,
        )
        refused = results[1]
        assert isinstance(refused, BrokerResponseError)
        assert refused.definite
        assert cluster.group.bodies("t", 0) == [b"first", b"a", b"b", b"d"]
        assert [one.queue_offset for one in results[0]] == [1, 2]  # type: ignore[union-attr]
        assert [one.queue_offset for one in results[2]] == [3]  # type: ignore[union-attr]
        assert producer.statistics().failed == 2

    run_producer(scenario)


def test_unkeyed_messages_fail_over_to_another_broker_group() -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        await asyncio.gather(*(producer.send(Message("t", b"x")) for _ in range(500)))
        cluster.groups["broker-a"].leader = None
        await cluster.groups["broker-a"].replicas[0].kill()
        async with loop_time() as clock:
            results = await asyncio.gather(*(producer.send(Message("t", b"y")) for _ in range(500)))
            assert clock.seconds < 2.0
        assert {result.queue.broker_name for result in results} == {"broker-b"}

    run_producer(scenario, group_names=("broker-a", "broker-b"))


def test_the_first_attempt_of_a_batch_needs_no_task() -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        await producer.send(Message("t", b"before"), queue=0)  # finds the leader, connects
        sent = producer.send(Message("t", b"x"), queue=0)
        while not producer._sender._attempts:
            await asyncio.sleep(0)
        assert not producer._tasks._tasks
        assert (await sent).attempts == 1
        assert not producer._sender._attempts

    run_producer(scenario)


@pytest.mark.parametrize(
    ("fault", "unknown"),
    [
        (Fault(close=True), 1),
        (Fault(store=True, close=True), 1),
        (Fault(code=2, ext={"dlOutcome": "refused"}), 0),
        (Fault(), 1),
    ],
)
def test_a_failed_first_attempt_is_retried(fault: Fault, unknown: int) -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        group = cluster.group
        await producer.send(Message("t", b"before"), queue=0)
        group.replicas[0].faults.append(fault)
        sent = [producer.send(Message("t", body), queue=0) for body in (b"x", b"y")]
        results = await asyncio.gather(*sent)
        assert [result.attempts for result in results] == [2, 2]
        assert [result.outcome_unknown_attempts for result in results] == [unknown, unknown]
        assert distinct(group.bodies("t", 0)) == [b"before", b"x", b"y"]
        assert producer.statistics().retries == 1
        # The failed attempt leaves no waiter and no in-flight slot behind.
        [connection] = [
            connection
            for connection in producer._session.remoting.connections
            if connection.address == group.replicas[0].address
        ]
        assert connection._waiters == {}
        assert connection._inflight == 0

    run_producer(scenario, producer_config(attempt_timeout_s=1.2))
