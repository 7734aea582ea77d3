"""Tests of queue locks and ordered consumption through rebalances and failover."""

import asyncio
from collections import Counter, defaultdict

import pytest

from dledger import Message
from dledger.client.consumer import ordering
from dledger.codes import RequestCode
from dledger.errors import RequestTimeoutError
from dledger.model import MessageQueue
from dledger.remoting.bodies.clients import LockBatchBody, decode_locked_queues, encode_lock_batch
from tests.support.brokers import TestClient, single_broker
from tests.support.cluster import cluster
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

FAST = {"lock_renew_s": 0.3, "lock_valid_s": 30.0}


async def locked(client, client_id, *queue_ids, code=RequestCode.LOCK_BATCH_MQ):
    queues = [MessageQueue("t", "broker-a", number) for number in queue_ids]
    body = LockBatchBody(consumer_group="g", client_id=client_id, queues=queues)
    answer = await client.call(code, None, encode_lock_batch(body))
    assert answer.code == 0, answer.remark
    if code == RequestCode.LOCK_BATCH_MQ:
        return [queue.queue_id for queue in decode_locked_queues(answer.body)]
    return []


def test_queue_locks_survive_failover(tmp_path):
    async def run():
        async with cluster(tmp_path) as group:
            await group.create_topic("t", queues=2)
            client = TestClient((await group.leader()).address)
            assert await locked(client, "a", 0, 1, 2) == [0, 1]
            assert await locked(client, "b", 0, 1) == []
            await client.close()
            await group.kill_leader()
            follower = next(b for b in group.brokers.values() if not b.raft.is_serving)
            client = TestClient(follower.address)  # forwards to the leader
            assert await locked(client, "b", 0, 1) == []
            assert await locked(client, "a", 0) == [0]
            await locked(client, "a", 0, code=RequestCode.UNLOCK_BATCH_MQ)
            assert await locked(client, "b", 0, 1) == [0]
            bad = await client.call(RequestCode.LOCK_BATCH_MQ, None, b'{"consumerGroup":"g"}')
            assert bad.code != 0
            await client.close()
            await group.same_state()

    asyncio.run(run())


def test_a_send_back_from_an_ordered_java_consumer_is_dead_lettered(tmp_path):
    """Ordered Java consumers send a message back only after their last attempt."""

    async def run():
        async with single_broker(tmp_path, ready_topic="SCHEDULE_TOPIC_XXXX") as (broker, client):
            await client.create_topic("t", queues=1)
            await client.heartbeat("a", "g", {"t": "*"})
            await until(lambda: broker.store.topic("%RETRY%g"), "the retry topic")
            last = {"reconsume_times": 1, "max_reconsume_times": 1, "properties": {"DELAY": "4"}}
            assert await locked(client, "a", 0) == [0]
            assert (await client.send("%RETRY%g", b"in order", **last)).code == 0
            letters = broker.store.topic("%DLQ%g")
            assert broker.store.queue_bounds(letters.topic_id, 0) == (0, 1)
            await locked(client, "a", 0, code=RequestCode.UNLOCK_BATCH_MQ)
            assert (await client.send("%RETRY%g", b"by another consumer", **last)).code == 0
            assert broker.store.queue_bounds(letters.topic_id, 0) == (0, 1)

    asyncio.run(run())


class Record:
    """A record of consumed messages and of handlers that overlap on one queue."""

    def __init__(self):
        self.seen = defaultdict(list)
        self.offsets = defaultdict(list)
        self.busy = Counter()
        self.overlaps = []

    def handler(self, name, pause_s=0.002, fail=lambda number: False):
        async def handle(message):
            queue, number = message.queue_id, int(message.body)
            self.busy[queue] += 1
            if self.busy[queue] > 1:
                self.overlaps.append((name, queue, number))
            try:
                await asyncio.sleep(pause_s)
                if fail(number):
                    raise RuntimeError("not yet")
                self.seen[queue].append(number)
                self.offsets[queue].append(message.queue_offset)
            finally:
                self.busy[queue] -= 1

        return handle

    @property
    def count(self):
        return sum(len(numbers) for numbers in self.seen.values())


def test_order_is_strict_under_rebalance_and_failover(tmp_path):
    async def run():
        async with cluster(tmp_path) as group, group.producer() as producer:
            await group.create_topic("t", queues=4)
            record = Record()
            per_queue = 150

            async def produce():
                for number in range(per_queue):
                    await asyncio.gather(
                        *(
                            producer.send(Message("t", b"%d" % number), queue=queue)
                            for queue in range(4)
                        )
                    )

            def member():
                return group.consumer(group="g", ordered=True, drain_timeout_s=3.0, **FAST)

            first = member()
            await first.start()
            tasks = [asyncio.create_task(first.run(record.handler("first"), concurrency=4))]
            producing = asyncio.create_task(produce())
            await until(lambda: record.count > 60, "the first member consumes", 20)
            second = member()
            await second.start()
            tasks.append(asyncio.create_task(second.run(record.handler("second"), concurrency=4)))
            await until(lambda: len(second.assignment) == 2, "the second has its share", 20)
            assert not set(first.assignment) & set(second.assignment)
            await group.kill_leader()
            await until(lambda: record.count > 350, "it goes on under a new leader", 30)
            await first.close()
            await producing

            def complete():
                return all(set(record.seen[queue]) == set(range(per_queue)) for queue in range(4))

            await until(complete, "everything is consumed", 40)
            await second.close()
            await asyncio.gather(*tasks)
            assert record.overlaps == []
            # A member commits before it unlocks, so no offset is delivered twice. A send that was
            # duplicated during the failover has two offsets.
            for queue in range(4):
                found = record.offsets[queue]
                assert found == list(range(len(found))), found

    asyncio.run(run())


def test_a_failing_message_blocks_only_its_own_queue(tmp_path):
    async def run():
        async with cluster(tmp_path, count=1) as group, group.producer() as producer:
            await group.create_topic("t", queues=2)
            for number in range(10):
                for queue in range(2):
                    await producer.send(Message("t", b"%d" % number), queue=queue)
            record = Record()
            failures = Counter()

            def fail(number):
                failures[number] += 1
                return number == 3 and failures[number] <= 6

            consumer = group.consumer(group="g", ordered=True, **FAST)
            await consumer.start()
            task = asyncio.create_task(
                consumer.run(record.handler("only", fail=fail), concurrency=3)
            )
            await until(lambda: record.count == 20, "all are consumed")
            assert record.overlaps == []
            assert [record.seen[queue] for queue in range(2)] == [list(range(10))] * 2
            await consumer.close()
            await task

    asyncio.run(run())


def test_a_consumer_that_loses_its_lock_stops_consuming(tmp_path):
    async def run():
        async with cluster(tmp_path, count=1) as group, group.producer() as producer:
            await group.create_topic("t", queues=1)
            leader = await group.leader()
            client = TestClient(leader.address)
            assert await locked(client, "stranger", 0) == [0]
            consumer = group.consumer(group="g", ordered=True, **FAST)
            await consumer.start()
            await producer.send(Message("t", b"0"))
            assert await consumer.poll(1.5) is None, "another holds the lock"
            assert consumer.assignment == []
            await locked(client, "stranger", 0, code=RequestCode.UNLOCK_BATCH_MQ)
            message = await consumer.poll(10)
            assert message.body == b"0"
            own = consumer._session.client_id
            while await locked(client, "stranger", 0) != [0]:  # the consumer may renew its lock
                await locked(client, own, 0, code=RequestCode.UNLOCK_BATCH_MQ)
            await until(lambda: consumer.assignment == [], "it notices at its next renewal")
            await producer.send(Message("t", b"1"))
            assert await consumer.poll(0.5) is None
            await locked(client, "stranger", 0, code=RequestCode.UNLOCK_BATCH_MQ)
            # The member could not commit without the lock, so the first message is redelivered.
            bodies = [(await consumer.poll(10)).body for _ in range(2)]
            assert bodies == [b"0", b"1"]
            await consumer.close()
            assert await locked(client, "stranger", 0) == [0], "closing gives the lock back"
            await client.close()

    asyncio.run(run())


@pytest.mark.parametrize("lost", [1, 1000], ids=["repeated", "never answered"])
def test_a_late_unlock_does_not_release_a_reacquired_lock(tmp_path, monkeypatch, lost):
    queues = [MessageQueue("t", "broker-a", number) for number in (0, 1)]
    late = []

    async def run():
        async with cluster(tmp_path, count=1) as group, group.producer() as producer:
            await group.create_topic("t", queues=2)
            client, session = TestClient((await group.leader()).address), producer.session
            await session.route("t")
            locks = ordering.QueueLocks(session, "g", valid_s=30, now_s=lambda: 1.0)
            assert await locks.lock(queues) == set(queues)
            ask = session.request_leader

            async def time_out_request(name, address, code, ext, body, **more):
                if len(late) >= lost:
                    return await ask(name, address, code, ext, body, **more)
                late.append(body)
                raise RequestTimeoutError("still on its way")

            with monkeypatch.context() as patch:
                patch.setattr(session, "request_leader", time_out_request)
                patch.setattr(ordering, "_UNLOCK_S", 0.5)
                await locks.unlock(queues[:1])
            assert await locks.lock(queues) == set(queues)
            assert (await client.call(RequestCode.UNLOCK_BATCH_MQ, None, late[0])).code == 0
            assert await locked(client, "stranger", 0, 1) == []
            assert await locks.lock(queues) == set(queues), "both are renewed"
            await locks.unlock(queues)
            assert await locked(client, "stranger", 0, 1) == [0, 1]
            await client.close()

    asyncio.run(run())
