"""Clients in a process that has other threads and event loops, or that forgets to close them."""

import asyncio
import functools
import gc
import inspect
import threading
import time
import typing
from collections.abc import Coroutine
from unittest import mock

import pytest
from asgiref.sync import async_to_sync
from starlette.background import BackgroundTasks

import dledger
from dledger import (
    Admin,
    AsyncProducer,
    AsyncPushConsumer,
    AsyncSimpleConsumer,
    Message,
    Producer,
    PushConsumer,
    TransactionProducer,
)
from dledger.errors import ClientClosedError, LocalProtocolError
from dledger.testing import LocalCluster
from tests.support.waiting import until, wait_until

CLIENTS = [name for name in dledger.__all__ if name.startswith("Async")]
MESSAGE = Message("t", b"")
SUBSCRIBED = {"subscriptions": {"t": "*"}, "consume_from": "earliest"}


@pytest.fixture(scope="module")
def at():
    with LocalCluster(1) as cluster:
        cluster.create_topic("l", lite=True)
        with Producer(nameserver=cluster.nameserver) as producer:
            producer.send_batch([MESSAGE] * 10)
        yield {"nameserver": cluster.nameserver}


@pytest.mark.parametrize("kind", CLIENTS)
def test_a_method_that_returns_an_awaitable_is_a_coroutine_function(kind):
    for name, method in inspect.getmembers(getattr(dledger, kind), inspect.isfunction):
        if not name.startswith("_"):
            returned = typing.get_origin(typing.get_type_hints(method).get("return"))
            if returned in (asyncio.Future, Coroutine):
                assert inspect.iscoroutinefunction(method), name


async def test_mocks_of_clients_can_be_awaited():
    for producer in (mock.create_autospec(AsyncProducer), mock.AsyncMock(spec=AsyncProducer)):
        await producer.send(MESSAGE)
        await producer.send_batch([MESSAGE])
        producer.send.assert_awaited_once_with(MESSAGE)
    await mock.create_autospec(AsyncPushConsumer, instance=True).poll(1)


async def test_frameworks_and_threads_send_on_the_loop_of_the_producer(at):
    loop = asyncio.get_running_loop()
    loop.set_debug(True)  # refuses calls from other threads
    async with AsyncProducer(**at) as producer:
        tasks = BackgroundTasks()
        tasks.add_task(producer.send, MESSAGE)
        await tasks()
        assert producer.statistics().sent == 1

        def send():
            asyncio.run_coroutine_threadsafe(producer.send(MESSAGE), loop).result(60)
            producer.send(MESSAGE)

        await asyncio.to_thread(send)
        await until(lambda: producer.statistics().sent == 3)


async def test_another_event_loop_can_pass_a_send_to_the_producers_loop(at):
    async def call():
        return await asyncio.wrap_future(
            asyncio.run_coroutine_threadsafe(producer.send(MESSAGE), loop)
        )

    loop = asyncio.get_running_loop()
    async with AsyncProducer(**at) as producer:
        assert (await asyncio.to_thread(asyncio.run, call())).message_id


async def test_a_client_refuses_another_event_loop(at):
    async def elsewhere(method, *arguments):
        async def call():
            result = method(*arguments)
            return await result if inspect.isawaitable(result) else result

        with pytest.raises(LocalProtocolError, match="only on the event loop that started it"):
            await asyncio.to_thread(asyncio.run, call())

    async with (
        AsyncProducer(**at) as producer,
        dledger.AsyncTransactionProducer("g", checker=print, **at) as transactions,
        dledger.AsyncAdmin(**at) as admin,
        dledger.AsyncPullConsumer("pull", **at) as pull,
        dledger.AsyncLiteConsumer("lite", "l", **at) as lite,
        AsyncPushConsumer("push", **SUBSCRIBED, **at) as push,
        AsyncSimpleConsumer("simple", **SUBSCRIBED, **at) as simple,
    ):
        [message], [queue, *_] = await simple.receive(1), await pull.queues("t")
        for call in [
            *((each.close,) for each in (producer, transactions, admin, pull, lite, push, simple)),
            (producer.send, MESSAGE),
            (producer.send_batch, [MESSAGE]),
            (producer.send_oneway, MESSAGE),
            (producer.wait_idle,),
            (producer.flush,),
            (transactions.prepare, MESSAGE),
            (admin.topics,),
            (admin.create_topic, "other"),
            (admin.offset_max, queue),
            (pull.pull, queue),
            (pull.seek, queue, 0),
            (pull.commit, queue, 0),
            (lite.subscribe, "a"),
            (lite.receive,),
            (push.run, print),
            (push.poll, 1),
            (push.commit,),
            (simple.receive,),
            (simple.subscribe, "other"),
            (simple.ack, message),
            (simple.ack_all, [message]),
            (simple.reject, message),
            (simple.change_invisible_duration, message, 1),
        ]:
            await elsewhere(*call)
        await simple.ack(message)
        assert producer.statistics().sent == 0


def test_a_producer_whose_loop_has_ended_says_that_it_is_closed(at):
    producer = AsyncProducer(**at)
    async_to_sync(producer.start)()
    for send in (async_to_sync(producer.send), producer.send):
        with pytest.raises(ClientClosedError, match="inside its `async with` block"):
            send(MESSAGE)


def test_a_producer_sends_while_its_loop_is_between_two_runs(at):
    with asyncio.Runner() as runner:
        runner.run((producer := AsyncProducer(**at)).start())
        assert runner.get_loop().run_until_complete(producer.send(MESSAGE)).message_id


@pytest.mark.parametrize("kind", [AsyncPushConsumer, AsyncSimpleConsumer])
async def test_another_thread_can_stop_a_consumer(at, kind):
    asyncio.get_running_loop().set_debug(True)
    async with kind("stopped", subscriptions={"absent": "*"}, **at) as consumer:
        running = asyncio.create_task(consumer.run(print))
        for _ in range(5):  # its worker begins to wait
            await asyncio.sleep(0)
        await asyncio.to_thread(consumer.stop)
        await asyncio.wait_for(running, 60)


async def test_a_blocking_client_on_an_event_loop_warns_once(at, caplog):
    with Producer("shop", **at) as producer:
        await asyncio.to_thread(producer.send, MESSAGE)
        assert "event loop" not in caplog.text
        producer.send(MESSAGE)
        producer.send(MESSAGE)
    assert caplog.text.count("a blocking client was called on an event loop") == 1


def blocks(_message):
    time.sleep(0.3)


async def blocks_after_await(message):
    await asyncio.sleep(0)
    blocks(message)


async def waits(_message):
    await asyncio.sleep(0.3)


@pytest.mark.parametrize("kind", [AsyncPushConsumer, AsyncSimpleConsumer])
@pytest.mark.parametrize(("work", "warnings"), [(blocks, 1), (blocks_after_await, 1), (waits, 0)])
async def test_a_handler_that_blocks_the_loop_gets_one_warning(at, caplog, kind, work, warnings):
    calls = []

    def handle(message):
        calls.append(message)
        if len(calls) == 4:
            consumer.stop()
        return work(message)

    async with kind(f"{kind.__name__}-{work.__name__}", **SUBSCRIBED, **at) as consumer:
        await consumer.run(handle)
    assert caplog.text.count("a handler blocks the event loop") == warnings


def test_a_dropped_consumer_is_closed_and_releases_its_queues(at, caplog):
    before = set(threading.enumerate())
    consumer = PushConsumer("dropped", **SUBSCRIBED, **at)
    consumer.start()
    with Admin(**at) as admin:
        assert admin.consumer_connections("dropped")
        del consumer
        gc.collect()
        wait_until(lambda: not admin.consumer_connections("dropped"))
    assert "dropped without close(); use a `with` block: client='consumer dropped'" in caplog.text
    wait_until(lambda: not any("dropped" in it.name for it in {*threading.enumerate()} - before))


def test_a_part_of_a_client_keeps_it_open(at, caplog):
    admin, transactions = Admin(**at), TransactionProducer("g", checker=print, **at)
    admin.start()
    transactions.start()
    teams, producer = admin.teams(), transactions.producer
    close = functools.partial(transactions._loop.stop_after, transactions._inner.close())
    close = functools.partial(transactions._loop.call_soon, close)
    del admin, transactions
    gc.collect()
    assert producer.send(MESSAGE).message_id
    assert not teams.list()
    assert "dropped" not in caplog.text
    del teams, producer
    wait_until(lambda: gc.collect() is not None and caplog.text.count("was dropped") == 1)
    assert "client='admin'" in caplog.text  # a checker works without a caller
    close()


async def test_a_producer_for_each_request_is_reported_unless_it_is_closed(at, caplog):
    for _ in range(25):
        async with AsyncProducer("closed", **at):
            await AsyncProducer("leaked", **at).start()
    assert [each.split(": ")[1] for each in caplog.messages if "are open" in each] == [
        "group=leaked"
    ]
