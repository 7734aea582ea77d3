"""A worker records a dead letter's task as failed, also if it has never received the task."""

import contextlib
import threading
import uuid

import pytest
from celery import chain, chord, signals
from celery.exceptions import NotRegistered

from dledger import GroupConfig, Message, ReplayTarget
from dledger.client import failed_tasks
from dledger.client.leasing.pop_requests import Popper
from dledger.errors import DeadLetteredError
from tests.support.celery_workers import start_worker
from tests.support.waiting import wait_until


class Shop:
    """An application with a queue of its own, whose tasks have one delivery."""

    def __init__(self, site):
        self.site, self.queue, self.errors = site, f"q{uuid.uuid4().hex[:8]}", []
        self.group = site.prefix + self.queue
        self.app = app = site.app(
            task_default_queue=self.queue,
            result_backend="cache+memory://",
            task_acks_late=True,
            task_acks_on_failure_or_timeout=False,
            worker_enable_remote_control=False,
            broker_transport_options={"delivery_limit": 1},
        )

        @app.task(name="invert", shared=False)
        def invert(number):
            return 1 / number

        @app.task(name="errback", shared=False)
        def errback(request, error, _traceback):
            self.errors.append((request.id, type(error)))

        self.invert, self.errback = invert, errback

    def use_up(self, count=1):
        """End the only delivery of some tasks, as a worker's death does."""
        with self.app.connection() as connection, connection.SimpleQueue(self.queue) as queue:
            for _ in range(count):
                wait_until(queue.queue.get).requeue()
            wait_until(lambda: queue.queue.get() or self.progress()[0] == count)

    def progress(self):
        """Return the number of dead letters, and how many of them workers have dealt with."""
        topic = f"%DLQ%{self.group}"
        with self.site.admin() as admin:
            if topic not in admin.topics():
                return 0, 0
            read = admin.consumer_progress(f"{self.group}%failures")
            count = sum(each.offset_max for each in admin.bounds(topic))
            return count, sum(each.broker_offset - each.lag for each in read)

    @contextlib.contextmanager
    def recorded(self, count=1):
        with start_worker(self.app):
            wait_until(lambda: self.progress() == (count, count), self.progress)
            yield

    def replay(self):
        with self.site.admin() as admin:
            letters = admin.dead_letters()
            for queue in letters.queues(self.group):
                for letter in letters.read(queue):
                    letters.replay(letter, ReplayTarget.TOPIC)
                letters.note_replayed(queue, queue.offset_max)


@pytest.fixture
def shop(site, monkeypatch):
    monkeypatch.setattr(failed_tasks, "POLL_S", 0.05)
    shop = Shop(site)
    with shop.app:
        yield shop


plain = pytest.mark.parametrize("site", ["plain"], indirect=True)


def test_chains_and_chords_fail_and_a_replay_succeeds(shop, caplog):
    invert, announced = shop.invert, []
    last = chain(invert.s(2).on_error(shop.errback.s()), invert.s())()
    body = chord([invert.s(4), invert.s(5)])(invert.si(1))
    shop.use_up(3)

    def announce(task_id, **_):
        announced.append(task_id)

    signals.task_failure.connect(announce)
    with shop.recorded(3):
        assert isinstance(last.parent.result, DeadLetteredError)
        assert last.state == body.state == "FAILURE"
        assert shop.errors == [(last.parent.id, DeadLetteredError)]
        assert sorted(announced) == sorted(each.id for each in [last.parent, *body.parent])
        assert caplog.text.count("no replay repairs") == 2
        shop.replay()
        wait_until(lambda: shop.app.AsyncResult(last.id).result == 2)


@plain
@pytest.mark.parametrize("backend", ["cache+memory://", "rpc://"])
def test_each_failure_is_reported_once(shop, backend):
    shop.app.conf.update(result_backend=backend, task_protocol=1 if backend == "rpc://" else 2)
    errback = shop.errback.s()
    lost = shop.invert.apply_async([1], link_error=errback)
    shop.use_up()
    failed = shop.invert.apply_async([0], link_error=errback)
    unknown = shop.app.send_task("unknown", link_error=errback)
    with shop.site.producer() as producer:
        producer.send(Message(shop.group, b"no task"))
    with shop.recorded(4):
        wait_until(lambda: lost.state == "FAILURE")
    expected = {lost.id: DeadLetteredError, failed.id: ZeroDivisionError, unknown.id: NotRegistered}
    assert sorted(shop.errors) == sorted(expected.items())


@plain
@pytest.mark.parametrize("why", ["replayed", "old", "succeeded"])
def test_an_outdated_dead_letter_fails_no_task(shop, monkeypatch, why):
    result = shop.invert.apply_async(
        [1], link_error=shop.errback.s(), ignore_result=why != "succeeded"
    )
    shop.use_up()
    if why == "replayed":
        shop.replay()
    elif why == "old":
        monkeypatch.setattr(failed_tasks, "AGE_MAX_MS", 0)
    else:
        shop.app.backend.mark_as_done(result.id, 1)
    with shop.recorded():
        assert shop.errors == []


@plain
def test_a_slow_error_callback_keeps_its_lease_and_runs_once(shop, monkeypatch):
    monkeypatch.setattr("dledger.celery.dead_letters.REPORT_S", 0.2)
    monkeypatch.setattr(failed_tasks, "LEASE_S", 3)
    calls, renewals, change = [], [], Popper.change

    async def renew(popper, *arguments, **options):
        await change(popper, *arguments, **options)
        renewals.append(popper.group)

    @shop.app.task(name="slow", shared=False)
    def slow(request, _error, _traceback):
        wait_until(lambda: f"{shop.group}%failures" in renewals)
        calls.append(request.id)

    monkeypatch.setattr(Popper, "change", renew)
    result = shop.app.send_task("unknown", link_error=slow.s())
    with shop.recorded():
        assert calls == [result.id]


@plain
def test_a_result_backend_that_hangs_stops_no_other_task(shop, monkeypatch):
    asked, ran = threading.Event(), threading.Event()
    kind = type(shop.app.backend)
    read = kind.get_task_meta

    def hang(*arguments, **options):
        asked.set()
        ran.wait()
        return read(*arguments, **options)

    @shop.app.task(name="mail", shared=False, ignore_result=True)
    def mail():
        ran.set()

    lost = shop.invert.delay(1)
    shop.use_up()
    monkeypatch.setattr(kind, "get_task_meta", hang)
    with start_worker(shop.app):
        try:
            wait_until(asked.is_set)
            mail.delay()
            wait_until(ran.is_set)
        finally:
            ran.set()
        wait_until(lambda: lost.state == "FAILURE")


def test_deleting_a_queue_deletes_the_readers_of_its_dead_letters(shop):
    shop.app.send_task("unknown")
    with shop.recorded():
        pass
    with shop.app.connection() as connection, shop.site.admin() as admin:
        assert f"{shop.group}%failures" in [each.name for each in admin.groups()]
        connection.default_channel.queue_delete(shop.queue)
        assert f"{shop.group}%failures" not in [each.name for each in admin.groups()]


@plain
def test_a_full_team_gets_the_error_callbacks_of_tasks_that_never_ran(shop):
    @shop.app.task(name="note", shared=False)
    def note(text):
        shop.errors.append(text)

    @shop.app.task(name="relay", shared=False)
    def relay(_request, _error, _traceback):  # Celery calls this kind directly
        note.delay("dead")

    shop.invert.s(1).on_error(relay.s()).delay()
    shop.use_up()
    chord([shop.invert.s(1).set(expires=0.001)])(shop.invert.si(1).on_error(note.si("expired")))
    with shop.site.admin() as admin:
        admin.teams().set(shop.group, stored_bytes=1)
    with start_worker(shop.app):
        wait_until(lambda: {*shop.errors} == {"dead", "expired"})


@plain
def test_a_dead_letter_is_recorded_although_its_pop_uses_up_the_delivery_rate(shop):
    result, group = shop.invert.delay(1), f"{shop.group}%failures"
    shop.use_up()
    with shop.site.admin() as admin:
        admin.create_group(GroupConfig(name=group))
        admin.teams().set(group, delivery_messages_per_second=1)
    with shop.recorded():
        assert result.state == "FAILURE"


@plain
def test_a_dead_letter_is_recorded_although_its_size_uses_up_the_rate_for_long(shop, monkeypatch):
    monkeypatch.setattr(failed_tasks, "LEASE_S", 1.5)
    result, group = shop.invert.delay(1), f"{shop.group}%failures"
    shop.use_up()
    with shop.site.admin() as admin:
        admin.create_group(GroupConfig(name=group))
        admin.teams().set(group, delivery_bytes_per_second=500)
    with shop.recorded():
        assert result.state == "FAILURE"
