"""Ack-and-send finds the right queues: that of its input, and those of its outputs."""

import asyncio
import threading
from contextlib import contextmanager
from types import SimpleNamespace
from unittest import mock

import pytest
from msgspec.structs import replace

from cli.main import run
from dledger import Admin, AsyncAdmin, AsyncSimpleConsumer, Message, MessageQueue
from dledger.client.producer.accumulator import queue_of_key
from dledger.errors import BrokerResponseError, InvalidParameterError
from dledger.remoting.bodies.dedup import Action
from dledger.testing import LocalCluster
from tests.integration.client.test_output_forwarding import (
    IMPATIENT,
    OutputForwarder,
    forwarder,
    leave_pending,
    losing,
)
from tests.support.stages import Stage
from tests.support.stored import messages_in
from tests.support.waiting import wait_until


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(replicas=1, groups=2) as cluster:
        yield cluster


@pytest.fixture
def stage(cluster):
    return Stage(cluster)


def command(stage, *words):
    return run([*words, "--nameserver", stage.cluster.nameserver])


def update(stage, topic, group, *settings):
    assert command(stage, "topic", "update", topic, "--broker-group", group, *settings) == 0


def places(stage, topic):
    return [(each.broker_name, each.queue_id) for each in messages_in(stage.cluster, topic)]


def blocked(stage):
    async def ask():
        async with AsyncAdmin(**stage.place) as admin:
            return await admin.migration().blocked_outputs("broker-a")

    return [each for each in asyncio.run(ask()) if each.topic.startswith(f"{stage.name}-")]


def drop(stage, found):
    return command(stage, "broker-group", "drop-outputs", "broker-a", str(found.number), "--yes")


@contextmanager
def obstacle(topic):
    """Fail each request that stores a topic's outputs, until `is_open`.

    A request waits first, for as long as `holds` is true of its broker group and first body.
    """
    call = OutputForwarder._call
    state = SimpleNamespace(is_open=False, holds=None, is_holding=threading.Event(), bodies=[])

    async def hindered(self, name, action, sets):
        first = sets[0].outputs[0]
        if action is Action.STORE and first.topic == topic:
            state.bodies.append(first.body)
            while not state.is_open and state.holds and state.holds(name, first.body):
                state.is_holding.set()
                await asyncio.sleep(0.005)
            if not state.is_open:
                raise forwarder.TargetUnavailableError("the request was lost")
        return await call(self, name, action, sets)

    with mock.patch.object(OutputForwarder, "_call", hindered):
        try:
            yield state
        finally:
            state.is_open = True


# --- the input's queue ------------------------------------------------------------------------


def test_a_call_for_a_retry_leaves_the_same_offset_of_the_main_topic_alone(stage):
    stage.put(b"A")
    with stage.push(manual_ack=True) as consumer:
        first = consumer.poll(30)
        consumer.nack(first, 0)
        consumer.nack(consumer.poll(30), 0)
        retry = consumer.poll(30)
        consumer.commit()
        stage.put(b"B" * (1 + retry.size_bytes - first.size_bytes))
        twin = consumer.poll(30)
        assert (twin.queue_offset, twin.size_bytes) == (retry.queue_offset, retry.size_bytes)
        for _ in range(2):
            consumer.ack_and_send(retry, Message(stage.near, b"A"))
        consumer.commit()
        assert stage.committed() == 1
        consumer.ack_and_send(twin, Message(stage.near, b"B"))
    assert stage.outputs(stage.near) == [b"A", b"B"]


def test_a_message_of_the_main_topic_may_look_like_a_retry(stage):
    stage.put(b"in")
    with stage.push() as consumer:
        message = consumer.poll(30)
        message.properties["RETRY_TOPIC"] = stage.name
        consumer.ack_and_send(message, Message(stage.near, b""))
        assert consumer.ack_and_send(message, Message(stage.near, b""))[0].deduplicated
        assert stage.committed() == 1


def test_a_call_for_a_deleted_message_leaves_the_one_at_its_offset_alone(stage):
    stage.put(b"in")
    with stage.push(manual_ack=True) as consumer:
        message = consumer.poll(30)
        deleted = replace(message, physical_offset=message.physical_offset - 1)
        consumer.ack_and_send(deleted, [])
        consumer.commit()
        assert stage.committed() == 0


def test_a_rebuilt_message_is_accepted_only_while_its_queue_is_known(stage):
    stage.put(b"in")
    with stage.push() as consumer:
        rebuilt = replace(consumer.poll(30), source_topic="")
        consumer.ack_and_send(rebuilt, [])
        assert stage.committed() == 1
        with pytest.raises(InvalidParameterError, match="the object that the consumer delivered"):
            consumer.ack_and_send(rebuilt, [])


# --- new outputs ------------------------------------------------------------------------------


@pytest.mark.parametrize("way", ["push", "simple"])
def test_outputs_leave_a_broker_group_that_has_become_read_only(stage, way):
    topic = f"{stage.name}-wide"
    stage.cluster.create_topic(topic, queue_count=1)
    stage.put(b"1", b"2", b"3")
    with getattr(stage, way)() as consumer:
        inputs = iter(consumer.receive() if way == "simple" else consumer)
        consumer.ack_and_send(next(inputs), Message(topic, b""))
        update(stage, topic, "broker-a", "--permission", "r")
        consumer.ack_and_send(next(inputs), [Message(stage.near, b""), Message(topic, b"")])
        update(stage, topic, "broker-b", "--permission", "r")
        with pytest.raises(BrokerResponseError, match="NO_PERMISSION"):
            consumer.ack_and_send(next(inputs), Message(topic, b""))
    assert sorted(places(stage, topic)) == [("broker-a", 0), ("broker-b", 0)]
    assert len(stage.outputs(stage.near)) == 1 and stage.committed() == 2


# --- pending outputs --------------------------------------------------------------------------


@pytest.fixture
def keyed(stage):
    """An output for queue 1 of broker-b, in a topic with two queues in each broker group."""
    topic = f"{stage.name}-wide"
    stage.cluster.create_topic(topic, queue_count=2)
    queues = [MessageQueue(topic, name, n) for name in ("broker-a", "broker-b") for n in range(2)]
    key = next(key for key in map(str, range(99)) if queue_of_key(queues, key) == queues[-1])
    return Message(topic, b"").with_shard_key(key)


def pin(stage, topic, queues):
    assert command(stage, "topic", "order", topic, "--queues", queues) == 0


@pytest.mark.parametrize(
    ("change", "reason"), [("--permission=r", "forbidden"), ("--queues=1", "has 1 queues")]
)
def test_pending_outputs_wait_for_a_pinned_queue(stage, keyed, change, reason):
    topic = keyed.topic
    pin(stage, topic, "broker-a:2;broker-b:2")
    with losing("request", topic):
        leave_pending(stage, keyed)
        update(stage, topic, "broker-b", change)
    wait_until(lambda: places(stage, topic) or any(reason in one.reason for one in blocked(stage)))
    assert places(stage, topic) == []
    if change == "--queues=1":
        pin(stage, topic, "broker-a:1")
        assert wait_until(lambda: places(stage, topic)) == [("broker-a", 0)]
    else:
        update(stage, topic, "broker-b", "--permission", "rw")
        assert wait_until(lambda: places(stage, topic)) == [("broker-b", 1)]


def test_pending_outputs_leave_a_queue_that_is_gone(stage, keyed):
    with losing("request", keyed.topic), Admin(**stage.place) as admin:
        leave_pending(stage, keyed)
        admin.delete_topic(keyed.topic)
        stage.cluster.create_topic(keyed.topic, queue_count=1)
    assert wait_until(lambda: places(stage, keyed.topic)) == [("broker-b", 0)]


def test_a_pending_output_above_a_reduced_range_gets_the_highest_priority(stage):
    topic = f"{stage.name}-ranked"
    with losing("request", topic), Admin(**stage.place) as admin:
        admin.create_topic(topic, priorities=9, broker_names=["broker-b"])
        leave_pending(stage, Message(topic, b"").with_priority(8))
        admin.create_topic(topic, priorities=4, broker_names=["broker-b"])
    assert wait_until(lambda: places(stage, topic)) == [("broker-b", 3)]


def test_pending_outputs_return_to_a_broker_group_that_is_writable_again(stage, keyed):
    topic = keyed.topic
    with obstacle(topic) as requests:
        leave_pending(stage, [keyed, keyed])
        requests.holds = lambda name, body: name == "broker-a"
        update(stage, topic, "broker-b", "--permission", "r")
        wait_until(requests.is_holding.is_set)
        update(stage, topic, "broker-b", "--permission", "rw")
        requests.is_open = True
        wait_until(lambda: len(places(stage, topic)) == 2)
    assert sorted(places(stage, topic)) == [("broker-a", 1), ("broker-b", 1)]


# --- dropping ---------------------------------------------------------------------------------


def test_a_set_is_blocked_only_once_it_has_been_tried(stage):
    async def complete_both():
        async with AsyncSimpleConsumer(stage.name, config=IMPATIENT, **subscribed) as consumer:
            inputs = await consumer.receive()
            calls = [consumer.ack_and_send(each, Message(stage.far, each.body)) for each in inputs]
            await asyncio.gather(*calls, return_exceptions=True)

    subscribed = {"subscriptions": {stage.name: "*"}, **stage.place}
    stage.put(b"1", b"2")
    with obstacle(stage.far) as requests:
        requests.holds = lambda name, body: True
        asyncio.run(complete_both())
        wait_until(lambda: stage.committed() == 2)
        first = requests.bodies[0]
        requests.holds = lambda name, body: body != first
        [found] = wait_until(lambda: blocked(stage))
        assert drop(stage, found) == 0
        assert blocked(stage) == []
        requests.is_open = True
        assert wait_until(lambda: stage.outputs(stage.far)) == [*{b"1", b"2"} - {first}]


def test_a_set_that_is_stored_during_its_drop_is_not_reported_as_dropped(stage, capsys):
    real = OutputForwarder.drop

    async def drop_and_open(self, number):
        requests.is_open = True
        return await real(self, number)

    with obstacle(stage.far) as requests:
        leave_pending(stage, Message(stage.far, b"out"))
        [found] = wait_until(lambda: blocked(stage))
        requests.holds = lambda name, body: True
        wait_until(requests.is_holding.is_set)
        with mock.patch.object(OutputForwarder, "drop", drop_and_open):
            assert drop(stage, found) != 0
    assert "no longer blocked" in capsys.readouterr().err
    assert stage.outputs(stage.far) == [b"out"]
