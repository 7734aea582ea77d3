"""Tests for manual acknowledgement and pausing in the push consumer.

See also the model-based consumer tests in tests/property/client.
"""

import asyncio
import copy
import logging
import queue
import threading

import pytest

from dledger.errors import InvalidParameterError, LocalProtocolError
from tests.support.consuming import committed, consumer, fill, running, sync_consumer
from tests.support.fake_cluster import FakeCluster
from tests.support.waiting import until


def test_out_of_order_acks_commit_only_the_contiguous_prefix():
    async def main():
        async with FakeCluster() as cluster:
            await fill(cluster, 6)
            held = []
            async with consumer(cluster, manual_ack=True, commit_interval_s=0.01) as reader:

                async def handle(message):
                    held.append(message)

                running = asyncio.create_task(reader.run(handle))
                await until(lambda: len(held) == 6)
                assert [reader.ack(message) for message in held[:0:-1]] == [True] * 5
                await reader.commit()
                assert committed(cluster) == {0: 0}
                assert reader.ack(copy.copy(held[0]))  # a copy, as from another process
                assert not reader.ack(held[0])
                await reader.commit()
                assert committed(cluster) == {0: 6}
                reader.stop()
                await running

    asyncio.run(main())


def test_closing_waits_for_other_threads_to_acknowledge():
    with running(20) as cluster:
        work = queue.SimpleQueue()

        def process():
            while (message := work.get()) is not None:
                reader.ack(message)

        with sync_consumer(cluster, manual_ack=True) as reader:
            for message in reader:
                work.put(message)
                if message.body == b"19":
                    break
            worker = threading.Thread(target=process)
            worker.start()
        assert committed(cluster) == {0: 20}
        work.put(None)
        worker.join()


def test_unacked_messages_are_redelivered_to_the_next_member(caplog):
    async def main():
        async with FakeCluster() as cluster:
            await fill(cluster, 4)
            async with consumer(cluster, manual_ack=True, drain_timeout_s=0.05) as reader:
                messages = [await reader.poll(20) for _ in range(3)]
                assert reader.ack(messages[0]) and reader.ack(messages[2])
            assert committed(cluster) == {0: 1}
            assert not reader.ack(messages[1])  # the consumer is closed
            async with consumer(cluster) as reader:
                assert [int((await reader.poll(20)).body) for _ in range(3)] == [1, 2, 3]

    with caplog.at_level(logging.WARNING):
        asyncio.run(main())
    assert (
        "messages that were not acknowledged will be delivered again: group=cg count=1"
        in caplog.text
    )


def test_a_message_can_be_nacked_outside_a_handler():
    async def main():
        async with FakeCluster() as cluster:
            await fill(cluster, 2)
            async with consumer(cluster, manual_ack=True, commit_interval_s=0.01) as reader:
                first, second = await reader.poll(20), await reader.poll(20)
                with pytest.raises(InvalidParameterError):
                    reader.nack(first, -1)
                assert reader.nack(first, 60, reason="not ready")
                assert not reader.nack(first)
                assert reader.nack(second, dead_letter=True)
                await until(lambda: committed(cluster) == {0: 2})
            delays = [header.delay_level for header in cluster.group.sent_back]
            assert sorted(delays) == [-1, 5]

    asyncio.run(main())


def test_ack_and_nack_require_manual_ack():
    with running(1) as cluster, sync_consumer(cluster) as reader:
        message = reader.poll(20)
        for call in (reader.ack, reader.nack):
            with pytest.raises(LocalProtocolError, match="manual_ack"):
                call(message)


@pytest.mark.parametrize("ordered", [False, True])
def test_a_paused_consumer_delivers_nothing_and_can_be_closed(ordered):
    async def main():
        async with FakeCluster() as cluster:
            await fill(cluster, 5)
            async with consumer(cluster, ordered=ordered) as reader:
                seen = []

                async def handle(message):
                    seen.append(int(message.body))
                    if message.body == b"2":
                        reader.pause()

                running = asyncio.create_task(reader.run(handle))
                await until(lambda: reader.is_paused)
                assert await reader.poll(0.1) is None
                assert seen == [0, 1, 2]
                reader.resume()
                await until(lambda: len(seen) == 5)
                reader.pause()
            await running
            assert committed(cluster) == {0: 5}

    asyncio.run(main())


def test_poll_blocks_while_paused_until_resume_or_close():
    with running(3) as cluster, sync_consumer(cluster) as reader:
        assert reader.poll(20).body == b"0"
        reader.pause()
        threading.Timer(0.1, reader.resume).start()
        assert [reader.poll(20).body for _ in range(2)] == [b"1", b"2"]
        reader.pause()
        threading.Timer(0.1, reader.close).start()
        assert reader.poll(20) is None
