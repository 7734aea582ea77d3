"""Tests that clients promptly store or fail accepted messages on overload and shutdown."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
import time

import pytest

from dledger import Admin, AsyncProducer, Message, Producer, ProducerConfig
from dledger.client import tracing
from dledger.message.trace import TRACE_TOPIC, decode_trace
from dledger.testing import LocalCluster
from tests.support.consuming import QUICK
from tests.support.fake_cluster import FakeCluster
from tests.support.programs import PREFACE, run_program, stored


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(replicas=1) as running:
        yield running


# --- overload ---------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["delayed", "compressed"])
@pytest.mark.virtual_time
async def test_time_queued_behind_other_sends_does_not_count_toward_the_timeout(kind):
    """Unbatchable messages need one request each, in total twice the send timeout."""

    async with FakeCluster() as cluster:
        cluster.create_topic("t", 1)
        cluster.group.send_delay_s = 0.02
        config = ProducerConfig(session=QUICK, send_timeout_s=1.5)
        async with AsyncProducer("p", nameserver=cluster.nameserver, config=config) as producer:
            body, more = (b"x" * 5000, {}) if kind == "compressed" else (b"x", {"DELAY": "5"})
            sends = [producer.send(Message("t", body, properties=more)) for _ in range(150)]
            results = await asyncio.gather(*sends)
    assert [result.queue_offset for result in results] == [*range(150)]


@pytest.mark.virtual_time
def test_queued_sends_time_out_together_when_the_cluster_is_down():
    """Queued sends must not each wait for a full timeout in sequence."""

    async def main():
        async with FakeCluster() as cluster:
            cluster.create_topic("t", 1)
            config = ProducerConfig(session=QUICK, send_timeout_s=1.0, in_flight_max=50)
            producer = AsyncProducer("p", nameserver=cluster.nameserver, config=config)
            await producer.start()
            await producer.send(Message("t", b"x"))
            for broker in cluster.group.replicas:
                await broker.kill()
            sends = [producer.send(Message("t", b"x"), delay=60) for _ in range(200)]
            loop = asyncio.get_running_loop()
            began = loop.time()
            await producer.close()
            took_s = loop.time() - began
            results = await asyncio.gather(*sends, return_exceptions=True)
            assert all(getattr(result, "definite", None) is not None for result in results)
            return took_s

    assert asyncio.run(main()) < 5


# --- event loop shutdown --------------------------------------------------------------------------


def test_an_unclosed_producer_flushes_at_loop_shutdown(cluster):
    run_program(
        cluster,
        "unclosed-loop",
        """
async def main():
    producer = AsyncProducer("web", nameserver=nameserver)
    await producer.start()
    for _ in range(2000):
        producer.send(Message(topic, b"x"))

asyncio.run(main())
""",
    )
    assert stored(cluster, "unclosed-loop") == 2000


def test_an_unclosed_consumer_commits_at_shutdown(cluster):
    output = run_program(
        cluster,
        "unclosed-readers",
        """
with Producer(nameserver=nameserver) as producer:
    for n in range(10):
        producer.send(Message(topic, b"%d" % n), queue=0)

async def main():
    consumer = AsyncPushConsumer("loop", consume_from="earliest", **everything)
    await consumer.start()
    for _ in range(4):
        assert (await consumer.poll(60)).body

asyncio.run(main())
consumer = PushConsumer("thread", consume_from="earliest", **everything)
consumer.start()
for _ in range(4):
    assert consumer.poll(60).body
""",
    )
    assert output == []
    with Admin(nameserver=cluster.nameserver) as admin:
        for group in ("loop", "thread"):
            progress = admin.consumer_progress(group, "unclosed-readers")
            assert sum(queue.lag for queue in progress) == 7, group  # the fourth is unacked


WORKER = """
async def work():
    async with AsyncProducer("shop", nameserver=nameserver) as producer:
        while True:
            await producer.send(Message(topic, b"x"))
            tell("sent")
            await asyncio.sleep(0.01)

async def main():
    worker = asyncio.create_task(work())
    await asyncio.Event().wait()

asyncio.run(main())
"""


def test_ctrl_c_exits_promptly_when_the_cluster_is_down():
    """asyncio cancels every task it can find at once, which could include the client's."""
    with LocalCluster(replicas=1) as cluster:
        cluster.create_topic("orders", queue_count=1)
        child = subprocess.Popen(
            [sys.executable, "-c", PREFACE + WORKER, cluster.nameserver, "orders"],
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
        )
        try:
            assert child.stdout.readline()
            for replica in cluster.replicas():
                cluster.kill(replica)
            began = time.monotonic()
            child.send_signal(signal.SIGINT)
            child.communicate(timeout=120)
            assert time.monotonic() - began < 15  # the send timeout is 10 s
        finally:
            child.kill()
            child.wait()


def test_cancelling_close_does_not_abort_pending_sends(cluster):
    output = run_program(
        cluster,
        "impatient",
        """
async def main():
    producer = AsyncProducer("web", nameserver=nameserver)
    await producer.start()
    sends = [producer.send(Message(topic, b"x")) for _ in range(500)]
    closing = asyncio.create_task(producer.close())
    await asyncio.sleep(0)
    closing.cancel()
    await asyncio.gather(closing, return_exceptions=True)
    tell(sum(send.done() for send in sends) < 500)
    await producer.close()
    tell(sum(send.done() and send.exception() is None for send in sends))

asyncio.run(main())
""",
    )
    assert output == [[True], [500]]


# --- signals ----------------------------------------------------------------------------------


def test_a_signal_handler_can_close_a_busy_consumer(cluster):
    """`close` must not need any lock that the interrupted thread may hold."""
    output = run_program(
        cluster,
        "busy",
        """
import faulthandler, signal

faulthandler.dump_traceback_later(150, exit=True)
with Producer(nameserver=nameserver) as producer:
    for _ in range(3000):
        producer.submit(Message(topic, b"x"))
for turn in range(30):
    consumer = PushConsumer(f"w{turn}", consume_from="earliest", ordered=turn % 2, **everything)
    signal.signal(signal.SIGALRM, lambda *_: consumer.close())
    consumer.start()
    seen = 0

    def handle(message):
        global seen
        seen += len(message.body)
        if seen == 20:
            signal.setitimer(signal.ITIMER_REAL, 0.001 + turn * 0.00007)

    if turn % 3:
        consumer.run(handle)
    else:
        for message in consumer:
            handle(message)
    consumer.close()
tell("ended")
""",
    )
    assert output == [["ended"]]


def test_a_signal_handler_can_close_a_busy_producer(cluster):
    output = run_program(
        cluster,
        "sending",
        """
import faulthandler, signal

faulthandler.dump_traceback_later(150, exit=True)
sent = 0
config = ProducerConfig(in_flight_max=50)
for turn in range(30):
    producer = Producer("web", nameserver=nameserver, config=config)
    signal.signal(signal.SIGALRM, lambda *_: producer.close())
    producer.start()
    signal.setitimer(signal.ITIMER_REAL, 0.01 + turn * 0.00007)
    futures = []
    try:
        while True:
            futures.append(producer.submit(Message(topic, b"x")))
            if turn % 2:
                futures[-1].result()
    except errors.ClientClosedError:
        pass
    sent += sum(future.exception(60) is None for future in futures)
tell(sent)
""",
    )
    assert output == [[stored(cluster, "sending")]]


def test_a_second_ctrl_c_exits_despite_stuck_handlers(cluster):
    program = """
with Producer(nameserver=nameserver) as producer:
    for _ in range(8):
        producer.send(Message(topic, b"x"))

def handle(message):
    tell("at work")
    if threading.current_thread() is threading.main_thread():
        time.sleep(0.1)
    else:
        time.sleep(600)

def watch():
    names = set()
    while not names & {"_join", "wait_idle"}:
        time.sleep(0.01)
        stack = traceback.walk_stack(sys._current_frames()[threading.main_thread().ident])
        names = {frame.f_code.co_name for frame, _ in stack}
    tell("waits for handlers")

threading.Thread(target=watch, daemon=True).start()
config = PushConsumerConfig(drain_timeout_s=100)
with PushConsumer("g", consume_from="earliest", config=config, **everything) as consumer:
    consumer.run(handle, concurrency=3)
"""
    cluster.create_topic("deaf", queue_count=1)
    child = subprocess.Popen(
        [sys.executable, "-c", PREFACE + program, cluster.nameserver, "deaf"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    try:
        for said in ("at work", "waits for handlers"):
            while said not in (line := child.stdout.readline()):
                assert line, "it has ended"
            time.sleep(0.5)
            child.send_signal(signal.SIGINT)
        began = time.monotonic()
        _, complaints = child.communicate(timeout=120)
        assert time.monotonic() - began < 60  # the drain timeout is 100 s
    finally:
        child.kill()
        child.communicate()
    assert "KeyboardInterrupt" in complaints


# --- traces -----------------------------------------------------------------------------------


def test_close_does_not_lose_in_flight_traces(cluster, monkeypatch):
    monkeypatch.setattr(tracing, "CLOSE_S", 60.0)  # enough for a busy machine
    cluster.create_topic("traced", queue_count=1)
    sent = []
    for turn in range(12):
        began = time.monotonic()
        config = ProducerConfig(trace=True)
        with Producer("t", nameserver=cluster.nameserver, config=config) as producer:
            sent.append(producer.send(Message("traced", b"x")).message_id)
            # Traces are flushed every 0.5 s. Close just before, at and just after a flush.
            time.sleep(max(0.0, began + 0.495 + 0.002 * turn - time.monotonic()))
    with Admin(nameserver=cluster.nameserver) as admin:
        for message_id in sent:
            found = admin.messages_by_key(TRACE_TOPIC, message_id)
            assert [r for m in found for r in decode_trace(m.body) if r.message_id == message_id]
