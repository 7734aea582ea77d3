"""Tests for producer and consumer hooks."""

import asyncio
import contextvars
import json
import logging
from contextlib import contextmanager

import msgspec
import pytest

from dledger import (
    AsyncProducer,
    AsyncPullConsumer,
    Message,
    MessageQueue,
    Producer,
    TransactionProducer,
    TransactionState,
)
from dledger.client.consumer.ack_and_send import input_id
from dledger.client.hooks import run_receive_hooks
from dledger.errors import ClientClosedError, LocalProtocolError, MessageRejectedError
from dledger.inbox.identity import row_id
from dledger.message import ReceivedMessage
from tests.support.consuming import committed, consumer, fill, running, sync_consumer
from tests.support.fake_cluster import FakeCluster

pytestmark = pytest.mark.steady_time

REQUEST = contextvars.ContextVar("request", default="none")


def to_json(work):
    work.messages = [
        msgspec.structs.replace(message, body=json.dumps(message.body).encode())
        for message in work.messages
    ]


def from_json(work):
    for message in work.messages:
        message.body = json.loads(message.body)


class Log(list):
    """A hook that records each call and its outcome."""

    @contextmanager
    def __call__(self, work):
        about = REQUEST.get()
        token = REQUEST.set("within")
        try:
            yield
        except BaseException as error:
            self.append((about, len(work.messages), type(error).__name__))
            raise
        else:
            self.append((about, len(work.messages), len(getattr(work, "results", ()))))
        finally:
            REQUEST.reset(token)


def test_serializer_hooks_apply_to_every_send_and_consume_method():
    with running(0) as cluster:
        cluster.create_topic("t", 1)
        order = {"id": 1}
        message = Message("t", order)
        with Producer(nameserver=cluster.nameserver, hooks=[to_json]) as producer:
            producer.send(message)
            producer.send(message)  # the hook left the message unchanged
            producer.send_batch([message] * 2)
            producer.send_oneway(message)
        bodies = []
        with sync_consumer(cluster, hooks=[from_json]) as reader:
            bodies.append(reader.poll(20).body)
            for received in reader:
                bodies.append(received.body)
                break

            def handle(received):
                bodies.append(received.body)
                reader.stop()

            reader.run(handle)
        with sync_consumer(cluster, hooks=[from_json]) as reader:

            def handle_all(messages):
                bodies.extend(message.body for message in messages)
                reader.stop()

            reader.run_batches(handle_all, count_max=2, wait_s=20)
        assert bodies == [order] * 5


@pytest.mark.parametrize(
    "hooks", [[], [lambda work: work.messages[0].properties.pop("fee") and None]]
)
@pytest.mark.virtual_time
async def test_a_local_redelivery_lacks_the_changes_of_the_first_one(hooks):
    async def handle(message):
        seen.append((message.body, row_id(message, "scope", None), "id" in message.properties))
        message.body, message.properties["id"] = b"105", "changed"
        if len(seen) == 1:
            raise ValueError
        reader.stop()

    seen = []
    async with FakeCluster() as cluster:
        cluster.create_topic("t", 1)
        async with AsyncProducer(nameserver=cluster.nameserver) as producer:
            await producer.send(Message("t", b"100", properties={"fee": "5"}))
        async with consumer(cluster, hooks=hooks, failed_messages="local") as reader:
            await asyncio.wait_for(reader.run(handle), 60)
    assert seen[0] == seen[1] and seen[0][0] == b"100"


def test_an_inbox_ignores_the_properties_that_a_hook_adds():
    message = ReceivedMessage(topic="t", body=b"100", properties={"UNIQ_KEY": "K"})
    before = row_id(message, "scope", None)
    list(run_receive_hooks([lambda _: message.properties.update(request="1")], [message], "g", "c"))
    assert message.properties["request"] and row_id(message, "scope", None) == before


@pytest.mark.parametrize("where", ["local", "broker"])
@pytest.mark.virtual_time
def test_a_redelivered_message_is_deserialized_from_the_original_body(where):
    async def main():
        async with FakeCluster() as cluster:
            cluster.create_topic("t", 1)
            async with AsyncProducer(nameserver=cluster.nameserver, hooks=[to_json]) as producer:
                await producer.send(Message("t", {"long": "x" * 5000}))  # gets compressed
                await producer.send(Message("t", {"long": ""}))
            seen = []
            async with consumer(cluster, hooks=[from_json], failed_messages=where) as reader:

                async def handle(message):
                    seen.append(len(message.body["long"]))
                    if len(seen) <= 2:
                        raise ValueError
                    if len(seen) == 4:
                        reader.stop()

                async with asyncio.timeout(20):
                    await reader.run(handle)
            assert sorted(seen) == [0, 0, 5000, 5000]

    asyncio.run(main())


def unmark(work):
    for message in work.messages:
        if message.flag:
            message.topic, message.body, message.flag = "renamed", json.loads(message.body), 0


def test_a_hook_that_runs_again_and_the_inbox_see_the_original_flag_and_topic():
    good, bad = (
        ReceivedMessage(topic="t", body=body, flag=1, properties={"UNIQ_KEY": "k"})
        for body in (b"7", b"{")
    )
    before = row_id(good, "scope", None)
    errors = [error for _, error in run_receive_hooks([unmark], [good, bad], "g", "client")]
    assert (good.body, errors[0]) == (7, None) and isinstance(errors[1], ValueError)
    assert row_id(good, "scope", None) == before


def test_the_identity_of_an_input_does_not_depend_on_hooks():
    def unpack(work):
        for message in work.messages:
            message.properties = {"tenant": "a"}

    properties = {"UNIQ_KEY": "k", "RETRY_TOPIC": "t", "ORIGIN_MESSAGE_ID": "first"}
    retry = ReceivedMessage(topic="t", body=b"", properties=properties, store_host="127.0.0.1:1")
    before = input_id(retry)
    assert list(run_receive_hooks([unpack], [retry], "g", "client")) == [(retry, None)]
    assert input_id(retry) == before


@pytest.mark.virtual_time
async def test_a_message_that_is_redelivered_locally_has_its_original_flag():
    async def handle(message):
        seen.append(message.body)
        if len(seen) == 1:
            raise ValueError
        reader.stop()

    seen = []
    async with FakeCluster() as cluster:
        cluster.create_topic("t", 1)
        async with AsyncProducer(nameserver=cluster.nameserver) as producer:
            await producer.send(Message("t", b"7", flag=1))
        async with consumer(cluster, hooks=[unmark], failed_messages="local") as reader:
            await asyncio.wait_for(reader.run(handle), 20)
    assert seen == [7, 7]


@pytest.mark.virtual_time
def test_a_send_hook_stays_open_until_the_send_completes():
    async def main():
        async with FakeCluster() as cluster:
            cluster.create_topic("t", 1)
            log = Log()
            async with AsyncProducer(nameserver=cluster.nameserver, hooks=[log]) as producer:
                REQUEST.set("mine")
                sending = producer.send(Message("t", b"x"))
                assert (REQUEST.get(), log) == ("mine", [])
                await sending
                assert log == [("mine", 1, 1)]
                await producer.send_batch([Message("t", b"x")] * 3)
                with pytest.raises(MessageRejectedError):
                    await producer.send(Message("t", b"x", keys=[""]))
                with pytest.raises(MessageRejectedError):
                    await producer.send_batch([])
                await producer.send_oneway(Message("t", b"x"))
            with pytest.raises(ClientClosedError):
                await producer.send(Message("t", b"x"))
            assert log[1:] == [
                ("mine", 3, 3),
                ("mine", 1, "MessageRejectedError"),
                ("mine", 0, "MessageRejectedError"),
                ("mine", 1, 0),
            ]

    asyncio.run(main())


def test_blocking_clients_run_hooks_in_the_callers_context():
    def commit(*_):
        return TransactionState.COMMIT

    with running(0) as cluster:
        cluster.create_topic("t", 1)
        place, log = {"nameserver": cluster.nameserver}, Log()
        REQUEST.set("of this thread")
        with Producer(**place, hooks=[log]) as producer:
            producer.send(Message("t", b"x"))
            producer.send_batch([Message("t", b"x")])
        with TransactionProducer("g", checker=commit, **place, hooks=[log]) as producer:
            producer.prepare(Message("t", b"x"))
        assert log == [("of this thread", 1, 1)] * 3
        with sync_consumer(cluster, hooks=[log]) as reader:
            log.clear()

            def handle(_message):
                assert REQUEST.get() == "within"
                reader.stop()
                raise ValueError

            reader.run(handle)
        assert log == [("of this thread", 1, "ValueError")]


@pytest.mark.virtual_time
def test_a_hook_failure_fails_the_message(caplog):
    async def main():
        async with FakeCluster() as cluster:
            await fill(cluster, 2, body=b"no json")
            async with AsyncProducer(nameserver=cluster.nameserver, hooks=[to_json]) as producer:
                with pytest.raises(TypeError):
                    await producer.send(Message("t", b"bytes"))
                await producer.send(Message("t", "text"))
            async with consumer(cluster, hooks=[from_json], reconsume_max=0) as reader:
                assert (await reader.poll(20)).body == "text"
            assert committed(cluster) == {0: 3}
            assert len(cluster.group.sent_back) == 2
            async with AsyncPullConsumer(
                "other", nameserver=cluster.nameserver, hooks=[from_json]
            ) as reader:
                first = MessageQueue("t", "broker-a", 0)
                for _ in range(2):
                    with pytest.raises(ValueError):
                        await reader.pull(first, timeout_s=20)
                reader.seek(first, 2)
                assert [message.body for message in await reader.pull(first)] == ["text"]

    asyncio.run(main())


def test_a_hook_failure_after_a_send_does_not_change_the_result(caplog):
    def broken(_work):
        yield
        raise ValueError("no more disk for measurements")

    with running(0) as cluster:
        cluster.create_topic("t", 1)
        with (
            caplog.at_level(logging.ERROR),
            Producer(nameserver=cluster.nameserver, hooks=[broken]) as producer,
        ):
            assert producer.send(Message("t", b"x")).queue_offset == 0
        with (
            Producer(nameserver=cluster.nameserver, hooks=[lambda _: "yes"]) as producer,
            pytest.raises(
                LocalProtocolError, match="expected None, a generator or a context manager"
            ),
        ):
            producer.send(Message("t", b"x"))
    assert "hook failed after a send" in caplog.text
