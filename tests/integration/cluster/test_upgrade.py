"""Tests of rolling upgrades and rollbacks between the released and the current version."""

from __future__ import annotations

import itertools
import json
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from broker.replicated.feature_levels import NEWEST, OLDEST_SERVED
from cli.cluster import LocalCluster
from cli.cluster.probe import broker_runtime
from cli.cluster.processes import server_environment
from cli.cluster.status import ClusterStatus
from dledger import (
    Admin,
    ConsumeFrom,
    Message,
    Producer,
    PushConsumer,
    SimpleConsumer,
    TransactionProducer,
    TransactionState,
)
from tests.support.ports import free_port_base
from tests.support.process_cluster import address_of, whole
from tests.support.process_load import Load
from tests.support.released import COMMIT, RELEASES, V0_2, Released
from tests.support.released import NEWEST as V0_3
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

# Compare state digests often to detect divergence between old and new replicas.
SETTINGS = {"digest_entries": 50}
# Keep the log so short that a briefly stopped replica needs a snapshot.
SHORT_LOG = {
    "store": {"segment_bytes": 1 << 19, "retention_bytes": 1 << 20, "disk_free_min_bytes": 1},
    "timing": {"retention_check_s": 0.2},
}
A, B, C = "broker-a-0", "broker-a-1", "broker-a-2"
STEPS = "stop all replicas of the broker group, upgrade them all, then start them"

OLD_CLIENT = """
import sys
from dledger import ConsumeFrom, Message, Producer, PushConsumer
nameserver = sys.argv[1]
with Producer("old", nameserver=nameserver) as producer:
    producer.send(Message("old", b"from 0.1"))
with PushConsumer(
    "old", subscriptions={"old": "*"}, consume_from=ConsumeFrom.EARLIEST, nameserver=nameserver
) as consumer:
    assert next(iter(consumer)).body == b"from 0.1"
"""


@pytest.fixture
def released(tmp_path: Path, commit: str) -> Released:
    return Released(tmp_path / "released", commit)


@pytest.fixture
def cluster(
    released: Released, tmp_path: Path, request: pytest.FixtureRequest
) -> Iterator[LocalCluster]:
    settings = {**SETTINGS, **getattr(request, "param", {})}
    made = released.create(tmp_path / "data", free_port_base(), settings)
    try:
        yield made
    finally:
        made.stop()


class Reader:
    """A push consumer that runs in a background thread."""

    def __init__(self, nameserver: str) -> None:
        self.seen: set[int] = set()
        self._consumer = PushConsumer(
            "readers",
            subscriptions={"t": "*"},
            consume_from=ConsumeFrom.EARLIEST,
            nameserver=nameserver,
        )
        self._thread = threading.Thread(target=self._read, daemon=True)

    def __enter__(self) -> Reader:
        self._consumer.start()
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._consumer.close()
        self._thread.join()

    def _read(self) -> None:
        for message in self._consumer:
            self.seen.add(int(message.body.partition(b" ")[0]))


class Features:
    """A workload of transactions, delays, pops and topic changes for a mixed-version group."""

    def __init__(self, nameserver: str) -> None:
        self._settings = {"nameserver": nameserver}
        self._admin = Admin(**self._settings)
        self._turns = 0
        self._received: list[bytes] = []
        with self._admin:
            for topic in ("booked", "later", "work"):
                self._admin.create_topic(topic, queue_count=1)

    def use(self) -> None:
        """Use each feature once."""
        turn, self._turns = b"%d" % self._turns, self._turns + 1
        with TransactionProducer(
            "bookings", checker=self._unexpected_check, **self._settings
        ) as booking:
            booking.send(Message("booked", turn), lambda *_: TransactionState.COMMIT)
            booking.send(Message("booked", b"not"), lambda *_: TransactionState.ROLLBACK)
        with Producer("more", **self._settings) as producer:
            producer.send(Message("later", turn), delay=1)
            regretted = producer.send(Message("later", b"not"), delay=60)
            producer.recall(regretted.recall_handle)
            producer.send_batch([Message("work", turn + b"-%d" % number) for number in range(4)])
        self._work(2)
        with Admin(**self._settings) as admin:
            admin.create_topic(f"passing-{self._turns}")
            admin.delete_topic(f"passing-{self._turns}")

    def check(self) -> None:
        """Check that all messages arrive, except those rolled back or recalled."""
        turns = {b"%d" % turn for turn in range(self._turns)}
        for topic in ("booked", "later"):
            with PushConsumer(
                f"{topic}-readers",
                subscriptions={topic: "*"},
                consume_from=ConsumeFrom.EARLIEST,
                **self._settings,
            ) as consumer:
                bodies = (message.body for message in consumer.messages(idle_timeout_s=60))
                seen = list(itertools.islice(bodies, len(turns)))
                seen += [message.body for message in consumer.messages(idle_timeout_s=1)]
            assert sorted(seen) == sorted(turns)

        left = 4 * self._turns - len(self._received)
        self._work(left)
        assert sorted(self._received) == sorted(b"%s-%d" % (t, n) for t in turns for n in range(4))

    def _work(self, count: int) -> None:
        """Receive and ack `count` messages, leaving the rest for the next leader."""
        with SimpleConsumer("workers", subscriptions={"work": "*"}, **self._settings) as consumer:
            while count:
                messages = consumer.receive(count, invisible_s=60, wait_s=30)
                assert messages, f"{count} messages do not come"
                for message in messages:
                    consumer.ack(message)
                    self._received.append(message.body)
                count -= len(messages)

    def _unexpected_check(self, message: object) -> TransactionState:
        raise AssertionError(message)


def has_caught_up(status: ClusterStatus, name: str) -> bool:
    """Return whether the replica is fewer than 100 entries behind, which suffices under load."""
    [group] = status.groups
    newest = max(replica.applied_index or 0 for replica in group.replicas)
    own = group.replica(name).applied_index
    return own is not None and newest - own < 100


def dledger(*arguments: str) -> str:
    command = [sys.executable, "-P", "-m", "cli", *arguments]
    done = subprocess.run(
        command, env=server_environment(), capture_output=True, check=False, timeout=120
    )
    assert done.returncode == 0, done.stderr.decode()
    return done.stdout.decode()


def level_of(cluster: LocalCluster, name: str) -> int:
    return int((broker_runtime(address_of(cluster, name)) or {}).get("groupLevel", 0))


def doctor(cluster: LocalCluster) -> dict[str, str]:
    """Return the findings of `dledger doctor` by check name."""
    command = [sys.executable, "-P", "-m", "cli", "doctor", "--data", str(cluster.directory)]
    done = subprocess.run(
        [*command, "--json"], env=server_environment(), capture_output=True, check=False, timeout=60
    )
    return {found["check"]: found["text"] for found in json.loads(done.stdout)["findings"]}


@pytest.mark.parametrize(("commit", "level"), [(V0_2, 3), (V0_3, 4)])
def test_a_rolling_upgrade_is_reversible_until_all_replicas_are_new(
    released: Released, cluster: LocalCluster, commit: str, level: int
) -> None:
    def exchange(name: str, *, back: bool = False) -> None:
        cluster.stop_one(name)
        if back:
            released.start(cluster, name)
        else:
            cluster.start_one(name)
        cluster.wait(lambda status: has_caught_up(status, name))

    def lead(name: str) -> None:
        with Admin(nameserver=cluster.nameserver) as admin:
            admin.transfer_leader("broker-a", name)
        cluster.wait(lambda status: status.groups[0].leader == name)
        features.use()
        load.wait_acknowledged(50)

    with Admin(nameserver=cluster.nameserver) as admin:
        admin.create_topic("t", queue_count=1)
    features = Features(cluster.nameserver)
    with Reader(cluster.nameserver) as reader:
        with Load(cluster.nameserver, in_flight=5) as load:
            exchange(A)
            lead(A)  # new leader, two old followers
            shown = doctor(cluster)
            assert f"{RELEASES[commit]}: {B}, {C}; " in shown["versions"]
            assert f"broker-a: at feature level {level} of {NEWEST} until all" in shown["level"]
            lead(B)
            exchange(B)
            lead(C)  # old leader, two new followers
            exchange(B, back=True)
            exchange(A, back=True)
            lead(A)  # the old version reads all data that the new version wrote
            for name in (A, B, C):
                exchange(name)
            wait_until(lambda: level_of(cluster, B) == NEWEST)
            lead(B)
            assert doctor(cluster)["level"] == f"broker-a: at feature level {NEWEST}"
        assert not load.refused
        load.check()
        wait_until(lambda: not load.acknowledged.keys() - reader.seen)
    features.check()
    released.run(OLD_CLIENT, cluster.nameserver)
    assert not cluster.failures()  # no replica stopped on a digest mismatch

    cluster.stop_one(A)
    released.start(cluster, A)
    wait_until(lambda: cluster.pid(A) is None)
    assert f"{A} cannot start" in cluster.log_path(A).read_text()
    cluster.start_one(A)
    cluster.wait(whole)


@pytest.mark.parametrize("commit", [COMMIT])
def test_the_first_release_is_upgraded_only_while_it_is_stopped(
    released: Released, cluster: LocalCluster
) -> None:
    features = Features(cluster.nameserver)
    features.use()

    cluster.stop_one(A)
    cluster.start_one(A)
    wait_until(lambda: cluster.pid(A) is None)
    assert STEPS in cluster.log_path(A).read_text()
    released.start(cluster, A)  # the refusal has left the data usable
    cluster.wait(whole)
    features.use()

    for name in (A, B, C):
        cluster.stop_one(name)
    for name in (A, B):  # a majority serves without the third
        cluster.start_one(name)
    wait_until(lambda: level_of(cluster, A) == level_of(cluster, B) == OLDEST_SERVED)
    features.use()
    assert "remove one that is lost" in doctor(cluster)["level"]

    released.start(cluster, C)
    wait_until(lambda: any(f"{C} runs a" in cluster.log_path(n).read_text() for n in (A, B)))
    features.use()
    cluster.stop_one(C)
    cluster.start_one(C)
    wait_until(lambda: level_of(cluster, C) == NEWEST)
    cluster.wait(whole)
    features.check()
    released.run(OLD_CLIENT, cluster.nameserver)

    cluster.stop_one(A)
    released.start(cluster, A)
    wait_until(lambda: cluster.pid(A) is None)
    assert f"{A} cannot start" in cluster.log_path(A).read_text()


@pytest.mark.parametrize("commit", [COMMIT])
def test_old_data_reaches_the_newest_level_once_a_lost_replica_is_removed(
    cluster: LocalCluster,
) -> None:
    features = Features(cluster.nameserver)
    features.use()
    for name in (A, B, C):
        cluster.stop_one(name)
    for name in (A, B):
        cluster.start_one(name)
    wait_until(lambda: level_of(cluster, A) == OLDEST_SERVED)
    dledger("broker-group", "remove-replica", "broker-a", C, "--nameserver", cluster.nameserver)
    wait_until(lambda: level_of(cluster, A) == NEWEST)
    features.check()


@pytest.mark.parametrize("commit", [V0_2])
@pytest.mark.parametrize("cluster", [SHORT_LOG], indirect=True)
def test_snapshots_are_compatible_between_old_and_new_replicas(
    released: Released, cluster: LocalCluster
) -> None:
    with Admin(nameserver=cluster.nameserver) as admin:
        admin.create_topic("t", queue_count=1)

        def catch_up(name: str, leader: str, start: Callable[[], object]) -> None:
            admin.transfer_leader("broker-a", leader)
            cluster.wait(lambda status: status.groups[0].leader == leader)
            cluster.stop_one(name)
            known = cluster.log_path(name).read_text()
            with Load(cluster.nameserver, body_bytes=1000) as load:
                begin = dropped(leader)
                wait_until(lambda: dropped(leader) > begin + (2 << 20))
            start()
            cluster.wait(whole)
            assert "snapshot installed" in cluster.log_path(name).read_text().removeprefix(known)
            assert not load.refused

        def dropped(leader: str) -> int:
            table = broker_runtime(address_of(cluster, leader))
            return 0 if table is None else int(table["retainedOffset"])

        catch_up(C, A, lambda: cluster.start_one(C))
        catch_up(B, C, lambda: released.start(cluster, B))
    with Load(cluster.nameserver) as load:
        load.wait_acknowledged(3 * SETTINGS["digest_entries"])
    assert not cluster.failures()


@pytest.mark.parametrize("commit", [COMMIT])
def test_a_released_cluster_migrates_to_a_cluster_plan(
    released: Released, cluster: LocalCluster, tmp_path: Path
) -> None:
    """Follow the guide for 0.1, which has no plan: stop all replicas, and start them from one."""
    plan = tmp_path / "dledger.toml"

    with Producer(nameserver=cluster.nameserver) as producer:
        producer.send(Message("t", b"before"))
    plan.write_text(dledger("cluster", "show", "--nameserver", cluster.nameserver))
    for name in (A, B, C):
        cluster.stop_one(name)
    dledger("cluster", "start", "--detach", "--cluster", str(plan))
    for name in (A, B, C):
        assert f"ready: {name}" in dledger("replica", "wait", name, "--cluster", str(plan))
    with PushConsumer(
        "g",
        subscriptions={"t": "*"},
        consume_from=ConsumeFrom.EARLIEST,
        nameserver=cluster.nameserver,
    ) as consumer:
        assert next(iter(consumer)).body == b"before"
