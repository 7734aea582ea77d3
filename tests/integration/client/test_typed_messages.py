"""Tests for typed bodies, from every way to send to every kind of handler."""

import asyncio
import dataclasses
import pickle
import threading

import msgspec
import pytest

from dledger import (
    AsyncAdmin,
    AsyncLiteConsumer,
    AsyncProducer,
    AsyncPushConsumer,
    AsyncSimpleConsumer,
    AsyncTransactionProducer,
    Message,
    Producer,
    ProducerConfig,
    PushConsumer,
    ReceivedMessage,
    SimpleConsumer,
    TransactionState,
)
from dledger.outbox.new_rows import prepare_row
from dledger.testing import LocalCluster
from tests.support.cluster import cluster
from tests.support.waiting import until, wait_until


@dataclasses.dataclass
class Order:
    id: int


async def dead_letters(nameserver):
    async with AsyncAdmin(nameserver=nameserver) as admin:
        letters = admin.dead_letters()
        return [each for queue in await letters.queues("g") async for each in letters.read(queue)]


def push(**options):
    return lambda **at: AsyncPushConsumer(
        "g", subscriptions={"t": "*"}, consume_from="earliest", **options, **at
    )


CONSUMERS = {
    "push": push(),
    "ordered": push(ordered=True),
    "manual push": push(manual_ack=True),
    "batches": push(),
    "ordered batches": push(ordered=True),
    "simple": lambda **at: AsyncSimpleConsumer("g", subscriptions={"t": "*"}, **at),
    "manual simple": lambda **at: AsyncSimpleConsumer(
        "g", subscriptions={"t": "*"}, manual_ack=True, **at
    ),
    "lite": lambda **at: AsyncLiteConsumer("g", "t", lite_topics="*", **at),
}


@pytest.mark.virtual_time
@pytest.mark.parametrize("kind", CONSUMERS)
async def test_an_invalid_body_becomes_a_dead_letter_at_once(kind, tmp_path):
    seen = []

    async def handle(order: Order, message: ReceivedMessage):
        with message:
            seen.append(order)

    def handle_batch(orders: list[Order]):
        seen.extend(orders)

    async with cluster(tmp_path, 1) as running:
        at = {"nameserver": running.nameserver}
        async with AsyncAdmin(**at) as admin, AsyncProducer(**at) as producer:
            await admin.create_topic("t", queue_count=1, lite=kind == "lite")
            for body in (Order(1), b'{"id": "two"}', Order(3)):
                message = Message("t", body)
                await producer.send(message.with_lite_topic("a") if kind == "lite" else message)
        async with CONSUMERS[kind](**at) as consumer:
            run = consumer.run_batches(handle_batch) if "batches" in kind else consumer.run(handle)
            task = asyncio.create_task(run)
            [letter] = await until(lambda: dead_letters(running.nameserver), within_s=3)
            await asyncio.sleep(60)
            consumer.stop()
            await task
        assert len(await dead_letters(running.nameserver)) == 1
    assert seen == [Order(1), Order(3)]
    assert letter.body == b'{"id": "two"}'
    assert "not a valid Order: Expected `int`, got `str` - at `$.id`" in letter.reason


@pytest.mark.virtual_time
async def test_every_way_to_send_takes_a_typed_body(tmp_path):
    async def commit(*_):
        return TransactionState.COMMIT

    async with cluster(tmp_path, 1) as running:
        at, traced = {"nameserver": running.nameserver}, ProducerConfig(trace=True)
        async with (
            AsyncProducer(config=traced, **at) as producer,
            AsyncTransactionProducer("bank", checker=commit, **at) as transactions,
        ):
            await producer.send(Message("t", Order(1)))
            await producer.send_batch([Message("t", Order(2)), Message("t", b'{"id":3}')])
            await producer.send_oneway(Message("t", Order(4)))
            await transactions.send(Message("t", Order(5)), commit)
            reply = asyncio.create_task(producer.request(Message("t", Order(6)), timeout_s=60))
            bodies = set()
            async with AsyncSimpleConsumer("g", subscriptions={"t": "*"}, **at) as consumer:
                async for message in consumer.messages(idle_timeout_s=5):
                    bodies.add(message.body)
                    if message.body == b'{"id":6}':
                        await producer.reply(message, Order(0))
                        await consumer.ack_and_send(message, Message("t", Order(7)))
            assert (await reply).body == b'{"id":0}'
    assert bodies == {b'{"id":%d}' % number for number in range(1, 8)}
    assert prepare_row(Message("t", Order(8))).envelope.body == b'{"id":8}'


@pytest.fixture(scope="module")
def at():
    with LocalCluster(replicas=1) as running:
        yield {"nameserver": running.nameserver}


@pytest.mark.parametrize("kind", ["push", "batches", "simple"])
def test_blocking_clients_send_a_value_as_it_was_submitted(at, kind):
    seen = []

    def handle(order: Order):
        seen.append(order.id)

    def handle_batch(orders: list[Order]):
        seen.extend(order.id for order in orders)

    with Producer(**at) as producer:
        order = Order(0)
        for order.id in range(50):
            producer.submit(Message(kind, order))
    make = SimpleConsumer if kind == "simple" else PushConsumer
    with make(kind, subscriptions={kind: "*"}, consume_from="earliest", **at) as consumer:
        run = (consumer.run_batches, handle_batch) if kind == "batches" else (consumer.run, handle)
        (thread := threading.Thread(target=run[0], args=run[1:])).start()
        wait_until(lambda: len(seen) == 50)
        consumer.stop()
        thread.join()
    assert sorted(seen) == [*range(50)]


def test_a_send_hook_can_still_serialize_a_value_itself(at):
    def pickled(work):
        work.messages = [
            msgspec.structs.replace(it, body=pickle.dumps(it.body)) for it in work.messages
        ]

    with Producer(hooks=[pickled], **at) as producer:
        producer.send(Message("pickled", Order(1)))
    with SimpleConsumer("pickled", subscriptions={"pickled": "*"}, **at) as consumer:
        assert pickle.loads(consumer.receive()[0].body) == Order(1)
