"""Tests of the broker's delayed messages and redelivery, including leader failover."""

import asyncio
from collections import Counter

import pytest

from dledger.codes import (
    EXT_DEDUPLICATED,
    EXT_PRODUCER_ID,
    EXT_SEQUENCE,
    RequestCode,
    ResponseCode,
)
from dledger.message import iter_stored
from dledger.remoting.headers import ConsumerSendBackHeader, RecallMessageHeader
from tests.support.brokers import (
    InspectableBroker,
    TestClient,
    broker_group,
    config_for,
    replica_entries,
    serving_leader,
    single_broker,
)
from tests.support.clocks import FreezableClock
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

PARKING = "rmq_sys_wheel_timer"


def messages(answer):
    return list(iter_stored(answer.body)) if answer.code == 0 else []


async def pulled(client, topic, **fields):
    """Return all messages of queue 0."""
    found = []
    while got := messages(await client.pull(topic, len(found), **fields)):
        found += got
    return found


async def wait_for(client, topic, count):
    async def there():
        found = await pulled(client, topic)
        return found if len(found) >= count else None

    return await until(there, f"{count} messages in {topic}")


async def send_back(client, group, message, **fields):
    header = ConsumerSendBackHeader(
        physical_offset=message.physical_offset, group=group, delay_level=0
    )
    for name, value in fields.items():
        setattr(header, name, value)
    return await client.call(RequestCode.CONSUMER_SEND_MESSAGE_BACK, header)


async def recall(client, topic, handle):
    header = RecallMessageHeader(topic=topic, recall_handle=handle)
    return await client.call(RequestCode.RECALL_MESSAGE, header)


async def crash(brokers, broker):
    brokers.pop(broker.config.replica_id)
    await broker.crash()


async def test_a_delayed_message_is_delivered_when_due_and_not_before(tmp_path):
    clock = FreezableClock()
    async with single_broker(tmp_path, ready_topic=PARKING, clock=clock) as (_, client):
        await client.create_topic("t")
        await client.heartbeat("c", "g", {"t": "*"})
        clock.hold()
        due_ms = clock.wall_ms() + 2000
        properties = {"TIMER_DELIVER_MS": str(due_ms), "TAGS": "a", "UNIQ_KEY": "U"}
        answer = await client.send("t", b"later", properties=properties)
        assert (answer.code, answer.ext["queueId"]) == (0, "0")
        assert answer.ext["recallHandle"]
        await client.send("t", b"now", properties={"TIMER_DELIVER_MS": "5"})
        assert [m.body for m in await wait_for(client, "t", 1)] == [b"now"]
        clock.advance(1.9)
        assert (await client.pull("t", 1, expression="a")).code == ResponseCode.PULL_NOT_FOUND
        waiting = asyncio.ensure_future(client.pull("t", 1, wait_ms=15_000, expression="a"))
        clock.advance(0.1)
        (message,) = iter_stored((await waiting).body)
        assert message.body == b"later"
        assert message.store_timestamp_ms == due_ms
        assert message.properties["REAL_TOPIC"] == "t"
        assert message.properties["TIMER_DELIVER_MS"] == str(due_ms)
        # After delivery, a query by key finds the message exactly once.
        ext = {"topic": "t", "key": "U", "_UNIQUE_KEY_QUERY": "true"}
        found = await client.call(RequestCode.QUERY_MESSAGE, ext)
        assert [m.queue_offset for m in iter_stored(found.body)] == [1]


async def test_delay_levels_use_the_schedule_topic_and_keep_order(tmp_path):
    changes, clock = {"timers": {"delay_levels": "2s 5s"}}, FreezableClock()
    async with single_broker(tmp_path, PARKING, clock=clock, **changes) as (broker, client):
        clock.hold()
        sent = clock.wall_ms()
        for number in range(20):
            delay = {"DELAY": "1" if number % 2 else "9"}
            assert (await client.send("t", b"%d" % number, properties=delay)).code == 0
        schedule = broker.store.topic("SCHEDULE_TOPIC_XXXX")
        assert [broker.store.queue_bounds(schedule.topic_id, q) for q in (0, 1)] == [(0, 10)] * 2
        clock.advance(2.1)
        await wait_for(client, "t", 10)
        clock.advance(3)
        found = await wait_for(client, "t", 20)
        assert [int(m.body) for m in found] == [*range(1, 20, 2), *range(0, 20, 2)]
        for number, message in enumerate(found):
            assert message.store_timestamp_ms == sent + (2100 if number < 10 else 5100)
        assert broker.store.timers.count() == 0


async def test_a_recalled_message_is_never_delivered(tmp_path):
    clock = FreezableClock()
    async with single_broker(tmp_path, ready_topic=PARKING, clock=clock) as (broker, client):
        clock.hold()
        handles = []
        for number in range(3):
            answer = await client.send("t", b"%d" % number, properties={"TIMER_DELAY_MS": "2500"})
            handles.append((answer.ext["recallHandle"], answer.ext["transactionId"]))
        done = await recall(client, "t", handles[1][0])
        assert (done.code, done.ext["msgId"]) == (0, handles[1][1])
        again = await recall(client, "t", handles[1][0])
        assert (again.code, again.ext["dlOutcome"]) == (ResponseCode.QUERY_NOT_FOUND, "refused")
        assert (await recall(client, "t", "nonsense")).code == ResponseCode.INVALID_PARAMETER
        assert (await recall(client, "other", handles[0][0])).code != 0
        clock.advance(2.6)
        found = await wait_for(client, "t", 2)
        await until(lambda: broker.store.timers.count() == 0, "nothing waits")
        assert [m.body for m in await pulled(client, "t")] == [b"0", b"2"]
        assert len(found) == 2
        assert (await recall(client, "t", handles[0][0])).code == ResponseCode.QUERY_NOT_FOUND


async def test_delay_limits_are_enforced_and_named_in_the_error(tmp_path):
    changes = {"timers": {"pending_max": 1, "delay_max_s": 60, "recall_enable": False}}
    async with single_broker(tmp_path, ready_topic=PARKING, **changes) as (_, client):
        long = await client.send("t", b"x", properties={"TIMER_DELAY_SEC": "61"})
        assert (long.code, "delay_max_s" in long.remark) == (ResponseCode.MESSAGE_ILLEGAL, True)
        one = await client.send("t", b"x", properties={"TIMER_DELAY_SEC": "60"})
        assert one.code == 0
        more = await client.send("t", b"x", properties={"TIMER_DELAY_SEC": "60"})
        assert (more.code, "pending_max" in more.remark) == (ResponseCode.SYSTEM_BUSY, True)
        assert more.ext["dlRefusal"] == "timers-full"
        assert (await recall(client, "t", one.ext["recallHandle"])).code == 16


async def test_timers_survive_a_restart(tmp_path):
    (entry,) = replica_entries(1)
    config = config_for(tmp_path, entry["id"], [entry])
    for round_number in range(2):
        broker = InspectableBroker(config)
        await broker.start()
        client = TestClient(entry["address"])
        await until(lambda broker=broker: broker.raft.is_serving, "the broker serves")
        await until(lambda broker=broker: broker.store.topic(PARKING), "topics")
        if round_number == 0:
            for delay in ("300", str(40 * 86_400_000)):
                answer = await client.send("t", b"x", properties={"TIMER_DELAY_MS": delay})
                assert answer.code == 0
        else:
            (message,) = await wait_for(client, "t", 1)
            assert message.body == b"x"
            assert broker.store.timers.count() == 1
        await client.close()
        await broker.stop()


async def test_a_message_for_a_deleted_topic_is_dropped(tmp_path):
    async with single_broker(tmp_path, ready_topic=PARKING) as (broker, client):
        assert (await client.send("t", b"x", properties={"TIMER_DELAY_MS": "300"})).code == 0
        answer = await client.call(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "t"})
        assert answer.code == 0
        await until(lambda: broker.store.timers.count() == 0, "the timer is gone")
        assert (await client.send("u", b"x", properties={"TIMER_DELAY_MS": "1"})).code == 0
        await wait_for(client, "u", 1)


async def test_a_message_is_redelivered_and_then_dead_lettered(tmp_path):
    async with single_broker(tmp_path, ready_topic=PARKING) as (broker, client):
        await client.heartbeat("c", "g", {"t": "*"})
        await until(lambda: broker.store.topic("%RETRY%g"), "the retry topic")
        await client.send("t", b"x", properties={"UNIQ_KEY": "U", "a": "b"})
        (message,) = await pulled(client, "t")
        first_id = message.offset_message_id
        for times in range(1, 4):
            answer = await send_back(
                client,
                "g",
                message,
                delay_ms=20 * times,
                reason=f"no {times}",
                max_reconsume_times=3,
            )
            assert answer.code == 0, answer.remark
            message = (await wait_for(client, "%RETRY%g", times))[times - 1]
            assert (message.reconsume_times, message.body) == (times, b"x")
            assert message.properties["RETRY_TOPIC"] == "t"
            assert message.properties["ORIGIN_MESSAGE_ID"] == first_id
        assert (await send_back(client, "g", message, max_reconsume_times=3)).code == 0
        (dead,) = await wait_for(client, "%DLQ%g", 1)
        assert (dead.body, dead.reconsume_times) == (b"x", 4)
        assert dead.properties["DLQ_ORIGIN_TOPIC"] == "t"
        assert dead.properties["DLQ_ORIGIN_MESSAGE_ID"] == first_id
        assert dead.properties["DL_RETRY_REASON"] == "no 3"
        assert dead.properties["DL_RETRY_HISTORY"].count(",") == 3
        assert (dead.unique_key, dead.properties["a"]) == ("U", "b")
        assert "DELAY" not in dead.properties


async def test_send_back_accepts_nearly_full_properties_and_huge_delays(tmp_path):
    async with single_broker(tmp_path, ready_topic=PARKING) as (broker, client):
        await client.heartbeat("c", "g", {"t": "*"})
        await until(lambda: broker.store.topic("%RETRY%g"), "the retry topic")
        sent = await client.send("t", b"x", properties={"manifest": "x" * 32_600})
        assert sent.code == 0, sent.remark
        (message,) = await pulled(client, "t")
        answer = await send_back(client, "g", message, reason="no " * 99, delay_ms=1)
        assert answer.code == 0, answer.remark
        (again,) = await wait_for(client, "%RETRY%g", 1)
        assert again.properties["RETRY_TOPIC"] == "t"
        answer = await send_back(client, "g", again, max_reconsume_times=1)
        assert answer.code == 0, answer.remark
        (dead,) = await wait_for(client, "%DLQ%g", 1)
        assert dead.properties["manifest"] == "x" * 32_600
        assert dead.properties["DLQ_ORIGIN_TOPIC"] == "t"
        answer = await send_back(client, "g", message, delay_ms=10**12)
        assert answer.code == 0, "longer than any delay"


async def test_a_dead_letter_that_forgoes_its_retries_is_logged(tmp_path, caplog):
    async with single_broker(tmp_path, ready_topic=PARKING) as (broker, client):
        await client.heartbeat("c", "g", {"t": "*"})
        await until(lambda: broker.store.topic("%RETRY%g"), "the retry topic")
        sent = await client.send("t", b"x", properties={"manifest": "x" * 32_650})
        assert sent.code == 0, sent.remark
        (message,) = await pulled(client, "t")
        assert (await send_back(client, "g", message)).code == 0
        await wait_for(client, "%DLQ%g", 1)
        assert "becomes a dead letter without a retry" in caplog.text


async def test_send_back_rejects_unknown_groups_and_invalid_offsets(tmp_path):
    async with single_broker(tmp_path, ready_topic=PARKING) as (broker, client):
        await client.send("t", b"x")
        (message,) = await pulled(client, "t")
        nobody = await send_back(client, "nobody", message)
        assert nobody.code == ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST
        await client.heartbeat("c", "g", {"t": "*"})
        await until(lambda: broker.store.group("g"), "the group")
        for offset in (-1, message.physical_offset + 1, 2**60):
            message.physical_offset, before = offset, message.physical_offset
            lost = await send_back(client, "g", message)
            assert (lost.code, lost.ext["dlOutcome"]) == (1, "refused")
            assert lost.ext["dlRefusal"] == "message-gone"
            message.physical_offset = before


async def test_a_send_beyond_the_redelivery_limit_is_dead_lettered(tmp_path):
    async with single_broker(tmp_path, ready_topic=PARKING) as (broker, client):
        await client.heartbeat("c", "g", {"t": "*"})
        await until(lambda: broker.store.topic("%RETRY%g"), "the retry topic")
        for times, body in ((2, b"again"), (3, b"dead")):
            answer = await client.send(
                "%RETRY%g",
                body,
                reconsume_times=times,
                max_reconsume_times=2,
                properties={"DELAY": "1", "RETRY_TOPIC": "t"},
            )
            assert answer.code == 0, answer.remark
        assert [m.body for m in await wait_for(client, "%DLQ%g", 1)] == [b"dead"]
        assert [m.body for m in await wait_for(client, "%RETRY%g", 1)] == [b"again"]


async def test_each_timer_is_delivered_once_when_the_leader_dies(tmp_path):
    clock = FreezableClock()
    async with broker_group(tmp_path, clock=clock, timing={"forward_wait_s": 60.0}) as brokers:
        leader = await serving_leader(brokers)
        await until(lambda: leader.store.topic(PARKING), "the schedule topics")
        follower = next(b for b in brokers.values() if b is not leader)
        client = TestClient(follower.address)
        await client.create_topic("t", queues=1)
        start = clock.wall_ms() + 3_600_000
        due = {}

        async def produce(number):
            # The due times span the moment of the crash.
            body = b"%d" % number
            properties = {"TIMER_DELIVER_MS": str(start + 4 * number), "UNIQ_KEY": f"U{number}"}
            answer = await client.send("t", body, properties=properties)
            assert answer.code == 0, answer.remark
            due[body] = start + 4 * number

        await asyncio.gather(*(produce(number) for number in range(400)))
        clock.set_forward(3600)
        # On a busy machine the leader may have changed by now.
        await until(
            lambda: sum(b._services.timers.delivered_count for b in brokers.values()) > 20,
            "a leader delivers",
        )
        await crash(brokers, await serving_leader(brokers))
        second = await serving_leader(brokers)
        await until(lambda: second.store.timers.count() == 0, "all are delivered")
        reader = TestClient(second.address)
        found = await wait_for(reader, "t", 400)
        await reader.close()
        assert Counter(m.body for m in found) == Counter(due.keys())
        assert [m.queue_offset for m in found] == list(range(400))
        for message in found:
            assert message.store_timestamp_ms >= due[message.body]
        await until(
            lambda: len({broker.store.digest() for broker in brokers.values()}) == 1,
            "all replicas hold the same state",
        )
        await client.close()


async def test_a_duplicate_delayed_message_is_deduplicated(tmp_path):
    async with single_broker(tmp_path, ready_topic=PARKING) as (broker, client):
        await client.create_topic("t")

        async def send(queue_id, sequence):
            answer = await client.send(
                "t",
                b"x",
                queue_id=queue_id,
                properties={"TIMER_DELAY_SEC": "60"},
                ext={EXT_PRODUCER_ID: "00000000000000aa", EXT_SEQUENCE: str(sequence)},
            )
            assert answer.code == 0, answer.remark
            return answer.ext[EXT_DEDUPLICATED], answer.ext["msgId"]

        # Sequence numbers are per target queue, although all messages share one timer queue.
        first = [await send(queue_id, 5) for queue_id in (0, 1)]
        assert [again for again, _ in first] == ["0", "0"]
        assert [await send(queue_id, 5) for queue_id in (0, 1)] == [("1", i) for _, i in first]
        assert (await send(1, 6))[0] == "0"
        assert broker.store.timers.count() == 3
