"""RocketMQ's 5.x clients across a forced switch."""

import asyncio

import pytest

from broker.replicated.pop_leases import all_leases
from dledger import Admin, GroupConfig
from dledger.grpc.codes import Code
from dledger.testing import LocalCluster
from tests.integration.sites.test_forced_switch import cut_off_west, lose_east, send
from tests.support.grpc_consumer import grpc_consumer
from tests.support.waiting import until


@pytest.mark.parametrize("lost", ["ack", "retry"])
def test_a_push_consumer_keeps_no_message_that_it_has_given_up_in_the_lost_time(lost):
    with LocalCluster(replicas=1, sites=["east", "west"]) as cluster:
        cluster.create_topic("t", queue_count=1)
        with Admin(nameserver=cluster.nameserver) as admin:
            admin.create_group(GroupConfig(name="g", consume_message_orderly=lost == "ack"))
        east, west = cluster._hosts.values()

        def leases(host):
            async def read():
                return all_leases(host._broker.store.rows)

            return host._loop.run(read())

        async def before():
            async with grpc_consumer(east.config.grpc_port) as consumer:
                await consumer.receive(auto_renew=True)
                await asyncio.to_thread(send, cluster, [0])
                [message] = await consumer.receive(auto_renew=True, poll_s=10)
                await until(lambda: leases(east))
                await asyncio.to_thread(cut_off_west, cluster)
                if lost == "ack":
                    assert await consumer.ack(message) == (Code.OK, [Code.OK])
                else:
                    assert await consumer.change(message, 1) == Code.OK
                await asyncio.to_thread(lose_east, cluster)

        async def after():
            async with grpc_consumer(west.config.grpc_port) as consumer:
                await asyncio.to_thread(cluster.advance, seconds=30)
                kept = leases(west)
                await consumer.beat()
                await until(lambda: not kept or leases(west) != kept, "any lease is renewed")
                await asyncio.to_thread(cluster.advance, seconds=30)
                return [message.body for message in await consumer.receive(auto_renew=True)]

        asyncio.run(before())
        assert asyncio.run(after()) == [b"0"]
