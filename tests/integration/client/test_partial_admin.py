"""Tests for `PartialAdmin`, which skips and reports unavailable broker groups for the CLI."""

from __future__ import annotations

import asyncio

import pytest

from dledger.client.admin import partial_cluster
from dledger.errors import ConnectFailedError
from tests.support.fake_cluster import FakeCluster

pytestmark = pytest.mark.usefixtures("steady_time")


def test_unavailable_broker_groups_are_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(partial_cluster, "_ELECTION_WAIT_S", 0.3)

    async def main() -> None:
        names = ("serves", "dead", "leaderless")
        async with (
            FakeCluster(group_names=names) as cluster,
            partial_cluster.PartialAdmin(nameserver=cluster.nameserver) as admin,
        ):
            cluster.create_topic("t", 2)
            assert await admin.find_unavailable() == {}
            dead = cluster.groups["dead"]
            cluster.stale_leader["dead"] = dead.replicas[0].address
            for replica in dead.replicas:
                await replica.kill()
            cluster.groups["leaderless"].leader = None
            assert await admin.find_unavailable() == {
                "dead": "none of its replicas responds",
                "leaderless": "it has no leader",
            }
            assert {queue.broker_name for queue in await admin.queues("t")} == {"serves"}
            assert list((await admin.cluster()).brokers) == ["serves"]
            await admin.create_topic("new", queue_count=1)
            assert "new" in cluster.groups["serves"].topics
            cluster.groups["serves"].leader = None
            await admin.find_unavailable()
            with pytest.raises(ConnectFailedError, match="no broker group is available"):
                await admin.create_topic("newer")

    asyncio.run(main())
