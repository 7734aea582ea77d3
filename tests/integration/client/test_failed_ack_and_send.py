"""An input whose ack-and-send failed comes again, whatever the application does next."""

import asyncio
import dataclasses
import gc
import math
import pickle
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, nullcontext, suppress
from types import SimpleNamespace

import pytest
from msgspec import msgpack
from msgspec.structs import replace

from dledger import (
    Admin,
    AsyncPushConsumer,
    AsyncSimpleConsumer,
    GroupConfig,
    LiteConsumer,
    Message,
    Producer,
    PushConsumerConfig,
    SessionConfig,
    SimpleConsumer,
    SimpleConsumerConfig,
)
from dledger.client.cluster.session import ClientSession
from dledger.client.consumer.ack_and_send import is_transient
from dledger.client.consumer.busy_topics import BusyTopics
from dledger.client.consumer.unsent_inputs import latest_call
from dledger.client.leasing import lease_changes, pop_requests
from dledger.codes import RequestCode
from dledger.errors import DLedgerError, LocalProtocolError, ReceiptHandleError
from dledger.inbox.watch import Watch
from dledger.message import delivery_state
from dledger.message.read_tracking import is_unread
from dledger.testing import LocalCluster
from tests.support.stages import NEVER_COMMITS, Stage, brief_waits, configured
from tests.support.waiting import wait_until

FORMS = {
    "itself": lambda message: message,
    "copy": replace,
    "pickled": lambda message: pickle.loads(pickle.dumps(message)),
    "rebuilt": lambda message: replace(message, delivery_state=None),
}
in_any_form = pytest.mark.parametrize("passed", FORMS.values(), ids=FORMS)


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(replicas=1, groups=2) as cluster:
        yield cluster


@pytest.fixture
def stage(cluster):
    yield Stage(cluster)
    cluster.mend()


def through_msgpack(message):
    return msgpack.decode(msgpack.encode(message), type=type(message))


def fail(consumer, message):
    with pytest.raises(DLedgerError):
        consumer.ack_and_send(message, Message("no such topic", b""))


# Each way passes messages to `handle` until `consumer.stop` is called.
def iterate(consumer, handle):
    for message in consumer.messages(idle_timeout_s=30):
        handle(message)


def poll(consumer, handle):
    while message := consumer.poll(30):
        handle(message)


def poll_and_commit(consumer, handle):
    while message := consumer.poll(30):
        is_done = handle(message)
        assert consumer.commit() == is_done


def run(consumer, handle):
    consumer.run(lambda message: handle(message) and None)


def run_batches(consumer, handle):
    consumer.run_batches(lambda messages: [*map(handle, messages)] and None, wait_s=0.01)


def ack_anyway(consumer, handle):
    for message in consumer.messages(idle_timeout_s=30):
        handle(message)
        assert not consumer.ack(message)


def ack_a_copy(consumer, handle):
    for message in consumer.messages(idle_timeout_s=30):
        copy = replace(message)
        handle(message)
        assert not consumer.ack(copy)


def pass_a_copy(consumer, handle):
    for message in consumer.messages(idle_timeout_s=30):
        handle(replace(message))


WAYS = [
    *((way, False) for way in (iterate, poll, poll_and_commit, run, run_batches, pass_a_copy)),
    *((way, True) for way in (iterate, run, ack_anyway, ack_a_copy, pass_a_copy)),
]


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize(("way", "manual_ack"), WAYS)
def test_the_input_comes_again(stage, way, manual_ack, ordered):
    stage.put(b"1", b"2", b"3")
    failed, done = [], []
    with stage.push(manual_ack=manual_ack, ordered=ordered) as consumer:

        def handle(message):
            if message.body == b"2" and not failed:
                failed.append(message)
                fail(consumer, message)
                return False
            with suppress(LocalProtocolError):  # behind the failure in an ordered batch
                consumer.ack_and_send(message, Message(stage.near, message.body))
                done.append(message.body)
            if len(set(done)) == 3:
                consumer.stop()
            return True

        way(consumer, handle)
    outputs = stage.outputs(stage.near)
    assert (outputs if ordered else sorted(outputs)) == [b"1", b"2", b"3"]
    assert stage.committed() == 3


@pytest.mark.parametrize("way", ["poll", "break", "commit"])
def test_closing_leaves_the_input_to_a_successor(stage, way):
    stage.put(b"in")
    with stage.push() as consumer:
        if way == "break":
            for message in consumer:
                fail(consumer, message)
                break
        else:
            fail(consumer, consumer.poll(30))
        if way == "commit":
            assert consumer.commit() is False
    assert stage.committed() == 0


@pytest.mark.parametrize("target", ["near", "far"])
def test_a_full_topic_makes_no_dead_letters(stage, target):
    topic, refusals = getattr(stage, target), 0
    stage.fill(topic)
    stage.put(b"in")
    config = dataclasses.replace(NEVER_COMMITS, reconsume_max=1)
    with brief_waits(), stage.push(config=config) as consumer:
        for message in consumer.messages(idle_timeout_s=30):
            try:
                consumer.ack_and_send(message, Message(topic, b"out"))
                break
            except DLedgerError as error:
                assert error.definite and "BACKLOG" in str(error)
                if (refusals := refusals + 1) == 3:
                    assert stage.committed() == 0
                    stage.limit(topic, 100)
    assert refusals >= 3 and stage.outputs(topic) == [b"out"]


@pytest.mark.parametrize("target", ["near", "far"])
@pytest.mark.parametrize("kind", ["push", "simple"])
def test_a_consumer_waits_only_once_for_a_full_topic(stage, target, kind, monkeypatch):
    async def counted(self, name, address, code, *arguments, **options):
        requests.append(code in (RequestCode.ACK_AND_SEND, RequestCode.ACK_AND_FORWARD))
        return await request_leader(self, name, address, code, *arguments, **options)

    def recorded(*arguments, **options):
        waits_s.append(take_patience_s(*arguments, **options))
        return waits_s[-1]

    def wait_s(message, to=None):
        requests.clear()
        with pytest.raises(DLedgerError, match="BACKLOG"):
            consumer.ack_and_send(message, Message(to or topic, b"out"))
        assert sum(requests) <= {0: 1, 0.2: 5}.get(waits_s[-1], math.inf)
        return waits_s[-1]

    def receive():
        return [consumer.poll(30)] if kind == "push" else consumer.receive()

    topic, requests, request_leader = getattr(stage, target), [], ClientSession.request_leader
    waits_s, take_patience_s = [], BusyTopics.take_patience_s
    monkeypatch.setattr(ClientSession, "request_leader", counted)
    monkeypatch.setattr(BusyTopics, "take_patience_s", recorded)
    stage.fill(topic)
    stage.put(b"in", b"in")
    config = PushConsumerConfig() if kind == "push" else SimpleConsumerConfig()
    with brief_waits(2), getattr(stage, kind)(config=config) as consumer:
        first, *others = receive()
        assert wait_s(first) == math.inf and sum(requests) > 1
        [second] = others or receive()
        assert wait_s(second) == 0
        assert wait_s(second) == 0.2, "a repeated call waits briefly"
        stage.fill(stage.second)
        assert wait_s(second, stage.second) == math.inf, "another topic gets its own wait"
        if kind == "simple":
            consumer.change_invisible_duration(first, 0)
        [message] = receive()
        assert wait_s(message) == 0
        stage.limit(topic, 2)
        consumer.ack_and_send(message, Message(topic, b"out"))
        stage.put(b"in")
        assert wait_s(receive()[0]) == math.inf, "the topic has accepted an output since"


async def test_a_wait_that_the_caller_ends_is_not_repeated(stage):
    stage.fill(stage.near)
    stage.put(b"1", b"2")
    output, config = Message(stage.near, b"out"), configured(operation_timeout_s=5)
    async with stage.push(AsyncPushConsumer, config=config) as consumer:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(consumer.ack_and_send(await consumer.poll(30), output), 1.5)
        with pytest.raises(DLedgerError, match="BACKLOG"):
            await asyncio.wait_for(consumer.ack_and_send(await consumer.poll(30), output), 4)


@pytest.mark.parametrize("target", ["near", "far"])
@pytest.mark.parametrize("kind", ["simple", "lite"])
def test_a_full_topic_uses_up_no_retry_of_a_leased_input(cluster, stage, kind, target):
    def receive():
        cluster.advance(seconds=61)
        [message] = consumer.receive(invisible_s=60)
        return message

    topic = getattr(stage, target)
    stage.fill(topic)
    with Admin(**stage.place) as admin, Producer(**stage.place) as producer:
        admin.create_group(GroupConfig(name=stage.name, retry_max=2))
        if kind == "simple":
            stage.put(b"in")
            consumer = stage.simple()
        else:
            cluster.create_topic(parent := f"{stage.name}-lite", lite=True)
            producer.send(Message(parent, b"in").with_lite_topic("chat"))
            consumer = LiteConsumer(stage.name, topic=parent, lite_topics="chat", **stage.place)
    with brief_waits(), consumer:
        fail(consumer, receive())
        for _ in range(3):
            message = receive()
            assert message.reconsume_times == 1
            for _ in range(2):
                with pytest.raises(DLedgerError, match="BACKLOG"):
                    consumer.ack_and_send(message, Message(topic, b"out"))
            if kind == "lite":
                consumer.suspend(message, 60)
        stage.limit(topic, 100)
        consumer.ack_and_send(message, Message(topic, b"out"))
    assert stage.outputs(topic) == [b"out"]


def test_an_output_topic_is_used_as_soon_as_it_is_writable_again(stage):
    def set_permission(permission):
        admin.create_topic(topic, permission=permission)
        session = admin._inner._session
        wait_until(
            lambda: (
                bool(admin._loop.run(session.route(topic, refresh=True)).publish_queues)
                == bool(permission & 2)
            )
        )

    topic = f"{stage.name}-closed"
    stage.put(b"in")
    with Admin(**stage.place) as admin, stage.simple() as consumer:
        [message] = consumer.receive()
        set_permission(4)
        with pytest.raises(DLedgerError, match="no writable queue"):
            consumer.ack_and_send(message, Message(topic, b"out"))
        set_permission(6)
        assert consumer.ack_and_send(message, Message(topic, b"out"))


def test_a_refusal_of_a_copy_leaves_the_message_valid(stage):
    stage.fill(stage.near)
    stage.put(b"in")
    with brief_waits(), stage.simple() as consumer:
        [message] = consumer.receive()
        with pytest.raises(DLedgerError, match="BACKLOG"):
            consumer.ack_and_send(FORMS["pickled"](message), Message(stage.near, b"out"))
        consumer.change_invisible_duration(message, 60, extend=True)
        consumer.ack_and_send(message, Message(stage.second, b"out"))
    assert stage.committed() == 1


async def test_a_waiting_call_survives_extensions_of_its_lease(stage, monkeypatch):
    async def request(session, name, address, code, *arguments, **options):
        if code is RequestCode.ACK_AND_SEND:
            attempts.append(code)
            if len(attempts) in (9, 12):  # after more than a second, so the topic counts as busy
                await consumer.change_invisible_duration(message, 60, extend=True)
            if len(attempts) == 15:
                await asyncio.to_thread(stage.limit, stage.near, 100)
        return await request_leader(session, name, address, code, *arguments, **options)

    attempts, request_leader = [], ClientSession.request_leader
    stage.fill(stage.near)
    stage.put(b"in")
    config = SimpleConsumerConfig(session=SessionConfig(operation_timeout_s=15))
    settings = {"subscriptions": {stage.name: "*"}, "config": config, **stage.place}
    async with AsyncSimpleConsumer(stage.name, **settings) as consumer:
        [message] = await consumer.receive()
        monkeypatch.setattr(ClientSession, "request_leader", request)
        assert await consumer.ack_and_send(message, Message(stage.near, b"out"))


async def test_a_call_acknowledges_its_input_though_an_extension_is_in_flight(stage):
    stage.put(b"first", b"second")
    settings = {"subscriptions": {stage.name: "*"}, **stage.place}
    async with AsyncSimpleConsumer(stage.name, **settings) as consumer:
        for _ in range(2):  # the first call looks the route up, and so comes too late
            [message] = await consumer.receive(1)
            await asyncio.gather(
                consumer.change_invisible_duration(message, 60, extend=True),
                consumer.ack_and_send(message, Message(stage.near, b"out")),
            )
    assert stage.committed() == 2


@pytest.mark.parametrize("rebuilt", [FORMS["rebuilt"], through_msgpack], ids=["fields", "msgpack"])
def test_a_failed_call_of_a_rebuilt_message_counts_after_both_were_pickled(stage, rebuilt):
    stage.put(b"in")
    with stage.simple() as consumer:
        [message] = consumer.receive()
        fail(consumer, own := rebuilt(message))
        pickle.dumps([message, own])
        assert own == message
        with pytest.raises(ReceiptHandleError):
            consumer.ack(message)


def test_a_failed_call_with_an_earlier_delivery_counts_for_the_present_one(stage):
    stage.put(b"in")
    with stage.simple() as consumer:
        [first] = consumer.receive()
        consumer.change_invisible_duration(first, 0)
        [again] = consumer.receive()
        watch = Watch(again)
        fail(consumer, first)
        assert "has not succeeded" in str(watch.refusal())
        with pytest.raises(ReceiptHandleError, match="did not succeed"):
            consumer.ack(again)


def test_a_failed_call_with_the_first_delivery_counts_for_its_retry(stage):
    stage.put(b"in")
    with stage.push(manual_ack=True) as consumer:
        messages = consumer.messages()
        first = next(messages)
        first.nack(delay=0.01)
        consumer.ack(first)
        retry = next(messages)
        assert retry.source_topic.startswith("%RETRY%")
        watch = Watch(retry)
        fail(consumer, first)
        assert "has not succeeded" in str(watch.refusal())
        assert not consumer.ack(retry)


def test_a_call_for_an_acknowledged_delivery_counts_as_a_failure(stage):
    stage.put(b"in")
    with stage.push(manual_ack=True) as consumer:
        message = next(consumer.messages())
        consumer.ack(message)
        consumer.commit()
        with pytest.raises(DLedgerError, match="already acknowledged") as caught:
            consumer.ack_and_send(message, Message(stage.near, b"out"))
        assert not is_transient(caught.value)


@pytest.mark.parametrize("kind", ["change", "release"])
async def test_an_extension_that_was_overtaken_does_not_undo_a_give_back(stage, monkeypatch, kind):
    async def delay_first(*arguments):
        if not is_delayed.is_set():
            is_delayed.set()
            await is_given_back.wait()
        return await call(*arguments)

    call, is_delayed, is_given_back = (
        lease_changes.call_with_handle,
        asyncio.Event(),
        asyncio.Event(),
    )
    monkeypatch.setattr(lease_changes, "call_with_handle", delay_first)
    monkeypatch.setattr(pop_requests, "_TURN_S", 0)
    stage.put(b"in")
    settings = {"subscriptions": {stage.name: "*"}, **stage.place}
    async with AsyncSimpleConsumer(stage.name, **settings) as consumer:
        [message] = await consumer.receive()
        extension = asyncio.create_task(getattr(consumer._popper, kind)(message, 60_000))
        await is_delayed.wait()
        await consumer.change_invisible_duration(message, 0)
        is_given_back.set()
        await extension
        assert await consumer.receive()


def test_an_inbox_sees_the_failed_call_of_a_rebuilt_message_after_a_redelivery(stage):
    stage.put(b"in")
    with stage.simple() as consumer:
        [message] = consumer.receive(invisible_s=0.1)
        watch = Watch(message)
        fail(consumer, FORMS["rebuilt"](message))
        wait_until(consumer.receive)
        gc.collect()
        assert "has not succeeded" in str(watch.refusal())


@pytest.mark.parametrize("kind", ["simple", "push"])
def test_a_successful_call_leaves_nothing_in_memory(stage, kind):
    stage.put(b"in")
    with getattr(stage, kind)() as consumer:
        message = consumer.receive()[0] if kind == "simple" else next(consumer.messages())
        consumer.ack_and_send(message, Message(stage.near, b"out"))
        assert latest_call(message) is None


@pytest.mark.parametrize("form", ["copy", "pickled"])
def test_an_inbox_sees_that_a_copy_was_given_back(stage, form):
    stage.put(b"in")
    with stage.simple() as consumer:
        [message] = consumer.receive()
        watch = Watch(message)
        consumer.change_invisible_duration(FORMS[form](message), 0)
        [again] = consumer.receive()
        assert watch.is_given_back and Watch(again).refusal() is None


# Replaces `Level` in a broker's module, so that the features after level 3 seem out of reach.
AT_LEVEL_3 = SimpleNamespace(DATA_IN_LOG=1 << 30, GROUP_FILTERS=1 << 30)


@pytest.mark.parametrize("steps", range(0, 40, 8))
async def test_at_level_3_an_extension_does_not_void_a_call(stage, monkeypatch, steps):
    async def extend():
        for _ in range(steps):
            await asyncio.sleep(0)
        with suppress(ReceiptHandleError):
            await consumer.change_invisible_duration(message, 60, extend=True)

    stage.put(*[b"in"] * 10)
    settings = {"subscriptions": {stage.name: "*"}, **stage.place}
    async with AsyncSimpleConsumer(stage.name, **settings) as consumer:
        messages = await consumer.receive(10)
        for name in ("pop.acks", "ack_and_send.ownership"):
            monkeypatch.setattr(f"dledger.testing.server_loader.broker.{name}.Level", AT_LEVEL_3)
        for message in messages:
            await asyncio.gather(extend(), consumer.ack_and_send(message, Message(stage.near, b"")))
    assert stage.committed() == len(messages) == 10


def test_at_level_3_an_extension_waits_for_a_call_in_the_next_batch(stage, monkeypatch):
    stage.put(b"in")
    config = SimpleConsumerConfig(session=SessionConfig(operation_timeout_s=1))
    with stage.simple(config=config) as consumer:
        [message] = consumer.receive()
        module = "dledger.testing.server_loader.broker.pop.acks"
        monkeypatch.setattr(f"{module}.Level", AT_LEVEL_3)
        monkeypatch.setattr(f"{module}.PendingChanges.__contains__", lambda *_: True)
        monkeypatch.setattr(f"{module}.PopDeadLetters.is_in_flight", lambda *_: False)
        with pytest.raises(DLedgerError, match="being acknowledged"):
            consumer.change_invisible_duration(message, 60, extend=True)


@in_any_form
def test_an_inbox_sees_the_failed_call_of_any_copy(stage, passed):
    stage.put(b"in")
    with stage.simple() as consumer:
        [message] = consumer.receive()
        watch = Watch(message)
        fail(consumer, passed(message))
        assert "has not succeeded" in str(watch.refusal()) and Watch(message).refusal() is None


@pytest.mark.parametrize("turn_s", [1, 0], ids=["waits", "overtakes"])
@pytest.mark.parametrize("is_batch", [False, True], ids=["ack", "ack_all"])
async def test_an_ack_follows_the_extension_in_flight(stage, monkeypatch, is_batch, turn_s):
    monkeypatch.setattr("dledger.client.leasing.pop_requests._TURN_S", turn_s)
    stage.put(b"in")
    settings = {"subscriptions": {stage.name: "*"}, **stage.place}
    async with AsyncSimpleConsumer(stage.name, **settings) as consumer:
        [message] = await consumer.receive()
        extension = consumer.change_invisible_duration(message, 60, extend=True)
        ack = consumer.ack_all([message]) if is_batch else consumer.ack(message)
        assert await asyncio.gather(extension, ack) == [None, [None] if is_batch else None]
    assert stage.committed() == 1


@pytest.mark.parametrize("turn_s", [1, 0], ids=["waits", "overtakes"])
async def test_a_refusal_uses_up_no_retry_though_an_extension_is_in_flight(
    stage, monkeypatch, turn_s
):
    monkeypatch.setattr("dledger.client.leasing.pop_requests._TURN_S", turn_s)
    stage.fill(stage.near)
    stage.put(b"in")
    config = SimpleConsumerConfig(session=SessionConfig(operation_timeout_s=1))
    settings = {"subscriptions": {stage.name: "*"}, "config": config, **stage.place}
    async with AsyncSimpleConsumer(stage.name, **settings) as consumer:
        for _ in range(3):  # later calls do not wait, and so overtake the extension
            [message] = await consumer.receive(1)
            assert message.reconsume_times == 0
            extended, refused = await asyncio.gather(
                consumer.change_invisible_duration(message, 60, extend=True),
                consumer.ack_and_send(message, Message(stage.near, b"out")),
                return_exceptions=True,
            )
            assert extended is None and isinstance(refused, DLedgerError)
            await consumer.change_invisible_duration(message, 0)


def test_a_nack_in_a_forked_process_counts_when_its_copy_returns(stage):
    program = """if True:
        import multiprocessing, sys
        from dledger import PushConsumer
        topic, nameserver = sys.argv[1:]
        def work():
            message.nack()
            there.send(message)
        settings = {"consume_from": "earliest", "nameserver": nameserver}
        with PushConsumer(topic, subscriptions={topic: "*"}, **settings) as consumer:
            message, (here, there) = consumer.poll(30), multiprocessing.Pipe()
            multiprocessing.get_context("fork").Process(target=work).start()
            here.recv()
            print(message.is_nacked)
    """
    stage.put(b"in")
    command = [sys.executable, "-c", program, stage.name, stage.place["nameserver"]]
    assert subprocess.check_output(command, text=True, timeout=60) == "True\n"


@pytest.mark.parametrize("is_in_block", [False, True])
def test_a_fork_identifies_a_push_delivery_without_reading_it(stage, is_in_block):
    stage.put(b"in")
    with stage.push() as consumer:
        message = consumer.poll(30)
        with message if is_in_block else nullcontext():
            delivery_state._share_all()  # as before a fork
            assert is_unread(message) or is_in_block
            assert delivery_state._shared[message.delivery_state.id] is message.delivery_state


@pytest.mark.parametrize("form", ["itself", "pickled"])
def test_a_failed_call_does_not_block_a_later_delivery_in_a_worker(stage, form):
    stage.put(b"in")
    with stage.simple() as dispatcher, stage.simple() as worker:
        [message] = dispatcher.receive()
        fail(worker, FORMS[form](message))
        dispatcher.change_invisible_duration(message, 0)
        [again] = dispatcher.receive()
        worker.ack(FORMS[form](again))
    assert stage.committed() == 1


def test_a_call_that_has_failed_in_another_process_counts_when_its_copy_returns(stage):
    program = """if True:
        import contextlib, pickle, sys
        from dledger import DLedgerError, Message, SimpleConsumer
        message, place = pickle.load(sys.stdin.buffer)
        with SimpleConsumer(message.topic, subscriptions={message.topic: "*"}, **place) as worker:
            with contextlib.suppress(DLedgerError):
                worker.ack_and_send(message, Message("no such topic", b""))
        pickle.dump(message, sys.stdout.buffer)
    """
    stage.put(b"in")
    with stage.simple() as consumer:
        [message] = consumer.receive()
        job = pickle.dumps((message, stage.place))
        returned = pickle.loads(subprocess.check_output([sys.executable, "-c", program], input=job))
        outcomes = consumer.ack_all([message, returned])
    assert [type(each) for each in outcomes] == [ReceiptHandleError] * 2


@in_any_form
@pytest.mark.parametrize("escapes", [False, True])
def test_a_refusal_during_a_handover_leaves_the_input_to_the_new_owner(stage, passed, escapes):
    def handle(message):
        try:
            stack.enter_context(stage.member("a", ordered=True))
            wait_until(lambda: not consumer.assignment, "the queue is being handed over")
            consumer.ack_and_send(passed(message), Message(stage.near, b"out"))
        except DLedgerError as error:
            errors.append(str(error))
            if escapes:
                raise
        finally:
            consumer.stop()

    errors = []
    stage.fill(stage.near)
    stage.put(b"in")
    config = configured(client_id="b", operation_timeout_s=1.5)
    config = dataclasses.replace(config, reconsume_max=0, drain_timeout_s=30)
    with ExitStack() as stack, stage.push(ordered=True, config=config) as consumer:
        consumer.run(handle)
    assert len(errors) == 1 and "BACKLOG" in errors[0]
    assert stage.committed() == 0


@in_any_form
async def test_the_loop_does_not_acknowledge_an_input_whose_call_has_not_started(stage, passed):
    stage.put(b"in")
    async with stage.push(AsyncPushConsumer) as consumer:
        call = consumer.ack_and_send(passed(await consumer.poll(30)), Message(stage.near, b"out"))
        assert not await consumer.commit()
        call.close()
    assert stage.committed() == 0


@pytest.mark.parametrize("form", ["copy", "pickled"])
def test_a_nack_of_a_copy_counts(stage, form):
    stage.put(b"in")
    with stage.push() as consumer:
        message = consumer.poll(30)
        FORMS[form](message).nack(0)
        assert message.is_nacked
        again = consumer.poll(30)
        assert (again.body, again.reconsume_times, again.is_nacked) == (b"in", 1, False)


@in_any_form
@pytest.mark.parametrize("way", [run, iterate])
def test_a_full_topic_makes_no_dead_letters_if_its_error_escapes(stage, way, passed):
    def handle(message):
        attempts.append(message.reconsume_times)
        if len(attempts) == 4:
            stage.limit(stage.near, 100)
        consumer.ack_and_send(passed(message), Message(stage.near, b"out"))
        consumer.stop()

    attempts = []
    stage.fill(stage.near)
    stage.put(b"in")
    config = dataclasses.replace(NEVER_COMMITS, reconsume_max=0)
    with brief_waits(), stage.push(config=config) as consumer:
        watchdog = threading.Timer(30, consumer.stop)
        watchdog.start()
        while watchdog.is_alive() and not stage.outputs(stage.near):
            with suppress(DLedgerError):
                way(consumer, handle)
        watchdog.cancel()
    assert attempts == [0] * 4 and stage.outputs(stage.near) == [b"out"]


@in_any_form
def test_an_input_whose_outputs_are_always_invalid_becomes_a_dead_letter(stage, passed):
    stage.put(b"in")
    config = dataclasses.replace(NEVER_COMMITS, reconsume_max=0)
    with stage.push(config=config) as consumer, Admin(**stage.place) as admin:
        while not admin.dead_letters().queues(stage.name):
            if message := consumer.poll(0.1):
                fail(consumer, passed(message))
    assert stage.committed() == 1


def test_an_unknown_outcome_leads_to_one_set_of_outputs(cluster, stage):
    stage.put(b"in")
    with stage.push(config=configured(operation_timeout_s=0.5)) as consumer:
        message, leader = consumer.poll(30), cluster.leader("broker-a")
        cluster.pause(leader)
        with pytest.raises(DLedgerError) as caught:
            consumer.ack_and_send(message, Message(stage.near, b"first"))
        cluster.resume(leader)
        assert not caught.value.definite
        consumer.ack_and_send(consumer.poll(30), Message(stage.near, b"second"))
    assert len(stage.outputs(stage.near)) == 1 and stage.committed() == 1


@pytest.mark.parametrize("manual_ack", [False, True])
def test_a_call_that_is_repeated_acknowledges_the_input(stage, manual_ack):
    stage.put(b"1", b"2")
    with stage.push(manual_ack=manual_ack, ordered=True) as consumer:
        message = consumer.poll(30)
        fail(consumer, message)
        consumer.ack_and_send(message, Message(stage.near, b"out"))
        assert consumer.poll(30).body == b"2"


def test_the_next_delivery_is_acknowledged_as_usual_but_not_by_the_failed_one(stage):
    stage.put(b"in")
    with stage.push(manual_ack=True) as consumer:
        failed = consumer.poll(30)
        assert consumer.poll(0) is None
        worker = threading.Thread(target=fail, args=(consumer, failed))
        worker.start()
        worker.join()
        again = consumer.poll(30)
        assert not consumer.ack(failed)
        consumer.commit()
        assert stage.committed() == 0 and consumer.ack(again)
    assert stage.committed() == 1


def test_the_application_can_dead_letter_the_input(stage):
    stage.put(b"in")
    with stage.push(manual_ack=True) as consumer, Admin(**stage.place) as admin:
        message = consumer.poll(30)
        fail(consumer, message)
        assert consumer.nack(message, dead_letter=True)
        wait_until(lambda: admin.dead_letters().queues(stage.name))


@pytest.mark.parametrize("way", ["iterate", "run"])
@pytest.mark.parametrize("steps", [0, 1])
async def test_a_cancelled_call_leaves_the_input_unacknowledged(stage, way, steps):
    stage.put(b"in")
    deliveries = []
    async with stage.push(AsyncPushConsumer) as consumer:

        async def handle(message):
            deliveries.append(message)
            call = asyncio.create_task(consumer.ack_and_send(message, Message(stage.near, b"out")))
            if len(deliveries) == 1:
                for _ in range(steps):
                    await asyncio.sleep(0)
                call.cancel()
            else:
                consumer.stop()
            await asyncio.wait([call])

        async with asyncio.timeout(30):
            if way == "run":
                await consumer.run(handle)
            else:
                async for message in consumer:
                    await handle(message)
    assert stage.outputs(stage.near) == [b"out"] and stage.committed() == 1


@pytest.mark.parametrize("is_valid", [False, True])
async def test_the_loop_does_not_acknowledge_an_input_whose_call_is_running(stage, is_valid):
    stage.put(b"1", b"2")
    output = Message(stage.near if is_valid else "no such topic", b"out")
    async with stage.push(AsyncPushConsumer, ordered=True) as consumer:
        call = asyncio.create_task(consumer.ack_and_send(await consumer.poll(30), output))
        following = await consumer.poll(30)
        await asyncio.wait([call])
        assert (call.exception() is None) == is_valid
        assert following.body in ((b"1", b"2") if is_valid else (b"1",))


def test_a_simple_consumer_cannot_acknowledge_the_input(cluster, stage):
    stage.put(b"1", b"2", b"3")
    with stage.simple() as consumer:
        first, second, third = consumer.receive(invisible_s=60)
        fail(consumer, second)
        with pytest.raises(ReceiptHandleError, match="ack_and_send did not succeed"):
            consumer.ack(second)
        outcomes = consumer.ack_all([first, second, third])
        assert [type(each) for each in outcomes] == [type(None), ReceiptHandleError, type(None)]
        cluster.advance(seconds=61)
        [again] = consumer.receive()
        consumer.ack(again)
    assert again.body == b"2" and stage.committed() == 3


def test_a_lite_consumer_cannot_acknowledge_the_input(cluster, stage):
    parent = f"{stage.name}-lite"
    cluster.create_topic(parent, lite=True)
    with (
        LiteConsumer(stage.name, topic=parent, **stage.place) as consumer,
        Producer(**stage.place) as producer,
    ):
        consumer.subscribe("chat")
        producer.send(Message(parent, b"in").with_lite_topic("chat"))
        [message] = consumer.receive()
        fail(consumer, message)
        with pytest.raises(ReceiptHandleError):
            consumer.ack(message)
        consumer.suspend(message, 0)
        [again] = consumer.receive()
        assert consumer.ack_and_send(again, Message(stage.far, b"out"))


def test_a_lease_that_ends_while_the_entry_is_replicated_makes_no_dead_letter():
    raft = {"election_timeout_min_ms": 4000, "election_timeout_max_ms": 5000}
    with LocalCluster(settings={"raft": raft | {"check_quorum_ms": 30_000}}) as cluster:
        place = {"nameserver": cluster.nameserver}
        for topic in ("in", "out", "%DLQ%g"):
            cluster.create_topic(topic, queue_count=1)
        with (
            Admin(**place) as admin,
            Producer(**place) as producer,
            SimpleConsumer("g", subscriptions={"in": "*"}, **place) as consumer,
            ThreadPoolExecutor() as pool,
        ):
            admin.create_group(GroupConfig(name="g", retry_max=0))
            producer.send(Message("out", b""), dedup_id="joins the topic's peers")
            consumer.receive(wait_s=0)
            producer.send(Message("in", b""))
            [message] = consumer.receive(invisible_s=2)
            poll = pool.submit(consumer.receive, wait_s=3)  # it finds the lease ended
            for follower in set(cluster.replicas()) - {cluster.leader()}:
                cluster.pause(follower)
            call = pool.submit(consumer.ack_and_send, message, Message("out", b""))
            wait([poll], timeout=3)
            cluster.resume()
            assert len(call.result()) == 1 and poll.result() == []
            assert admin.offset_max(admin.queues("%DLQ%g")[0]) == 0
