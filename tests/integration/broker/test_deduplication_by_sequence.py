"""Tests of deduplication by producer id and sequence number, including leader failover."""

from __future__ import annotations

import asyncio
from collections import Counter
from pathlib import Path

import pytest

from broker.delays import admission
from cli.cluster import LocalCluster
from cli.cluster.layout import ClusterSpec
from dledger import AsyncAdmin, AsyncProducer, AsyncPullConsumer, Message
from dledger.client.config import ProducerConfig
from dledger.client.results import SendResult
from dledger.codes import RequestCode
from dledger.message import encode_batch, iter_stored
from tests.support.brokers import (
    TestClient,
    broker_group,
    ready_leader,
    serving_leader,
    single_broker,
)
from tests.support.ports import free_port_base
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

BATCH = RequestCode.SEND_BATCH_MESSAGE


def numbered(sequence, producer="00000000000000ff"):
    return {"dlProducerId": producer, "dlSequence": str(sequence)}


def place(answer):
    assert answer.code == 0, answer.remark
    return answer.ext["queueId"], answer.ext["queueOffset"], answer.ext["msgId"].split(",")


async def stored(client, topic="t", **more):
    answer = await client.pull(topic, **more)
    return [message.body for message in iter_stored(answer.body)]


def test_a_duplicate_gets_the_original_offsets_after_failover(tmp_path):
    async def run():
        pair = encode_batch([Message("t", b"b"), Message("t", b"c")])
        async with broker_group(tmp_path) as brokers:
            leader = await ready_leader(brokers)
            client = TestClient(leader.address)
            first = await client.send("t", b"a", ext=numbered(0))
            assert first.ext["dlDeduplicated"] == "0"
            batch = await client.send("t", pair, code=BATCH, batch=True, ext=numbered(1))
            assert place(batch)[:2] == ("0", "1")
            again = await client.send("t", pair, code=BATCH, batch=True, ext=numbered(1))
            assert (place(again), again.ext["dlDeduplicated"]) == (place(batch), "1")
            await client.close()

            brokers.pop(leader.config.replica_id)
            await leader.crash()
            successor = await serving_leader(brokers)
            client = TestClient(successor.address)
            again = await client.send("t", pair, code=BATCH, batch=True, ext=numbered(1))
            assert (place(again), again.ext["dlDeduplicated"]) == (place(batch), "1")
            follower = next(b for b in brokers.values() if b is not successor)
            other = TestClient(follower.address)  # forwards the producer id and sequence
            again = await other.send("t", b"a", ext=numbered(0))
            assert (place(again), again.ext["dlDeduplicated"]) == (place(first), "1")
            await other.close()
            third = await client.send("t", b"d", ext=numbered(3))
            assert (place(third)[1], third.ext["dlDeduplicated"]) == ("3", "0")
            assert await stored(client) == [b"a", b"b", b"c", b"d"]
            await client.close()
            await until(
                lambda: len({broker.store.digest() for broker in brokers.values()}) == 1,
                "all replicas hold the same state",
            )

    asyncio.run(run())


def test_producer_state_survives_a_restart(tmp_path):
    async def run():
        places = []
        for _ in range(3):
            async with single_broker(tmp_path) as (_, client):
                answer = await client.send("t", b"a", ext=numbered(7))
                places.append(place(answer)[:2])
                assert await stored(client) == [b"a"]
        assert places == [("0", "0")] * 3

    asyncio.run(run())


def test_concurrent_attempts_store_once(tmp_path):
    async def run():
        async with broker_group(tmp_path) as brokers:
            leader = await ready_leader(brokers)
            clients = [TestClient(leader.address) for _ in range(4)]
            await clients[0].create_topic("t")
            for sequence in range(20):
                answers = await asyncio.gather(
                    *(
                        client.send("t", b"%d" % sequence, ext=numbered(sequence))
                        for client in clients
                    )
                )
                assert {place(answer)[1] for answer in answers} == {str(sequence)}
                marks = Counter(answer.ext["dlDeduplicated"] for answer in answers)
                assert marks == {"0": 1, "1": 3}
            assert await stored(clients[0]) == [b"%d" % n for n in range(20)]
            for client in clients:
                await client.close()

    asyncio.run(run())


async def send_delayed(client, topic="t", sequence=0, **more):
    properties = {"TIMER_DELAY_MS": "600000", "UNIQ_KEY": f"K{sequence}"}
    answer = await client.send(topic, b"a", properties=properties, ext=numbered(sequence), **more)
    assert answer.code == 0, answer.remark
    return answer.ext["dlDeduplicated"]


async def test_a_delayed_message_is_deduplicated_across_topic_recreation(tmp_path):
    async with single_broker(tmp_path) as (broker, client):
        await client.create_topic("t")
        assert await send_delayed(client) == "0"
        assert (await client.call(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "t"})).code == 0
        await client.create_topic("t")
        assert await send_delayed(client) == "1"
        assert broker.store.timers.count() == 0  # the original went with its topic
        # Sequence numbers are per topic and queue.
        assert await send_delayed(client, queue_id=1) == "0"
        assert await send_delayed(client, "u") == "0"


async def test_a_delayed_message_is_deduplicated_across_an_upgrade(tmp_path, monkeypatch):
    async with single_broker(tmp_path) as (broker, client):
        await client.create_topic("t")
        with monkeypatch.context() as before:
            derive, topic_id = admission._identity, broker.store.topic("t").topic_id
            # Releases before level 2 derived the identity from the topic's ID.
            before.setattr(admission, "_identity", lambda of, _, at, *__: derive(of, topic_id, at))
            assert await send_delayed(client) == "0"
        assert await send_delayed(client) == "1"
        assert [await send_delayed(client, sequence=1) for _ in range(2)] == ["0", "1"]
        assert broker.store.timers.count() == 2


def test_stale_or_invalid_sequences_are_rejected_and_plain_sends_stored(tmp_path):
    async def run():
        async with single_broker(tmp_path) as (_, client):
            assert (await client.send("t", b"a", ext=numbered(5))).code == 0
            late = await client.send("t", b"b", ext=numbered(4))
            assert (late.code, late.ext["dlOutcome"]) == (13, "refused")
            for ext, fields in (
                (numbered(-1), {}),
                (numbered("x"), {}),
                (numbered(1 << 63), {}),
                (numbered(9, "ff"), {}),
                (numbered(9, "zz" * 8), {}),
                ({"dlProducerId": "0" * 16}, {}),
                (numbered(9), {"queue_id": -1}),
            ):
                refused = await client.send("t", b"c", ext=ext, **fields)
                assert refused.code == 29, (ext, refused.remark)
            # RocketMQ's clients may deliberately send the same message object twice.
            for offset in (1, 2):
                plain = await client.send("t", b"same", properties={"UNIQ_KEY": "K"})
                assert plain.ext["queueOffset"] == str(offset)
                assert "dlDeduplicated" not in plain.ext
            assert (await client.send("t", b"a", ext=numbered(5, "0" * 16))).code == 0
            assert await stored(client) == [b"a", b"same", b"same", b"a"]

    asyncio.run(run())


@pytest.fixture
def cluster(tmp_path: Path):
    settings = {"store": {"segment_bytes": 4 * 1024 * 1024}}
    spec = ClusterSpec(port_base=free_port_base(), settings=settings)
    with LocalCluster(tmp_path / "data", spec) as made:
        yield made


@pytest.mark.steady_time
def test_killing_leaders_during_sends_causes_no_duplicates(cluster: LocalCluster):
    """Send pinned and unpinned messages, and SIGKILL the leader with batches in flight."""
    queues, kills = 4, 4

    async def run() -> None:
        async with AsyncAdmin(nameserver=cluster.nameserver) as admin:
            await admin.create_topic("t", queue_count=queues)
        config = ProducerConfig(send_timeout_s=30.0, in_flight_max=2000)
        results: dict[int, SendResult] = {}
        async with AsyncProducer("p", nameserver=cluster.nameserver, config=config) as producer:
            stopping = asyncio.Event()

            async def send_all() -> None:
                number = 0
                while not stopping.is_set():
                    for _ in range(20):
                        queue = number % queues if number % 3 else None
                        future = producer.send(Message("t", b"%d" % number), queue=queue)
                        future.add_done_callback(
                            lambda done, number=number: results.__setitem__(number, done.result())
                        )
                        number += 1
                    await producer.wait_room()
                    await asyncio.sleep(0.002)

            def cut_off() -> bool:
                return any(result.outcome_unknown_attempts for result in [*results.values()])

            killed = 0
            sending = asyncio.create_task(send_all())
            while killed < kills or not cut_off():
                killed += 1
                before = len(results)
                await until(lambda before=before: len(results) > before + 500, "sends go on")
                status = await asyncio.to_thread(cluster.wait, lambda status: status.is_serving)
                leader = status.groups[0].leader
                await asyncio.to_thread(cluster.kill, leader)
                await asyncio.to_thread(cluster.start_one, leader)
            before = len(results)
            await until(lambda: len(results) > before + 500, "sends go on")
            stopping.set()
            await sending
            await producer.wait_idle()

        async with AsyncPullConsumer("g", nameserver=cluster.nameserver) as consumer:
            read: dict[int, list[int]] = {}
            for queue in await consumer.queues("t"):
                end = await consumer.offset_max(queue)
                numbers = read.setdefault(queue.queue_id, [])
                while await consumer.position(queue) < end:
                    pulled = await consumer.pull(queue, timeout_s=2.0, count_max=1000)
                    numbers.extend(int(message.body) for message in pulled)
        everything = Counter(number for numbers in read.values() for number in numbers)
        assert everything == Counter(results.keys()), "every message once"
        for queue_id, numbers in read.items():
            pinned = [number for number in numbers if number % 3]
            assert pinned == sorted(pinned)
            for offset, number in enumerate(numbers):
                result = results[number]
                assert (result.queue.queue_id, result.queue_offset) == (queue_id, offset)
        assert not any(result.may_be_twice for result in results.values())
        unknown = [result for result in results.values() if result.outcome_unknown_attempts]
        assert unknown, "no send was cut off: the run shows nothing"

    asyncio.run(run())
