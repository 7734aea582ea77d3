"""Tests of ack-and-send for push and simple consumers."""

import asyncio
import dataclasses
import itertools

import pytest
from msgspec.structs import replace

from dledger import (
    Admin,
    AsyncPushConsumer,
    Message,
    MessageQueue,
    Producer,
    PushConsumer,
    PushConsumerConfig,
    SessionConfig,
    SimpleConsumer,
    SimpleConsumerConfig,
)
from dledger.client.admin.users import UserRule
from dledger.errors import (
    DLedgerError,
    MessageRejectedError,
    NotPermittedError,
    QueueLostError,
    ReceiptHandleError,
)
from dledger.testing import LocalCluster
from tests.support.realistic_cluster import RealisticCluster
from tests.support.stored import bodies_in, messages_in
from tests.support.waiting import until, wait_until

NUMBERS = itertools.count()
NEVER_COMMITS = PushConsumerConfig(commit_interval_s=3600, drain_timeout_s=0.1)


class Stage:
    """A topic with inputs in broker-a, a consumer group, and the topics for its outputs."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.name = f"stage-{next(NUMBERS)}"
        self.near, self.second, self.far = (f"{self.name}-{end}" for end in ("a", "b", "far"))
        self.place = {"nameserver": cluster.nameserver}
        self.queue = MessageQueue(self.name, "broker-a", 0)
        for topic in (self.name, self.near, self.second):
            cluster.create_topic(topic, queue_count=1, groups=["broker-a"])
        cluster.create_topic(self.far, queue_count=1, groups=["broker-b"])

    def put(self, *bodies):
        with Producer(**self.place) as producer:
            producer.send_batch([Message(self.name, body) for body in bodies])

    def simple(self, **more):
        return SimpleConsumer(self.name, subscriptions={self.name: "*"}, **self.place, **more)

    def push(self, kind=PushConsumer, **more):
        more = {"consume_from": "earliest", "config": NEVER_COMMITS, **self.place, **more}
        return kind(self.name, subscriptions={self.name: "*"}, **more)

    def committed(self):
        with Admin(**self.place) as admin:
            found = admin.consumer_progress(self.name, self.name)
        return next(each.consumer_offset for each in found if each.queue == self.queue)


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(groups=[3, 1]) as cluster:
        yield cluster


@pytest.fixture
def stage(cluster):
    yield Stage(cluster)
    cluster.mend()


def test_outputs_and_acknowledgement_share_a_log_entry(cluster, stage):
    stage.put(b"in")
    outputs = [Message(stage.near, b"1"), Message(stage.second, b"2"), Message(stage.near, b"3")]
    with stage.simple() as consumer:
        [message] = consumer.receive()
        copy = replace(message)
        results = consumer.ack_and_send(message, outputs)
        cluster.kill_leader()
        again = consumer.ack_and_send(copy, [*outputs, Message(stage.near, b"4")])
    assert again == [replace(result, deduplicated=True) for result in results]
    assert [result.queue_offset for result in results] == [0, 0, 1]
    stored = messages_in(cluster, stage.near) + messages_in(cluster, stage.second)
    assert [each.body for each in stored] == [b"1", b"3", b"2"]
    assert len({each.store_timestamp_ms for each in stored}) == 1 and stage.committed() == 1


def test_a_rejected_output_leaves_everything_undone(cluster, stage):
    stage.put(b"in")
    with Admin(**stage.place) as admin:
        admin.create_topic(stage.second, broker_names=["broker-a"])
        admin.retention().set(stage.second, backlog_messages_max=1)
    with Producer(**stage.place) as producer:
        producer.send(Message(stage.second, b"fills the backlog"))
    config = SimpleConsumerConfig(session=SessionConfig(operation_timeout_s=1.0))
    with stage.simple(config=config) as consumer:
        [message] = consumer.receive()
        with pytest.raises(DLedgerError, match="BACKLOG") as caught:
            consumer.ack_and_send(message, [Message(stage.near, b""), Message(stage.second, b"")])
        assert caught.value.definite
        with pytest.raises(MessageRejectedError):
            consumer.ack_and_send(message, [Message(stage.near, b""), Message(stage.near, "text")])
        assert bodies_in(cluster, stage.near) == [] and stage.committed() == 0
        assert consumer.ack_and_send(message, []) == [] and stage.committed() == 1


@pytest.mark.parametrize("target", ["near", "far"])
def test_a_consumer_that_lost_its_lease_cannot_publish(cluster, stage, target):
    topic = getattr(stage, target)
    stage.put(b"in")
    with stage.simple() as slow, stage.simple() as other:
        [stale] = slow.receive(invisible_s=60)
        cluster.advance(seconds=61)
        with pytest.raises(ReceiptHandleError):
            slow.ack_and_send(stale, Message(topic, b"expired"))
        [fresh] = other.receive()
        with pytest.raises(ReceiptHandleError):
            slow.ack_and_send(stale, Message(topic, b"redelivered"))
        other.ack_and_send(fresh, Message(topic, b"owner"))
    assert bodies_in(cluster, topic) == [b"owner"] and stage.committed() == 1


def test_outputs_in_another_broker_group_are_stored_once_after_a_failure(cluster, stage):
    stage.put(b"in")
    with Admin(**stage.place) as admin, stage.simple() as consumer:
        outputs = [Message(stage.far, b"1"), Message(stage.near, b"2"), Message(stage.far, b"3")]
        [message] = consumer.receive(invisible_s=60)
        with pytest.raises(DLedgerError, match="delay") as caught:  # the broker rejects the second
            late = replace(outputs[1], properties={"TIMER_DELAY_SEC": str(10**9)})
            consumer.ack_and_send(message, [outputs[0], late, outputs[2]])
        assert caught.value.definite and bodies_in(cluster, stage.far) == []
        assert admin.consumer_progress(stage.name, stage.name)[0].lag == 1
        cluster.advance(seconds=61)
        [message] = consumer.receive()
        results = consumer.ack_and_send(message, outputs)
    assert [result.deduplicated for result in results] == [False, False, False]
    assert [result.queue.broker_name[-1] for result in results] == ["b", "a", "b"]
    assert bodies_in(cluster, stage.far) == [b"1", b"3"] and stage.committed() == 1


@pytest.mark.parametrize("target", ["near", "far"])
def test_a_push_consumer_commits_with_its_outputs(cluster, stage, target):
    stage.put(b"1", b"2")
    with stage.push() as consumer:
        for offset in (1, 2):
            message = consumer.poll(30)
            consumer.ack_and_send(message, Message(getattr(stage, target), message.body))
            assert stage.committed() == offset
    assert bodies_in(cluster, getattr(stage, target)) == [b"1", b"2"]


def test_an_input_that_is_redelivered_has_no_second_outputs(cluster, stage):
    stage.put(b"unfinished", b"done")
    with stage.push(manual_ack=True) as first:
        _, done = first.poll(30), first.poll(30)
        first.ack_and_send(done, Message(stage.near, b"first"))
    assert stage.committed() == 0
    with stage.push() as second:
        second.poll(30)
        second.poll(30).nack(0.01)
        retry = second.poll(30)
        assert (retry.body, retry.reconsume_times) == (b"done", 1)
        outputs = [Message(stage.near, b"second"), Message(stage.second, b"only this time")]
        assert [result.deduplicated for result in second.ack_and_send(retry, outputs)] == [True]
    assert bodies_in(cluster, stage.near) == [b"first"] and bodies_in(cluster, stage.second) == []


def test_each_consumer_group_has_its_own_outputs(cluster, stage):
    stage.put(b"in")
    for group in ("one", "two"):
        with SimpleConsumer(group, subscriptions={stage.name: "*"}, **stage.place) as consumer:
            consumer.ack_and_send(consumer.receive()[0], Message(stage.near, group.encode()))
    assert bodies_in(cluster, stage.near) == [b"one", b"two"]


async def test_a_handler_that_fails_afterwards_causes_no_retry(cluster, stage):
    stage.put(*(b"%d" % n for n in range(50)))
    handled = []
    async with stage.push(AsyncPushConsumer) as consumer:

        async def handle(message):
            await consumer.ack_and_send(message, Message(stage.near, message.body), delay=60)
            handled.append(message.body)
            message.nack(dead_letter=True)

        running = asyncio.create_task(consumer.run(handle, concurrency=8))
        await until(lambda: len(handled) == 50)
        consumer.stop()
        await running
    assert bodies_in(cluster, stage.near) == [] and stage.committed() == 50
    cluster.advance(seconds=61)
    assert sorted(bodies_in(cluster, stage.near)) == sorted(handled)
    with Admin(**stage.place) as admin:
        assert admin.dead_letters().queues(stage.name) == []


def test_a_push_consumer_that_lost_its_queue_cannot_publish(cluster, stage):
    def member(client_id):
        config = dataclasses.replace(NEVER_COMMITS, session=SessionConfig(client_id=client_id))
        return stage.push(config=config, manual_ack=True)

    stage.put(b"in")
    with member("b") as old:
        stale = old.poll(30)
        with member("a") as new:  # the first in order gets the only queue
            fresh = new.poll(30)
            wait_until(lambda: not old.assignment)
            with pytest.raises(QueueLostError):
                old.ack_and_send(stale, Message(stage.near, b"old"))
            new.ack_and_send(fresh, Message(stage.near, b"new"))
    assert bodies_in(cluster, stage.near) == [b"new"]


@pytest.mark.parametrize(
    ("ordered", "reason"), [(False, "no longer a member"), (True, "holds the queue's lock")]
)
def test_the_broker_refuses_a_consumer_that_it_does_not_know_as_owner(stage, ordered, reason):
    stage.put(b"in")
    with stage.push(ordered=ordered) as consumer:
        message = consumer.poll(30)
        consumer._inner.reader.queues.owner_name = lambda queue: "expired"
        with pytest.raises(QueueLostError, match=reason):
            consumer.ack_and_send(message, Message(stage.near, b""))
    assert stage.committed() == 0


def test_outputs_need_the_permission_to_send():
    cluster = RealisticCluster(groups=[1, 1])
    cluster.rules = [
        UserRule(resource="Topic:in", actions=("Pub", "Sub")),
        UserRule(resource="Topic:out", actions=("Sub",)),
        UserRule(resource="Group:g", actions=("Sub",)),
    ]
    with cluster:
        for topic in ("in", "out"):
            cluster.create_topic(topic, queue_count=1)
        with (
            Producer(nameserver=cluster.nameserver) as producer,
            SimpleConsumer("g", subscriptions={"in": "*"}, nameserver=cluster.nameserver) as reader,
        ):
            with pytest.raises(NotPermittedError):
                producer.send(Message("out", b""), dedup_id="x")
            producer.send(Message("in", b""), dedup_id="x")
            [message] = reader.receive()
            with pytest.raises(NotPermittedError, match="needs Pub"):
                reader.ack_and_send(message, Message("out", b""))
            assert reader.ack_and_send(message, Message("in", b""))
