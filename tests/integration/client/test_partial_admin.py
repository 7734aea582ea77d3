"""Tests for `PartialAdmin`, which skips and reports unavailable broker groups for the CLI."""

from __future__ import annotations

import asyncio

import pytest

from dledger import AsyncAdmin
from dledger.client.admin import partial_cluster
from dledger.errors import ConnectFailedError
from dledger.testing import LocalCluster
from tests.support.fake_cluster import FakeCluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.virtual_time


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


@pytest.mark.parametrize("admin_type", [AsyncAdmin, partial_cluster.PartialAdmin])
@pytest.mark.steady_time
def test_a_query_names_the_broker_groups_that_are_entirely_down(admin_type) -> None:
    async def call(operation):
        async with admin_type(nameserver=cluster.nameserver) as admin:
            return await operation(admin)

    def stop(name):
        cluster.stop(f"{name}-0")
        wait_until(lambda: name not in asyncio.run(call(admin_type.cluster)).brokers)

    with LocalCluster(replicas=1, groups=2) as cluster:
        assert not asyncio.run(call(lambda admin: admin.waiting().timers())).missing
        stop("broker-b")
        parts = asyncio.run(call(lambda admin: admin.waiting().backlogs()))
        assert list(parts.found) == ["broker-a"]
        assert parts.missing == {"broker-b": "none of its replicas is registered"}
        stop("broker-a")
        with pytest.raises(ConnectFailedError, match="down: broker-a, broker-b"):
            asyncio.run(call(lambda admin: admin.waiting().halves()))
