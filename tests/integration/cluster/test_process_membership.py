"""Tests of adding, removing and rebuilding replica processes under load."""

from __future__ import annotations

import shutil
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from cli.cluster import LocalCluster, probe
from cli.cluster.layout import ClusterSpec
from cli.cluster.membership import LocalMembers
from cli.cluster.status import ClusterStatus
from cli.errors import CommandError, UsageError
from dledger import Message, Producer, PullConsumer
from dledger.client.sync.admin import Admin
from dledger.errors import BrokerResponseError, DLedgerError
from tests.support.ports import free_port_base
from tests.support.process_cluster import whole
from tests.support.waiting import wait_until

GROUP = "broker-a"
SETTINGS = {"log_level": "INFO", "store": {"segment_bytes": 4 * 1024 * 1024}}


@contextmanager
def running(directory: Path, replicas: int = 3) -> Iterator[LocalCluster]:
    spec = ClusterSpec(replicas=replicas, port_base=free_port_base(), settings=SETTINGS)
    with LocalCluster(directory, spec) as cluster:
        cluster.wait(whole)  # the leader rejects changes until all replicas have connected
        yield cluster


class Traffic:
    """A thread that sends consecutive numbers and records the acknowledged ones."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.acknowledged: list[int] = []
        self._cluster = cluster
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="traffic")

    def __enter__(self) -> Traffic:
        self._thread.start()
        self.grow(20)
        return self

    def __exit__(self, *exc: object) -> None:
        self._stopping.set()
        self._thread.join()

    def grow(self, count: int) -> None:
        """Wait until `count` more sends are acknowledged."""
        goal = len(self.acknowledged) + count
        wait_until(lambda: len(self.acknowledged) >= goal, "messages are acknowledged")

    def _run(self) -> None:
        number = 0
        with Producer("traffic", nameserver=self._cluster.nameserver) as producer:
            while not self._stopping.is_set():
                try:
                    producer.send(Message("t", b"%06d" % number + bytes(500)), shard_key="one")
                    self.acknowledged.append(number)
                except DLedgerError:
                    time.sleep(0.05)
                number += 1


def a_follower(cluster: LocalCluster, log_bytes: int = 0) -> str:
    """Return the id of a follower whose log is larger than `log_bytes`."""

    def found(status: ClusterStatus) -> list[str]:
        return [
            replica.id
            for replica in status.groups[0].replicas
            if replica.role == "follower" and (replica.log_bytes or 0) > log_bytes
        ]

    return found(cluster.wait(lambda status: bool(found(status))))[0]


def create_topic(cluster: LocalCluster) -> None:
    with Admin(nameserver=cluster.nameserver) as admin:
        admin.create_topic("t", queue_count=1)


def stored(cluster: LocalCluster) -> list[int]:
    """Return the numbers of all stored messages."""
    with PullConsumer("reader", nameserver=cluster.nameserver) as consumer:
        [queue] = consumer.queues("t")
        end = consumer.offset_max(queue)
        consumer.seek(queue, 0)
        found: list[int] = []
        while len(found) < end:
            found += [int(message.body[:6]) for message in consumer.pull(queue, timeout_s=5.0)]
        return found


def check(cluster: LocalCluster, traffic: Traffic) -> None:
    """Check that acknowledged sends are stored once, in order, and all logs are identical."""
    found = stored(cluster)
    assert len(found) == len(set(found))
    assert found == sorted(found)
    assert not set(traffic.acknowledged) - set(found)

    def equal() -> bool:
        replicas = cluster.status().groups[0].replicas
        return len({(r.applied_index, r.durable_index, r.log_bytes) for r in replicas}) == 1

    def same_bytes() -> bool:
        contents = set()
        for _, replica in cluster.layout.replicas():
            segments = sorted((cluster.directory / replica.id / "log").glob("[0-9]" * 20))
            contents.add(b"".join(path.read_bytes().rstrip(b"\0") for path in segments))
        return len(contents) == 1

    # The leader may append an internal entry between the checks.
    wait_until(lambda: equal() and same_bytes(), "all replicas have the same")


def test_a_corrupt_replica_fails_to_start_and_is_rebuilt(tmp_path: Path) -> None:
    said: list[str] = []
    with running(tmp_path) as cluster:
        create_topic(cluster)
        with Traffic(cluster) as traffic:
            victim = a_follower(cluster, log_bytes=8000)
            cluster.kill(victim)
            (tmp_path / victim / "log" / "vote").write_bytes(bytes(2048))  # no peer can repair it
            cluster.start_one(victim)
            wait_until(lambda: victim in cluster.failures(), "the corrupt replica refuses")
            assert "corrupt record" in cluster.failures()[victim]
            traffic.grow(20)
            LocalMembers(cluster, said.append).rebuild(victim, 60.0)
            traffic.grow(20)
        check(cluster, traffic)
        # The rebuilt replica votes: it forms a quorum with one other replica.
        cluster.kill(next(r.id for r in cluster.status().groups[0].replicas if r.id != victim))
        cluster.wait_serving()
        with Producer("after", nameserver=cluster.nameserver) as producer:
            producer.send(Message("t", b"after"))
        [aside] = (tmp_path / victim).glob("old-*")
        assert (aside / "log").is_dir()
    assert any("incarnation 1" in line for line in said)
    assert said[-1] == f"{victim} has caught up and votes"


def test_a_wiped_replica_fails_to_start_and_names_the_rebuild_command(tmp_path: Path) -> None:
    with running(tmp_path) as cluster:
        victim = a_follower(cluster)
        cluster.kill(victim)
        for name in ("log", "state", "snapshots"):
            shutil.rmtree(tmp_path / victim / name, ignore_errors=True)
        cluster.start_one(victim)
        wait_until(lambda: victim in cluster.failures(), "the emptied replica refuses")
        cluster.start_one(victim)
        wait_until(lambda: victim in cluster.failures(), "and refuses again")
        assert "dledger replica rebuild" in cluster.failures()[victim]
        LocalMembers(cluster).rebuild(victim, 60.0)
        assert cluster.pid(victim)


def test_a_replica_is_rebuilt_in_the_directory_that_its_settings_name(tmp_path: Path) -> None:
    with running(tmp_path / "cluster") as cluster:
        victim = a_follower(cluster)
        cluster.stop_one(victim)
        home, disk = cluster.directory / victim, tmp_path / "disk"
        home.rename(disk)
        home.mkdir()
        settings = (disk / "broker.toml").read_text()
        (home / "broker.toml").write_text(settings.replace(str(home), str(disk)))
        LocalMembers(cluster).rebuild(victim, 60.0)
        [aside] = disk.glob("old-*")
        assert (aside / "log").is_dir()
        assert cluster.status().groups[0].replica(victim).incarnation == 1


def test_a_group_is_replaced_replica_by_replica_under_load(tmp_path: Path) -> None:
    with running(tmp_path) as cluster:
        create_topic(cluster)
        members = LocalMembers(cluster)
        with Traffic(cluster) as traffic:
            for _ in range(2):
                members.add(GROUP, 60.0)
                traffic.grow(10)
                leader = cluster.wait_serving().groups[0].leader
                assert leader is not None
                members.remove(leader)  # transfers leadership first
                traffic.grow(10)
        check(cluster, traffic)
        names = {replica.id for replica in cluster.status().groups[0].replicas}
        assert len(names) == 3
        assert len(names - {"broker-a-0", "broker-a-1", "broker-a-2"}) >= 1
        # The group restarts with its new membership.
        cluster.stop()
        cluster.start()
        cluster.wait_serving()
        check(cluster, traffic)


def test_a_removal_that_would_lose_the_quorum_is_rejected(tmp_path: Path) -> None:
    with running(tmp_path) as cluster:
        status = cluster.wait(whole).groups[0]
        down, other = (r.id for r in status.replicas if r.id != status.leader)
        cluster.kill(down, signal.SIGKILL)
        with pytest.raises(BrokerResponseError, match="lose its majority"):
            LocalMembers(cluster).remove(other)
        assert cluster.pid(other)
        LocalMembers(cluster).rebuild(down, 60.0)  # the dead replica can be rebuilt


def test_the_only_replica_is_not_stopped_for_a_rebuild(tmp_path: Path) -> None:
    with running(tmp_path, replicas=1) as cluster:
        pid = cluster.pid("broker-a-0")
        with pytest.raises(CommandError, match="broker-a-0 cannot be removed"):
            LocalMembers(cluster).rebuild("broker-a-0", 60.0)
        assert cluster.pid("broker-a-0") == pid
        cluster.wait_serving()


def test_no_replica_is_added_to_the_layout_without_a_leader(tmp_path: Path) -> None:
    with running(tmp_path, replicas=1) as cluster:
        cluster.kill("broker-a-0", signal.SIGKILL)
        with pytest.raises(DLedgerError):
            LocalMembers(cluster).add(GROUP, 60.0)
        assert [replica.id for _, replica in cluster.layout.replicas()] == ["broker-a-0"]
        with pytest.raises(UsageError, match="no broker group absent; known: broker-a"):
            LocalMembers(cluster).add("absent", 60.0)


def test_replicas_report_the_current_membership(tmp_path: Path) -> None:
    with running(tmp_path) as cluster:
        gone = a_follower(cluster)
        LocalMembers(cluster).remove(gone)
        addresses = [replica.address for _, replica in cluster.layout.replicas()]
        assert len(addresses) == 2

        def agreed() -> bool:
            tables = [probe.broker_runtime(address) or {} for address in addresses]
            named = [
                {part.partition("=")[0] for part in table.get("raftMembers", "").split(";")}
                for table in tables
            ]
            members = {replica.id for _, replica in cluster.layout.replicas()}
            return all(names == members for names in named)

        wait_until(agreed, "the removed replica is not named any more")
