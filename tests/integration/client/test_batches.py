"""Tests for batch handlers (`run_batches`) of the push consumer.

See also the model-based consumer tests in tests/property/client.
"""

import asyncio
from collections import Counter

import pytest

from dledger.errors import ConfigError, LocalProtocolError
from tests.support.consuming import committed, consumer, fill, running, sync_consumer
from tests.support.fake_cluster import FakeCluster
from tests.support.waiting import until


def test_a_batch_is_delivered_when_full_or_after_the_wait_time():
    async def main():
        async with FakeCluster() as cluster:
            await fill(cluster, 25)
            batches = []

            async def insert(messages):
                batches.append([int(message.body) for message in messages])
                if sum(map(len, batches)) in (20, 25):
                    reader.stop()

            # Batches fill even though the prefetch limit is below the batch size.
            async with consumer(cluster, queue_messages_max=3, pull_count_max=3) as reader:
                await reader.run_batches(insert, count_max=10, wait_s=1000)
            assert [len(batch) for batch in batches] == [10, 10]
            async with consumer(cluster) as reader:
                await reader.run_batches(insert, count_max=1000, wait_s=0.1)
            assert [number for batch in batches for number in batch] == [*range(25)]
            assert committed(cluster) == {0: 25}

    asyncio.run(main())


def test_a_poison_message_does_not_dead_letter_the_rest_of_its_batch():
    with running(10) as cluster:
        cluster.group.create_topic("%RETRY%cg", 1)
        done, sizes = Counter(), []
        with sync_consumer(cluster, reconsume_max=3) as reader:

            def insert(messages):
                sizes.append(len(messages))
                bodies = [int(message.body) for message in messages]
                if 3 in bodies:
                    raise ValueError("no such column")
                done.update(bodies)
                if len(done) == 9:
                    reader.stop()

            reader.run_batches(insert, count_max=10, wait_s=1000)
        assert done == Counter(n for n in range(10) if n != 3)
        assert set(sizes[1:]) == {1}


@pytest.mark.parametrize("way", ["raises", "nacks"])
def test_ordered_batches_preserve_order_across_failures(way):
    async def main():
        async with FakeCluster() as cluster:
            await fill(cluster, 60, 3)
            done, sizes = [], []

            async def insert(messages):
                assert len({message.queue_id for message in messages}) == 1
                sizes.append(len(messages))
                bodies = [int(message.body) for message in messages]
                if 30 in bodies and messages[0].reconsume_times < 2:
                    if way == "raises":
                        raise ValueError
                    messages[bodies.index(30)].nack()
                    bodies = bodies[: bodies.index(30)]
                done.extend(bodies)
                if len(done) == 60:
                    reader.stop()

            async with consumer(cluster, ordered=True) as reader:
                await reader.run_batches(insert, count_max=50, wait_s=0, concurrency=2)
            for queue in range(3):
                assert [n for n in done if n % 3 == queue] == [*range(queue, 60, 3)]
            assert committed(cluster) == {0: 20, 1: 20, 2: 20}
            assert max(sizes) > 1

    asyncio.run(main())


def test_one_message_of_a_batch_can_be_nacked():
    async def main():
        async with FakeCluster() as cluster:
            await fill(cluster, 6)
            async with consumer(cluster) as reader:

                def insert(messages):
                    messages[4].nack(60)
                    reader.stop()

                async with asyncio.timeout(20):
                    await reader.run_batches(insert, count_max=6, wait_s=20)
            assert len(cluster.group.sent_back) == 1
            assert committed(cluster) == {0: 6}

    asyncio.run(main())


def test_a_pending_batch_is_released_on_cancel_and_on_stop():

    async def main():
        async with FakeCluster() as cluster:
            await fill(cluster, 5)
            called = []
            async with consumer(cluster) as reader:
                deliveries = reader.reader.deliveries

                async def gather():
                    await until(lambda: deliveries._ready)
                    gathering = reader.run_batches(called.append, count_max=99, wait_s=60)
                    task = asyncio.create_task(gathering)
                    await until(lambda: not deliveries._ready)
                    return task

                task = await gather()
                task.cancel()
                await asyncio.wait([task])
                assert (await reader.poll(20)).body == b"0"
                task = await gather()
                reader.stop()
                await task
                assert called == []
            assert committed(cluster) == {0: 1}

    asyncio.run(main())


def test_run_batches_rejects_invalid_arguments():
    async def coroutine(_messages):
        pass

    with running(1) as cluster:
        with sync_consumer(cluster) as reader:
            for limits in ({"count_max": 0}, {"wait_s": -1}, {"concurrency": 0}):
                with pytest.raises(ConfigError):
                    reader.run_batches(print, **limits)
            with pytest.raises(LocalProtocolError):
                reader.run_batches(coroutine)
        with (
            sync_consumer(cluster, ordered=True, manual_ack=True) as reader,
            pytest.raises(ConfigError),
        ):
            reader.run_batches(print)
