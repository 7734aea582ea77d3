"""Tests for the lag of pop consumers, which acknowledge messages in any order."""

import asyncio
import json

import pytest
from typer.testing import CliRunner

from cli.main import app
from dledger import (
    Admin,
    AsyncAdmin,
    Message,
    Producer,
    PullConsumer,
    PushConsumer,
    PushConsumerConfig,
    SimpleConsumer,
)
from dledger.testing import LocalCluster
from tests.support.waiting import wait_until


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(replicas=1) as cluster:
        yield cluster


def fill(cluster, name, *, queues, count):
    with Admin(nameserver=cluster.nameserver) as admin:
        admin.create_topic(name, queue_count=queues)
    with Producer(nameserver=cluster.nameserver) as producer:
        for number in range(count):
            producer.send(Message(name, b"x"), queue=number % queues)
    return SimpleConsumer(name, subscriptions={name: "*"}, nameserver=cluster.nameserver)


def lag_and_unacked(cluster, group, *, may_have_pulled=False):
    """Return both counts, after checking that all views agree."""
    with Admin(nameserver=cluster.nameserver) as admin:
        progress = admin.consumer_progress(group)

    async def query():
        async with AsyncAdmin(nameserver=cluster.nameserver) as admin:
            return await admin.waiting().backlogs()

    [backlogs] = asyncio.run(query()).found.values()
    [row] = [row for row in backlogs.groups if row.group == group]
    assert sum(queue.lag for queue in progress) == row.behind
    # As in RocketMQ, the progress report keeps the last pull offset of a consumer that has left.
    assert row.in_hand == (0 if may_have_pulled else sum(queue.unacked for queue in progress))

    def shown(command):
        words = ["consumer", command, "--group", group, "--nameserver", cluster.nameserver]
        return json.loads(CliRunner().invoke(app, [*words, "--json"]).stdout)

    assert shown("progress")["lag"] == row.behind
    assert sum(queue["behind"] for queue in shown("why")["queues"]) == row.behind
    return row.behind, row.in_hand


def test_acknowledged_messages_behind_a_slow_one_are_no_lag(cluster):
    with fill(cluster, "slow", queues=1, count=41) as consumer:
        [slow] = consumer.receive(1, invisible_s=600)
        for _ in range(2):
            consumer.ack_all(consumer.receive(20, invisible_s=600))
        assert lag_and_unacked(cluster, "slow") == (1, 1)
        consumer.change_invisible_duration(slow, 0)
        assert lag_and_unacked(cluster, "slow") == (1, 0)
        consumer.ack_all(consumer.receive())
        assert lag_and_unacked(cluster, "slow") == (0, 0)


@pytest.mark.parametrize("kind", [PushConsumer, SimpleConsumer])
def test_a_group_that_left_before_it_consumed_anything_has_lag(cluster, kind):
    name = kind.__name__
    fill(cluster, name, queues=2, count=6).close()
    with kind(
        name, subscriptions={name: "*"}, consume_from="earliest", nameserver=cluster.nameserver
    ):
        pass
    assert lag_and_unacked(cluster, name, may_have_pulled=kind is PushConsumer) == (6, 0)


def test_an_online_group_that_never_commits_has_lag(cluster):
    fill(cluster, "reader", queues=2, count=6).close()
    with PullConsumer("reader", nameserver=cluster.nameserver) as consumer:
        assert consumer.pull(consumer.queues("reader")[0])
        with Admin(nameserver=cluster.nameserver) as admin:  # its heartbeat may follow the pull
            wait_until(lambda: admin.consumer_progress("reader"))
        assert lag_and_unacked(cluster, "reader")[0] == 6


def test_queues_that_no_pop_has_reached_count(cluster):
    with fill(cluster, "wide", queues=4, count=8) as consumer:
        consumer.receive(1, invisible_s=600)
        assert lag_and_unacked(cluster, "wide") == (8, 1)


def test_no_lag_is_claimed_for_a_broadcasting_group(cluster, tmp_path):
    fill(cluster, "news", queues=1, count=3).close()
    with PushConsumer(
        "caches",
        subscriptions={"news": "*"},
        nameserver=cluster.nameserver,
        message_model="broadcasting",
        config=PushConsumerConfig(offset_directory=str(tmp_path)),
    ):
        words = ["consumer", "why", "--group", "caches", "--nameserver", cluster.nameserver]
        assert "the lag of caches is unknown" in CliRunner().invoke(app, words).stdout
        assert json.loads(CliRunner().invoke(app, [*words, "--json"]).stdout)["queues"] == []
