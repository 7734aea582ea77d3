"""Tests for what a worker does about the tasks that a crash would lose."""

import uuid

import pytest
from celery import chord
from celery.exceptions import Reject

from dledger.celery import channel, worker
from tests.support.celery_workers import start_worker
from tests.support.waiting import wait_until

pytestmark = pytest.mark.parametrize("site", ["plain"], indirect=True)


@pytest.fixture
def app(site):
    with site.app(
        task_default_queue=f"q{uuid.uuid4().hex[:8]}",
        result_backend="cache+memory://",
        task_acks_late=True,
        worker_enable_remote_control=False,
    ) as app:
        yield app


@pytest.mark.parametrize("is_counted", [False, True])
def test_a_chord_whose_worker_died_before_it_sent_the_body_continues(app, is_counted):
    bodies = []

    @app.task(name="head", bind=True, shared=False)
    def head(self):
        if not self.request.delivery_info["redelivered"]:  # leave what a killed worker leaves
            app.backend.store_result(self.request.id, 7, "SUCCESS")
            if is_counted:
                app.backend.incr(app.backend.get_key_for_chord(self.request.group))
            raise Reject(requeue=True)
        return 7

    @app.task(name="body", shared=False)
    def body(results):
        bodies.append(results)

    with start_worker(app):
        chord([head.s()])(body.s())
        wait_until(lambda: bodies)
    assert bodies == [[7]]


@pytest.mark.parametrize(
    ("options", "has_pool_processes", "warns"),
    [
        ({"acks_late": False}, False, True),
        ({}, False, False),
        ({}, True, True),
        ({"reject_on_worker_lost": True}, True, False),
    ],
    ids=str,
)
def test_a_worker_warns_once_of_unsafe_settings(
    app, monkeypatch, caplog, options, has_pool_processes, warns
):
    monkeypatch.setattr(worker, "may_block", lambda: not has_pool_processes)
    for name in [name for name in app.tasks if not name.startswith("celery.")]:
        del app.tasks[name]  # the shared tasks of other tests

    @app.task(name="job", shared=False, **options)
    def job(): ...

    with start_worker(app, queues=[app.conf.task_default_queue, "second"]):
        wait_until(job.delay().ready)
    assert caplog.text.count("lost if its process dies") == warns


def test_unconfirmed_sends_are_reported_once(site, caplog):
    channel._warn_of_unconfirmed_sends.cache_clear()
    for is_confirmed in True, False, False:
        with site.connection(confirm_publish=is_confirmed) as connection:
            connection.Producer().publish("task", routing_key="unconfirmed")
        assert caplog.text.count("confirm_publish is off") == (not is_confirmed)
