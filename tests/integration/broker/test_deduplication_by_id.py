"""Tests of deduplication by message id, for 5.x clients, which send no sequence numbers."""

import asyncio
import time
from collections import Counter

import pytest

from dledger.codes import RequestCode
from dledger.message import encode_properties, iter_stored
from tests.support.brokers import (
    TestClient,
    broker_group,
    ready_leader,
    serving_leader,
    single_broker,
)
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

QUEUES = 4
ONCE = {"dlOnce": "true"}
PARKING = "rmq_sys_wheel_timer"


async def send(client, unique_key, body=b"x", *, topic="t", **properties):
    answer = await client.send(
        topic,
        body,
        queue_id=-1,
        properties={"UNIQ_KEY": unique_key, **properties},
        ext=ONCE,
        sys_flag=4 if "TRAN_MSG" in properties else 0,
    )
    assert answer.code == 0, answer.remark
    return answer


def place(answer):
    return answer.ext["queueOffset"], answer.ext["msgId"]


async def stored(client, topic="t"):
    """Return the sorted ids of all messages in a topic."""
    found = []
    for queue_id in range(QUEUES):
        offset = 0
        while (answer := await client.pull(topic, offset, queue_id=queue_id)).code == 0:
            messages = list(iter_stored(answer.body))
            found += [message.unique_key for message in messages]
            offset += len(messages)
    return sorted(found)


async def replaced(brokers):
    """Crash the leader; return clients for the new leader and a follower."""
    leader = await serving_leader(brokers)
    brokers.pop(leader.config.replica_id)
    await leader.crash()
    successor = await serving_leader(brokers)
    follower = next(b for b in brokers.values() if b is not successor)
    return TestClient(successor.address), TestClient(follower.address)


async def test_an_id_is_stored_once_across_leaders_and_replicas(tmp_path):
    async with broker_group(tmp_path) as brokers:
        leader = await ready_leader(brokers)
        client = TestClient(leader.address)
        await client.create_topic("t", QUEUES)
        await client.create_topic("u", QUEUES)
        long = "L" * 200  # longer than an index key
        first = [await send(client, key) for key in ("A", "B", long)]
        again = [await send(client, key) for key in ("B", "A", long)]
        assert [place(a) for a in first] == [place(again[1]), place(again[0]), place(again[2])]
        assert {a.ext["dlDeduplicated"] for a in first} == {"0"}
        assert {a.ext["dlDeduplicated"] for a in again} == {"1"}
        await send(client, "A", topic="u")  # ids are scoped to a topic
        await client.close()

        client, follower = await replaced(brokers)
        for asked in (client, follower):
            assert place(await send(asked, "A")) == place(first[0])
        await send(follower, "C")
        assert await stored(client) == sorted(["A", "B", "C", long])
        assert await stored(client, "u") == ["A"]
        await client.close()
        await follower.close()


async def test_a_v1_send_from_the_go_client_is_deduplicated(tmp_path):
    fields = {"producerGroup": "p", "topic": "t", "queueId": 0, "bornTimestamp": 1, **ONCE}
    fields["properties"] = encode_properties({"UNIQ_KEY": "A"}).decode()
    async with single_broker(tmp_path) as (_, client):
        await client.create_topic("t", QUEUES)
        first, again = [await client.call(RequestCode.SEND_MESSAGE, fields, b"x") for _ in range(2)]
        assert [answer.ext["dlDeduplicated"] for answer in (first, again)] == ["0", "1"]
        assert place(first) == place(again)
        assert await stored(client) == ["A"]


async def test_concurrent_attempts_through_several_replicas_store_once(tmp_path):
    async with broker_group(tmp_path) as brokers:
        await ready_leader(brokers)
        clients = [TestClient(broker.address) for broker in brokers.values()]
        await clients[0].create_topic("t", QUEUES)
        for number in range(20):
            attempts = [send(client, f"K{number}") for client in (*clients, clients[0])]
            answers = await asyncio.gather(*attempts)
            assert len({place(answer) for answer in answers}) == 1
            marks = Counter(answer.ext["dlDeduplicated"] for answer in answers)
            assert marks == {"0": 1, "1": len(attempts) - 1}

        async def all_once():  # a follower applies slightly later
            return await stored(clients[0]) == sorted(f"K{number}" for number in range(20))

        await until(all_once, "each is there once")
        for client in clients:
            await client.close()


async def test_a_delayed_message_is_deduplicated_before_and_after_delivery(tmp_path):
    async with broker_group(tmp_path) as brokers:
        leader = await ready_leader(brokers)
        await until(lambda: leader.store.topic(PARKING), "delays are possible")
        client = TestClient(leader.address)
        await client.create_topic("t", QUEUES)
        due_ms = time.time_ns() // 1_000_000 + 1500
        first = await send(client, "A", TIMER_DELIVER_MS=str(due_ms))
        again = await send(client, "A", TIMER_DELIVER_MS=str(due_ms))
        assert again.ext["recallHandle"] == first.ext["recallHandle"]
        assert place(again) == place(first)
        await client.close()
        client, follower = await replaced(brokers)
        assert place(await send(follower, "A", TIMER_DELIVER_MS=str(due_ms))) == place(first)

        async def delivered():
            return await stored(client) == ["A"]

        await until(delivered, "the message is delivered")
        late = await send(client, "A", TIMER_DELIVER_MS=str(due_ms))
        assert late.ext["dlDeduplicated"] == "1"
        assert await stored(client) == ["A"]
        await client.close()
        await follower.close()


async def test_a_half_message_is_deduplicated_and_hidden_from_queries(tmp_path):
    async with broker_group(tmp_path) as brokers:
        leader = await ready_leader(brokers)
        client = TestClient(leader.address)
        await client.create_topic("t", QUEUES)
        first, again = await asyncio.gather(
            *(send(client, "A", TRAN_MSG="true", PGROUP="t") for _ in range(2))
        )
        assert place(first) == place(again)
        await client.close()
        client, follower = await replaced(brokers)
        assert place(await send(follower, "A", TRAN_MSG="true", PGROUP="t")) == place(first)
        for topic in ("t", "RMQ_SYS_TRANS_HALF_TOPIC"):
            for key in ("A", "\x01A"):
                query = {"topic": topic, "key": key, "_UNIQUE_KEY_QUERY": "true"}
                assert (await client.call(RequestCode.QUERY_MESSAGE, query)).code != 0
        end = {
            "producerGroup": "t",
            "tranStateTableOffset": first.ext["queueOffset"],
            "commitLogOffset": str(int(first.ext["msgId"][16:], 16)),
            "commitOrRollback": "8",
        }
        assert (await client.call(RequestCode.END_TRANSACTION, end)).code == 0
        assert place(await send(client, "A", TRAN_MSG="true", PGROUP="t")) == place(first)
        assert await stored(client) == ["A"]
        await client.close()
        await follower.close()


async def test_sends_without_dl_once_are_not_deduplicated(tmp_path):
    async with broker_group(tmp_path, count=1) as brokers:
        client = TestClient((await ready_leader(brokers)).address)
        await client.create_topic("t", 1)
        for _ in range(2):
            await client.send("t", b"x", properties={"UNIQ_KEY": "A"})
        answer = await client.pull("t")
        assert [m.unique_key for m in iter_stored(answer.body)] == ["A", "A"]
        await client.close()
