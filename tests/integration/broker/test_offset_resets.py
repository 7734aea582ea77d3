"""Tests of offset resets and cloning, with online and offline consumers and failover."""

import asyncio
import sys

import pytest

from dledger import AsyncAdmin, ConsumeFrom, Message
from dledger.codes import EXT_OFFSET_EPOCH, RequestCode, ResponseCode
from dledger.errors import BrokerResponseError, InvalidParameterError
from dledger.model import MessageQueue
from dledger.remoting.bodies.queue_stats import decode_offset_table
from tests.support.brokers import TestClient, broker_group, make_leader, ready_leader, single_broker
from tests.support.cluster import cluster
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

QUEUES = [MessageQueue("t", "broker-a", number) for number in range(2)]
RESET = RequestCode.INVOKE_BROKER_TO_RESET_OFFSET


async def fill(group, count=20):
    await group.create_topic("t", queues=2)
    async with group.producer() as producer:
        for number in range(count):
            for queue in range(2):
                await producer.send(Message("t", b"%d" % number), queue=queue)


async def test_an_offset_query_returns_the_epoch_of_the_last_reset(tmp_path):
    async with single_broker(tmp_path) as (_, client):
        await client.create_topic("t", queues=1)
        await client.send("t", b"0")
        queue = {"consumerGroup": "g", "topic": "t", "queueId": 0}
        await client.call(RequestCode.UPDATE_CONSUMER_OFFSET, {**queue, "commitOffset": 1})
        before = (await client.call(RequestCode.QUERY_CONSUMER_OFFSET, queue)).ext
        await client.call(RESET, {"group": "g", "topic": "t", "timestamp": 0, "isForce": "true"})
        after = (await client.call(RequestCode.QUERY_CONSUMER_OFFSET, queue)).ext
        assert (before["offset"], after["offset"]) == ("1", "0")
        assert int(after[EXT_OFFSET_EPOCH]) > int(before[EXT_OFFSET_EPOCH])


async def test_a_reset_ignores_stale_commits_until_a_member_follows_it(tmp_path):
    async with single_broker(tmp_path) as (broker, client):
        await client.create_topic("t", queues=1)
        for number in range(10):
            await client.send("t", b"%d" % number)
        place = {"consumerGroup": "g", "topic": "t", "queueId": 0}

        async def committed():
            answer = await client.call(RequestCode.QUERY_CONSUMER_OFFSET, place)
            return int(answer.ext["offset"])

        async def commit(offset):
            code = RequestCode.UPDATE_CONSUMER_OFFSET
            assert (await client.call(code, {**place, "commitOffset": offset})).code == 0

        await commit(10)
        waiting = asyncio.create_task(client.pull("t", 10, wait_ms=20_000))
        long_polls = broker._services.pulls.polls.table
        await until(lambda: len(long_polls) == 1, "the pull is parked")
        fields = {"group": "g", "topic": "t", "timestamp": 0, "isForce": "true"}
        answer = await client.call(RESET, fields)
        assert decode_offset_table(answer.body) == {QUEUES[0]: 0}
        moved = await asyncio.wait_for(waiting, 5)
        assert (moved.code, moved.ext["nextBeginOffset"]) == (21, "0")
        assert moved.remark == "OFFSET_RESET"
        await commit(10)
        assert await committed() == 0, "a commit from before is ignored"
        other = await client.pull("t", 10, group="h")
        assert other.code == ResponseCode.PULL_NOT_FOUND, "another group"
        assert (await client.pull("t", 7)).code == 21, "still"
        assert (await client.pull("t", 0)).code == 0
        await commit(4)
        assert await committed() == 4
        assert (await client.pull("t", 4)).code == 0
        await until(lambda: not broker.store.rows.scan("offset_resets", b""), "followed")

        last = {**fields, "timestamp": -1}
        assert decode_offset_table((await client.call(RESET, last)).body) == {QUEUES[0]: 10}
        await commit(10)
        assert (await client.pull("t", 3)).code == 0, "committing the target follows as well"

        waiting = asyncio.create_task(client.pull("t", 10, wait_ms=20_000))
        await until(lambda: len(long_polls) == 1, "it waits at the end again")
        await client.call(RESET, last)
        moved = await asyncio.wait_for(waiting, 5)
        assert (moved.code, moved.ext["nextBeginOffset"]) == (21, "10"), "it may have a backlog"
        assert (await client.pull("t", 10)).code == ResponseCode.PULL_NOT_FOUND, "followed"
        one = {**fields, "queueId": 0, "offset": 6}
        assert decode_offset_table((await client.call(RESET, one)).body) == {QUEUES[0]: 6}
        for wrong, code in (
            ({"topic": "absent"}, ResponseCode.TOPIC_NOT_EXIST),
            ({"queueId": 5}, ResponseCode.INVALID_PARAMETER),
            ({"queueId": 0, "offset": 11}, ResponseCode.INVALID_PARAMETER),
            ({"offset": 1}, 0),  # applies to a single queue only
            ({"group": "bad group"}, ResponseCode.INVALID_PARAMETER),
        ):
            assert (await client.call(RESET, {**fields, **wrong})).code == code


async def test_a_commit_from_just_before_a_reset_does_not_undo_it(tmp_path):
    """The commit waits in a batch and must not reach the log after the reset."""

    timing = {"offset_gather_ms": 60_000.0}
    async with single_broker(tmp_path, timing=timing) as (broker, client):
        await client.create_topic("t", queues=1)
        for number in range(10):
            await client.send("t", b"%d" % number)
        place = {"consumerGroup": "g", "topic": "t", "queueId": 0}
        commits = broker._services.commits
        commit = client.call(RequestCode.UPDATE_CONSUMER_OFFSET, {**place, "commitOffset": 10})
        before = asyncio.create_task(commit)
        await until(lambda: commits.in_flight("g", "t", 0) == 10, "it waits for others")
        fields = {"group": "g", "topic": "t", "timestamp": 0, "isForce": "true"}
        assert (await client.call(RESET, fields)).code == 0
        assert (await before).code == 0
        assert (await client.pull("t", 0)).code == 0, "a member follows, and dies"
        await until(lambda: not broker.store.rows.scan("offset_resets", b""), "followed")
        commits.flush()
        answer = await client.call(RequestCode.QUERY_CONSUMER_OFFSET, place)
        assert answer.ext["offset"] == "0"


async def test_a_batched_commit_does_not_undo_a_reset_after_leader_transfer(tmp_path):
    """The reset is forwarded immediately, so the commit must not remain in its batch."""

    async with broker_group(tmp_path) as brokers:
        leader = await ready_leader(brokers)
        client = TestClient(leader.address)
        await client.create_topic("t", queues=1)
        for number in range(10):
            await client.send("t", b"%d" % number)
        place = {"consumerGroup": "g", "topic": "t", "queueId": 0}
        await client.call(RequestCode.UPDATE_CONSUMER_OFFSET, {**place, "commitOffset": 5})
        commits = leader._services.commits
        commits._linger_s = 1000.0
        commit = client.call(RequestCode.UPDATE_CONSUMER_OFFSET, {**place, "commitOffset": 10})
        before = asyncio.create_task(commit)
        await until(lambda: commits.in_flight("g", "t", 0) == 10, "it waits for others")
        await make_leader(brokers, next(name for name in brokers if brokers[name] is not leader))
        fields = {"group": "g", "topic": "t", "timestamp": 0, "isForce": "true"}
        assert (await client.call(RESET, fields)).code == 0
        assert commits.in_flight("g", "t", 0) is None
        assert (await before).code == 0
        answer = await client.call(RequestCode.QUERY_CONSUMER_OFFSET, place)
        assert answer.ext["offset"] == "0"
        await client.close()


async def test_a_commit_in_a_pull_never_lowers_the_offset(tmp_path):
    """A pull can arrive after a later commit. Only an explicit commit moves back."""

    async with single_broker(tmp_path) as (broker, client):
        await client.create_topic("t", queues=1)
        for number in range(10):
            await client.send("t", b"%d" % number)
        place = {"consumerGroup": "g", "topic": "t", "queueId": 0}

        async def offset_after(*, committed=None, pulled):
            if committed is not None:
                fields = {**place, "commitOffset": committed}
                await client.call(RequestCode.UPDATE_CONSUMER_OFFSET, fields)
            await client.pull("t", 9, sys_flag=5, commit_offset=pulled)
            broker._services.commits.flush()
            await until(lambda: broker._services.commits.in_flight("g", "t", 0) is None, "applied")
            return broker.store.consumer_offset("g", "t", 0)

        assert await offset_after(committed=0, pulled=3) == 3
        assert await offset_after(pulled=6) == 6
        assert await offset_after(pulled=4) == 6
        assert await offset_after(committed=2, pulled=1) == 2
        assert await offset_after(pulled=5) == 5


async def test_a_reset_to_latest_discards_prefetched_messages(tmp_path):
    async with cluster(tmp_path, count=1) as group:
        await fill(group, 30)
        admin = AsyncAdmin(nameserver=group.nameserver, config=group.admin_config)
        async with admin, group.consumer() as consumer:
            handled = []
            moved = asyncio.Event()

            async def handle(message):
                handled.append(message.body)
                if len(handled) == 3:
                    await admin.reset_offsets("cg", "t", ConsumeFrom.LATEST)
                    moved.set()
                elif moved.is_set() and message.body != b"new":
                    await asyncio.sleep(0.05)  # too slow to finish the backlog

            task = asyncio.create_task(consumer.run(handle))
            await moved.wait()
            async with group.producer() as producer:
                for queue in range(2):
                    await producer.send(Message("t", b"new"), queue=queue)
            await until(lambda: handled.count(b"new") == 2, "goes on behind the end")
            consumer.stop()
            await task
            assert len(handled) < 30, "of 60 that it had read"
            await consumer.commit()
            assert [await admin.committed("cg", queue) for queue in QUEUES] == [31, 31]


async def test_online_members_follow_resets_before_and_after_failover(tmp_path):
    async with cluster(tmp_path) as group:
        await fill(group)
        admin = AsyncAdmin(nameserver=group.nameserver, config=group.admin_config)
        await admin.start()
        consumer = group.consumer()
        got = []

        async def handle(message):
            got.append((message.queue_id, int(message.body)))

        await consumer.start()
        task = asyncio.create_task(consumer.run(handle))
        everything = {(queue, number) for queue in range(2) for number in range(20)}
        await until(lambda: set(got) == everything, "all is consumed")
        await consumer.commit()
        got.clear()
        moved = await admin.reset_offsets("cg", "t", ConsumeFrom.EARLIEST)
        assert moved == dict.fromkeys(QUEUES, 0)
        await until(lambda: set(got) == everything, "all comes again")
        await group.kill_leader()
        got.clear()
        await admin.move_offset("cg", QUEUES[1], 15)
        wanted = {(1, number) for number in range(15, 20)}
        await until(lambda: set(got) >= wanted, "one queue comes again, from there", 20)
        assert set(got) == wanted
        await until(
            lambda: all(
                not b.store.rows.scan("offset_resets", b"") for b in group.brokers.values()
            ),
            "nothing stays pending",
        )
        await consumer.commit()
        for queue in QUEUES:
            assert await admin.committed("cg", queue) == 20
        consumer.stop()
        await task
        await consumer.close()
        await admin.close()


async def test_a_consumer_follows_a_reset_pushed_by_the_broker(tmp_path):
    """RocketMQ brokers without server-side resets push the offsets to the client."""

    async with cluster(tmp_path, count=1) as group:
        await fill(group)
        got = []

        async def handle(message):
            got.append((message.queue_id, int(message.body)))

        consumer = group.consumer()
        await consumer.start()
        task = asyncio.create_task(consumer.run(handle))
        await until(lambda: len(got) == 40, "all is consumed")
        got.clear()
        leader = await group.leader()
        body = (
            b'{"offsetTable":{{"brokerName":"broker-a","queueId":1,"topic":"t"}:17,'
            b'{"brokerName":"other","queueId":1,"topic":"t"}:3}}'
        )
        fields = {"topic": "t", "timestamp": "0", "isForce": "true"}
        for name in ("someone", "cg"):
            for connection in leader._server.connections:
                code = RequestCode.RESET_CONSUMER_CLIENT_OFFSET
                connection.send_oneway(code, {**fields, "group": name}, body)
        await until(lambda: len(got) >= 3, "the tail comes again")
        assert got == [(1, 17), (1, 18), (1, 19)]
        consumer.stop()
        await task
        await consumer.close()


@pytest.mark.steady_time
async def test_offsets_of_offline_groups_are_reset_and_cloned(tmp_path):
    async with cluster(tmp_path, count=1) as group:
        await fill(group)
        admin = AsyncAdmin(nameserver=group.nameserver, config=group.admin_config)
        async with admin:
            leader = await group.leader()
            topic = leader.store.topic("t")
            unit = leader.store.read_units(topic.topic_id, 0, 12, 1)[0]
            client = TestClient(leader.address)
            seen = await client.pull("t", 12)
            from dledger.message import iter_stored

            message = next(iter_stored(seen.body))
            assert message.physical_offset == unit.physical_offset
            moved = await admin.reset_offsets(
                "cg", "t", message.store_timestamp_ms, queue=QUEUES[0]
            )
            assert list(moved) == [QUEUES[0]]
            assert moved[QUEUES[0]] <= 12
            await admin.move_offset("cg", QUEUES[0], 18)
            await admin.move_offset("cg", QUEUES[1], 20)
            await admin.clone_offsets("cg", "copy")
            assert [await admin.committed("copy", queue) for queue in QUEUES] == [18, 20]
            async with group.consumer("copy") as consumer:
                bodies = [(await consumer.poll(10)).body for _ in range(2)]
                assert bodies == [b"18", b"19"]
                assert await consumer.poll(0.5) is None
            with pytest.raises(BrokerResponseError):
                await admin.move_offset("cg", QUEUES[0], 99)
            with pytest.raises(InvalidParameterError):
                await admin.reset_offsets("cg", "t", ConsumeFrom.TIMESTAMP)
            await client.close()
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            "-P",
            "-m",
            "cli",
            "consumer",
            "reset",
            "--group",
            "cg",
            "--topic",
            "t",
            "--to",
            "earliest",
            "--queue",
            "1",
            "--json",
            "--nameserver",
            group.nameserver,
            stdout=asyncio.subprocess.PIPE,
            cwd=str(__import__("pathlib").Path(__file__).resolve().parents[3]),
        )
        output, _ = await process.communicate()
        assert process.returncode == 0
        assert b'"consumer_offset": 0' in output or b'"consumer_offset":0' in output


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("queue_messages_max", [5, 1000], ids=["full", "not full"])
async def test_resume_discards_messages_skipped_by_a_reset(tmp_path, ordered, queue_messages_max):
    async with cluster(tmp_path, count=1) as group:
        await fill(group)
        admin = AsyncAdmin(nameserver=group.nameserver, config=group.admin_config)
        consumer = group.consumer(ordered=ordered, queue_messages_max=queue_messages_max)
        consumer.pause()
        async with admin, consumer, group.producer() as producer:
            await until(lambda: prefetched(consumer) == 40, "the backlog is prefetched")
            await admin.reset_offsets("cg", "t", "latest")
            consumer.resume()
            sending = producer.send(Message("t", b"new"))
            assert (await consumer.poll(20)).body == b"new"
            await sending


async def test_a_consumer_with_a_full_buffer_follows_a_reset(tmp_path):
    async with cluster(tmp_path, count=1) as group:
        await fill(group)
        admin = AsyncAdmin(nameserver=group.nameserver, config=group.admin_config)
        async with admin, group.consumer(queue_messages_max=5) as consumer:
            await until(lambda: prefetched(consumer) == 40, "the backlog is prefetched")
            await admin.reset_offsets("cg", "t", "latest")
            await until(lambda: prefetched(consumer) == 0, "the backlog is discarded")
            async with group.producer() as producer:
                await producer.send(Message("t", b"new"))
            assert (await consumer.poll(20)).body == b"new"


async def test_resume_delivers_prefetched_messages_while_the_broker_is_down(tmp_path):
    async with cluster(tmp_path, count=1) as group:
        await fill(group)
        consumer = group.consumer(queue_messages_max=5)
        consumer.pause()
        async with consumer:
            await until(lambda: prefetched(consumer) == 40, "the backlog is prefetched")
            await group.brokers.popitem()[1].stop()
            consumer.resume()
            assert (await consumer.poll(20)).body == b"0"


def prefetched(consumer):
    return sum(window.unfinished_count for window in consumer.reader._queues.windows.values())
