"""Tests for `Application` and `AsyncApplication` shutdown by signal, handler or `stop()`."""

import asyncio
import threading

import pytest

from dledger import Application, AsyncApplication, AsyncProducer, Message, Producer
from dledger.errors import ConfigError, LocalProtocolError
from dledger.testing import LocalCluster
from tests.support.consuming import committed, consumer, fill, running, sync_consumer
from tests.support.fake_cluster import FakeCluster
from tests.support.programs import run_program, stored

# Each program sends ten messages. The fifth handler call receives the signal and then sends.
SERVICES = {
    "threads": """
app = Application()
producer = app.use(Producer(nameserver=nameserver))
done = []

def handle(message):
    if len(done) == 4:
        os.kill(os.getpid(), signal.NUMBER)
        while not consumer._deliveries.is_stopping:
            time.sleep(0.01)
    producer.send(Message(topic, b"answer"), queue=1)
    done.append(message.body)

with Producer(nameserver=nameserver) as first:
    for number in range(10):
        first.send(Message(topic, b"%d" % number), queue=0)
place = {"nameserver": nameserver, "consume_from": "earliest"}
consumer = PushConsumer("service", subscriptions={topic: "*"}, **place)
app.consume(consumer, handle)
app.consume_batches(PushConsumer("idle", subscriptions={"other": "*"}, **place), print)
app.run()
""",
    "asyncio": """
app = AsyncApplication()
producer = app.use(AsyncProducer(nameserver=nameserver))
done = []

async def handle(message):
    if len(done) == 4:
        os.kill(os.getpid(), signal.NUMBER)
        while not consumer._deliveries.is_stopping:
            await asyncio.sleep(0.01)
    await producer.send(Message(topic, b"answer"), queue=1)
    done.append(message.body)

async def main():
    async with AsyncProducer(nameserver=nameserver) as first:
        for number in range(10):
            await first.send(Message(topic, b"%d" % number), queue=0)
    global consumer
    place = {"nameserver": nameserver, "consume_from": "earliest"}
    consumer = AsyncPushConsumer("service", subscriptions={topic: "*"}, **place)
    app.consume(consumer, handle)
    app.consume_batches(AsyncPushConsumer("idle", subscriptions={"other": "*"}, **place), print)
    await app.run()

asyncio.run(main())
""",
}
CHECK = """
with PushConsumer("service", **everything) as consumer:
    tell(len(done), consumer.poll(20).body.decode())
"""


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(replicas=1) as cluster:
        cluster.create_topic("other")
        yield cluster


@pytest.mark.parametrize(("kind", "number"), [("threads", "SIGTERM"), ("asyncio", "SIGINT")])
def test_a_signal_shuts_the_application_down_gracefully(cluster, kind, number):
    topic = f"{kind}-{number}"
    program = SERVICES[kind].replace("NUMBER", number) + CHECK
    [output] = run_program(cluster, topic, program, queue_count=2, first="import signal\n")
    assert output in ([5, "5"], [5, "answer"])  # "answer" comes from the other queue
    assert stored(cluster, topic) == 15


def test_system_exit_in_a_handler_stops_the_application_and_propagates():
    with running(3) as cluster:
        app, seen = Application(), []
        producer = app.use(Producer(nameserver=cluster.nameserver))

        def handle(message):
            seen.append(message.body)
            if len(seen) == 2:
                raise SystemExit(3)

        app.consume(sync_consumer(cluster), handle)
        with pytest.raises(SystemExit, match="3"):
            app.run()
        assert committed(cluster) == {0: 1}
        assert "closed" in repr(producer)


def test_an_async_application_exits_when_its_consumers_stop():
    async def main():
        async with FakeCluster() as cluster:
            await fill(cluster, 3)
            app = AsyncApplication()
            producer = app.use(AsyncProducer(nameserver=cluster.nameserver))
            reader = consumer(cluster)

            async def handle(message):
                await producer.send(Message("t", b"x"))
                reader.stop()

            app.consume(reader, handle)
            async with asyncio.timeout(20):
                await app.run()
            assert committed(cluster) == {0: 1}
            with pytest.raises(LocalProtocolError):
                app.consume(reader, None)

    asyncio.run(main())


def test_an_application_can_be_stopped_from_another_thread():
    with running(3) as cluster:
        app, begun = Application(), threading.Event()
        app.consume(sync_consumer(cluster), lambda _: begun.set())
        thread = threading.Thread(target=app.run)
        thread.start()
        assert begun.wait(200)
        app.stop()
        thread.join(100)
        assert not thread.is_alive()
        with pytest.raises(ConfigError):
            app.consume_batches(sync_consumer(cluster), print, count_max=0)


def test_a_failed_start_closes_the_other_clients():
    with running(1) as cluster:
        app = Application()
        producer = app.use(Producer(nameserver=cluster.nameserver))
        ended = sync_consumer(cluster)
        ended.start()
        ended.close()
        app.consume(ended, print)
        with pytest.raises(Exception, match="closed"):
            app.run()
        assert "closed" in repr(producer)
