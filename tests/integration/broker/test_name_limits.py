"""Tests of a broker group at its limits of topics and consumer groups."""

import asyncio

import pytest

from dledger import Admin, AsyncAdmin, DLedgerError, GroupConfig, Message, Producer, PushConsumer
from dledger.client.cluster.creations import for_output
from dledger.testing import LocalCluster
from tests.support.waiting import wait_until


def test_outputs_leave_the_last_topics_to_other_teams():
    async def fill(nameserver):
        async with AsyncAdmin(nameserver=nameserver) as admin:
            await admin.teams().set("shop", topics=1)
            with for_output(), pytest.raises(DLedgerError, match="quota of topics"):
                for number in range(20):
                    await admin.create_topic(f"shop-{number}", queue_count=1)
            assert number > 1
            for number in range(4):
                await admin.create_topic(f"other-{number}", queue_count=1)

    with LocalCluster(1, settings={"limits": {"topics_max": 20}}) as cluster:
        asyncio.run(fill(cluster.nameserver))


def test_a_kept_topic_waits_for_a_group_beyond_the_limit_of_groups():
    with LocalCluster(1, settings={"limits": {"groups_max": 5}}) as cluster:
        at = {"nameserver": cluster.nameserver}
        with Admin(**at) as admin, Producer("p", **at) as producer:
            admin.create_topic("t", queue_count=1, keep_until_consumed=True)
            for number in range(5):
                admin.create_group(GroupConfig(name=f"g{number}"))
            with PushConsumer("late", subscriptions={"t": "*"}, **at):
                wait_until(lambda: "late" in admin.retention().waiting_for("t")["broker-a"])
                queue = producer.send(Message("t", b"x")).queue
            admin.set_committed("g0", queue, 1)
            cluster.advance(days=4)
            assert admin.offset_min(queue) == 0
