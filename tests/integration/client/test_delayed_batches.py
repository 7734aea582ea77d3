"""Concurrent delayed sends share requests, and each behaves as if it had been sent alone."""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import sys

import pytest

from broker.messages.delays import DelayRules
from broker.send.encoding import SendEncoder
from dledger import AsyncAdmin
from dledger.client.config import ProducerConfig
from dledger.client.producer.producer import AsyncProducer
from dledger.client.producer.sender import Attempt
from dledger.codes import EXT_DELAYED, RequestCode, ResponseCode
from dledger.errors import BrokerResponseError, ConnectionLostError, DLedgerError
from dledger.message import Message, decode_handle, encode_batch_element
from tests.integration.client.test_delays import QUICK, cluster, consuming, now_s
from tests.support import released as releases

pytestmark = pytest.mark.virtual_time

HOUR_S = 3600
TOO_LONG_S = 100 * 86_400


@contextlib.asynccontextmanager
async def stage(tmp_path, attributes=None, send_timeout_s=10.0, **settings):
    """Yield a broker with the topic "t", a producer that knows its version, and its nameserver."""
    config = ProducerConfig(session=QUICK, send_timeout_s=send_timeout_s)
    async with (
        cluster(tmp_path, 1, **settings) as (brokers, nameserver),
        AsyncAdmin(nameserver=nameserver) as admin,
        AsyncProducer("p", nameserver=nameserver, config=config) as producer,
    ):
        await admin.create_topic("t", queue_count=1, **attributes or {})
        first = await producer.send(Message("t", b"first"), delay=HOUR_S)
        await producer.recall(first.recall_handle)
        [broker] = brokers.values()
        yield broker, producer, nameserver


async def send_all(producer, delays_s, *, has_ids=False):
    """Send a numbered message for each delay at once, and return the results and errors."""
    sends = [
        producer.send(Message("t", b"%d" % n), delay=delay_s, dedup_id=str(n) if has_ids else None)
        for n, delay_s in enumerate(delays_s)
    ]
    return await asyncio.gather(*sends, return_exceptions=True)


def failures(results):
    return [number for number, each in enumerate(results) if isinstance(each, DLedgerError)]


async def receive(nameserver, count):
    async with consuming(nameserver) as consumer:
        return [await consumer.poll(30) for _ in range(count)]


def lose_next_response(monkeypatch, then=lambda: None):
    end = Attempt.end

    def lose(self, _response, _error):
        monkeypatch.setattr(Attempt, "end", end)
        then()
        end(self, None, ConnectionLostError("the response was lost"))

    monkeypatch.setattr(Attempt, "end", lose)


def refuse_batches(monkeypatch):
    """Make the broker ignore `EXT_DELAYED`, as older versions do."""
    encode = SendEncoder.encode
    monkeypatch.setattr(SendEncoder, "encode", lambda *given, is_delayed: encode(*given))


@pytest.mark.parametrize("has_ids", [False, True])
async def test_a_batch_takes_one_request_and_one_entry(tmp_path, has_ids):
    async with stage(tmp_path) as (broker, producer, _):
        await producer.send(Message("t", b"x"), dedup_id="prepares the topic for ids")
        requests, index = producer.statistics().requests, broker.store.applied_index
        delays_s = [HOUR_S + number // 2 for number in range(100)]
        began_s = now_s()
        results = await send_all(producer, delays_s, has_ids=has_ids)
        assert producer.statistics().requests - requests == 1
        assert broker.store.applied_index - index <= 2  # the first send may not have been applied
        for result, delay_s in zip(results, delays_s, strict=True):
            handle = decode_handle(result.recall_handle)
            [timer] = broker.store.timers.find(handle.unique_key.encode())
            assert timer.deliver_ms == handle.deliver_ms
            assert began_s <= handle.deliver_ms / 1000 - delay_s <= now_s() + 0.002
        if has_ids:
            again = await send_all(producer, [*delays_s, HOUR_S], has_ids=True)
            assert [each.deduplicated for each in again] == [True] * 100 + [False]
            assert [each.recall_handle for each in again[:100]] == [
                each.recall_handle for each in results
            ]
            await producer.recall(again[100].recall_handle)
        await producer.recall(results[7].recall_handle)
        assert broker.store.timers.count() == 99


async def test_messages_arrive_intact_by_due_time_and_then_in_the_order_of_the_calls(tmp_path):
    async with stage(tmp_path) as (_, producer, nameserver):
        at_s = now_s() + 0.5
        sent = [
            Message("t", b"%d" % n, tags=f"tag{n}", keys=(f"k{n}",), flag=n, properties={"n": "é"})
            for n in range(6)
        ]
        sends = [producer.send(each, deliver_at=at_s + each.flag % 2 / 10) for each in sent]
        await asyncio.gather(*sends)
        for got, number in zip(await receive(nameserver, 6), (0, 2, 4, 1, 3, 5), strict=True):
            assert (got.body, got.tags, got.flag) == (b"%d" % number, f"tag{number}", number)
            assert (list(got.keys), got.user_properties) == ([f"k{number}"], {"n": "é"})
            assert got.store_timestamp_ms / 1000 >= at_s + number % 2 / 10 - 0.001


async def test_a_message_whose_time_has_passed_keeps_its_place(tmp_path):
    async with stage(tmp_path) as (_, producer, _):
        options = [{}, {"deliver_at": now_s() - 5}, {"delay": 0}, {}]
        results = await asyncio.gather(*(producer.send(Message("t", b"x"), **o) for o in options))
        assert [result.queue_offset for result in results] == [0, 1, 2, 3]


@pytest.mark.parametrize("has_ids", [False, True])
@pytest.mark.parametrize("is_response_lost", [False, True])
async def test_a_refused_message_fails_alone(tmp_path, monkeypatch, is_response_lost, has_ids):
    async with stage(tmp_path) as (broker, producer, _):
        if is_response_lost:
            lose_next_response(monkeypatch)
        delays_s = [HOUR_S] * 3 + [TOO_LONG_S] + [HOUR_S] * 5
        results = await send_all(producer, delays_s, has_ids=has_ids)
        assert failures(results) == [3]
        assert "timers.delay_max_s" in str(results[3])
        assert broker.store.timers.count() == 8


@pytest.mark.parametrize("count", [1, 5])
async def test_a_retry_after_the_due_time_is_recognized(tmp_path, monkeypatch, count):
    async with stage(tmp_path) as (broker, producer, _):
        plan = DelayRules.plan

        def plan_later(rules, properties, *, now_ms, **rest):
            return plan(rules, properties, now_ms=now_ms + 2000 * HOUR_S, **rest)

        lose_next_response(monkeypatch, lambda: monkeypatch.setattr(DelayRules, "plan", plan_later))
        at_s = now_s() + HOUR_S
        sends = [producer.send(Message("t", b"x"), deliver_at=at_s) for _ in range(count)]
        assert all(result.deduplicated for result in await asyncio.gather(*sends))
        assert broker.store.timers.count() == count


async def test_a_stored_batch_is_not_stored_again_in_parts_by_an_older_leader(
    tmp_path, monkeypatch
):
    async with stage(tmp_path) as (broker, producer, _):
        lose_next_response(monkeypatch, lambda: refuse_batches(monkeypatch))
        results = await send_all(producer, [HOUR_S] * 5)
        assert not any(error.definite for error in results)
        assert broker.store.timers.count() == 5


async def test_a_batch_fills_the_limit_on_timers_exactly(tmp_path):
    async with stage(tmp_path, None, 1.0, timers={"pending_max": 3}) as (broker, producer, _):
        assert failures(await send_all(producer, [HOUR_S] * 5)) == [3, 4]
        assert broker.store.timers.count() == 3


async def test_a_batch_may_be_larger_than_the_backlog_limit(tmp_path):
    async with stage(tmp_path, {"backlog_messages_max": 3}) as (_, producer, _):
        requests = producer.statistics().requests
        assert failures(await send_all(producer, [HOUR_S] * 10)) == []
        assert producer.statistics().requests - requests == 1


async def test_the_size_limit_applies_to_each_message(tmp_path):
    async with stage(tmp_path, {"message_bytes_max": 1024}) as (_, producer, _):
        sizes = (1000, 1025, 1000, 1000)
        sends = [producer.send(Message("t", bytes(size)), delay=HOUR_S) for size in sizes]
        assert failures(await asyncio.gather(*sends, return_exceptions=True)) == [1]


@pytest.mark.parametrize(
    "properties", [None, b"", b"DELAY\x013\x02", b"TIMER_DELAY_MS\x015\x02a\x01\xff\x02"]
)
async def test_an_invalid_delayed_batch_stores_nothing(tmp_path, properties):
    async with stage(tmp_path) as (broker, producer, _):
        each = () if properties is None else (b"TIMER_DELAY_MS\x0199999\x02", properties)
        body = b"".join(encode_batch_element(b"x", raw, 0) for raw in each)
        header = {"a": "p", "b": "t", "c": "", "d": 1, "e": 0, "f": 0, "g": 0, "h": 0}
        with pytest.raises(BrokerResponseError) as refusal:
            await producer.session.call_leader(
                broker.config.broker_name,
                RequestCode.SEND_BATCH_MESSAGE,
                {**header, EXT_DELAYED: "true"},
                body,
            )
        assert refusal.value.code == ResponseCode.MESSAGE_ILLEGAL
        assert broker.store.timers.count() == 0


SERVE = """
import sys
from dledger.testing import LocalCluster
with LocalCluster(replicas=1) as cluster:
    cluster.create_topic("t", queue_count=1)
    print(cluster.nameserver, flush=True)
    sys.stdin.read()
"""


@pytest.mark.steady_time
@pytest.mark.slow
async def test_a_released_broker_gets_the_messages_one_by_one(tmp_path):
    environment = releases.Released(tmp_path, releases.V0_2)._environment
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "env": environment}
    server = await asyncio.create_subprocess_exec(sys.executable, "-c", SERVE, **pipes)
    try:
        nameserver = (await server.stdout.readline()).decode().strip()
        async with AsyncProducer("p", nameserver=nameserver) as producer:
            results = await send_all(producer, [0.3] * 6)
            results += await send_all(producer, [0.3] * 6, has_ids=True)
            assert all(result.recall_handle and result.attempts == 1 for result in results)
            assert producer.statistics().requests == 1 + 12  # only the first batch is tried
        bodies = [message.body for message in await receive(nameserver, 12)]
        assert bodies == [b"%d" % number for number in range(6)] * 2
    finally:
        server.stdin.close()
        await server.wait()
