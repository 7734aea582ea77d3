"""Tests for producer batching, routing and lifecycle against a fake cluster on real sockets."""

from __future__ import annotations

import asyncio

import pytest

from dledger.client.producer.producer import AsyncProducer
from dledger.codes import RequestCode, ResponseCode
from dledger.errors import (
    BrokerResponseError,
    ClientClosedError,
    DLedgerError,
    FlowControlError,
    InvalidParameterError,
    MessageRejectedError,
    RequestTimeoutError,
    RouteNotFoundError,
    TooLateToRecallError,
)
from dledger.message import Message, RecallHandle, decode_stored, java_hash
from dledger.model import MessageQueue
from tests.support.fake_broker import Fault
from tests.support.fake_cluster import FakeCluster
from tests.support.scripted_producer import producer_config, run_producer

pytestmark = pytest.mark.virtual_time


def test_send_returns_the_queue_offset_and_message_id() -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        result = await producer.send(
            Message("t", b"hello", tags="a", keys=["k"], properties={"p": "q"}, flag=9), queue=2
        )
        stored = decode_stored(cluster.group.log["t", 2][0].raw)
        assert result.queue == MessageQueue("t", "broker-a", 2)
        assert result.queue_offset == 0
        assert result.message_id == stored.unique_key
        assert result.offset_message_id == stored.offset_message_id
        assert (result.attempts, result.outcome_unknown_attempts) == (1, 0)
        assert (stored.body, stored.tags, stored.keys, stored.flag) == (b"hello", "a", ["k"], 9)
        assert stored.properties["p"] == "q"

    run_producer(scenario)


def test_a_too_late_recall_is_not_definite_after_an_unknown_attempt() -> None:
    async def respond_too_late(*_: object) -> None:
        raise BrokerResponseError(ResponseCode.QUERY_NOT_FOUND, "gone", definite=False)

    async def scenario(_: FakeCluster, producer: AsyncProducer) -> None:
        producer._session.call_leader = respond_too_late  # type: ignore[assignment,method-assign]
        with pytest.raises(TooLateToRecallError) as found:
            await producer.recall(RecallHandle("t", "broker-a", 1, "key").encode())
        assert not found.value.definite

    run_producer(scenario)


def test_a_recall_that_times_out_after_a_refusal_reports_both() -> None:
    errors = iter([BrokerResponseError(ResponseCode.SYSTEM_BUSY, "disk full")])

    async def fail(*_: object, **__: object) -> None:
        raise next(errors, RequestTimeoutError("no response"))

    async def scenario(_: FakeCluster, producer: AsyncProducer) -> None:
        producer._session.request_leader = fail  # type: ignore[assignment,method-assign]
        with pytest.raises(DLedgerError, match=r"last reason was: .*disk full") as found:
            await producer.recall(RecallHandle("t", "broker-a", 1, "key").encode())
        assert not found.value.definite

    run_producer(scenario)


def test_sends_are_batched_and_each_gets_its_own_result() -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        results = await asyncio.gather(
            *(producer.send(Message("t", b"%d" % n, flag=n), queue=1) for n in range(3000))
        )
        assert cluster.group.bodies("t", 1) == [b"%d" % n for n in range(3000)]
        assert [result.queue_offset for result in results] == list(range(3000))
        assert len({result.message_id for result in results}) == 3000
        keys = [message.unique_key for message in cluster.group.log["t", 1]]
        assert keys == [result.message_id for result in results]
        assert len(cluster.group.batch_sizes) < 10

    run_producer(scenario)


def test_unkeyed_messages_are_spread_over_queues_in_batches() -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        await asyncio.gather(*(producer.send(Message("t", b"x")) for _ in range(2000)))
        sizes = [len(cluster.group.log["t", number]) for number in range(4)]
        assert sizes == [500, 500, 500, 500]
        assert cluster.group.batch_sizes == [500, 500, 500, 500]
        cluster.group.batch_sizes.clear()
        await asyncio.gather(*(producer.send(Message("t", b"x")) for _ in range(600)))
        assert cluster.group.batch_sizes == [500, 100]  # the queues share the same CPUs

    run_producer(scenario)


def test_batches_are_smaller_with_several_broker_groups() -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        await asyncio.gather(*(producer.send(Message("t", b"x")) for _ in range(400)))
        for group in cluster.groups.values():
            assert group.batch_sizes == [50, 50, 50, 50]

    run_producer(scenario, group_names=("broker-a", "broker-b"))


def test_topics_are_flushed_in_the_order_of_their_first_messages() -> None:
    """The order must not depend on set iteration, which varies between processes."""
    names = [f"topic-{number}" for number in (5, 1, 7, 2, 8, 3)]

    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        for name in names:
            cluster.create_topic(name)
            await producer.send(Message(name, b"so that its route is known"), queue=0)
        await asyncio.gather(*(producer.send(Message(name, b"m"), queue=1) for name in names))
        assert [topic for topic, queue in cluster.group.log if queue == 1] == names

    run_producer(scenario)


def test_single_messages_use_the_queues_round_robin() -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        results = [await producer.send(Message("t", b"x")) for _ in range(8)]
        first = results[0].queue.queue_id  # the first queue varies by producer
        turns = [(first + number) % 4 for number in range(8)]
        assert [result.queue.queue_id for result in results] == turns
        assert RequestCode.SEND_MESSAGE_V2 in cluster.group.replicas[0].requests
        assert RequestCode.SEND_BATCH_MESSAGE not in cluster.group.replicas[0].requests

    run_producer(scenario)


def test_a_shard_key_always_selects_the_same_queue() -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        results = await asyncio.gather(
            *(producer.send(Message("t", b"x"), shard_key=f"k{n % 7}") for n in range(70))
        )
        for number, result in enumerate(results):
            assert result.queue.queue_id == abs(java_hash(f"k{number % 7}")) % 4

    run_producer(scenario)


def test_large_messages_are_compressed_and_round_trip() -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        body = b"abcdefgh" * 10_000
        await asyncio.gather(
            producer.send(Message("t", b"small"), queue=0),
            producer.send(Message("t", body), queue=0),
            producer.send(Message("t", b"after"), queue=0),
        )
        stored = [message.raw for message in cluster.group.log["t", 0]]
        assert len(stored[1]) < 2000
        assert [decode_stored(raw).body for raw in stored] == [b"small", body, b"after"]

    run_producer(scenario)


def test_send_batch_is_stored_together() -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        results = await producer.send_batch([Message("t", b"%d" % n) for n in range(5)], queue=3)
        assert [result.queue_offset for result in results] == [0, 1, 2, 3, 4]
        assert cluster.group.batch_sizes == [5]
        assert len({result.offset_message_id for result in results}) == 5
        with pytest.raises(MessageRejectedError):
            await producer.send_batch([])
        with pytest.raises(MessageRejectedError):
            await producer.send_batch([Message("t", b""), Message("u", b"")])

    run_producer(scenario)


def test_batches_of_a_queue_share_a_request_and_each_gets_its_own_results() -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        await producer.send(Message("t", b"first"), queue=1)  # creates the queue buffer
        cluster.group.batch_sizes.clear()
        lone = producer.send(Message("t", b"lone"), queue=1)
        await asyncio.sleep(0)
        batches = [
            producer.send_batch([Message("t", b"%d-%d" % (n, i)) for i in range(n)], queue=1)
            for n in range(1, 5)
        ]
        one = producer.send(Message("t", b"one"), queue=1)
        results = await asyncio.gather(*batches)
        assert (await lone).queue_offset == 1
        # `send_batch` runs as a task and starts later, so the last `send` is stored first.
        assert (await one).queue_offset == 2
        assert cluster.group.batch_sizes == [1, 1 + 1 + 2 + 3 + 4]
        offsets = [[result.queue_offset for result in each] for each in results]
        assert offsets == [[3], [4, 5], [6, 7, 8], [9, 10, 11, 12]]
        stored = cluster.group.log["t", 1]
        for each in results:
            for result in each:
                found = decode_stored(stored[result.queue_offset].raw)
                assert found.unique_key == result.message_id
                assert found.offset_message_id == result.offset_message_id
        assert producer.statistics().sent == 13

    run_producer(scenario)


def test_explicit_batches_are_spread_over_queues_by_message_count() -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        await producer.send(Message("t", b"so that the route is known"), queue=0)
        cluster.group.batch_sizes.clear()
        batch = [Message("t", b"x")] * 50
        await asyncio.gather(*(producer.send_batch(batch) for _ in range(40)))
        assert cluster.group.batch_sizes == [500, 500, 500, 500]

    run_producer(scenario)


def test_woken_senders_send_again_before_the_next_response_is_dispatched() -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        await producer.send(Message("t", b"so that the route is known"), queue=0)
        before = producer.statistics().requests
        cluster.group.send_delay_s = 0.05  # both responses arrive together
        seen: dict[int, int] = {}

        async def work(queue: int) -> None:
            await producer.send(Message("t", b"x"), queue=queue)
            seen.setdefault(queue, producer.statistics().requests - before)
            await producer.send(Message("t", b"y"), queue=queue)

        await asyncio.gather(*(work(queue) for queue in (0, 1) for _ in range(100)))
        assert sorted(seen.values()) == [2, 3]

    run_producer(scenario)


def test_a_oneway_message_is_stored() -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        await producer.send_oneway(Message("t", b"x"), queue=0)
        async with asyncio.timeout(30):
            while not cluster.group.log["t", 0]:
                await asyncio.sleep(0.005)

    run_producer(scenario)


# --- topics and routes ------------------------------------------------------------------------


def test_an_unknown_topic_is_created_by_its_first_send() -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        result = await producer.send(Message("new", b"x"))
        assert result.queue.topic == "new"
        results = await asyncio.gather(
            *(producer.send(Message("new", b"x"), shard_key=str(n)) for n in range(20))
        )
        assert len({entry.queue.queue_id for entry in results}) > 1

    run_producer(scenario)


def test_an_unknown_topic_is_rejected_without_auto_creation() -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        with pytest.raises(RouteNotFoundError) as caught:
            await producer.send(Message("new", b"x"))
        assert caught.value.definite
        with pytest.raises(RouteNotFoundError):
            await producer.send(Message("new", b"x"), queue=0)
        with pytest.raises(InvalidParameterError):
            await producer.send(Message("no good name", b"x"))

    run_producer(scenario, auto_create=False)


def test_a_queue_missing_from_the_cached_route_triggers_a_refresh() -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        await producer.send(Message("t", b"x"), queue=0)
        cluster.group.topics.pop("t")
        cluster.create_topic("t", queues=8)
        result = await producer.send(Message("t", b"x"), queue=7)
        assert result.queue.queue_id == 7
        with pytest.raises(InvalidParameterError):
            await producer.send(Message("t", b"x"), queue=8)
        with pytest.raises(InvalidParameterError):
            await producer.send(Message("t", b"x"), queue=1, shard_key="k")

    run_producer(scenario)


def test_sends_continue_without_nameservers_once_the_route_is_cached() -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        await producer.send(Message("t", b"x"), queue=0)
        await cluster.stop_nameserver()
        group = cluster.group
        group.elect(2)
        await group.replicas[0].kill()
        result = await producer.send(Message("t", b"y"), queue=0)
        assert result.queue_offset == 1

    run_producer(scenario)


def test_a_send_waits_for_a_nameserver_to_restart() -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        await cluster.stop_nameserver()
        future = producer.send(Message("t", b"x"))
        await asyncio.sleep(0.1)
        assert not future.done()
        await cluster.start_nameserver()
        await future

    run_producer(scenario)


def test_the_client_fails_over_to_the_next_nameserver() -> None:
    async def main() -> None:
        async with FakeCluster() as cluster:
            cluster.create_topic("t")
            addresses = ["127.0.0.1:1", cluster.nameserver]
            async with AsyncProducer(
                "pg", nameserver=addresses, config=producer_config()
            ) as producer:
                await producer.send(Message("t", b"x"))

    asyncio.run(main())


# --- limits and lifecycle -------------------------------------------------------------------------


def test_in_flight_and_waiting_messages_are_limited() -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        futures = [producer.send(Message("t", b"%d" % n), queue=0) for n in range(60)]
        assert producer.statistics().in_flight == 10
        assert producer.statistics().waiting == 50
        with pytest.raises(FlowControlError) as caught:
            await producer.send(Message("t", b"too much"), queue=0)
        assert caught.value.definite
        await asyncio.gather(*futures)
        assert max(cluster.group.batch_sizes) <= 10
        assert cluster.group.bodies("t", 0) == [b"%d" % n for n in range(60)]
        await producer.wait_room()
        assert producer.statistics().in_flight == 0

    run_producer(scenario, producer_config(in_flight_max=10, waiting_max=50))


def test_close_waits_for_every_result() -> None:
    async def main() -> None:
        async with FakeCluster() as cluster:
            cluster.create_topic("t")
            cluster.group.send_delay_s = 0.01
            producer = AsyncProducer(
                "pg", nameserver=cluster.nameserver, config=producer_config(in_flight_max=50)
            )
            await producer.start()
            cluster.group.replicas[0].faults.append(Fault(close=True))
            futures = [producer.send(Message("t", b"%d" % n), queue=n % 4) for n in range(400)]
            await producer.close()
            assert all(future.done() for future in futures)
            assert [future.result().attempts >= 1 for future in futures] == [True] * 400
            assert len({message.body for message in cluster.group.messages()}) == 400
            with pytest.raises(ClientClosedError) as caught:
                await producer.send(Message("t", b"x"))
            assert caught.value.definite
            with pytest.raises(ClientClosedError):
                await producer.send_batch([Message("t", b"x")])
            with pytest.raises(ClientClosedError):
                await producer.send_oneway(Message("t", b"x"))
            with pytest.raises(ClientClosedError):
                await producer.start()
            await producer.close()

    asyncio.run(main())


def test_a_producer_must_be_started() -> None:
    async def main() -> None:
        producer = AsyncProducer("pg", nameserver="127.0.0.1:1")
        with pytest.raises(ClientClosedError):
            await producer.send(Message("t", b"x"))
        await producer.close()

    asyncio.run(main())


def test_cancelling_the_future_does_not_cancel_the_send() -> None:
    async def scenario(cluster: FakeCluster, producer: AsyncProducer) -> None:
        future = producer.send(Message("t", b"x"), queue=0)
        future.cancel()
        await producer.wait_idle()
        assert cluster.group.bodies("t", 0) == [b"x"]

    run_producer(scenario)
