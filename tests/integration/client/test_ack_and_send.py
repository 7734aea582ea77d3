"""Tests of ack-and-send for push and simple consumers."""

import asyncio
import dataclasses
from contextlib import ExitStack

import pytest
from msgspec.structs import replace

from cli.main import run
from dledger import (
    Admin,
    AsyncAdmin,
    AsyncPushConsumer,
    GroupConfig,
    Message,
    Producer,
    PushConsumer,
    SessionConfig,
    SimpleConsumer,
    SimpleConsumerConfig,
)
from dledger.client.admin.dead_letters import dead_letter
from dledger.client.admin.users import UserRule
from dledger.client.consumer.ack_and_send import input_id
from dledger.errors import (
    DLedgerError,
    InvalidParameterError,
    LocalProtocolError,
    MessageRejectedError,
    NotPermittedError,
    QueueLostError,
    ReceiptHandleError,
)
from dledger.remoting.headers import UnregisterClientHeader
from dledger.testing import LocalCluster
from tests.support.realistic_cluster import RealisticCluster
from tests.support.stages import Stage, configured
from tests.support.stored import bodies_in, messages_in
from tests.support.waiting import until, wait_until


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
        copy = replace(message, delivery_state=None)  # as another delivery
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
    stage.put(b"in")
    with stage.member("b", manual_ack=True) as old:
        stale = old.poll(30)
        with stage.member("a", manual_ack=True) as new:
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


def test_a_consumer_whose_lock_has_a_new_name_can_publish(stage):
    with stage.push(ordered=True) as consumer:
        wait_until(lambda: consumer.assignment)
        locks = consumer._inner.reader._locks
        locks._in_doubt.add(stage.queue)  # as after an unlock without a response
        consumer._loop.run(locks.lock([stage.queue]))
        assert locks.owner(stage.queue).endswith("#1")
        stage.put(b"in")
        assert consumer.ack_and_send(consumer.poll(30), Message(stage.near, b"out"))


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("successor", ["waits", "publishes", "acknowledges"])
def test_a_rebalance_does_not_end_the_loop(stage, ordered, successor):
    stage.put(b"in")
    with stage.member("b", ordered=ordered) as old:
        for message in old.messages(idle_timeout_s=30):
            with stage.member("a", ordered=ordered) as new:
                wait_until(lambda: not old.assignment)
                if ordered:  # the broker gives the lock away while the old owner is frozen
                    old._loop.run(old._inner.reader._locks.unlock([stage.queue]))
                if successor == "publishes":
                    new.ack_and_send(new.poll(30), Message(stage.near, b"new"))
                elif successor == "acknowledges":
                    assert new.poll(30) and new.commit()
                results = old.ack_and_send(message, Message(stage.near, b"old"))
                if successor == "waits":
                    new.ack_and_send(new.poll(30), Message(stage.near, b"new"))
            break
    expected = {
        "waits": ([], [b"new"]) if ordered else ([False], [b"old"]),
        "publishes": ([True], [b"new"]),
        "acknowledges": ([], []),
    }
    flags = [result.deduplicated for result in results]
    assert (flags, stage.outputs(stage.near)) == expected[successor] and stage.committed() == 1


def test_an_input_that_a_former_owner_commits_late_does_not_block_its_queue(stage):
    stage.put(b"1", b"2")
    with stage.push(ordered=True) as consumer:
        first = consumer.poll(30)
        offsets = consumer._inner.reader.queues.offsets
        consumer._loop.run(offsets.commit(stage.name, stage.queue, 1))
        assert consumer.ack_and_send(first, Message(stage.near, b"1")) == []
        second = consumer.poll(30)
        consumer.ack_and_send(second, Message(stage.near, second.body))
    assert stage.outputs(stage.near) == [b"2"] and stage.committed() == 2


def test_outputs_for_an_input_that_the_loop_has_acknowledged_are_not_dropped_silently(stage):
    stage.put(b"in")
    with stage.push() as consumer:
        message = consumer.poll(30)
        consumer.commit()
        with pytest.raises(QueueLostError, match="already acknowledged"):
            consumer.ack_and_send(message, Message(stage.near, b"late"))


def test_a_member_that_the_broker_has_forgotten_registers_again(cluster, stage):
    stage.put(b"in")
    with stage.push() as consumer:
        message = consumer.poll(30)
        session = consumer._inner._session
        heartbeats = session._heartbeats
        header = UnregisterClientHeader(client_id=session.client_id, consumer_group=stage.name)
        consumer._loop.call_soon(setattr, consumer._inner.reader._member, "on_change", lambda: 0)
        consumer._loop.run(heartbeats._unregister(header))
        [result] = consumer.ack_and_send(message, Message(stage.near, b"out"))
        assert not result.deduplicated and stage.committed() == 1


def test_no_input_is_lost_with_the_connection(cluster, stage):
    inputs = [b"%d" % n for n in range(6)]
    stage.put(*inputs)
    with stage.push() as consumer:
        remoting = consumer._inner._session.remoting
        while stage.committed() != len(inputs):
            message = consumer.poll(30)
            consumer._loop.call_soon(remoting.give_up, cluster.address(cluster.leader()), "test")
            consumer.ack_and_send(message, Message(stage.near, message.body))
    assert stage.outputs(stage.near) == inputs


@pytest.mark.parametrize("kind", ["push", "simple"])
def test_a_second_call_with_other_outputs_is_refused(stage, kind):
    stage.put(b"in")
    output = Message(stage.near, b"debit")
    with getattr(stage, kind)() as consumer:
        message = consumer.poll(30) if kind == "push" else consumer.receive()[0]
        [first] = consumer.ack_and_send(message, output, shard_key="alice")
        again = consumer.ack_and_send(message, output, shard_key="alice")
        assert again == [replace(first, deduplicated=True)]
        with pytest.raises(LocalProtocolError, match="has stored other outputs"):
            consumer.ack_and_send(message, output, shard_key="bob")
        output.body = b"credit"
        with pytest.raises(LocalProtocolError, match="has stored other outputs"):
            consumer.ack_and_send(message, output, shard_key="alice")
    assert stage.outputs(stage.near) == [b"debit"] and stage.committed() == 1


async def test_a_concurrent_call_is_refused(stage):
    stage.put(b"in")
    async with stage.push(AsyncPushConsumer) as consumer:
        message = await consumer.poll(30)
        calls = [consumer.ack_and_send(message, Message(stage.near, b)) for b in (b"1", b"2")]
        first, second = await asyncio.gather(*calls, return_exceptions=True)
    assert len(first) == 1 and "still running" in str(second)
    assert stage.outputs(stage.near) == [b"1"] and stage.committed() == 1


@pytest.mark.parametrize("kind", ["push", "simple"])
def test_a_retried_input_is_remembered_for_the_window_of_its_own_topic(cluster, stage, kind):
    with Admin(**stage.place) as admin:
        admin.retention().set(stage.name, dedup_window_s=7 * 86_400)
    stage.put(b"in")
    with stage.push() as consumer:
        consumer.poll(30).nack(0)
        if kind == "push":
            consumer.ack_and_send(consumer.poll(30), Message(stage.near, b"first"))
    if kind == "simple":
        with stage.simple() as consumer:
            consumer.ack_and_send(consumer.receive()[0], Message(stage.near, b"first"))
    cluster.advance(days=2)
    stage.rewind()
    with stage.push() as consumer:
        consumer.ack_and_send(consumer.poll(30), Message(stage.near, b"second"))
    assert stage.outputs(stage.near) == [b"first"]


def test_an_operator_retries_one_dead_letter_of_two_with_the_same_unique_key(stage):
    stage.put(b"in")
    groups, reader = [stage.name, f"{stage.name}-tax"], f"{stage.name}-reader"
    options = {"consume_from": "earliest", **stage.place}
    for group in groups:
        with PushConsumer(group, subscriptions={stage.name: "*"}, **options) as consumer:
            original = consumer.poll(30)
            original.nack(dead_letter=True)
    subscriptions = {f"%DLQ%{group}": "*" for group in groups}
    with PushConsumer(reader, subscriptions=subscriptions, **options) as consumer:
        letters = []
        for _ in groups:  # each poll acknowledges the previous message, unless it was rejected
            letters.append(consumer.poll(30))
            letters[-1].nack(3600)
    own, other = sorted(letters, key=lambda letter: letter.topic)

    async def retry():
        async with AsyncAdmin(**stage.place) as admin:
            await admin.interventions().retry(reader, own)
            await admin.interventions().retry(stage.name, own)  # that group does not read letters
            found = (await admin.waiting().timers(f"%RETRY%{reader}")).found
        return [(t.origin_topic, t.origin_id) for each in found.values() for t in each.timers]

    assert sorted(asyncio.run(retry())) == [(m.topic, m.offset_message_id) for m in (own, other)]
    with stage.push() as consumer:
        assert input_id(consumer.poll(30)) == input_id(original)


async def test_a_dead_letter_under_its_first_topic_is_the_input_that_failed(stage):
    stage.put(b"in")
    with stage.push() as consumer:
        (original := consumer.poll(30)).nack(dead_letter=True)
    options = {"subscriptions": {f"%DLQ%{stage.name}": "*"}, "consume_from": "earliest"}
    with PushConsumer(stage.name, **options, **stage.place) as consumer:
        letter = consumer.poll(30)
    async with AsyncAdmin(**stage.place) as admin:
        await admin.interventions().retry(stage.name, letter)
        with stage.push() as consumer:
            consumer.ack_and_send(consumer.poll(30), Message(stage.near, b"posted"))
        await admin.delete_topic(letter.topic)  # frees the marks of its own inputs
        await admin.interventions().retry(stage.name, original)
    with stage.push() as consumer:
        assert consumer.ack_and_send(consumer.poll(30), Message(stage.second, b"declined")) == []


async def test_an_operator_retries_a_message_that_has_no_retries_left(stage):
    stage.put(b"in")
    async with AsyncAdmin(**stage.place) as admin:
        await admin.create_group(GroupConfig(name=stage.name, retry_max=0))
        with stage.push() as consumer:
            (message := consumer.poll(30)).nack()
        await admin.interventions().retry(stage.name, message)
        assert [queue.count for queue in await admin.dead_letters().queues(stage.name)] == [1]
    with stage.push() as consumer:
        assert consumer.poll(30).body == b"in"


async def test_an_operator_cannot_retry_a_message_whose_retry_has_moved(stage):
    stage.put(b"in")
    with stage.push() as consumer:
        (message := consumer.poll(30)).nack(3600)
    async with AsyncAdmin(**stage.place) as admin:
        with pytest.raises(InvalidParameterError, match="moved from broker-b to broker-a"):
            await admin.interventions().retry(stage.name, replace(message, broker_name="broker-b"))


async def test_an_operators_retry_does_not_cancel_the_next_one(stage, monkeypatch):
    stage.put(b"in")
    with stage.push() as consumer:
        (message := consumer.poll(30)).nack(3600)
    async with AsyncAdmin(**stage.place) as admin:
        interventions = admin.interventions()
        send_back = interventions._send_back

        async def fail_again(*args, **options):
            await send_back(*args, **options)
            with stage.push() as consumer:
                consumer.poll(30).nack(7200)

        monkeypatch.setattr(interventions, "_send_back", fail_again)
        await interventions.retry(stage.name, message)
        found = (await admin.waiting().timers(f"%RETRY%{stage.name}")).found
    assert [timer.reconsume_times for each in found.values() for timer in each.timers] == [2]


async def test_a_requeued_dead_letter_is_the_same_input(stage):
    stage.put(b"in")
    with stage.push() as consumer:
        consumer.poll(30).nack(dead_letter=True)
    options = {"subscriptions": {f"%DLQ%{stage.name}": "*"}, "consume_from": "earliest"}
    with PushConsumer(f"{stage.name}-reader", **options, **stage.place) as consumer:
        letter = consumer.poll(30)
        async with AsyncAdmin(**stage.place) as admin:
            await admin.dead_letters().requeue(dead_letter(stage.name, letter))
        copy = consumer.poll(30)
    assert (copy.queue_offset, input_id(copy)) == (1, input_id(letter))


@pytest.mark.parametrize("kind", [PushConsumer, SimpleConsumer])
def test_a_retried_dead_letter_is_delivered_as_the_same_input(stage, kind):
    stage.put(b"in")
    with stage.push() as consumer:
        consumer.poll(30).nack(dead_letter=True)
    topic = f"%DLQ%{stage.name}"
    options = {"subscriptions": {topic: "*"}, "consume_from": "earliest", **stage.place}
    with PushConsumer(f"{stage.name}-reader", **options) as consumer:
        letter = consumer.poll(30)
        consumer.pause()
        letter.nack(0)
    with kind(f"{stage.name}-reader", **options) as consumer:
        retry = consumer.poll(30) if kind is PushConsumer else wait_until(consumer.receive)[0]
        assert (retry.topic, retry.body, retry.reconsume_times) == (topic, b"in", 2)
        assert input_id(retry) == input_id(letter)
        consumer.ack_and_send(retry, Message(stage.near, b"refund"))
    with Admin(**stage.place) as admin:
        admin.delete_topic(stage.name)  # the input is remembered under the dead-letter topic
        admin.reset_offsets(f"{stage.name}-reader", topic, "earliest")
    with PushConsumer(f"{stage.name}-reader", **options) as consumer:
        consumer.ack_and_send(consumer.poll(30), Message(stage.second, b"declined"))
    assert stage.outputs(stage.second) == []
    assert stage.outputs(stage.near) == [b"refund"]


@pytest.mark.parametrize("group", ["broker-a", "broker-b"])
def test_each_output_has_its_own_options(cluster, stage, group):
    keyed, ranked, later = (f"{stage.name}-{end}" for end in ("keyed", "ranked", "later"))
    cluster.create_topic(keyed, queue_count=8, groups=[group])
    cluster.create_topic(later, queue_count=1, groups=[group])
    place = ["--nameserver", cluster.nameserver, "--broker-group", group]
    assert run(["topic", "create", ranked, "--priorities", "4", *place]) == 0
    with Producer(**stage.place) as producer:
        queues = [producer.send(Message(keyed, b""), shard_key=key).queue for key in "ab"]
        queues += [producer.send(Message(ranked, b""), priority=n).queue for n in (3, 1)]
    assert len(set(queues)) == 4
    outputs = [Message(keyed, b"").with_shard_key(key) for key in "ab"]
    outputs += [Message(ranked, b"").with_priority(n) for n in (3, 1)]
    outputs += [Message(later, b"later").with_delay(60), Message(later, b"now")]
    stage.put(b"in")
    with stage.simple() as consumer:
        results = consumer.ack_and_send(consumer.receive()[0], outputs)
    assert [result.queue for result in results[:4]] == queues
    assert stage.outputs(later) == [b"now"] and results[4].recall_handle
    cluster.advance(seconds=61)
    wait_until(lambda: stage.outputs(later) == [b"now", b"later"])


@pytest.mark.parametrize(
    "change",
    [
        lambda message: message.with_shard_key(""),
        lambda message: message.with_shard_key("a\x02b"),
        lambda message: message.with_shard_key("x" * 256),
        lambda message: message.with_priority(-1),
        lambda message: message.with_priority(True),
        lambda message: message.with_priority(1).with_shard_key("a"),
        lambda message: message.with_shard_key("a").with_priority(1),
        lambda message: message.with_delay(float("nan")),
        lambda message: message.with_delay(1).with_delay(2),
    ],
)
def test_an_invalid_option_of_an_output_is_refused(change):
    with pytest.raises((InvalidParameterError, MessageRejectedError)):
        change(Message("t", b""))


@pytest.mark.parametrize("verb", ["ack", "nack", "commit"])
@pytest.mark.parametrize("cause", ["rebalance", "reset"])
def test_no_call_reports_success_for_a_message_of_a_lost_queue(stage, verb, cause):
    stage.put(b"done", b"in")
    with stage.member("b", manual_ack=verb != "commit") as old, ExitStack() as others:
        old.ack_and_send(old.poll(30), [])
        message = old.poll(30)
        window = old._inner.reader.queues.windows[stage.queue]
        if cause == "rebalance":
            others.enter_context(stage.member("a"))
        else:
            stage.rewind()
        wait_until(lambda: window.released)
        assert (old.commit() if verb == "commit" else getattr(old, verb)(message)) is False


def test_ack_counts_while_an_ordered_queue_is_being_handed_over(stage):
    stage.put(b"in")
    config = dataclasses.replace(configured(client_id="b"), drain_timeout_s=30)
    with stage.push(config=config, ordered=True, manual_ack=True) as old:
        message = old.poll(30)
        with stage.member("a", ordered=True):
            wait_until(lambda: not old.assignment)
            assert old.ack(message)
            wait_until(lambda: stage.committed() == 1)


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
            with pytest.raises(NotPermittedError, match="needs Pub on Topic:out"):
                reader.ack_and_send(message, Message("out", b""))
            assert reader.ack_and_send(message, Message("in", b""))
