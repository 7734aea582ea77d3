"""Tests for sends whose results the application does not wait for: none fails or changes unseen."""

import asyncio
import contextlib
import gc
import logging
from concurrent.futures import wait

import pytest

from cli.main import run
from dledger import Admin, AsyncProducer, Message, Producer, ProducerConfig, SimpleConsumer
from dledger.errors import DLedgerError
from dledger.testing import LocalCluster
from tests.support.programs import run_program
from tests.support.waiting import wait_until

TOO_LONG_S = 100 * 86_400


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(replicas=1) as running:
        running.create_topic("orders", queue_count=1)
        yield running


@pytest.fixture
def logged(caplog):
    """Return a function that lists the warnings and errors of the clients."""
    return lambda: [
        record.getMessage()
        for record in caplog.records
        if record.levelno >= logging.WARNING
        and record.name.startswith(("dledger.client", "asyncio"))
    ]


@pytest.mark.parametrize(("body", "delay"), [("text", None), (b"x", TOO_LONG_S)])
def test_the_error_of_a_discarded_future_is_logged(cluster, logged, body, delay):
    with Producer(nameserver=cluster.nameserver) as producer:
        producer.submit(Message("orders", body), delay=delay)
        wait_until(lambda: (gc.collect(), logged())[1])
    [line] = logged()
    assert "its future was not read: topic=orders" in line


def test_close_logs_only_the_errors_that_nobody_has_read(cluster, logged):
    with Producer(nameserver=cluster.nameserver) as producer:
        futures = [producer.submit(Message(name, "text")) for name in ("a", "b", "c", "unread")]
        futures[0].add_done_callback(lambda done: done.exception())
        wait(futures)
        assert futures[1].exception()
        with pytest.raises(DLedgerError):
            futures[2].result()
    [line] = logged()
    assert "topic=unread" in line


def test_messages_that_are_not_sent_by_the_exit_are_logged(cluster):
    output = run_program(
        cluster,
        "at-exit",
        """
import logging

logging.getLogger().addHandler(handler := logging.Handler())
handler.emit = lambda record: tell(record.getMessage())
silent = socket.create_server(("127.0.0.1", 0))
address = "127.0.0.1:%d" % silent.getsockname()[1]
producer = Producer(nameserver=address, config=ProducerConfig(send_timeout_s=0.2))
producer.start()
kept = producer.submit(Message(topic, b"x"))
""",
    )
    assert any("the process ends with messages in flight" in line for [line] in output)


def test_a_message_may_be_reused_after_submit(cluster):
    cluster.create_topic("reused", queue_count=1)
    message = Message("reused", bytearray(1), keys=["key"])
    with Producer(nameserver=cluster.nameserver) as producer:
        for number in range(10):
            message.body[0] = number
            message.tags = message.keys[0] = message.properties["number"] = str(number)
            producer.submit(message)
    with SimpleConsumer("g", subscriptions={"reused": "*"}, nameserver=cluster.nameserver) as group:
        found = [(m.body[0], m.tags, *m.keys, m.properties["number"]) for m in group.receive()]
    assert found == [(number, *[str(number)] * 3) for number in range(10)]


@pytest.mark.parametrize(
    "options",
    [{}, {"hooks": [lambda _: contextlib.nullcontext()]}, {"config": ProducerConfig(trace=True)}],
)
def test_hooks_and_traces_do_not_hide_an_unread_error(cluster, logged, options):
    async def send():
        async with AsyncProducer(nameserver=cluster.nameserver, **options) as producer:
            producer.send(Message("orders", b"x"), delay=TOO_LONG_S)

    asyncio.run(send())
    gc.collect()
    assert sum("exception was never retrieved" in line for line in logged()) == 1


def test_the_failure_of_a_cancelled_send_is_logged(cluster, logged):
    async def send():
        async with AsyncProducer(nameserver=cluster.nameserver) as producer:
            producer.send(Message("orders", b"x"), delay=TOO_LONG_S).cancel()

    asyncio.run(send())
    [line] = logged()
    assert "send failed after its caller stopped waiting" in line


def test_a_one_way_message_over_the_quota_is_logged(cluster, logged):
    cluster.create_topic("limited")
    assert run(f"topic quota limited --messages 1 --nameserver {cluster.nameserver}".split()) == 0
    with Admin(nameserver=cluster.nameserver) as admin:
        with Producer(nameserver=cluster.nameserver) as producer:
            for _ in range(20):
                producer.send_oneway(Message("limited", b"x"))
        stored = sum(queue.offset_max for queue in admin.bounds("limited"))
    assert len(logged()) == 20 - stored > 0
    assert all("one-way message is lost" in line and "quota" in line for line in logged())


def test_a_delay_that_is_given_as_a_time_is_logged(cluster, logged):
    with Producer(nameserver=cluster.nameserver) as producer:
        producer.send(Message("orders", b"x"), deliver_at=3600)
    [line] = logged()
    assert "use `delay`" in line


def test_sends_with_and_without_a_shard_key_keep_their_order_in_one_queue(cluster):
    with Admin(nameserver=cluster.nameserver) as admin:
        admin.create_topic("chats", lite=True)
    message = Message("chats", b"x").with_lite_topic("ann")

    async def send():
        async with AsyncProducer(nameserver=cluster.nameserver) as producer:
            futures = []
            for number in range(60):
                futures.append(producer.send(message, shard_key="ann" if number % 3 else None))
                if number % 20 == 19:
                    await futures[-15]
            return [result.queue_offset for result in await asyncio.gather(*futures)]

    assert asyncio.run(send()) == list(range(60))
