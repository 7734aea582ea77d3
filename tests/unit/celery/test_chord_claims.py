"""Tests for chords whose body is claimed in Redis, and for delayed requeues."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from celery.app.task import Context
from celery.exceptions import SoftTimeLimitExceeded

from dledger.celery import follow_ups, worker
from dledger.celery.channel import Channel
from dledger.client.workqueue.leases import Disposition, Lease


class Redis(dict):
    """The keys of the chord `g` while a process sends its body."""

    def __init__(self):
        super().__init__({"g.c": b"token", "g.s": b"2"})

    def pttl(self, key):
        return 21_000 if key in self else -2

    def exists(self, key):
        return key in self

    def set(self, key, value, px):
        self[key] = value


@pytest.fixture
def task():
    backend = SimpleNamespace(
        redis=SimpleNamespace(RedisError=OSError), client=Redis(), get_key_for_group=str.__add__
    )
    conf = SimpleNamespace(worker_deduplicate_successful_tasks=False)
    return SimpleNamespace(
        name="head",
        acks_late=True,
        backend=backend,
        app=SimpleNamespace(conf=conf, backend=backend),
        request=Context(id="head", group="g", chord={"options": {"task_id": "body"}}),
    )


def start(task):
    request = SimpleNamespace(task=task, request_dict={"group": "g"})
    follow_ups.prepare(request)
    [marker] = request.request_dict["properties"].values()
    return request, follow_ups.Run(task, marker)


def lease(deliveries):
    return Lease(Mock(), Mock(reconsume_times=deliveries), 0)


@pytest.mark.parametrize("is_open", [True, False])
def test_a_process_that_dies_in_the_first_send_of_a_body_is_not_acknowledged(task, is_open):
    request, run = start(task)
    if not is_open:
        del task.backend.client["g.s"]
    seen = []
    run.send(lambda: seen.append(follow_ups.take_marker(request)), ["body"])
    assert seen == [Disposition.REQUEUE if is_open else Disposition.DEAD_LETTER]


def test_an_interrupted_body_is_left_to_the_next_delivery(task):
    request, run = start(task)
    run.send(Mock(side_effect=SoftTimeLimitExceeded), ["body"])
    run.succeeded()
    assert task.backend.client["g.c"] == "released"
    assert follow_ups.take_marker(request) is Disposition.REQUEUE


@pytest.mark.parametrize(("claim", "delay_s"), [(b"token", 21), (b"done", 0)])
def test_a_redelivered_header_task_waits_for_the_claim(task, monkeypatch, claim, delay_s):
    monkeypatch.setattr(worker, "_running", lambda: [task])
    task.backend.client["g.c"] = claim
    held, callback = lease(1), Mock()
    Channel._deliver(Mock(), callback, False, {"headers": {"group": "g"}}, held)
    assert (held.requeue_delay_s, callback.called) == (delay_s, not delay_s)


@pytest.mark.parametrize(("deliveries", "delay_s"), [(0, 1), (3, 8), (16, 60)])
def test_a_requeue_after_a_failed_send_backs_off(monkeypatch, deliveries, delay_s):
    monkeypatch.setattr(follow_ups, "take_marker", lambda _: Disposition.REQUEUE)
    held = lease(deliveries)
    Channel._end(Mock(_unacked={"tag": held}), "tag", Disposition.ACK)
    assert held.requeue_delay_s == delay_s


def test_a_process_that_is_terminated_keeps_the_chord_open(task):
    request, run = start(task)
    with pytest.raises(SystemExit):
        run.send(Mock(side_effect=SystemExit), ["body"])
    assert task.backend.client["g.c"] == "released"
    assert follow_ups.take_marker(request) is Disposition.REQUEUE
