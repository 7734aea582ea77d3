"""Tests that the outputs of consumers pass the limits that stop producers."""

import asyncio
from types import SimpleNamespace

import pytest

from broker.append.kept_share import DELAYED, KeptShare
from dledger import Admin, Message, Producer, ProducerConfig, SessionConfig, SimpleConsumerConfig
from dledger.client.producer.task_producer import TaskProducer
from dledger.errors import DLedgerError
from dledger.testing import LocalCluster
from tests.support.stages import Stage
from tests.support.waiting import until

pytestmark = pytest.mark.patient_time

IMPATIENT = ProducerConfig(send_timeout_s=0.5)
SHORT_CALLS = SimpleConsumerConfig(session=SessionConfig(operation_timeout_s=1.0))


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(replicas=1, settings={"timing": {"retention_check_s": 3600}}) as cluster:
        cluster.add_group(replicas=1)
        yield cluster


@pytest.fixture
def stage(cluster):
    return Stage(cluster)


@pytest.fixture
def gate(cluster, monkeypatch):
    """The write gate of broker-a, whose `kept` only the test changes."""
    gate = cluster._hosts["broker-a-0"]._broker._services.context.gate
    pinned = SimpleNamespace(kept=KeptShare())
    kept = property(lambda _: pinned.kept, lambda *_: None)
    monkeypatch.setattr(gate, "__class__", type("PinnedGate", (type(gate),), {"kept": kept}))
    return pinned


def send_output(stage, message, config=None, **options):
    async def main():
        async with TaskProducer("tasks", config=config, **stage.place) as producer:
            await producer.outputs.send(message, **options)

    asyncio.run(main())


@pytest.mark.parametrize("kind", ["kept", "delayed"])
def test_outputs_pass_between_two_thirds_and_five_sixths_of_the_disk(stage, gate, kind):
    stage.put(b"1", b"2")
    output = Message(stage.near, b"out")
    if kind == "delayed":
        output = output.with_delay(60)
    else:
        with Admin(**stage.place) as admin:
            admin.retention().set(stage.near, keep_until_consumed=True)
    holders = {stage.near: 35, DELAYED: 35}
    with stage.simple(config=SHORT_CALLS) as consumer:
        first, second = consumer.receive(2)
        gate.kept = KeptShare(100, 75, holders)
        with (
            Producer(config=IMPATIENT, **stage.place) as producer,
            pytest.raises(DLedgerError, match="nearly full"),
        ):
            producer.send(output)
        assert len(consumer.ack_and_send(first, [output])) == 1
        send_output(stage, output)
        send_output(stage, output, dedup_id="once")
        gate.kept = KeptShare(100, 85, holders)
        with pytest.raises(DLedgerError, match="nearly full"):
            consumer.ack_and_send(second, [output])
        with pytest.raises(DLedgerError, match="nearly full"):
            send_output(stage, output, IMPATIENT)


def test_only_the_limit_of_another_topic_refuses_ack_and_send(stage):
    stage.limit(stage.name, 2)
    stage.put(b"1", b"2")
    stage.fill(stage.near)
    with stage.simple(config=SHORT_CALLS) as consumer:
        first, second = consumer.receive(2)
        assert len(consumer.ack_and_send(first, [Message(stage.name, b"out")] * 10)) == 10
        with pytest.raises(DLedgerError, match="exceed backlog"):
            consumer.ack_and_send(second, [Message(stage.near, b"out")])


def test_the_sends_of_tasks_pass_the_backlog_limit_and_hold_back_producers(stage):
    stage.limit(stage.near, 1)
    output = Message(stage.near, b"out")
    for number in range(3):
        send_output(stage, output)
        send_output(stage, output, dedup_id=str(number))
    with (
        Producer(config=IMPATIENT, **stage.place) as producer,
        pytest.raises(DLedgerError, match="backlog of 6 plus 1"),
    ):
        producer.send(output)


def test_an_output_passes_a_refused_send_without_taking_it_along(stage):
    async def main():
        config = ProducerConfig(send_timeout_s=60, in_flight_max=1)
        async with TaskProducer("tasks", config=config, **stage.place) as producer:
            queue = (await producer.send(message)).queue
            refused = producer.send(message, queue=queue)
            await until(lambda: "QUOTA" in producer._sender.hindrance)
            output = await producer.outputs.send(message, queue=queue)
            assert not refused.done()
            await asyncio.to_thread(admin.teams().set, stage.near, stored_bytes=10**6)
            assert (await refused).queue_offset == output.queue_offset + 1

    message = Message(stage.near, b"out")
    with Admin(**stage.place) as admin:
        admin.teams().set(stage.near, stored_bytes=1)
        asyncio.run(main())


def test_closing_a_producer_waits_for_its_outputs(stage):
    async def main():
        async with TaskProducer("tasks", **stage.place) as producer:
            sent = producer.outputs.send(Message(stage.near, b"out"))
        assert sent.result().queue.topic == stage.near

    asyncio.run(main())
