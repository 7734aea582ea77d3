"""Tests of the broker's /live and /ready endpoints."""

import asyncio

import pytest

from broker.cluster.peer_status import PeerStatusClient
from broker.monitoring import readiness
from broker.monitoring.metrics_server import MetricsServer
from broker.monitoring.readiness import Health
from dledger.remoting.client import RemotingClient
from tests.integration.broker.test_metrics import http
from tests.support.brokers import TestClient as Client
from tests.support.brokers import broker_group, serving_leader
from tests.support.waiting import until

pytestmark = pytest.mark.steady_time


class HealthProbe:
    """An HTTP health server for a broker, with a method to query it."""

    def __init__(self, broker):
        self.client = RemotingClient()
        context = broker._services.context
        questions = PeerStatusClient(self.client, context.address_of)
        self.server = MetricsServer(list, Health(context, questions).why_not_ready)

    async def __aenter__(self):
        await self.server.start("127.0.0.1", 0)
        return self

    async def __aexit__(self, *exc):
        await self.server.stop()
        await self.client.close()

    async def get(self, path):
        head, body = await http(self.server.port, b"GET %s HTTP/1.1\r\n\r\n" % path)
        return head[9:12], body.strip()


def test_ready_requires_a_caught_up_voter_with_a_leader(tmp_path, monkeypatch):
    monkeypatch.setattr(readiness, "CATCH_UP_S", 0.2)

    async def run():
        async with broker_group(tmp_path) as brokers:
            leader = await serving_leader(brokers)
            left, other = (broker for broker in brokers.values() if broker is not leader)
            async with HealthProbe(leader) as at_leader, HealthProbe(left) as asked:
                for each in (at_leader, asked):
                    assert await each.get(b"/live") == ("200", "alive")

                    async def ready(each=each):
                        return await each.get(b"/ready") == ("200", "ready")

                    await until(ready, "ready")
                # The follower replicates but does not apply, as with a full state disk.
                monkeypatch.setattr(left.raft, "apply", lambda _entries: False)
                client = Client(leader.address)
                await client.create_topic("t", queues=1)
                await client.close()
                status, why = await asked.get(b"/ready")
                assert status == "503"
                assert f"behind the leader {leader.config.replica_id}" in why
                monkeypatch.undo()
                await until(lambda: left.raft.applied_index == leader.raft.applied_index, "all")
                for each in (leader, other):
                    await each.crash()  # without a transfer, the follower's term stays the same
                    del brokers[each.config.replica_id]

                async def alone():
                    return await asked.get(b"/ready") == ("503", "the group has no leader")

                await until(alone, "it says that there is no leader")
                assert await asked.get(b"/live") == ("200", "alive")

    asyncio.run(run())
