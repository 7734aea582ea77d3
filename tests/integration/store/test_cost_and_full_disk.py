"""Storage costs the same however much is retained, and a full volume recovers by itself."""

import asyncio

import pytest

from benchmarks.growth_experiments import full_disk, keyed_load
from benchmarks.growth_experiments.clusters import io_counters
from benchmarks.machine import disk_bytes
from cli.cluster import LocalCluster, free_port_base
from cli.cluster.layout import ClusterSpec
from dledger import Admin
from tests.support.preconditions import require_private_mounts
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real_disk

REPLICA = "broker-a-0"
MEASURED = 10_000
SMALL_VOLUME_BYTES = 40 << 20
# The default limits, scaled to the small volume, and checks without long waits.
SMALL_LIMITS = {
    "DLEDGER_BROKER__STORE__SEGMENT_BYTES": "2MiB",
    "DLEDGER_BROKER__STORE__DISK_FREE_MIN_BYTES": "2MiB",
    "DLEDGER_BROKER__STORE__RETENTION_FREE_BYTES": "8MiB",
    "DLEDGER_BROKER__TIMING__RETENTION_CHECK_S": "0.2",
    "DLEDGER_BROKER__TIMING__DISK_CHECK_S": "0.1",
}


def send(cluster, count, batch):
    addresses = [replica.address for _, replica in cluster.layout.replicas()]
    queues = [("t", number) for number in range(4)]
    assert asyncio.run(keyed_load.fill(addresses, queues, count, batch=batch)).count == count


def wait_for_snapshot(cluster):
    """Wait until a snapshot covers every message."""
    index = cluster.status().groups[0].replicas[0].commit_index
    send(cluster, 4, batch=1)  # entries that only advance the clock cause no snapshot
    snapshots = cluster.directory / REPLICA / "snapshots"
    wait_until(
        lambda: any(int(each.name) > index for each in snapshots.glob("[0-9]*")), within_s=60
    )


def bytes_written_per_message(cluster):
    """Count the bytes that the broker writes for small requests and the snapshot after them."""
    wait_for_snapshot(cluster)
    before = io_counters(cluster.pid(REPLICA))["wchar"]
    send(cluster, MEASURED, batch=20)
    wait_for_snapshot(cluster)
    return (io_counters(cluster.pid(REPLICA))["wchar"] - before) / MEASURED


def test_the_bytes_written_per_message_do_not_depend_on_the_retained_messages(tmp_path):
    settings = {"store": {"snapshot_interval_s": 1.0}}
    spec = ClusterSpec(replicas=1, port_base=free_port_base(5), settings=settings)
    with LocalCluster(tmp_path, spec) as cluster:
        with Admin(nameserver=cluster.nameserver) as admin:
            admin.create_topic("t", queue_count=4)
        assert disk_bytes(tmp_path) <= 20e6
        send(cluster, 20_000, batch=500)
        few = bytes_written_per_message(cluster)
        send(cluster, 170_000, batch=500)
        many = bytes_written_per_message(cluster)
    assert len(keyed_load.BODY) < few <= 1500
    assert many <= min(1500, 1.25 * few)


@pytest.mark.parametrize("scenario", ["overfilled", "stopped", "shortened", "exhausted"])
def test_a_full_volume_accepts_writes_again(scenario):
    require_private_mounts()
    pause_s = full_disk.run_scenario(scenario, SMALL_VOLUME_BYTES, 1, 500, SMALL_LIMITS)
    assert pause_s <= full_disk.PAUSE_S_MAX
