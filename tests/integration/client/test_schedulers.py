"""Tests for the schedulers of applications, Celery beat and Taskiq."""

import asyncio
import contextlib
import itertools
import os
import signal
import subprocess
import sys
import time
from datetime import UTC, datetime, timedelta

import pytest
from celery import Celery
from celery.schedules import crontab, solar
from taskiq import SimpleRetryMiddleware
from taskiq.api import run_receiver_task, run_scheduler_task
from taskiq.schedule_sources import LabelScheduleSource

from dledger import Admin, PullConsumer
from dledger.celery import beat
from dledger.celery.payload import to_payload
from dledger.client.schedules.runs import Run
from dledger.errors import ConfigError
from dledger.taskiq import DLedgerBroker, DLedgerScheduler
from dledger.taskiq import scheduler as taskiq_scheduler
from dledger.testing import LocalCluster
from tests.support.celery_workers import start_worker
from tests.support.clocks import ManualClock
from tests.support.programs import stored
from tests.support.slow_tests import first_is_quick
from tests.support.waiting import until, wait_until

PREFACE = """
import os
from dledger.clock import SystemClock

class Skewed(SystemClock):
    def wall_ms(self):
        return super().wall_ms() + int(os.environ["SKEW_MS"])
"""
PROGRAMS = {
    "application": (
        ["dledger", "run", "timers:app"],
        """
from dledger import Application, Message
app = Application(clock=Skewed())
app.schedule("tick", Message("ticks", b""), every=1)
""",
    ),
    "celery": (
        ["celery", "-A", "timers", "beat", "--scheduler", "dledger"],
        """
from celery import Celery
from dledger.celery.beat import Scheduler
Scheduler.clock = Skewed()
app = Celery(broker="dledger://" + os.environ["DLEDGER_NAMESERVER"])
app.conf.task_default_queue = "ticks"
app.conf.beat_schedule = {"tick": {"task": "tick", "schedule": 1}}
""",
    ),
    "taskiq": (
        ["taskiq", "scheduler", "timers:scheduler"],
        """
from taskiq.schedule_sources import LabelScheduleSource
from dledger.taskiq import DLedgerBroker, DLedgerScheduler
DLedgerScheduler.clock = Skewed()
broker = DLedgerBroker(queue_name="ticks")
scheduler = DLedgerScheduler(broker, [LabelScheduleSource(broker)])

@broker.task(schedule=[{"interval": 1}])
async def tick(): ...
""",
    ),
}


def stored_runs(nameserver, topic="ticks"):
    """Return the messages of a topic."""
    found = []
    with PullConsumer(nameserver=nameserver) as reader:
        for queue in reader.queues(topic):
            reader.seek(queue, 0)
            while messages := reader.pull(queue, timeout_s=0.1):
                found += messages
    return found


@pytest.mark.parametrize("kind", first_is_quick(PROGRAMS))
def test_each_due_time_is_stored_once_while_schedulers_and_leaders_fail(kind, tmp_path):
    arguments, source = PROGRAMS[kind]
    (tmp_path / "timers.py").write_text(PREFACE + source)
    with LocalCluster(3, 2) as cluster, Admin(nameserver=cluster.nameserver) as admin:
        admin.create_topic("ticks", queue_count=1)
        processes = []

        def start(skew_ms):
            variables = {"DLEDGER_NAMESERVER": cluster.nameserver, "SKEW_MS": str(skew_ms)}
            command = [sys.executable, "-m", *arguments]
            environment = os.environ | variables | {"PYTHONPATH": str(tmp_path)}
            with (tmp_path / f"scheduler-{len(processes)}.log").open("w") as log:
                processes.append(
                    subprocess.Popen(command, cwd=tmp_path, env=environment, stdout=log, stderr=log)
                )
            return processes[-1]

        def wait_for_runs(count):
            wanted = stored_count() + count
            wait_until(lambda: stored_count() >= wanted, "more runs are stored")

        def stored_count():
            return sum(queue.offset_max for queue in admin.bounds("ticks"))

        def wait_for_duplicates():
            before = duplicate_count()
            wait_until(lambda: duplicate_count() > before + 1, "several schedulers send")

        def duplicate_count():
            return sum(admin.duplicates("ticks").counts.values())

        try:
            behind = start(-2500)
            wait_for_runs(1)
            exact, ahead = start(0), start(3500)
            wait_for_duplicates()
            behind.send_signal(signal.SIGSTOP)  # it covers every run afterwards
            killed = cluster.kill_leader("broker-a")
            wait_for_runs(2)
            ahead.kill()
            exact.kill()
            cluster.restart(killed)
            cluster.kill_leader("broker-b")
            start(0)
            behind.send_signal(signal.SIGCONT)
            wait_for_duplicates()
            wait_for_runs(4)
            end_ms = time.time() * 1000
            wait_until(lambda: due_times(cluster)[-1] > end_ms)
            wait_until(lambda: is_complete(due_times(cluster)), lambda: due_times(cluster))
        finally:
            for process in processes:
                process.kill()
                process.wait()
        messages = stored_runs(cluster.nameserver)
    assert len(messages) >= 8
    assert len({due_ms(each) for each in messages}) == len(messages)
    assert all(each.store_timestamp_ms >= due_ms(each) for each in messages)


def due_ms(message):
    return int(message.properties["TIMER_DELIVER_MS"])


def due_times(cluster):
    return sorted(map(due_ms, stored_runs(cluster.nameserver)))


def is_complete(times):
    return all(later - earlier == 1000 for earlier, later in itertools.pairwise(times))


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(replicas=1) as running:
        yield running


class Early(beat.Scheduler):
    clock = ManualClock(3_600_500)


def test_a_scheduled_celery_task_has_one_id_and_can_be_retried(cluster):
    app = Celery(broker=f"dledger://{cluster.nameserver}", set_as_current=False)
    app.conf.update(task_default_queue="beat", broker_transport_options={"confirm_publish": False})
    app.conf.beat_schedule = {"hourly": {"task": "tick", "schedule": crontab(minute=0)}}
    calls = []

    @app.task(name="tick", bind=True)
    def tick(task):
        calls.append((task.request.id, task.request.retries))
        if not task.request.retries:
            task.retry(countdown=0)

    with app, start_worker(app):
        for scheduler in [Early(app) for _ in range(3)]:
            wait_until(lambda scheduler=scheduler: scheduler.tick() == 1.0)
            scheduler.close()
        wait_until(lambda: len(calls) == 2)
    assert calls == [(Run("hourly", 3_600_000).task_id, retries) for retries in (0, 1)]
    assert len(stored_runs(cluster.nameserver, "beat")) == 2


def test_celerys_expires_counts_from_the_due_time(cluster):
    app = Celery(broker=f"dledger://{cluster.nameserver}", set_as_current=False)
    options = {"queue": "expiring", "expires": 60}
    app.conf.beat_schedule = {"late": {"task": "tick", "schedule": 3600, "options": options}}
    with app, contextlib.closing(Early(app)) as scheduler:
        wait_until(lambda: scheduler.tick() == 1.0)
    [message] = stored_runs(cluster.nameserver, "expiring")
    assert to_payload(message)["headers"]["expires"] == "1970-01-01T01:01:00+00:00"


def test_a_full_queue_holds_up_no_other_entry(cluster):
    with Admin(nameserver=cluster.nameserver) as admin:
        admin.create_topic("full", keep_until_consumed=True, backlog_messages_max=1)
    app = Celery(broker=f"dledger://{cluster.nameserver}", set_as_current=False)
    app.conf.broker_transport_options = {"send_timeout": 20}
    app.conf.beat_schedule = {
        queue: {"task": "tick", "schedule": 0.1, "options": {"queue": queue}}
        for queue in ("full", "free")
    }
    cluster.create_topic("free")
    with app, contextlib.closing(beat.Scheduler(app)) as scheduler:
        wait_until(lambda: scheduler.tick() >= 0 and stored(cluster, "free") >= 10)
        assert stored(cluster, "full") == 1
        with Admin(nameserver=cluster.nameserver) as admin:
            admin.retention().set("full", backlog_messages_max=0)
        wait_until(lambda: not scheduler._sending)


def test_a_crontab_keeps_its_meaning_and_time_zone():
    app = Celery(set_as_current=False)
    app.conf.timezone = "Europe/Berlin"
    entry = beat.Scheduler.Entry(schedule=crontab(0, 9, "fri", 13), app=app)
    after = beat._timetable(entry).after(1_798_761_600_000)
    assert Run("", after).due_at == "2027-08-13T07:00:00Z"


def test_celery_refuses_what_it_could_not_send_once(cluster):
    class Irregular(solar):
        def __init__(self):
            self.event = self.lat = self.lon = self.nowfun = None

    with (
        Celery(broker="memory://", set_as_current=False) as app,
        pytest.raises(ConfigError, match="dledger://"),
    ):
        beat.Scheduler(app)
    with Celery(broker=f"dledger://{cluster.nameserver}", set_as_current=False) as app:
        app.conf.beat_schedule = {"dawn": {"task": "tick", "schedule": Irregular()}}
        with pytest.raises(ConfigError, match="an interval or a crontab"):
            beat.Scheduler(app)


def test_taskiq_names_do_not_depend_on_the_position_of_a_label():
    def names(*tenants):
        broker = DLedgerBroker("127.0.0.1:1")
        labels = [{"interval": 60, "args": [tenant]} for tenant in tenants]
        broker.register_task(print_all, "invoice", schedule=labels)
        [source] = DLedgerScheduler(broker, [LabelScheduleSource(broker)]).sources
        asyncio.run(source.startup())
        return {
            it.args[0]: name for name, it in source._named([*source._source.schedules.values()])
        }

    def print_all(_tenant): ...

    assert names("bob", "eve").items() < names("ann", "bob", "eve").items()


def test_a_taskiq_expression_keeps_its_meaning_and_offset():
    task = taskiq_scheduler.ScheduledTask(
        task_name="t", labels={}, args=[], kwargs={}, cron="5 9 * * monday", cron_offset="PT2H"
    )
    after = taskiq_scheduler._cron(task).after(1_798_761_600_000)
    assert Run("", after).due_at == "2027-01-04T07:05:00Z"


async def test_taskiq_schedulers_send_a_single_run_once_and_it_can_be_retried(cluster):
    calls, at = [], datetime.now(UTC) - timedelta(days=3)

    def make_scheduler():
        broker = DLedgerBroker(cluster.nameserver, queue_name="once")
        broker.add_middlewares(SimpleRetryMiddleware())
        labels = [{"time": at, "args": ["a"]}, {"time": at, "args": ["b"]}]

        @broker.task("once", schedule=labels, retry_on_error=True)
        async def once(name):
            calls.append(name)
            assert calls.count(name) > 1

        return DLedgerScheduler(broker, [LabelScheduleSource(broker)])

    schedulers = [make_scheduler() for _ in range(3)]
    tasks = [asyncio.create_task(run_scheduler_task(each)) for each in schedulers]
    tasks.append(asyncio.create_task(run_receiver_task(schedulers[0].broker)))
    sources = [each.sources[0]._source for each in schedulers]
    await until(lambda: len(calls) >= 4 and not any(each.schedules for each in sources))
    for task in tasks:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task
    await until(lambda: not any(each.sources[0]._senders for each in schedulers))
    for scheduler in schedulers:
        await scheduler.shutdown()
    assert sorted(calls) == ["a", "a", "b", "b"]
    assert len(stored_runs(cluster.nameserver, "once")) == 4
