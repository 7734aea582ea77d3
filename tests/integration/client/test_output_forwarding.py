"""Tests of ack-and-send with outputs in another broker group than the input."""

import asyncio
import os
import subprocess
import sys
import threading
from contextlib import ExitStack, contextmanager
from importlib import import_module
from unittest import mock

import pytest
from msgspec.structs import replace

from cli.main import run
from dledger import (
    Admin,
    AsyncPushConsumer,
    Message,
    MessageQueue,
    Producer,
    SessionConfig,
    SimpleConsumerConfig,
)
from dledger.codes import RequestCode
from dledger.errors import DLedgerError
from dledger.remoting.bodies.dedup import Action
from dledger.testing import LocalCluster
from tests.support import released as releases
from tests.support.stages import Stage
from tests.support.stored import bodies_in, messages_in
from tests.support.waiting import until, wait_until

SERVERS = "dledger.testing.server_loader"  # the in-process cluster has its own modules
forwarder = import_module(f"{SERVERS}.broker.ack_and_send.forwarder")
OutputForwarder = forwarder.OutputForwarder

IMPATIENT = SimpleConsumerConfig(session=SessionConfig(operation_timeout_s=1.0))


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(groups=[3, 1]) as cluster:
        yield cluster


@pytest.fixture
def stage(cluster):
    yield Stage(cluster)
    cluster.mend()


@contextmanager
def losing(what, topic):
    """Lose each "request" or "response" with which a broker group forwards a topic's outputs."""
    call, is_over = OutputForwarder._call, threading.Event()

    async def lossy(self, name, action, sets):
        if is_over.is_set() or action is not Action.STORE or sets[0].outputs[0].topic != topic:
            return await call(self, name, action, sets)
        if what == "response":
            await call(self, name, action, sets)
        raise forwarder.TargetUnavailableError(f"the {what} was lost")

    with mock.patch.object(OutputForwarder, "_call", lossy):
        yield
        is_over.set()


def leave_pending(stage, outputs):
    """Complete an input as a consumer that ends before its outputs are forwarded."""
    stage.put(b"in")
    with stage.simple(config=IMPATIENT) as consumer:
        [message] = consumer.receive()
        with pytest.raises(DLedgerError) as caught:
            consumer.ack_and_send(message, outputs)
    assert not caught.value.definite
    wait_until(lambda: stage.committed() == stage.base() + 1)


SETS = [[], ["near"], ["far"], ["near", "far"]]


@pytest.mark.parametrize(("first", "second"), [(a, b) for a in SETS for b in SETS if a != b and b])
def test_only_the_first_set_of_outputs_is_stored(stage, first, second):
    stage.put(b"in")
    for body, names in ((b"first", first), (b"second", second)):
        outputs = [Message(getattr(stage, name), body) for name in names]
        with stage.push() as consumer:
            results = consumer.ack_and_send(consumer.poll(30), outputs)
        assert stage.committed() == 1
        stage.rewind()
    assert [each.deduplicated for each in results] == [True for name in second if name in first]
    for name in ("near", "far"):
        assert stage.outputs(getattr(stage, name)) == [b"first"] * (name in first)


def test_an_input_whose_outputs_were_all_duplicates_is_completed(stage):
    stage.put(b"1", b"2")
    with stage.push() as consumer:
        for _ in range(2):
            consumer.ack_and_send(consumer.poll(30), Message(stage.near, b"").with_dedup_id("x"))
    stage.rewind()
    with stage.push() as consumer:
        for _ in range(2):
            assert consumer.ack_and_send(consumer.poll(30), Message(stage.second, b"")) == []


async def test_members_that_race_store_one_of_their_sets(stage):
    stage.put(*(b"%d" % n for n in range(30)))
    async with stage.push(AsyncPushConsumer, manual_ack=True) as consumer:
        for _ in range(30):
            message = await consumer.poll(30)
            copy = replace(message, delivery_state=None)  # as another member has it
            sets = [[stage.near, stage.far], [stage.second], [stage.far, stage.far]]
            turn = int(message.body) % 3
            await asyncio.gather(
                consumer.ack_and_send(message, _outputs(sets[turn], message, b"x")),
                consumer.ack_and_send(copy, _outputs(sets[turn - 1], message, b"y")),
            )
    stored = {topic: stage.outputs(topic) for topic in (stage.near, stage.second, stage.far)}
    for number in range(30):
        found = [
            (topic, body[:1])
            for topic, bodies in stored.items()
            for body in bodies
            if int(body[1:]) == number
        ]
        assert found in (
            [(topic, b"x") for topic in sets[number % 3]],
            [(topic, b"y") for topic in sets[number % 3 - 1]],
        )


def _outputs(topics, message, name):
    return [Message(topic, name + message.body) for topic in topics]


@pytest.mark.parametrize("lost", ["request", "response"])
def test_the_outputs_survive_the_consumer_and_the_leader(cluster, stage, lost):
    large = os.urandom(200_000)  # several pieces
    outputs = [Message(stage.far, large), Message(stage.near, b"near"), Message(stage.far, b"2")]
    with losing(lost, stage.far):
        leave_pending(stage, outputs)
        assert len(stage.outputs(stage.far)) == (2 if lost == "response" else 0)
        cluster.kill_leader("broker-a")
    stage.put(b"next")
    with stage.simple() as consumer:
        consumer.ack_and_send(consumer.receive()[0], Message(stage.far, b"3"))
    assert stage.outputs(stage.far) == [large, b"2", b"3"]
    assert stage.outputs(stage.near) == [b"near"]


def test_pending_outputs_survive_a_restart_of_all_replicas(cluster, stage):
    with losing("request", stage.far):
        leave_pending(stage, Message(stage.far, b"out"))
        for replica in cluster.replicas("broker-a"):
            cluster.kill(replica)
    cluster.mend()
    wait_until(lambda: stage.outputs(stage.far) == [b"out"])


def test_a_topic_that_takes_nothing_does_not_hold_up_others(cluster, stage):
    other = Stage(cluster)
    with losing("request", stage.far):
        leave_pending(stage, Message(stage.far, b"1"))
        stage.put(b"next")
        other.put(b"in")
        with stage.simple(config=IMPATIENT) as blocked, other.simple() as free:
            with pytest.raises(DLedgerError, match="not stored yet: the request was") as caught:
                blocked.ack_and_send(blocked.receive()[0], Message(stage.far, b"2"))
            assert caught.value.definite
            assert free.ack_and_send(free.receive()[0], Message(other.far, b"out"))
    wait_until(lambda: stage.outputs(stage.far) == [b"1"])


def test_a_broker_group_that_is_down_leaves_everything_undone(cluster, stage):
    stage.put(b"1", b"2")
    with stage.simple(config=IMPATIENT) as consumer:
        first, second = consumer.receive()
        consumer.ack_and_send(first, Message(stage.far, b"1"))
        cluster.kill(cluster.replicas("broker-b")[0])
        with pytest.raises(DLedgerError) as caught:
            consumer.ack_and_send(second, [Message(stage.near, b""), Message(stage.far, b"2")])
        assert caught.value.definite
    cluster.mend()
    assert stage.outputs(stage.near) == [] and stage.committed() == 1


def test_an_accepted_output_is_stored_although_its_topic_has_reached_its_limit(cluster, stage):
    with Admin(nameserver=cluster.nameserver) as admin, losing("request", stage.far):
        admin.retention().set(stage.far, backlog_messages_max=1)
        leave_pending(stage, Message(stage.far, b"output"))
        with Producer(nameserver=cluster.nameserver) as producer:
            producer.send(Message(stage.far, b"filler"))
    wait_until(lambda: sorted(bodies_in(cluster, stage.far)) == [b"filler", b"output"])


def test_outputs_that_fill_the_limit_do_not_block_other_topics(cluster, stage, monkeypatch):
    other = Stage(cluster)
    other.put(b"in")
    monkeypatch.setattr(forwarder, "PENDING_BYTES_MAX", 100)
    with other.simple() as consumer, losing("request", stage.far):
        [message] = consumer.receive()
        leave_pending(stage, Message(stage.far, bytes(100)))
        assert consumer.ack_and_send(message, Message(other.far, bytes(1000)))


@pytest.mark.parametrize("is_applied", [False, True])
def test_pending_outputs_get_a_share_of_the_disk_that_unapplied_entries_use_too(is_applied):
    context = mock.Mock()
    context.store.rows.get.return_value, context.store.rows.scan.return_value = None, []
    context.gate.usable_bytes, context.appender.pending_bytes = 160 << 20, 0
    context.raft.pending_bytes = 7 << 20
    pending = OutputForwarder(context, None, None, None)
    destinations = [forwarder.Destination("broker-b", "t")]
    if is_applied:
        earlier = mock.patch.object(forwarder.pending_outputs, "oldest", return_value=1)
    else:
        earlier = pending.admit(destinations, 20 << 20)
    refusal = pytest.raises(DLedgerError, match=f"{10 << 20} bytes of outputs are waiting")
    with earlier, pending.admit(destinations, 2 << 20), refusal:
        pending.admit(destinations, 3 << 20).__enter__()
    with pending.admit(destinations, 20 << 20):
        pass


@pytest.mark.parametrize("has_local", [False, True])
def test_outputs_that_do_not_fit_a_log_entry_are_refused(stage, has_local):
    stage.put(b"in")
    outputs = [Message(topic, os.urandom(3_500_000)) for topic in (stage.far, stage.far + "-2")]
    stage.cluster.create_topic(stage.far + "-2", groups=["broker-b"])
    with stage.simple() as consumer, pytest.raises(DLedgerError, match="MESSAGE_ILLEGAL"):
        consumer.ack_and_send(
            consumer.receive()[0], outputs + [Message(stage.near, b"")] * has_local
        )
    assert stage.outputs(stage.far) == [] and stage.committed() == 0


def test_an_output_creates_its_topic_in_another_broker_group(stage):
    topic = f"{stage.name}-new"
    stage.put(b"in")
    outputs = [Message(topic, b"").with_shard_key(str(n)) for n in range(16)]
    with stage.simple() as consumer:
        results = consumer.ack_and_send(consumer.receive()[0], outputs)
    assert {result.queue.broker_name for result in results} == {"broker-a", "broker-b"}
    wait_until(lambda: len(stage.outputs(topic)) == 16)


async def test_an_output_that_is_rejected_does_not_fail_concurrent_calls(stage):
    stage.put(*(b"%d" % n for n in range(10)))
    async with stage.push(AsyncPushConsumer, manual_ack=True) as consumer:
        messages = [await consumer.poll(30) for _ in range(10)]
        outputs = [Message(stage.far, message.body) for message in messages]
        outputs[5] = outputs[5].with_delay(10**9)
        calls = map(consumer.ack_and_send, messages, outputs, strict=True)
        results = await asyncio.gather(*calls, return_exceptions=True)
    assert [isinstance(each, DLedgerError) for each in results] == [n == 5 for n in range(10)]
    assert len(stage.outputs(stage.far)) == 9 and stage.committed() == 5


async def test_concurrent_calls_keep_the_order_of_each_input(stage):
    stage.put(*(b"%03d" % n for n in range(300)))
    results = {}
    async with stage.push(AsyncPushConsumer) as consumer:

        async def handle(message):
            outputs = [Message(stage.far, message.body + end) for end in (b"a", b"b")]
            results[message.body] = await consumer.ack_and_send(message, outputs)

        running = asyncio.create_task(consumer.run(handle, concurrency=64))
        await until(lambda: len(results) == 300)
        consumer.stop()
        await running
    stored = stage.outputs(stage.far)
    assert len(stored) == 600
    for body, (first, second) in results.items():
        assert second.queue_offset == first.queue_offset + 1
        assert stored[first.queue_offset : second.queue_offset + 1] == [body + b"a", body + b"b"]


def command(cluster, *words):
    return run(["broker-group", *words, "--nameserver", cluster.nameserver])


def retire(cluster, group):
    with mock.patch("cli.operations.retire.POLL_S", 0.02):
        return command(cluster, "retire", group, "--grace", "0", "--timeout", "0")


def test_pending_outputs_follow_the_topic_of_a_retired_broker_group():
    with LocalCluster(replicas=1, groups=2) as cluster:
        stage = Stage(cluster)
        with losing("request", stage.far):
            leave_pending(stage, Message(stage.far, b"out"))
            assert retire(cluster, "broker-b") == 0
            cluster.stop(cluster.replicas("broker-b")[0])
        assert command(cluster, "forget", "broker-b") == 0
        wait_until(lambda: stage.outputs(stage.far) == [b"out"])


def test_a_broker_group_with_pending_outputs_cannot_be_retired():
    with LocalCluster(replicas=1, groups=2) as cluster:
        stage = Stage(cluster)
        with losing("request", stage.far):
            leave_pending(stage, Message(stage.far, b"out"))
            assert retire(cluster, "broker-a") != 0
        wait_until(lambda: retire(cluster, "broker-a") == 0)
        assert stage.outputs(stage.far) == [b"out"]


# --- with the release that sends such outputs from the client ---------------------------------

SERVE = """
import sys
from dledger.testing import LocalCluster
with LocalCluster(replicas=1, groups=2) as cluster:
    for topic, group in (("in", "broker-a"), ("near", "broker-a"), ("far", "broker-b")):
        cluster.create_topic(topic, queue_count=1, groups=[group])
    print(cluster.nameserver, flush=True)
    sys.stdin.read()
"""
CONSUME = """
import sys
from dledger import Message, PushConsumer
nameserver, topic, near, far, expected = sys.argv[1:]
place = {"nameserver": nameserver, "subscriptions": {topic: "*"}, "consume_from": "earliest"}
with PushConsumer(topic, **place) as consumer:
    for flag in expected:
        message = consumer.poll(30)
        outputs = [Message(name, message.body) for name in (far, near)]
        results = consumer.ack_and_send(message, outputs)
        assert [result.deduplicated for result in results] == [flag == "d"] * 2, results
"""
RECONNECT = """
import sys
from dledger import Message, PushConsumer
from dledger.remoting.headers import UnregisterClientHeader
nameserver, topic, near = sys.argv[1:]
place = {"nameserver": nameserver, "subscriptions": {topic: "*"}, "consume_from": "earliest"}
with PushConsumer(topic, **place) as consumer:
    message, session = consumer.poll(30), consumer._inner._session
    consumer._inner.reader._member.on_change = lambda: None
    header = UnregisterClientHeader(client_id=session.client_id, consumer_group=topic)
    consumer._loop.run(session._heartbeats._unregister(header))
    session._heartbeats._registered.clear()  # both sides as after a lost connection
    consumer.ack_and_send(message, Message(near, message.body))
"""


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    return releases.Released(tmp_path_factory.mktemp("released"), releases.V0_2)


def test_released_and_current_clients_share_a_consumer_group(released, stage):
    stage.put(b"1", b"2")
    arguments = (stage.cluster.nameserver, stage.name, stage.near, stage.far)
    released.run(CONSUME, *arguments, "n")
    stage.rewind()
    subprocess.run([sys.executable, "-c", CONSUME, *arguments, "dn"], check=True, timeout=60)
    stage.rewind()
    released.run(CONSUME, *arguments, "dd")
    assert stage.outputs(stage.near) == stage.outputs(stage.far) == [b"1", b"2"]


def test_a_released_client_is_not_refused_after_a_reconnect(released, stage):
    stage.put(b"in")
    released.run(RECONNECT, stage.cluster.nameserver, stage.name, stage.near)
    assert stage.outputs(stage.near) == [b"in"]


def test_the_client_sends_the_outputs_for_released_brokers(released, caplog):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    command = [sys.executable, "-c", SERVE]
    with subprocess.Popen(command, env=released._environment, **pipes) as server:
        old = mock.Mock(nameserver=server.stdout.readline().strip())
        stage = Stage(old)  # creates no topics in a mock
        stage.name, stage.queue = "in", MessageQueue("in", "broker-a", 0)
        stage.put(b"1", b"2", b"3")
        for _ in range(2):
            with stage.push() as consumer:
                for topics in (["far", "near"], ["far"], []):
                    message = consumer.poll(30)
                    consumer.ack_and_send(message, _outputs(topics, message, b""))
                assert stage.committed() == 3
            stage.rewind()
        assert (bodies_in(old, "near"), bodies_in(old, "far")) == ([b"1"], [b"1", b"2"])
    assert "until all broker groups are upgraded" in caplog.text


def test_a_broker_group_below_the_feature_level_records_no_pending_outputs(monkeypatch, caplog):
    with LocalCluster(replicas=1, groups=2) as cluster:
        stage = Stage(cluster)
        stage.put(b"1", b"2")
        state_store = import_module(f"{SERVERS}.store.state.state_store")
        monkeypatch.setattr(state_store.StateStore, "level", 3)
        with (
            mock.patch.object(forwarder.pending_outputs.CompleteInput, "decoded") as applied,
            stage.simple() as consumer,
        ):
            first, second = consumer.receive()
            assert consumer.ack_and_send(first, Message(stage.far, b"out"))
            assert consumer.ack_and_send(second, []) == []
        assert stage.outputs(stage.far) == [b"out"] and stage.committed() == 2
    assert not applied.called and "until all broker groups are upgraded" in caplog.text


@pytest.mark.parametrize("lost", ["request", "response"])
def test_pending_outputs_reach_a_broker_group_that_an_older_version_leads(stage, lost):
    others = import_module(f"{SERVERS}.broker.other_groups")
    call = others.OtherGroups.call

    async def older(self, name, code, request, **more):
        if code == RequestCode.FORWARD_OUTPUTS:
            raise others.OlderVersionError(f"{name} runs an older version")
        return await call(self, name, code, request, **more)

    outputs = [
        Message(stage.far, body, properties={"n": "1"}) for body in (b"1", bytes(100_000), b"3")
    ]
    with ExitStack() as rollback:
        with losing(lost, stage.far):
            leave_pending(stage, outputs)
            rollback.enter_context(mock.patch.object(others.OtherGroups, "call", older))
        stage.put(b"next")
        with stage.simple() as consumer:
            consumer.ack_and_send(consumer.receive()[0], Message(stage.far, b"4"))
        stage.rewind()
        with stage.push() as consumer:
            results = consumer.ack_and_send(consumer.poll(30), outputs)
    stored = messages_in(stage.cluster, stage.far)
    assert [(m.body, m.properties["n"]) for m in stored[:3]] == [(m.body, "1") for m in outputs]
    assert [m.body for m in stored[3:]] == [b"4"]
    assert [each.message_id for each in results] == [m.message_id for m in stored[:3]]


def test_a_client_does_not_overtake_outputs_that_an_older_version_is_storing(stage):
    others = import_module(f"{SERVERS}.broker.other_groups")
    call, is_storing, may_store = others.OtherGroups.call, threading.Event(), threading.Event()
    older_groups = import_module(f"{SERVERS}.broker.ack_and_send.older_groups")
    store = older_groups.store

    async def older(self, name, code, request, **more):
        if code == RequestCode.FORWARD_OUTPUTS and request.action is Action.STORE:
            is_storing.set()
        if code == RequestCode.FORWARD_OUTPUTS and is_storing.is_set():
            raise others.OlderVersionError(f"{name} runs an older version")
        return await call(self, name, code, request, **more)

    async def slow(*arguments, **more):
        await until(may_store.is_set)
        return await store(*arguments, **more)

    with (
        mock.patch.object(others.OtherGroups, "call", older),
        mock.patch.object(older_groups, "store", slow),
    ):
        leave_pending(stage, Message(stage.far, b"1"))
        stage.put(b"next")
        with stage.simple(config=IMPATIENT) as consumer:
            [message] = consumer.receive()
            with pytest.raises(DLedgerError, match="earlier outputs are not stored yet"):
                consumer.ack_and_send(message, Message(stage.far, b"2"))
            may_store.set()
            wait_until(lambda: stage.outputs(stage.far))
            consumer.ack_and_send(message, Message(stage.far, b"2"))
    assert stage.outputs(stage.far) == [b"1", b"2"]


def test_outputs_that_became_pending_after_a_call_do_not_hold_it_back(stage):
    others = import_module(f"{SERVERS}.broker.other_groups")
    stage.put(b"input")
    with (
        mock.patch.object(OutputForwarder, "_check", side_effect=others.OlderVersionError("old")),
        mock.patch.object(forwarder.pending_outputs, "oldest", return_value=1 << 40),
        stage.simple(config=IMPATIENT) as consumer,
    ):
        consumer.ack_and_send(consumer.receive()[0], Message(stage.far, b"output"))
    assert stage.outputs(stage.far) == [b"output"]


def test_the_limit_of_lite_topics_applies_only_before_an_output_is_accepted(stage):
    sending = import_module(f"{SERVERS}.broker.send.admission")
    stage.put(b"input")
    with (
        mock.patch.object(sending, "admit_lite", wraps=sending.admit_lite) as admit,
        stage.simple() as consumer,
    ):
        consumer.ack_and_send(consumer.receive()[0], Message(stage.far, b"output"))
    calls = [call for call in admit.call_args_list if call.args[1].name == stage.far]
    assert [call.kwargs["is_limited"] for call in calls] == [True, False]


def test_a_size_limit_does_not_refuse_an_output_that_was_accepted_before(stage):
    check = OutputForwarder.check

    async def check_then_limit(self, remote):
        await check(self, remote)
        await asyncio.to_thread(
            admin.create_topic, stage.far, message_bytes_max=1, broker_names=list(holders)
        )

    stage.put(b"input")
    with Admin(nameserver=stage.cluster.nameserver) as admin, stage.simple() as consumer:
        holders = admin.topic(stage.far)
        with mock.patch.object(OutputForwarder, "check", check_then_limit):
            consumer.ack_and_send(consumer.receive()[0], Message(stage.far, b"output"))
    assert stage.outputs(stage.far) == [b"output"]
