"""Causes that only a consumer can report, and skips that only a consumer can follow."""

import threading
from collections import Counter

import pytest

from dledger import Admin, Message, Producer, PushConsumer
from dledger.client.config import PushConsumerConfig
from dledger.model import GroupConfig
from dledger.testing import LocalCluster
from tests.support.browser import browser, open_page, served
from tests.support.waiting import wait_until


@pytest.fixture(scope="module")
def chromium():
    with browser() as found:
        yield found


@pytest.fixture(scope="module")
def cluster(chromium):
    with LocalCluster(1) as running:
        yield running


def send(cluster, topic, count):
    cluster.create_topic(topic, queue_count=1)
    with Producer("p", nameserver=cluster.nameserver) as producer:
        for number in range(count):
            producer.send(Message(topic, b"%d" % number))


def join(cluster, name, *, prefetch=1000, **options):
    config = PushConsumerConfig(
        commit_interval_s=0.1, drain_timeout_s=0.1, queue_messages_max=prefetch
    )
    return PushConsumer(
        name,
        subscriptions={name: "*"},
        nameserver=cluster.nameserver,
        consume_from="earliest",
        config=config,
        **options,
    )


def test_a_paused_a_failing_and_a_limited_consumer_are_named(chromium, cluster):
    causes = {
        "paused": "is paused",
        "ordered": "with bad address; next attempt at",
        "limited": "quota.messages_per_second = 0.01 is used up",
    }
    for name in causes:
        send(cluster, name, 3)
    with Admin(nameserver=cluster.nameserver) as admin:
        admin.create_group(
            GroupConfig(name="limited", attributes={"quota.messages_per_second": "0.01"})
        )
    with (
        join(cluster, "paused") as paused,
        join(cluster, "ordered", ordered=True) as ordered,
        join(cluster, "limited") as limited,
    ):
        paused.pause()
        ordered.poll(60).nack(delay=600, reason="bad address")
        limited.poll(60)
        for consumer in (ordered, limited):
            consumer.commit()
        with served(cluster.nameserver) as address, open_page(chromium, address) as page:
            for name, text in causes.items():
                page.goto("/")
                page.get_by_role("link", name=name, exact=True).click()
                page.get_by_role("cell").filter(has_text=text).first.wait_for()


@pytest.mark.parametrize("prefetch", [1000, 10])  # with 10, the hung message stops the pulls
def test_skipping_a_hung_message_repeats_no_other(chromium, cluster, prefetch):
    name, seen, released = f"hung-{prefetch}", Counter(), threading.Event()

    def handle(message):
        seen[message.body] += 1
        if message.body == b"0":
            released.wait()
            raise RuntimeError("too late: the message was skipped")

    send(cluster, name, 100)
    with (
        join(cluster, name, prefetch=prefetch) as consumer,
        Admin(nameserver=cluster.nameserver) as admin,
    ):
        runner = threading.Thread(target=consumer.run, args=(handle,), kwargs={"concurrency": 4})
        runner.start()
        try:
            wait_until(lambda: len(seen) == 100)
            with served(cluster.nameserver) as address, open_page(chromium, address) as page:
                page.goto("/")
                page.get_by_role("link", name=name, exact=True).click()
                page.get_by_role("cell").filter(has_text="has taken it and not finished").wait_for()
                page.get_by_role("link", name="Next message").click()
                page.get_by_role("link", name="Skip …").click()
                page.get_by_text(
                    "Later messages that are finished are not delivered again"
                ).wait_for()
                page.get_by_role("button", name="Skip it").click()
                page.get_by_text("an operator skipped 1 message").wait_for()
            [queue] = admin.queues(name)
            wait_until(lambda: admin.committed(name, queue) == 100)
        finally:
            released.set()
            consumer.stop()
            runner.join()
    assert set(seen.values()) == {1}
