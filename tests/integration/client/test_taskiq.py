"""Tests for the Taskiq broker, using Taskiq's own receiver."""

import asyncio
import contextlib
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
from taskiq import (
    AsyncBroker,
    Context,
    SimpleRetryMiddleware,
    SmartRetryMiddleware,
    TaskiqDepends,
    TaskiqMiddleware,
)
from taskiq.acks import AcknowledgeType
from taskiq.api import run_receiver_task
from taskiq.brokers.inmemory_broker import InmemoryResultBackend
from taskiq.brokers.shared_broker import AsyncSharedBroker
from taskiq.exceptions import SendTaskError
from taskiq.kicker import AsyncKicker
from taskiq.receiver import Receiver
from taskiq.schedule_sources import LabelScheduleSource

from dledger import (
    AsyncAdmin,
    AsyncProducer,
    AsyncSimpleConsumer,
    Message,
    ReplayTarget,
    SimpleConsumer,
)
from dledger.client import failed_tasks
from dledger.client.leasing import receiver
from dledger.client.leasing.capacity import WorkerCapacity
from dledger.client.leasing.leases import Disposition, LeaseManager
from dledger.client.leasing.pop_requests import Popper
from dledger.errors import ConfigError, ConnectFailedError, DeadLetteredError
from dledger.model import GroupConfig
from dledger.taskiq import DLedgerBroker
from dledger.testing import LocalCluster
from tests.support.waiting import until


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(replicas=1) as cluster:
        yield cluster


@asynccontextmanager
async def working(broker, **settings):
    """Run a worker, and stop it on exit as SIGTERM would."""
    await broker.startup()
    receiving = asyncio.create_task(run_receiver_task(broker, **settings))
    try:
        yield receiving
    finally:
        receiving.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await receiving
        await broker.shutdown()


def test_tasks_can_be_delayed_and_retried(cluster):
    async def main():
        broker = DLedgerBroker(cluster.nameserver, queue_name="tasks", prefetch=4)
        broker.add_middlewares(SmartRetryMiddleware(default_delay=0.3))
        loop, ran = asyncio.get_running_loop(), []

        @broker.task(retry_on_error=True)
        async def note(name):
            ran.append((name, loop.time()))
            if [other for other, _ in ran].count("again") == 1 and name == "again":
                raise ValueError

        for _ in range(2):  # the Taskiq broker can be restarted
            ran.clear()
            async with working(broker):
                began = loop.time()
                await note.kicker().with_labels(delay=1).kiq("later")
                await note.kiq("again")
                await asyncio.gather(*(note.kiq(number) for number in range(10)))
                await until(lambda: len(ran) == 13)
            at = dict(ran)
            assert at["later"] - began >= 1 and at["again"] - began >= 0.3
            assert {name for name, _ in ran} == {"later", "again", *range(10)}

    asyncio.run(main())


@pytest.mark.parametrize(
    ("is_retried", "labels", "waits"),
    [
        (True, {}, False),
        (True, {"delay": 3600}, True),
        (True, {"delay": 1800}, True),
        (True, {"_retries": 1}, True),
        (True, {"_retries": 1, "schedule_id": "waited"}, False),
        (True, {"X-Taskiq-requeue": 1}, True),
        (False, {}, True),
    ],
    ids=str,
)
def test_the_pause_between_retries_does_not_delay_a_first_run(cluster, is_retried, labels, waits):
    async def main():
        broker = DLedgerBroker(cluster.nameserver, queue_name="pauses")
        source = LabelScheduleSource(broker) if "schedule_id" in labels else None
        broker.add_middlewares(SmartRetryMiddleware(schedule_source=source))

        @broker.task(retry_on_error=is_retried, delay=3600)
        async def mail(): ...

        sent = await mail.kicker().with_labels(**labels).kiq()
        await broker.shutdown()
        async with AsyncAdmin(nameserver=cluster.nameserver) as admin:
            parts = await admin.waiting().timers("pauses", key=sent.task_id)
        assert any(each.timers for each in parts.found.values()) == waits

    asyncio.run(main())


async def test_a_shared_task_keeps_the_delay_of_its_call(cluster, monkeypatch):
    monkeypatch.setattr(AsyncBroker, "global_task_registry", {})
    broker = DLedgerBroker(cluster.nameserver, queue_name="shared-pauses")
    (shared := AsyncSharedBroker()).default_broker(broker.with_middlewares(SmartRetryMiddleware()))

    @shared.task(retry_on_error=True, delay=3600)
    async def mail(): ...

    await mail.kicker().with_labels(delay=3600).kiq()
    await broker.shutdown()
    async with AsyncAdmin(nameserver=cluster.nameserver) as admin:
        parts = await admin.waiting().timers("shared-pauses")
    assert any(each.timers for each in parts.found.values())


@pytest.mark.parametrize("fault", ["backend", "pop"])
def test_a_dead_letter_has_an_error_as_its_result_until_its_replay(cluster, monkeypatch, fault):
    monkeypatch.setattr(failed_tasks, "POLL_S", 0.05)
    monkeypatch.setattr(failed_tasks, "LEASE_S", 0.3)
    queue, results = f"failures-{fault}".ljust(120, "x"), InmemoryResultBackend()
    owner, name = (
        (results, "set_result")
        if fault == "backend"
        else (failed_tasks.FailedTasks, "_process_all")
    )
    original = getattr(owner, name)

    async def fail_once(*_):
        monkeypatch.setattr(owner, name, original)
        raise ConnectFailedError("it is down")

    async def answer():
        return 42

    async def main():
        broker = DLedgerBroker(cluster.nameserver, queue_name=queue).with_result_backend(results)
        async with AsyncAdmin(nameserver=cluster.nameserver) as admin, working(broker):
            # A dead letter usually has no deliveries left.
            await admin.create_group(
                GroupConfig(name=failed_tasks.failures_group(queue), retry_max=0)
            )
            monkeypatch.setattr(owner, name, fail_once)
            sent = await AsyncKicker("answer", broker, {}).kiq()
            result = await sent.wait_result(check_interval=0.02, timeout=60)
            assert result.is_err and isinstance(result.error, DeadLetteredError)
            broker.register_task(answer, "answer")
            letters = admin.dead_letters()
            [dead] = await letters.queues(queue)
            assert dead.waiting == 1
            async for letter in letters.read(dead):
                await letters.replay(letter, ReplayTarget.TOPIC)
            await until(lambda: results.results[sent.task_id].return_value == 42)

    asyncio.run(main())


@pytest.mark.parametrize("retry_max", [0, 16])
async def test_a_report_that_kills_its_workers_is_given_up_alone(cluster, monkeypatch, retry_max):
    monkeypatch.setattr(failed_tasks, "POLL_S", 0.05)
    monkeypatch.setattr(failed_tasks, "LEASE_S", 0.5)
    queue, seen, place = f"fatal-{retry_max}", [], {"nameserver": cluster.nameserver}
    group = failed_tasks.failures_group(queue)

    async def report(letter):
        seen.append(letter.message.body)
        if seen[-1] == b"fatal":
            workers[-1].cancel()
            workers.append(asyncio.create_task(reader.run()))

    async def ack(message):
        await Popper.ack(reader._popper, message)
        ended.add(message.body)

    async with AsyncAdmin(**place) as admin, AsyncProducer(**place) as producer:
        await admin.create_topic(queue)
        await admin.create_group(GroupConfig(name=group, retry_max=retry_max))
        async with AsyncSimpleConsumer(queue, subscriptions={queue: "*"}, **place) as consumer:
            for body in (b"fatal", b"harmless"):
                await producer.send(Message(queue, body))
                await consumer.reject(*await consumer.receive())
            reader, ended = failed_tasks.FailedTasks(consumer._session, queue, report), set()
            reader._popper.ack = ack
            workers = [asyncio.create_task(reader.run())]
            await until(lambda: len(ended) == 2)
            workers[-1].cancel()
    assert 0 < seen.count(b"fatal") <= failed_tasks.CRASHES_MAX
    assert b"harmless" in seen


@pytest.mark.parametrize(("retry_max", "is_moved"), [(0, True), (1, False)])
async def test_a_replay_is_recognized_after_a_lost_pop(cluster, retry_max, is_moved):
    queue, place = f"lost-pop-{retry_max}", {"nameserver": cluster.nameserver}
    group = failed_tasks.failures_group(queue)
    async with AsyncAdmin(**place) as admin, AsyncProducer(**place) as producer:
        await admin.create_topic(queue)
        await admin.create_group(GroupConfig(name=group, retry_max=retry_max))
        await admin.create_topic(f"%DLQ%{group}", queue_count=1)
        await producer.send(Message(queue, b"x"))
        async with AsyncSimpleConsumer(queue, subscriptions={queue: "*"}, **place) as consumer:
            await consumer.reject(*await consumer.receive())
        topics = {f"%DLQ%{queue}": "*", f"%DLQ%{group}": "*"}
        async with AsyncSimpleConsumer(group, subscriptions=topics, **place) as consumer:
            assert await consumer.receive(invisible_s=0.1)
            [message] = await consumer.receive()
            assert message.topic.endswith(group) == is_moved
            reader = failed_tasks.FailedTasks(consumer._session, queue, None)
            assert not await reader._is_replayed(message)
            [dead] = await admin.dead_letters().queues(queue)
            await admin.dead_letters().note_replayed(dead, 1)
            assert await reader._is_replayed(message)


def test_the_task_of_a_dead_worker_is_redelivered(cluster):
    async def main():
        place = {"nameserver": cluster.nameserver, "queue_name": "deaths", "lease_s": 2}
        first, second = DLedgerBroker(**place), DLedgerBroker(**place)
        ran = asyncio.Event()

        @second.task
        async def run():
            ran.set()

        await first.startup()
        await run.kicker().with_broker(first).kiq()
        task = await anext(first.listen())
        await (await first._connection()).client.session.close()  # as when a process dies
        async with working(second), asyncio.timeout(120):
            await ran.wait()
        assert task.data

    asyncio.run(main())


def test_a_task_dropped_without_an_ack_is_redelivered(cluster):
    class Broken(TaskiqMiddleware):
        calls = 0

        def pre_execute(self, message):
            self.calls += 1
            if self.calls == 1:
                raise ValueError("no database yet")
            return message

    async def main():
        broker = DLedgerBroker(cluster.nameserver, queue_name="broken", lease_s=1)
        broker.add_middlewares(Broken(), SimpleRetryMiddleware())
        broken, ran = broker.middlewares[0], []

        @broker.task
        async def run(number):
            ran.append(number)

        async with working(broker):
            await run.kiq(1)
            await until(lambda: ran == [1])
            assert broken.calls == 2

    asyncio.run(main())


async def test_unknown_and_unparsable_tasks_are_dead_lettered(cluster):
    place = {"nameserver": cluster.nameserver, "queue_name": "unknown", "prefetch": 4}
    worker, newer = DLedgerBroker(**place), DLedgerBroker(**place)
    ran = asyncio.Event()

    @worker.task
    async def known():
        ran.set()

    @newer.task
    async def added_later(): ...

    async with (
        AsyncProducer(nameserver=cluster.nameserver) as producer,
        AsyncAdmin(nameserver=cluster.nameserver) as admin,
    ):

        async def dead_letter_count():
            return sum(queue.count for queue in await admin.dead_letters().queues("unknown"))

        async def has_both():
            return await dead_letter_count() >= 2

        await added_later.kiq()
        await newer.shutdown()
        await producer.send(Message("unknown", b"{oops"))
        async with working(worker):
            await known.kiq()
            await until(ran.is_set)
            await until(has_both)
        assert await dead_letter_count() == 2


def test_invalid_settings_are_rejected():
    for settings in ({"prefetch": 0}, {"prefetch": 33}, {"lease_s": 0.1}, {"max_priority": 0}):
        with pytest.raises(ConfigError):
            DLedgerBroker("127.0.0.1:1", **settings)


def recording(cluster, queue, **settings):
    """Return a Taskiq broker, its task, and the list to which the task appends its argument."""
    broker, ran = DLedgerBroker(cluster.nameserver, queue_name=queue, **settings), []

    async def record(value):
        ran.append(value)

    return broker, broker.register_task(record, "record"), ran


async def test_prefetched_tasks_that_never_started_keep_their_attempts(cluster):
    async with AsyncAdmin(nameserver=cluster.nameserver) as admin:
        await admin.create_group(GroupConfig(name="recycled", retry_max=0))
    broker, record, ran = recording(cluster, "recycled", prefetch=32)
    for number in range(4):
        await record.kiq(number)
    async with asyncio.timeout(60):
        for _ in range(4):
            await Receiver(broker, max_tasks_to_execute=1).listen(asyncio.Event())
            await broker.shutdown()
    assert sorted(ran) == [0, 1, 2, 3]


@asynccontextmanager
async def filled_worker(cluster, queue):
    """Run a worker that has learned its concurrency from short tasks, and is then kept full.

    Yields its broker, the numbers of its started tasks, and an `Admin`. 60 tasks are sent.
    """
    broker, started = DLedgerBroker(cluster.nameserver, queue_name=queue, lease_s=1), []
    finish = asyncio.Event()

    @broker.task("record")
    async def work(number):
        started.append(number)
        if len(started) > 30:
            await finish.wait()

    async with AsyncAdmin(nameserver=cluster.nameserver) as admin:
        await asyncio.gather(*(work.kiq(number) for number in range(60)))
        async with working(broker, max_async_tasks=4):
            await until(lambda: len(started) == 34)
            await admin.create_group(GroupConfig(name=queue, retry_max=0))
            yield broker, started, admin
            finish.set()


@pytest.mark.parametrize("retry_max", [0, 15, 16])
async def test_tasks_with_few_attempts_are_fetched_singly(cluster, monkeypatch, retry_max):
    queue, counts, pop = f"attempts-{retry_max}", set(), Popper.pop

    def recorded(self, request, *arguments, **options):
        counts.add(request.count_max)
        return pop(self, request, *arguments, **options)

    monkeypatch.setattr(Popper, "pop", recorded)
    monkeypatch.setattr(WorkerCapacity, "begin_fetch", lambda _self: 8)
    async with AsyncAdmin(nameserver=cluster.nameserver) as admin:
        await admin.create_group(GroupConfig(name=queue, retry_max=retry_max))
    broker, record, ran = recording(cluster, queue)
    await record.kiq(1)
    async with working(broker):
        await until(lambda: ran)
    assert (counts == {1}) == (retry_max < 16)


async def has_no_lag_but(admin, queue, count):
    return sum(each.lag for each in await admin.consumer_progress(queue, queue)) <= count


# Older versions of Taskiq ask for one task more than they can start.
LOOKAHEAD = 0 if hasattr(Receiver, "_acquire_delivery_slot") else 1


async def test_tasks_for_which_a_worker_has_no_room_still_expire(cluster):
    idle, _, ran = recording(cluster, "perishable")
    async with filled_worker(cluster, "perishable") as (_, _, admin):
        await admin.inspector().change_topic("perishable", {"message.ttl.ms": "1000"})
        await asyncio.sleep(2)  # only a receiver could observe the expiry, and would prevent it
        async with working(idle):
            await until(lambda: has_no_lag_but(admin, "perishable", 4 + LOOKAHEAD))
    assert not ran


async def test_one_crash_dead_letters_no_task_even_without_retries(cluster, monkeypatch):
    monkeypatch.setattr("dledger.taskiq.broker._CLOSE_S", 0)
    idle, _, ran = recording(cluster, "fragile")
    async with filled_worker(cluster, "fragile") as (broker, started, admin):
        connection = await broker._connection()
        await connection.client.close()  # releases nothing
        connection.leases.abort()
        async with working(idle):
            await until(lambda: has_no_lag_but(admin, "fragile", 0))
        assert len({*started[:30], *ran}) == 60


async def test_the_exceptions_of_tasks_and_hooks_reach_the_broker(cluster, monkeypatch):
    broker = DLedgerBroker(cluster.nameserver, queue_name="raising", lease_s=1)

    @broker.task
    async def charge():
        raise OSError("no bank")

    def fail_in_hook(_hooks, messages, *_):
        return [(each, ValueError("no key")) for each in messages]

    async def reasons():
        [report] = (await admin.jobs().report("raising")).found.values()
        return {each.reason for each in report.errors}

    async with AsyncAdmin(nameserver=cluster.nameserver) as admin:
        await admin.create_group(GroupConfig(name="raising", retry_max=0))
        async with working(broker):
            await charge.kiq()
            await until(reasons)
            monkeypatch.setattr(receiver, "run_receive_hooks", fail_in_hook)
            monkeypatch.setattr(receiver, "EVERYWHERE", SimpleNamespace(handle=[object()]))
            await charge.kiq()
            await until(lambda: is_dead(admin, "raising"))
            assert await reasons() == {"OSError: no bank", "ValueError: no key"}


async def is_dead(admin, queue):
    return any(each.count for each in await admin.dead_letters().queues(queue))


async def test_labels_choose_the_queue_and_the_priority(cluster):
    sender, record, _ = recording(cluster, "web")
    worker, _, ran = recording(cluster, "ranked")
    for priority in (3, None, 0, 255, -1, 3):
        labels = {"queue_name": "ranked", "priority": priority, "delay": None}
        await record.kicker().with_labels(**labels).kiq(priority)
    with pytest.raises(SendTaskError) as refused:
        await record.kicker().with_labels(priority="high").kiq(0)
    assert "priority='high'" in str(refused.value.__cause__)
    await sender.shutdown()
    async with working(worker, max_async_tasks=1):
        await until(lambda: len(ran) == 6)
    assert ran == [255, 3, 3, None, 0, -1]


def test_each_send_may_have_its_own_event_loop(cluster):
    broker, record, ran = recording(cluster, "loops")
    for number in range(3):
        asyncio.run(record.kiq(number))

    async def main():
        async with working(broker):
            await until(lambda: len(ran) == 3)

    asyncio.run(main())


async def test_a_task_that_fails_before_its_manual_ack_runs_again(cluster):
    broker, ran = DLedgerBroker(cluster.nameserver, queue_name="manual", lease_s=1), []

    @broker.task
    async def flaky(context: Context = TaskiqDepends()):  # noqa: B008
        ran.append(1)
        if len(ran) == 1:
            raise RuntimeError("before the ack")
        await context.ack()

    async with working(broker, ack_time=AcknowledgeType.MANUAL):
        await flaky.kiq()
        await until(lambda: len(ran) == 2)


def test_a_task_that_blocks_the_event_loop_is_not_redelivered(cluster):
    broker, stolen = DLedgerBroker(cluster.nameserver, queue_name="blocking", lease_s=2), []

    @broker.task
    async def block():
        stolen.append(rival.receive(wait_s=4))

    async def main():
        async with working(broker):
            await block.kiq()
            await until(lambda: stolen)

    subscriptions = {"blocking": "*"}
    with SimpleConsumer(
        "blocking", subscriptions=subscriptions, nameserver=cluster.nameserver
    ) as rival:
        asyncio.run(main())
    assert stolen == [[]]


def test_a_task_can_send_to_its_own_full_queue(cluster):
    async def main():
        broker, ran = DLedgerBroker(cluster.nameserver, queue_name="full"), []

        @broker.task
        async def step(number):
            ran.append(number)
            if number == 1:
                await step.kiq(2)

        await step.kiq(1)
        async with AsyncAdmin(nameserver=cluster.nameserver) as admin:
            await admin.retention().set("full", backlog_messages_max=1)
        async with working(broker):
            await until(lambda: ran == [1, 2])

    asyncio.run(main())


def test_a_worker_process_can_send_to_a_full_queue_without_a_tasks_context(cluster):
    async def main():
        broker = DLedgerBroker(cluster.nameserver, queue_name="helped")
        step = broker.register_task(lambda: None, "step")
        await step.kiq()
        async with AsyncAdmin(nameserver=cluster.nameserver) as admin:
            await admin.retention().set("helped", backlog_messages_max=1)
            broker.is_worker_process = True
            await broker.startup()
            await step.kiq()
            other = DLedgerBroker(cluster.nameserver, queue_name="helped")
            await step.kicker().with_broker(other).kiq()
            await other.shutdown()
            assert sum(each.offset_max for each in await admin.bounds("helped")) == 3
        await broker.shutdown()

    asyncio.run(main())


def test_a_task_whose_follow_up_was_not_sent_runs_again(cluster, monkeypatch):
    async def main():
        broker, ran = DLedgerBroker(cluster.nameserver, queue_name="pipeline"), []

        def refuse(*_, **__):
            monkeypatch.undo()
            raise ConnectFailedError("no leader")

        class NextStep(TaskiqMiddleware):
            async def post_save(self, message, result):
                if message.args == [1]:
                    await step.kiq(2)

        @broker.task
        async def step(number):
            ran.append(number)

        broker.add_middlewares(NextStep())
        await step.kiq(1)
        monkeypatch.setattr(AsyncProducer, "send", refuse)
        async with working(broker, ack_time=AcknowledgeType.WHEN_SAVED):
            await until(lambda: ran == [1, 1, 2])

    asyncio.run(main())


@pytest.mark.parametrize("has_failed", [False, True])
def test_a_cancelled_send_repeats_a_task_only_after_a_failure(
    cluster, monkeypatch, caplog, has_failed
):
    async def main():
        broker = DLedgerBroker(cluster.nameserver, queue_name=f"cancelled-{has_failed}")
        sending, endings, end = asyncio.Event(), [], LeaseManager.end

        async def send(*_, **__):
            if has_failed and not sending.is_set():
                sending.set()
                raise ConnectFailedError("no leader")
            sending.set()
            await asyncio.Event().wait()

        def note_ending(leases, lease, disposition):
            endings.append((disposition, lease.requeue_delay_s))
            end(leases, lease, disposition)

        async def report():
            while True:
                with contextlib.suppress(SendTaskError):
                    await step.kiq()

        @broker.task
        async def step():
            helper = asyncio.create_task(report())
            await sending.wait()
            helper.cancel()
            await asyncio.wait([helper])

        await step.kiq()
        monkeypatch.setattr(AsyncProducer, "send", send)
        monkeypatch.setattr(LeaseManager, "end", note_ending)
        async with working(broker, ack_time=AcknowledgeType.WHEN_SAVED):
            await until(lambda: endings)
        assert endings[0] == ((Disposition.REQUEUE, 1) if has_failed else (Disposition.ACK, 0))
        assert "send was cancelled" in caplog.text

    asyncio.run(main())


def test_a_task_whose_send_the_broker_finds_invalid_becomes_a_dead_letter_at_once(cluster):
    async def main():
        broker, ran = DLedgerBroker(cluster.nameserver, queue_name="too-late"), []

        @broker.task
        async def step():
            ran.append(1)
            await step.kicker().with_labels(delay=90 * 86_400).kiq()

        async def has_dead_letter():
            return any(each.offset_max for each in await admin.dead_letters().queues("too-late"))

        await step.kiq()
        async with (
            AsyncAdmin(nameserver=cluster.nameserver) as admin,
            working(broker, ack_time=AcknowledgeType.WHEN_SAVED),
            asyncio.timeout(20),
        ):
            while not await has_dead_letter():
                await asyncio.sleep(0.05)
        assert ran == [1]

    asyncio.run(main())
