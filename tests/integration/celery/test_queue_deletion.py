"""Tests for the deletion of a queue while other processes use it."""

import asyncio
import uuid
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from types import SimpleNamespace

import pytest
from kombu import Exchange, Queue

from broker.replicated.feature_levels import Level
from dledger.client.workqueue import WorkQueueClient
from dledger.errors import DLedgerError, InvalidParameterError
from tests.support.waiting import wait_until

LATER = {"id": "later", "task": "job", "eta": "2999-01-01T00:00:00+00:00"}


@pytest.fixture
def queue(site):
    name = f"q{uuid.uuid4().hex[:8]}"
    with site.connection() as connection:
        queue = Queue(name, Exchange(f"{name}-in", "topic"), "key")(connection.default_channel)
        queue.declare()
        yield queue


@pytest.fixture
def other(site):
    with site.connection() as connection:
        yield connection


@pytest.fixture
def after_the_checks(monkeypatch):
    """Return a function that has another one called once a client has decided to delete."""

    def arrange(action):
        async def check_and_act(client, topic):
            is_exchange = await check(client, topic)
            await asyncio.to_thread(action)
            return is_exchange

        check = WorkQueueClient._is_exchange
        monkeypatch.setattr(WorkQueueClient, "_is_exchange", check_and_act)

    return arrange


def deletion_module():
    return import_module("dledger.testing.server_loader.broker.exchanges.deletion")


def take(queue):
    return wait_until(lambda: queue.get(no_ack=True)).payload


def delayed_count(site, queue):
    client = queue.channel.cluster_client
    parts = client.run(client.queues.admin.waiting().timers(site.prefix + queue.name))
    return sum(len(each.timers) for each in parts.found.values())


@pytest.mark.parametrize("is_routed", [False, True])
def test_a_task_that_follows_the_check_keeps_its_queue(
    site, queue, other, after_the_checks, is_routed
):
    publish = other.Producer().publish
    route = {"exchange": queue.exchange.name, "routing_key": "key"}
    after_the_checks(lambda: publish("task", **route if is_routed else {"routing_key": queue.name}))
    with site.admin() as admin:
        parts = admin.topic(site.prefix + queue.name).keys()
        queue.delete(if_empty=True)
        wait_until(lambda: admin.topic(site.prefix + queue.name).keys() == parts)
    assert take(queue) == "task"
    publish("still bound", **route)
    assert take(queue) == "still bound"


def test_a_delayed_task_that_follows_the_check_keeps_its_queue(
    site, queue, other, after_the_checks
):
    after_the_checks(lambda: other.Producer().publish("x", queue.name, headers=LATER))
    queue.delete(if_empty=True)
    assert delayed_count(site, queue) == 1


@pytest.mark.parametrize("site", ["plain"], indirect=True)
def test_a_delayed_task_that_follows_the_deletion_in_the_log_is_stored(
    site, queue, other, monkeypatch
):
    host, sent = site.cluster._hosts["broker-a-0"], []
    context = host._broker._services.context
    submit, publish = type(context.raft).submit, other.Producer().publish
    admission = import_module("dledger.testing.server_loader.broker.send.admission").SendAdmission
    admit = admission.admit

    def admit_behind_the_deletion(self, *arguments, **options):
        """Propose the deletion after the send has found its topic."""
        if held and not sent:
            entry, result = held[0]
            context.raft.propose(entry, lambda is_deleted, _: result.set_result(is_deleted))
            sent.append(True)
        return admit(self, *arguments, **options)

    async def hold_deletion(raft, entry, *arguments):
        if not context.deleting_queues or held:
            return await submit(raft, entry, *arguments)
        held.append((entry, asyncio.get_running_loop().create_future()))
        return await held[0][1]

    held = []
    publish("first", queue.name)
    queue.get(no_ack=True)
    wait_until(lambda: not queue.channel._has_messages(queue.name))
    monkeypatch.setattr(type(context.raft), "submit", hold_deletion)
    monkeypatch.setattr(admission, "admit", admit_behind_the_deletion)
    with ThreadPoolExecutor() as threads:
        deleting = threads.submit(queue.delete, if_empty=True)
        wait_until(lambda: held)
        publish("x", queue.name, headers=LATER, retry=True)
        deleting.result()
    assert held[0][1].result()
    assert delayed_count(site, queue) == 1


def test_a_consumer_that_follows_the_check_keeps_its_queue(queue, other, after_the_checks):
    def consume():
        other.Consumer([Queue(queue.name)], on_message=got.append, no_ack=True).consume()
        wait_until(lambda: Queue(queue.name)(other).queue_declare(passive=True).consumer_count)

    got = []
    after_the_checks(consume)
    queue.delete(if_unused=True)
    other.Producer().publish("still bound", "key", exchange=queue.exchange.name)
    other.drain_events(timeout=60)
    assert [each.payload for each in got] == ["still bound"]


def test_a_binding_that_follows_the_check_keeps_its_exchange(queue, other, after_the_checks):
    bound = Queue(f"{queue.name}-2", Exchange(queue.name), queue.name)(other)
    after_the_checks(bound.declare)
    queue.delete()
    other.Producer().publish("task", queue.name, exchange=queue.name)
    assert take(bound) == "task"


def test_an_empty_queue_that_is_an_exchange_skips_no_task(queue, other, after_the_checks):
    Queue(f"{queue.name}-2", Exchange(queue.name), queue.name)(other).declare()
    after_the_checks(lambda: other.Producer().publish("task", queue.name))
    queue.delete(if_empty=True)
    assert take(queue) == "task"


def test_an_exchange_with_a_binding_is_not_deleted_as_unused(queue, other):
    queue.exchange.delete(if_unused=True)
    other.Producer().publish("task", "key", exchange=queue.exchange.name)
    assert take(queue) == "task"


@pytest.mark.parametrize("site", ["plain"], indirect=True)
def test_a_kept_exchange_that_loses_its_last_queue_is_reported(site, queue, other, caplog):
    second = Queue(f"{queue.name}-2", queue.exchange, "key")(other)
    second.declare()
    with site.admin() as admin:
        admin.retention().set(f"{queue.exchange.name}%exchange", keep_until_consumed=True)
    for each in queue, second:
        each.delete()
        assert ("has lost its last queue" in caplog.text) == (each is second)


def test_below_the_feature_level_only_a_deletion_if_empty_is_refused(site, queue, monkeypatch):
    monkeypatch.setattr(deletion_module(), "Level", SimpleNamespace(GROUP_FILTERS=max(Level) + 1))
    with site.admin() as admin:
        with pytest.raises(InvalidParameterError, match="if_empty requires feature level 5"):
            queue.delete(if_empty=True)
        assert site.prefix + queue.name in admin.topics()
        queue.delete()
        wait_until(lambda: site.prefix + queue.name not in admin.topics())


@pytest.mark.parametrize("is_exchange", [False, True])
def test_a_protected_queue_is_neither_deleted_nor_purged(site, queue, other, is_exchange):
    if is_exchange:
        Queue(f"{queue.name}-copy", Exchange(queue.name, "topic"), "key")(other).declare()
    other.Producer().publish({"n": 1}, routing_key=queue.name)
    with site.admin() as admin:
        admin.create_topic(site.prefix + queue.name, protected=True)
    for mistake in (queue.purge, queue.delete):
        with pytest.raises(DLedgerError, match="because it is protected"):
            mistake()
    other.Producer().publish({"n": 2}, exchange=queue.exchange, routing_key="key")
    assert sorted(take(queue)["n"] for _ in range(2)) == [1, 2]
