"""Tests that sends which hang or fail do not hold up a running relay's other rows."""

import os

import pytest

from dledger import Admin, Message, MessageQueue, Producer, ProducerConfig
from dledger.message import java_hash
from dledger.outbox import budget, dispatcher
from dledger.outbox.budget import Budget, Destination, Load
from dledger.testing import LocalCluster
from tests.support.waiting import wait_until

# Longer than any wait of these tests, so a relay that waits for such a send fails them.
PATIENT = ProducerConfig(send_timeout_s=200)


@pytest.fixture
def database():
    return "sqlite"


def limit_backlog(cluster, topic, count):
    with Admin(nameserver=cluster.nameserver) as admin:
        admin.retention().set(topic, backlog_messages_max=count)


def fill_topic(cluster, topic, group="broker-a"):
    limit_backlog(cluster, topic, 1)
    with Producer("p", nameserver=cluster.nameserver) as producer:
        producer.send(Message(topic, b"fills the backlog"), queue=MessageQueue(topic, group, 0))


def test_a_full_topic_does_not_delay_another(shop):
    shop.cluster.create_topic(full := f"{shop.topic}-full")
    fill_topic(shop.cluster, full)
    shop.fill([None] * 100 + ["k"] * 100, full)
    with shop.relaying(count_max=20, config=PATIENT, hold_s=0.05):
        for _ in range(3):
            shop.commit(shop.insert(b"payment"))
            wait_until(lambda: not shop.rows(topic=shop.topic))
        limit_backlog(shop.cluster, full, 1000)
        wait_until(lambda: not shop.rows())


def test_a_broker_group_that_takes_nothing_does_not_delay_the_keys_of_another(new_shop):
    with LocalCluster(replicas=1, groups=2) as cluster:
        shop = new_shop(cluster)
        fill_topic(cluster, shop.topic)
        keys = [f"k{n}" for n in range(120)]
        slow = [key for key in keys if abs(java_hash(key)) % 8 < 4]  # the queues of broker-a
        [fast, *_] = (key for key in keys if key not in slow)
        shop.fill(slow)
        with shop.relaying(count_max=10, config=PATIENT):
            wait_until(lambda: any("not tried" in row.error for row in shop.rows()))
            shop.commit(shop.insert(b"payment", shard_key=fast))
            wait_until(lambda: not shop.rows(shard_key=fast))
            limit_backlog(cluster, shop.topic, 1000)


@pytest.mark.parametrize("running", [0, 1], ids=["down", "without a leader"])
@pytest.mark.patient_time
def test_rows_wait_for_the_only_broker_group_of_their_topic(new_shop, running):
    with LocalCluster(groups=[1, 3]) as cluster:
        shop = new_shop(cluster)
        cluster.create_topic(lone := f"{shop.topic}-lone", groups=["broker-b"])
        for number in range(3):
            cluster.stop(f"broker-b-{number}")
        with Admin(nameserver=cluster.nameserver) as admin:
            wait_until(lambda: lone not in admin.topics())
            if running:
                cluster.restart("broker-b-0")
                wait_until(lambda: "broker-b" in admin.cluster().brokers)
        shop.fill(["k"], lone)
        with shop.relay(config=ProducerConfig(send_timeout_s=1)) as relay:
            assert relay.drain() == 0
        assert "broker-b may" in shop.rows()[0].error


@pytest.mark.patient_time
def test_drain_passes_refused_rows_and_gives_up_on_a_full_topic(shop):
    shop.cluster.create_topic(full := f"{shop.topic}-full")
    fill_topic(shop.cluster, full)
    shop.fill([None] * 500, full)
    shop.commit(*[shop.insert(b"too late", delay=10**9)] * 12, shop.insert(b"good"))
    with shop.relay(count_max=5, config=ProducerConfig(send_timeout_s=2)) as relay:
        assert relay.drain() == 1
    assert [row.attempts for row in shop.rows(topic=shop.topic)] == [1] * 12
    assert len(shop.rows(topic=full, attempts=0)) >= 490


def test_drain_does_not_give_up_on_a_topic_whose_refusal_was_slow(shop, monkeypatch):
    monkeypatch.setattr(dispatcher, "STALL_S", 0.0)
    monkeypatch.setattr(budget, "STALL_S", 0.0)
    shop.commit(shop.insert(b"too late", delay=10**9), *[shop.insert(b"good")] * 5)
    with shop.relay(count_max=1) as relay:
        assert relay.drain() == 5


@pytest.mark.parametrize(("count", "rows_min"), [(12, 100), (45, 10), (200, 0)])
def test_topics_that_hang_leave_room_for_another(count, rows_min):
    loads = {}
    for number in range(count):
        room = Budget(900, loads).room(f"t{number}")
        loads[Destination(f"t{number}", "")] = Load(room.row_count, room.size_bytes, 5.0)
    left = Budget(900, loads)
    assert sum(load.size_bytes for load in loads.values()) < budget.BYTES_MAX
    assert sum(load.row_count for load in loads.values()) < budget.ROWS_MAX
    assert left.room("t0") is None and left.room("healthy").row_count > rows_min


@pytest.mark.parametrize("key", ["k", None])
def test_rows_that_do_not_fit_the_backlog_together_are_sent_singly(shop, key):
    fill_topic(shop.cluster, shop.topic)
    limit_backlog(shop.cluster, shop.topic, 10)
    shop.fill([key] * 100)
    with shop.relaying(config=PATIENT):
        try:
            wait_until(lambda: len(shop.rows()) == 91)  # deleted while their key is in flight
        finally:
            limit_backlog(shop.cluster, shop.topic, 1000)


def test_delayed_rows_beyond_the_limit_on_timers_do_not_delay_the_others(new_shop):
    with LocalCluster(replicas=1, settings={"timers": {"pending_max": 0}}) as cluster:
        shop = new_shop(cluster)
        shop.commit(*[shop.insert(b"reminder", delay=3600)] * 20, shop.insert(b"now"))
        with shop.relaying(count_max=5, config=PATIENT):
            wait_until(lambda: shop.bodies() == [b"now"])
        assert "timers.pending_max" in shop.rows()[0].error


def test_the_stored_rows_of_a_slow_key_make_room_for_another_key(shop):
    tried = set()

    def note(work):
        tried.add(work.messages[0].body)

    fill_topic(shop.cluster, shop.topic)
    limit_backlog(shop.cluster, shop.topic, 16)
    shop.fill(["long"] * 20)
    with shop.relaying(count_max=20, config=PATIENT, hooks=[note]):
        try:
            wait_until(lambda: len(shop.bodies()) == 16)
            shop.commit(shop.insert(b"other", shard_key="other"))
            wait_until(lambda: b"other" in tried)
        finally:
            limit_backlog(shop.cluster, shop.topic, 1000)


def test_a_row_that_is_too_large_for_the_backlog_does_not_delay_other_keys(shop):
    shop.cluster.create_topic(topic := f"{shop.topic}-bytes", queue_count=1)
    place = {"nameserver": shop.cluster.nameserver}
    with Admin(**place) as admin, Producer("p", **place) as producer:
        admin.retention().set(topic, backlog_bytes_max=1 << 20)
        producer.send(Message(topic, os.urandom(600_000)))
        shop.fill(["large"], topic, os.urandom(600_000))
        shop.fill(["a", "b", None], topic)
        with shop.relaying(config=PATIENT):
            try:
                wait_until(
                    lambda: [(row.id, row.attempts > 0) for row in shop.rows()] == [(1, True)]
                )
            finally:
                admin.retention().set(topic, backlog_bytes_max=1 << 30)
