"""Tests for `with message:`, unread messages and returned futures on a push consumer."""

import asyncio
import contextlib
import contextvars
import copy
import itertools
import logging
import pickle
import threading
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.pool import ThreadPool

import gevent
import msgspec
import pytest

from dledger import ReceivedMessage
from dledger.client.consumer import settlements
from dledger.errors import LocalProtocolError
from tests.support.consuming import committed, consumer, fill, running, sync_consumer
from tests.support.fake_cluster import FakeCluster
from tests.support.waiting import until, wait_until

pytestmark = pytest.mark.steady_time


def process(message):
    if message.body == b"1":
        raise ValueError("bad")


def work(message):
    with message:
        process(message)


def failed(cluster):
    return [header.reason for header in cluster.group.sent_back]


def logged(caplog, level=logging.WARNING):
    names = ("dledger.client.consumer.settlements", "dledger.message.records")
    records = [each for each in caplog.records if each.name in names and each.levelno == level]
    return [each.getMessage().partition(",")[0] for each in records]


# --- unread messages ------------------------------------------------------------------------------


def break_at_the_second(reader):
    for number, message in enumerate(reader):
        if number == 1:
            break
        process(message)


def poll_twice(reader):
    process(reader.poll(30))
    reader.poll(30)


def break_and_commit(reader):
    break_at_the_second(reader)
    assert not reader.commit()


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("form", [break_at_the_second, poll_twice, break_and_commit])
def test_an_unread_last_message_is_not_acknowledged(form, ordered, caplog):
    with running(3) as cluster:
        with sync_consumer(cluster, ordered=ordered) as reader:
            form(reader)
        assert (committed(cluster), failed(cluster), logged(caplog)) == ({0: 1}, [], [])


def test_the_next_loop_begins_with_the_unread_message():
    with running(3) as cluster, sync_consumer(cluster) as reader:
        break_at_the_second(reader)
        again = reader.poll(30)
        assert (again.body, again.reconsume_times) == (b"1", 0)


@pytest.mark.parametrize(
    "read",
    [repr, copy.copy, copy.deepcopy, pickle.dumps, lambda m: m.tags, lambda m: m in [None]],
    ids=["repr", "copy", "deepcopy", "pickle", "tags", "compare"],
)
def test_any_access_counts_as_reading(read):
    with running(1) as cluster:
        with sync_consumer(cluster) as reader:
            for message in reader:
                read(message)
                break
        assert committed(cluster) == {0: 1}


def test_a_delivered_message_is_plain_data():
    with running(1) as cluster, sync_consumer(cluster) as reader:
        message = reader.poll(30)
        assert msgspec.to_builtins(message)["topic"] == "t"
        assert repr(message).startswith("ReceivedMessage(")
        assert pickle.loads(pickle.dumps(message)) == message


@pytest.mark.parametrize("manual_ack", [False, True])
def test_a_last_message_without_its_block_is_released(manual_ack):
    with running(3) as cluster:
        with sync_consumer(cluster, manual_ack=manual_ack, drain_timeout_s=600) as reader:
            for number, message in enumerate(reader):
                assert manual_ack or message.message_id  # as a log line would read it
                if number == 1:
                    break
                work(message)
        assert (committed(cluster), failed(cluster)) == ({0: 1}, [])


# --- warnings -------------------------------------------------------------------------------------


def collect(reader):
    return list(itertools.islice(reader, 3))[:2]


def log_and_collect(reader):
    return [each for each in itertools.islice(reader, 3) if each.message_id][:2]


def collect_in_a_handler(reader):
    found = []
    reader.run(lambda message: found.append(message) or (len(found) == 2 and reader.stop()))
    return found


def read_in_threads(reader):
    with ThreadPoolExecutor(1) as pool:
        return [pool.submit(copy.deepcopy, each).result() for each in itertools.islice(reader, 3)][
            :2
        ]


def poll_in_a_pool(reader):
    with ThreadPoolExecutor(1) as pool:
        return [each for _ in range(2) if (each := pool.submit(reader.poll, 30).result()).body]


@pytest.mark.parametrize(
    ("form", "warning"),
    [
        (collect, "acknowledged a message that the application has not read"),
        (log_and_collect, "a message was read after it had been acknowledged"),
        (collect_in_a_handler, "a message was read after it had been acknowledged"),
        (read_in_threads, "acknowledged a message that another thread has read"),
        (poll_in_a_pool, "acknowledged a message that another thread has read"),
    ],
)
def test_a_message_that_is_passed_on_causes_one_warning(form, warning, caplog):
    with running(3) as cluster, sync_consumer(cluster) as reader:
        assert [each.body for each in form(reader)] == [b"0", b"1"]
    assert logged(caplog).count(warning) == 1


def test_a_released_message_that_is_read_later_causes_a_warning(caplog):
    with running(1) as cluster:
        with sync_consumer(cluster) as reader:
            message = reader.poll(30)
        assert (message.body, committed(cluster)) == (b"0", {0: 0})
    assert logged(caplog) == ["a message was read after its loop had released it"]


def test_a_nack_after_the_acknowledgement_is_an_error(caplog):
    with running(3) as cluster, sync_consumer(cluster) as reader:
        log_and_collect(reader)[0].nack()
    assert logged(caplog, logging.ERROR) == ["a message has failed after it was acknowledged"]


# --- blocks ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("ordered", [False, True])
def test_blocks_in_a_pool_decide_the_outcomes(ordered, caplog):
    with running(20) as cluster:
        options = {"manual_ack": True, "ordered": ordered, "reconsume_max": 0}
        with sync_consumer(cluster, **options) as reader, ThreadPoolExecutor(4) as pool:
            for message in itertools.islice(reader, 20):
                pool.submit(work, message)
        assert (committed(cluster), failed(cluster)) == ({0: 20}, ["ValueError: bad"])
    assert caplog.text.count("handler failed") == 1
    assert logged(caplog) == []


def test_the_block_of_a_printed_message_acknowledges_at_once():
    with running(2) as cluster, sync_consumer(cluster, commit_interval_s=0.01) as reader:
        print(message := reader.poll(30))
        work(message)
        wait_until(lambda: committed(cluster) == {0: 1})


def test_a_block_in_a_handler_is_logged_and_retried_once(caplog):
    def handle(message):
        if message.body == b"2":
            reader.stop()
        work(message)

    with running(3) as cluster:
        with sync_consumer(cluster) as reader:
            reader.run(handle)
        assert (committed(cluster), failed(cluster)) == ({0: 3}, ["ValueError: bad"])
    assert caplog.text.count("handler failed") == 1


def test_a_loop_leaves_a_message_to_its_open_block_and_close_waits_for_it():
    entered, may_end = threading.Event(), threading.Event()

    def slow(message):
        with message:
            entered.set()
            may_end.wait(60)
            raise ValueError("late")

    with running(2) as cluster, ThreadPoolExecutor(2) as pool:
        with sync_consumer(cluster) as reader:
            pool.submit(slow, reader.poll(30))
            entered.wait(60)
            assert reader.poll(30).body == b"1"
            reader.commit()
            assert committed(cluster) == {0: 0}
            pool.submit(lambda: (wait_until(lambda: reader._inner._closed), may_end.set()))
        assert (committed(cluster), failed(cluster)) == ({0: 2}, ["ValueError: late"])


def test_the_end_of_a_feeding_thread_leaves_its_message_to_the_open_block():
    with running(1) as cluster:
        with sync_consumer(cluster, manual_ack=True) as reader, contextlib.ExitStack() as blocks:
            feeder = threading.Thread(target=lambda: blocks.enter_context(reader.poll(30)))
            feeder.start()
            feeder.join()
            assert reader.poll(0.05) is None
        assert committed(cluster) == {0: 1}


def test_calls_that_a_block_makes_ineffective_are_reported(caplog):
    with running(2) as cluster, sync_consumer(cluster) as reader:
        with reader.poll(30) as first:
            assert not reader.commit()
        first.nack()
        with pytest.raises(ValueError, match="bad"):
            work(second := reader.poll(30))
        second.nack(dead_letter=True)
    assert logged(caplog, logging.ERROR) == ["a message has failed after it was acknowledged"]
    assert "nack() after a failed `with` block" in caplog.text


@pytest.mark.parametrize("error", [SystemExit(2), gevent.Timeout(), KeyboardInterrupt()])
def test_a_caught_base_exception_fails_the_message_of_a_block(error, monkeypatch):
    monkeypatch.setattr(settlements, "CANCELLATION_S", 0.01)
    with running(1) as cluster, sync_consumer(cluster) as reader:
        with pytest.raises(type(error)), reader.poll(30):
            raise error
        wait_until(lambda: failed(cluster))


def test_an_ordered_loop_is_not_idle_while_another_thread_has_a_block():
    with running(2) as cluster, sync_consumer(cluster, manual_ack=True, ordered=True) as reader:
        first = contextvars.Context().run(reader.poll(30).__enter__)
        threading.Timer(0.3, first.__exit__, [None] * 3).start()
        messages = reader.messages(idle_timeout_s=0.05)
        with next(messages) as second:
            assert second.body == b"1"


def test_a_late_block_stops_the_consumer_and_reports_its_failure(caplog):
    with running(5) as cluster:
        with sync_consumer(cluster, commit_interval_s=600) as reader:
            with pytest.raises(ValueError, match="bad"):
                work(collect(reader)[1])
            with pytest.raises(LocalProtocolError, match="manual_ack=True"):
                reader.poll(30)
        assert committed(cluster) == {0: 0}
    stopping, loss = logged(caplog, logging.ERROR)
    assert stopping.startswith("stopping the consumer")
    assert loss == "a message has failed after it was acknowledged"


def test_nack_takes_effect_on_a_message_that_awaits_a_manual_ack():
    with running(3) as cluster, sync_consumer(cluster, manual_ack=True, drain_timeout_s=0.01) as r:
        collect(r)[0].nack(reason="later")
        wait_until(lambda: failed(cluster) == ["later"])


def test_a_block_is_refused_where_it_could_have_no_effect(caplog):
    with pytest.raises(LocalProtocolError, match="running in this process"):
        work(ReceivedMessage(topic="t", body=b"", broker_name="broker-a"))
    work(ReceivedMessage(topic="t", body=b""))  # as the unit test of a handler does
    assert len(logged(caplog, logging.ERROR)) == 1
    with running(3) as cluster:
        refused = pytest.raises(LocalProtocolError, match="batches of an ordered")
        with sync_consumer(cluster, ordered=True) as reader, refused:
            reader.run_batches(lambda batch: work(batch[-1]))
        assert committed(cluster) == {0: 0}


# --- handlers -------------------------------------------------------------------------------------


@contextlib.contextmanager
def executor():
    with ThreadPoolExecutor(2) as pool:
        yield lambda message: pool.submit(process, message)


@contextlib.contextmanager
def executor_with_lists():
    with executor() as submit:
        yield lambda message: [submit(message), submit(message)]


@contextlib.contextmanager
def executor_with_dictionaries():
    with executor() as submit:
        yield lambda message: {submit(message): message}


@contextlib.contextmanager
def greenlets():
    yield lambda message: gevent.spawn(process, message)


@contextlib.contextmanager
def multiprocessing_pool():
    with ThreadPool(1) as pool:
        yield lambda message: pool.apply_async(process, (message,))


@pytest.mark.parametrize(
    "pool",
    [executor, executor_with_lists, executor_with_dictionaries, multiprocessing_pool, greenlets],
)
@pytest.mark.parametrize("hooks", [(), (lambda _: None,)])
def test_run_waits_for_a_returned_future(pool, hooks):
    def handle(message):
        if message.body == b"2":
            reader.stop()
        return submit(message)

    with running(3) as cluster, pool() as submit:
        with sync_consumer(cluster, hooks=hooks) as reader:
            reader.run(handle)
        assert (committed(cluster), failed(cluster)) == ({0: 3}, ["ValueError: bad"])


@contextlib.contextmanager
def tasks():
    yield lambda message: asyncio.create_task(asyncio.to_thread(process, message))


@pytest.mark.parametrize("pool", [executor, executor_with_lists, multiprocessing_pool, tasks])
async def test_an_asyncio_consumer_waits_for_a_returned_future(pool):
    async def handle(message):
        return submit(message)

    async with FakeCluster() as cluster:
        await fill(cluster, 2)
        with pool() as submit:
            async with consumer(cluster) as reader:
                task = asyncio.create_task(reader.run(handle))
                await until(lambda: failed(cluster) == ["ValueError: bad"])
            await task


async def test_a_blocking_run_refuses_a_task_of_the_loop_that_it_blocks():
    with running(1) as cluster:
        with sync_consumer(cluster) as reader, pytest.raises(LocalProtocolError, match="async"):
            reader.run(lambda _: asyncio.get_running_loop().create_future())
        assert committed(cluster) == {0: 0}


def test_run_does_not_wait_for_a_future_with_manual_ack():
    together = threading.Barrier(3, action=lambda: reader.stop(), timeout=60)

    def write_together(message):
        together.wait()
        reader.ack(message)

    with running(3) as cluster:
        with sync_consumer(cluster, manual_ack=True) as reader, ThreadPoolExecutor(3) as pool:
            reader.run(lambda message: pool.submit(write_together, message))
        assert committed(cluster) == {0: 3}


@pytest.mark.parametrize("manual_ack", [False, True])
def test_a_block_succeeds_only_together_with_its_handler(manual_ack):
    def handle(message):
        with message:
            if message.body == b"2":
                reader.stop()
        process(message)  # as the commit of a decorator would

    with running(3) as cluster:
        with sync_consumer(cluster, manual_ack=manual_ack) as reader:
            reader.run(handle)
        assert (committed(cluster), failed(cluster)) == ({0: 3}, ["ValueError: bad"])
