"""A team's quota refuses none of the sends that its accepted tasks cause."""

import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
from celery import chord

from dledger.celery import follow_ups
from tests.support.celery_workers import start_worker
from tests.support.waiting import wait_until


@pytest.mark.parametrize("site", ["plain"], indirect=True)
@pytest.mark.parametrize("sender", ["helper thread", "unconfirmed error callback"])
def test_a_send_outside_the_thread_of_a_task_is_an_output(site, sender):
    queue, notes = f"q{uuid.uuid4().hex[:8]}", []
    app = site.app(
        task_default_queue=queue,
        result_backend="cache+memory://",
        worker_enable_remote_control=False,
        broker_transport_options={"confirm_publish": sender == "helper thread"},
    )

    @app.task(name="note", shared=False)
    def note(text):
        notes.append(text)

    @app.task(name="relay", shared=False)
    def relay():
        with ThreadPoolExecutor(1) as pool:
            pool.submit(note.delay, sender).result()

    with app, site.admin() as admin:
        if sender == "helper thread":
            relay.delay()
        else:
            chord([note.si("part").set(expires=0.001)])(note.si("body").on_error(note.si(sender)))
        wait_until(lambda: any(each.offset_max for each in admin.bounds(queue)))
        admin.teams().set(queue, stored_bytes=1)
        with start_worker(app):
            wait_until(lambda: sender in notes)
            wait_until(lambda: not follow_ups.has_running_task())


@pytest.mark.parametrize("site", ["plain"], indirect=True)
def test_a_task_in_a_spawned_process_reaches_a_new_queue(site, monkeypatch):
    queue = f"q{uuid.uuid4().hex[:8]}"
    app = site.app(task_default_queue=queue, worker_enable_remote_control=False)

    @app.task(name="relay", shared=False, ignore_result=True)
    def relay():
        with monkeypatch.context() as patch:
            patch.setattr("dledger.celery.worker._workers", set())  # only a fork inherits them
            relay.apply_async(queue=f"{queue}-new")

    with app, site.admin() as admin:
        relay.delay()
        admin.teams().set(queue, topics=1)
        with start_worker(app):
            wait_until(lambda: f"{queue}-new" in admin.topics())
