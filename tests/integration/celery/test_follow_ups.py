"""Tests for the tasks that a Celery worker sends to full queues and full disks."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
from collections import Counter

import pytest
from celery import Celery
from celery.worker.state import active_requests
from kombu.exceptions import OperationalError

from dledger import Admin
from dledger.testing import LocalCluster
from tests.support.celery_workers import start_worker
from tests.support.waiting import wait_until

TASKS = """
import os
import time
from functools import partial
from types import SimpleNamespace
from celery import Celery, chord
from kombu import Connection
from dledger.celery.outbox.declarations import Declarations
from dledger.celery.routing import Destination
from dledger.errors import FlowControlError

app = Celery("tasks", backend=os.environ.get("BACKEND", "cache+memory://"))
app.conf.update(
    task_acks_late=True,
    task_publish_retry=False,
    worker_pool_start_method=os.environ["START"],
    broker_transport_options={
        "send_timeout": 0.5, "delivery_limit": 99, "confirm_publish": "CONFIRM" in os.environ
    },
)

@app.task(name="note")
def note(word):
    with open("notes", "a") as file:
        file.write(f"{word}\\n")
    return f"after-{word}"

@app.task(name="replaced", bind=True)
def replaced(self):
    note("replace")
    return self.replace(note.si("after-replace").set(queue="full"))

@app.task(name="retried", bind=True)
def retried(self):
    note("after-retry" if self.request.retries else "retry")
    if not self.request.retries:
        raise self.retry(countdown=0, queue="full")

@app.task(name="careful")
def careful():
    try:
        note.apply_async(["never"], queue="full")
    except Exception:
        note("handled")
    return "careful"

@app.task(name="nested")
def nested():
    first = note.si("head") | note.si("tail").set(queue="full")
    chord([first, retried.si()])(note.si("body"))

@app.task(name="offline")
def offline():
    connect = partial(Connection, os.environ["SILENT"])
    publication = SimpleNamespace(destination=Destination("mail"), needs_binding=False)
    Declarations(connect).ensure(publication, [])
    note("offline")

@app.task(name="slow")
def slow():
    note("slow")
    time.sleep(60)

@app.task(name="early", acks_late=False)
def early():
    slow()

@app.task(name="once", acks_late=False)
def once():
    return note("once")

@app.task(name="careful once", acks_late=False)
def careful_once():
    try:
        with Connection(os.environ["SILENT"], connect_timeout=0.1) as other:
            other.connect()
    except Exception:
        note("unreachable")
    return careful()

@app.task(name="retried once", bind=True, acks_late=False)
def retried_once(self):
    if not self.request.retries:
        note("once")
        raise self.retry(countdown=0, queue="full")
    note("after-once")

@app.task(name="fan")
def fan():
    note("fan")
    for queue in ["other", "celery"] * 5:
        note.apply_async(["part"], queue=queue)

@app.task(name="huge")
def huge():
    note("huge")
    return "x" * 5_000_000

@app.task(name="tracked", track_started=True)
def tracked():
    note("tracked")

@app.task(name="reporting", bind=True)
def reporting(self):
    note("begun")
    self.update_state(state="PROGRESS")
    note("reporting")

def refuse(*_):
    raise FlowControlError("a send of the application was refused")

@app.task(name="rejected", acks_on_failure_or_timeout=False, on_failure=refuse)
def rejected():
    refuse()

@app.task(name="gather")
def gather():
    chord([note.si("head"), note.si("head")])(note.si("body").set(queue="full"))
"""


def kill_group(pid):
    with contextlib.suppress(ProcessLookupError):
        os.killpg(pid, signal.SIGKILL)


class Shop:
    """A Celery application with its own queues and worker processes."""

    def __init__(self, cluster, folder, stack):
        (folder / "tasks.py").write_text(TASKS)
        (folder / "notes").touch()
        self.folder, self.stack, self.cluster = folder, stack, cluster
        self.refused = set()
        self.url = f"dledger://{cluster.nameserver}/{folder.name}"
        self.app = stack.enter_context(Celery(broker=self.url, set_as_current=False))
        self.app.conf.update(task_publish_retry=False, broker_transport_options={"send_timeout": 1})
        self.admin = stack.enter_context(Admin(nameserver=cluster.nameserver))

    def task(self, name, *args, **options):
        return self.app.signature(name, args, **options)

    def topic(self, queue):
        return f"{self.folder.name}|{queue}"

    def limit(self, queue, messages_max):
        self.cluster.create_topic(self.topic(queue))
        self.admin.retention().set(self.topic(queue), backlog_messages_max=messages_max)

    def fill(self, queue="full"):
        """Have the broker refuse all sends to a queue, as if it had filled the disk."""
        self.cluster.create_topic(self.topic(queue))
        self.admin.retention().set(self.topic(queue), keep_until_consumed=True)
        self.refused.add(self.topic(queue))

    def open(self):
        self.refused.clear()
        self.app.control.add_consumer("full")

    def start_worker(self, pool, start="fork", processes=2, **env):
        arguments = [
            "-A",
            "tasks",
            "-b",
            self.url,
            "worker",
            f"-c{processes}",
            "-P",
            pool,
            "-Qcelery",
        ]
        worker = subprocess.Popen(
            [sys.executable, "-m", "celery", *arguments, "--without-mingle", "--without-gossip"],
            cwd=self.folder,
            env={**os.environ, "START": start, **env},
            start_new_session=True,
            stderr=self.stack.enter_context((self.folder / "log").open("w")),
        )
        self.stack.callback(worker.wait)
        self.stack.callback(kill_group, worker.pid)
        return worker

    def wait_for_repeats(self, times=1):
        log = self.folder / "log"
        wait_until(lambda: log.read_text().count("follow-up, retrying") >= times, within_s=60)

    def wait_for_dead_letter(self):
        letters = self.admin.dead_letters()
        wait_until(lambda: any(each.offset_max for each in letters.queues(self.topic("celery"))))

    def notes(self):
        return Counter((self.folder / "notes").read_text().split())

    def wait_for(self, words, times=1):
        wait_until(
            lambda: all(self.notes()[word] >= times for word in words), self.notes, within_s=60
        )


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(replicas=1) as cluster:
        yield cluster


@pytest.fixture
def shop(cluster, tmp_path, monkeypatch):
    with contextlib.ExitStack() as stack:
        shop = Shop(cluster, tmp_path, stack)
        share = type(cluster._hosts["broker-a-0"]._broker._services.context.gate.kept)
        monkeypatch.setattr(share, "accepts", lambda _, name, **__: name not in shop.refused)
        yield shop
    if (log := tmp_path / "log").exists():
        print(log.read_text())  # shown if the test has failed


def test_chains_drain_a_queue_that_is_at_its_limit(shop):
    shop.limit("celery", 4)
    for word in "abcd":
        (shop.task("note", word) | shop.task("note")).delay()
    with pytest.raises(OperationalError, match="BACKLOG"):
        shop.task("note", "refused").delay()
    shop.start_worker("prefork")
    shop.wait_for([f"after-{word}" for word in "abcd"])
    assert set(shop.notes().values()) == {1}


def test_a_limit_applies_in_a_process_whose_worker_has_stopped(shop):
    requests = []  # Celery frees them only with the garbage collector

    @shop.app.task(name="local", acks_late=True, shared=False)
    def local():
        requests.extend(active_requests)

    with start_worker(shop.app):
        local.delay()
        wait_until(lambda: requests)
    shop.limit("other", 1)
    shop.task("note", "first", queue="other").delay()
    with pytest.raises(OperationalError, match="BACKLOG"):
        shop.task("note", "refused", queue="other").delay()


def test_a_task_fans_out_beyond_the_limits_of_all_queues(shop):
    shop.limit("celery", 1)
    shop.limit("other", 1)
    shop.task("fan").delay()
    shop.start_worker("solo")
    shop.wait_for(["part"], times=5)
    assert shop.notes() == {"fan": 1, "part": 5}


@pytest.mark.parametrize(
    ("pool", "start"),
    [("prefork", "fork"), ("prefork", "spawn"), ("solo", "fork"), ("threads", "fork")],
)
def test_a_task_runs_again_until_its_follow_up_is_sent(shop, pool, start):
    shop.fill()
    shop.task("careful").delay()
    (shop.task("note", "chain") | shop.task("note", queue="full")).delay()
    shop.task("note", "link").apply_async(link=shop.task("note", queue="full"))
    shop.task("replaced").delay()
    shop.task("retried").delay()
    shop.start_worker(pool, start)
    words = ["chain", "link", "replace", "retry"]
    shop.wait_for(words, times=2)
    shop.open()
    shop.wait_for(["handled", *(f"after-{word}" for word in words)])
    assert shop.notes()["handled"] == 1


def test_a_task_without_acks_late_gets_the_errors_of_its_own_calls(shop):
    shop.fill()
    (shop.task("careful once") | shop.task("note")).delay()
    with socket.create_server(("127.0.0.1", 0)) as silent:
        shop.start_worker("prefork", SILENT=f"dledger://127.0.0.1:{silent.getsockname()[1]}")
        shop.wait_for(["unreachable", "handled", "careful"])


def test_a_task_without_acks_late_repeats_the_send_of_its_follow_up(shop):
    shop.fill()
    (shop.task("once") | shop.task("note", queue="full")).delay()
    shop.task("once").apply_async(link=shop.task("note", queue="full"))
    shop.task("retried once").delay()
    shop.start_worker("prefork", processes=3)
    shop.wait_for(["once"], times=3)
    shop.wait_for_repeats(times=6)
    shop.open()
    shop.wait_for(["after-once"], times=3)
    assert shop.notes() == {"once": 3, "after-once": 3}


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_a_task_runs_again_if_its_state_was_refused_before_it_finished(shop, pool):
    shop.fill("celery%replies")
    shop.task("note", "finished").delay()
    shop.task("tracked").delay()
    for _ in range(2):  # as if an exchange had copied it
        shop.task("reporting").apply_async(task_id="same")
    shop.start_worker(pool, BACKEND="rpc://", CONFIRM="1")
    shop.wait_for(["begun"], times=4)
    shop.open()
    shop.wait_for(["tracked"])
    shop.wait_for(["reporting"], times=2)
    assert shop.notes()["finished"] == 1
    assert "rpc:// may lose it" in (shop.folder / "log").read_text()


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_a_task_runs_again_if_the_worker_cannot_send_its_final_state(shop, pool):
    shop.fill()
    shop.fill("celery%replies")
    shop.task("retried").delay()  # its retry is refused, and Celery rejects it for that
    shop.start_worker(pool, BACKEND="rpc://", CONFIRM="1")
    shop.wait_for(["retry"], times=2)
    shop.open()
    shop.wait_for(["after-retry"])


@pytest.mark.parametrize("name", ["slow", "early"])
def test_the_error_callback_of_a_timed_out_task_is_sent_beyond_a_limit(shop, name):
    shop.limit("other", 1)
    shop.task("note", "waiting", queue="other").delay()
    errback = shop.task("note", "errback", queue="other", immutable=True)
    shop.task(name).apply_async(time_limit=1, link_error=errback)
    shop.start_worker("prefork", CONFIRM="1")
    wait_until(
        lambda: sum(each.offset_max for each in shop.admin.bounds(shop.topic("other"))) > 1,
        within_s=60,
    )
    assert shop.notes() == {"slow": 1}


def test_a_worker_outlives_an_expired_task_whose_state_is_refused(shop):
    shop.fill("celery%replies")
    shop.task("note", "expired").apply_async(expires=-1)
    shop.task("note", "later").delay()
    worker = shop.start_worker("solo", BACKEND="rpc://", CONFIRM="1")
    shop.wait_for(["later"])
    wait_until(lambda: not sum(q.lag for q in shop.admin.consumer_progress(shop.topic("celery"))))
    assert worker.poll() is None
    assert shop.notes() == {"later": 1}


def test_the_body_of_a_chord_is_sent_when_its_queue_has_room(shop):
    shop.fill()
    shop.task("gather").delay()
    shop.start_worker("threads")
    shop.wait_for_repeats()
    shop.open()
    shop.wait_for(["body"])
    assert shop.notes() == {"head": 2, "body": 1}


def test_a_task_whose_follow_up_is_too_large_becomes_a_dead_letter(shop):
    (shop.task("huge") | shop.task("note")).delay()
    shop.start_worker("solo")
    shop.wait_for(["huge"])
    shop.wait_for_dead_letter()
    assert shop.notes() == {"huge": 1}


def test_a_failed_task_that_is_not_to_be_acknowledged_becomes_a_dead_letter(shop):
    shop.task("rejected").delay()
    shop.start_worker("threads")
    shop.wait_for_dead_letter()


def test_a_caught_error_does_not_repeat_a_chain(shop):
    shop.fill()
    (shop.task("careful") | shop.task("note") | shop.task("note")).delay()
    shop.start_worker("solo")
    shop.wait_for(["after-careful"])
    assert "could not send" not in (shop.folder / "log").read_text()


def test_an_optional_declaration_of_the_outbox_is_not_repeated_in_a_chord(shop):
    body = {"task": "note", "args": ["body"], "kwargs": {}, "options": {}}
    shop.task("offline").apply_async(chord=body)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        shop.start_worker("solo", SILENT=f"dledger://127.0.0.1:{silent.getsockname()[1]}")
        shop.wait_for(["offline"])
    assert "follow-up, retrying" not in (shop.folder / "log").read_text()


def test_a_chord_survives_refused_sends_in_its_header(shop):
    shop.fill()
    shop.task("nested").delay()
    shop.start_worker("threads")
    shop.wait_for(["head", "retry"])
    shop.wait_for_repeats(2)
    shop.open()
    shop.wait_for(["body"])
    assert shop.notes() == dict.fromkeys(["head", "tail", "retry", "after-retry", "body"], 1)


@pytest.mark.parametrize("pool", ["prefork", "solo"])
def test_a_warm_shutdown_waits_for_a_repeated_send(shop, pool):
    shop.fill()
    step = shop.task("note", queue="full", chord=shop.task("note"))
    shop.task("note", "head").apply_async(chain=[step])
    worker = shop.start_worker(pool)
    shop.wait_for_repeats()
    worker.terminate()
    shop.wait_for_repeats(3)
    shop.open()
    worker.wait(30)
    assert sum(each.offset_max for each in shop.admin.bounds(shop.topic("full"))) == 1
    assert "could not send" not in (shop.folder / "log").read_text()


def test_a_time_limit_that_fails_a_chord_leaves_a_dead_letter(shop):
    shop.fill()
    step = shop.task("note", queue="full", chord=shop.task("note"))
    shop.task("note", "head").apply_async(chain=[step], time_limit=3)
    shop.start_worker("prefork")
    shop.wait_for_repeats()
    shop.wait_for_dead_letter()
    assert shop.notes() == {"head": 1}
