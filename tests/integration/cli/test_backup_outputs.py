"""Backups of a pipeline whose outputs are in another broker group than its inputs."""

import asyncio
import re
import shutil
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from unittest import mock

import pytest

from broker.backup import forwarded_outputs, generations
from broker.backup import restore as restoring
from broker.backup.files import moment_text
from cli.cluster import LocalCluster
from cli.cluster.layout import ClusterSpec
from cli.commands import backup
from cli.errors import CommandError
from cli.main import run
from dledger import Admin, AsyncAdmin, Message, Producer, SimpleConsumer
from dledger.errors import DiskFullError
from store.state.snapshots import MANIFEST
from tests.support.ports import free_port_base
from tests.support.stored import bodies_in
from tests.support.waiting import wait_until


def dledger(*arguments):
    return run([*map(str, arguments)])


class Pipeline:
    """Inputs in broker-b, and their outputs in broker-a, which a backup copies first."""

    def __init__(self, cluster, directory):
        self.cluster, self.directory = cluster, directory
        self.place = {"nameserver": cluster.nameserver}

    def process(self, *bodies):
        with Producer(**self.place) as producer:
            for body in bodies:
                producer.send(Message("in", body))
        self.finish(len(bodies))

    def finish(self, count):
        with SimpleConsumer("g", subscriptions={"in": "*"}, **self.place) as consumer:
            while count:
                for message in consumer.receive():
                    consumer.ack_and_send(message, Message("out", message.body))
                    count -= 1

    def back_up(self, replica):
        config = self.directory / replica / "broker.toml"
        assert dledger("backup", self.directory.with_name("backup"), "--config", config) == 0

    def wait_for_snapshot(self):
        """Wait until broker-b has a snapshot that includes its entries so far."""
        replicas = backup._by_group(backup._configs(self.directory, None, None, None))["broker-b"]
        index = int(backup.probe.broker_runtime(replicas[0].replica.address)["commitIndex"])
        with Admin(**self.place) as admin:  # entries that only advance the clock cause no snapshot
            admin.create_topic(f"after-{index}", queue_count=1, broker_names=["broker-b"])

        def newest():
            paths = self.directory.glob(f"broker-b-0/snapshots/0*/{MANIFEST}")
            return max((int(path.parent.name) for path in paths), default=0)

        wait_until(lambda: newest() >= index)


@pytest.fixture
def old(tmp_path, monkeypatch):
    monkeypatch.setenv("DLEDGER_BROKER__STORE__SNAPSHOT_INTERVAL_S", "0.2")
    monkeypatch.setenv("DLEDGER_BROKER__TIMING__RETENTION_CHECK_S", "0.2")
    spec = ClusterSpec(groups=2, replicas=1, port_base=free_port_base())
    with LocalCluster(tmp_path / "old", spec) as cluster:
        with Admin(nameserver=cluster.nameserver) as admin:
            admin.create_topic("in", queue_count=1, broker_names=["broker-b"])
            admin.create_topic("out", queue_count=1, broker_names=["broker-a"])
        yield Pipeline(cluster, tmp_path / "old")


def restore(tmp_path, *options):
    new = ("--data", tmp_path / "new", "--replicas", 1, "--port-base", free_port_base())
    return dledger("restore", tmp_path / "backup", *new, *options)


def restored(tmp_path):
    """Return the restored inputs and outputs, after one more input has flushed the pending."""
    with LocalCluster(tmp_path / "new") as cluster:
        Pipeline(cluster, tmp_path / "new").process(b"last")
        return bodies_in(cluster, "in"), bodies_in(cluster, "out")


def test_a_run_restores_one_instant_and_a_failed_run_keeps_it(old, tmp_path, monkeypatch):
    copy, sent = backup._back_up_group, []

    def copy_while_processing(name, *arguments):
        sent.append(b"%d" % len(sent))
        old.process(sent[-1])
        old.wait_for_snapshot()
        if len(sent) == 6:
            raise CommandError("the second run fails after it has updated broker-a")
        return copy(name, *arguments)

    monkeypatch.setattr(backup, "_back_up_group", copy_while_processing)
    assert dledger("backup", tmp_path / "backup", "--data", old.directory) == 0
    assert dledger("backup", tmp_path / "backup", "--data", old.directory) == 1
    assert restore(tmp_path) == 0
    assert restored(tmp_path) == ([b"0", b"1", b"last"],) * 2


def test_a_cut_under_load_has_every_send_that_preceded_a_restored_one(old, tmp_path):
    """Plain sends, which nothing in a restore could repair."""
    stop = threading.Event()

    def send_in_turn():
        with Producer(**old.place) as producer:
            while not stop.is_set():
                producer.send(Message("out", b"x"))
                producer.send(Message("in", b"x"))

    with ThreadPoolExecutor(1) as pool:
        sending = pool.submit(send_in_turn)
        try:
            wait_until(lambda: bodies_in(old.cluster, "in"))
            assert dledger("backup", tmp_path / "backup", "--data", old.directory) == 0
        finally:
            stop.set()
        sending.result()
    assert restore(tmp_path) == 0
    with LocalCluster(tmp_path / "new") as cluster:
        assert len(bodies_in(cluster, "out")) - len(bodies_in(cluster, "in")) in (0, 1)


def test_separate_backups_are_restored_only_with_a_common_time(old, tmp_path, capsys):
    old.process(b"1")
    old.back_up("broker-b-0")
    old.back_up("broker-a-0")
    old.process(b"2")
    old.cluster.stop_one("broker-a-0")  # it still belongs to the cluster
    old.back_up("broker-b-0")
    capsys.readouterr()
    assert restore(tmp_path) == 1
    until = re.search(r"--until '?([-+.:\dT]+)", capsys.readouterr().err)[1]
    assert restore(tmp_path, "--until", until) == 0
    assert "complete only up to" not in capsys.readouterr().err
    assert restored(tmp_path) == ([b"1", b"last"],) * 2


def test_a_time_after_the_backup_gets_a_notice(old, tmp_path, capsys):
    assert dledger("backup", tmp_path / "backup", "--data", old.directory) == 0
    assert restore(tmp_path, "--until", moment_text(int(time.time() + 60) * 1000)) == 0
    assert "the backup is complete only up to" in capsys.readouterr().err


def test_an_output_survives_a_clock_that_is_behind(old, tmp_path, monkeypatch):
    """The copy of broker-a ends before the output, as if its clock were ahead."""
    monkeypatch.setattr(forwarded_outputs, "SKEW_MAX_MS", 600_000)  # however slow this test is
    old.process(b"1")
    old.back_up("broker-a-0")
    old.process(b"2")
    old.wait_for_snapshot()
    until = datetime.now().astimezone()
    old.back_up("broker-b-0")
    assert restore(tmp_path, "--until", until) == 0
    assert restored(tmp_path) == ([b"1", b"2", b"last"],) * 2


def test_a_retired_broker_group_is_not_restored(old, tmp_path, capsys, caplog):
    with Producer(**old.place) as producer:
        producer.send(Message("out", b"moved"))
    assert dledger("backup", tmp_path / "backup", "--data", old.directory) == 0
    old.process(b"1")
    before = datetime.now().astimezone()
    place = ("--nameserver", old.cluster.nameserver)
    assert dledger("broker-group", "retire", "broker-a", "--grace", 0, *place) == 0
    old.cluster.stop_one("broker-a-0")
    old.cluster.drop_group("broker-a")
    wait_until(lambda: dledger("broker-group", "forget", "broker-a", *place) == 0)
    assert dledger("backup", tmp_path / "backup", "--data", old.directory) == 0
    assert restore(tmp_path) == 0
    with LocalCluster(tmp_path / "new") as cluster:
        assert [group.name for group in cluster.layout.groups] == ["broker-b"]
        assert bodies_in(cluster, "out") == [b"moved", b"1"]
    shutil.rmtree(tmp_path / "new")
    assert restore(tmp_path, "--until", before) == 1
    shutil.rmtree(tmp_path / "backup" / "broker-a")
    assert restore(tmp_path, "--until", before) == 0
    assert "are missing: broker=broker-a" in capsys.readouterr().err + caplog.text


def test_a_backup_that_was_dated_ahead_precedes_a_later_retirement(old, tmp_path):
    with Producer(**old.place) as producer:
        producer.send(Message("out", b"kept"))
    ahead_ms = int(time.time() * 1000) + 3_600_000
    with mock.patch("cli.operations.backup_run.SystemClock") as clock:
        clock().wall_ms.return_value = ahead_ms
        assert dledger("backup", tmp_path / "backup", "--data", old.directory) == 0
    assert dledger("backup", tmp_path / "backup", "--data", old.directory) == 0
    place = ("--nameserver", old.cluster.nameserver)
    assert dledger("broker-group", "retire", "broker-a", "--grace", 0, *place) == 0
    old.cluster.stop_one("broker-a-0")
    old.cluster.drop_group("broker-a")
    wait_until(lambda: dledger("broker-group", "forget", "broker-a", *place) == 0)
    assert dledger("backup", tmp_path / "backup", "--data", old.directory) == 0
    assert restore(tmp_path, "--until", moment_text(ahead_ms)) == 0
    with LocalCluster(tmp_path / "new") as cluster:
        assert bodies_in(cluster, "out") == [b"kept"]
        assert asyncio.run(fences(cluster)) == [False, False]


@pytest.mark.parametrize("had_returned", [False, True])
def test_a_broker_group_that_was_lost_and_forgotten_is_restored(old, tmp_path, had_returned):
    async def record_earlier_retirement():
        async with AsyncAdmin(**old.place) as admin:
            await admin.migration().remove_dedup_peer("broker-b", "broker-a", is_retired=True)

    if had_returned:
        asyncio.run(record_earlier_retirement())
    with Producer(**old.place) as producer:
        producer.send(Message("out", b"only here"))
    assert dledger("backup", tmp_path / "backup", "--data", old.directory) == 0
    old.cluster.stop_one("broker-a-0")
    old.cluster.drop_group("broker-a")
    place = ("--nameserver", old.cluster.nameserver)
    wait_until(lambda: dledger("broker-group", "forget", "broker-a", *place) == 0)
    assert dledger("backup", tmp_path / "backup", "--data", old.directory) == 0
    assert restore(tmp_path) == 0
    with LocalCluster(tmp_path / "new") as cluster:
        assert bodies_in(cluster, "out") == [b"only here"]
        assert asyncio.run(fences(cluster)) == [True, False]


async def fences(cluster):
    async with AsyncAdmin(nameserver=cluster.nameserver) as admin:
        names = "broker-a", "broker-b"
        return [(await admin.migration().metadata(name)).is_fenced for name in names]


@pytest.mark.parametrize("is_forgotten", [False, True])
def test_a_broker_group_that_has_returned_is_fenced_as_of_the_restored_time(
    old, tmp_path, is_forgotten
):
    old.process(b"1")
    wait_until(lambda: bodies_in(old.cluster, "out"))
    times = [datetime.now().astimezone()]
    assert dledger("backup", tmp_path / "backup", "--data", old.directory) == 0
    old.cluster.stop_one("broker-a-0")
    place = ("--nameserver", old.cluster.nameserver)
    wait_until(lambda: dledger("broker-group", "forget", "broker-a", *place) == 0)
    times.append(datetime.now().astimezone())
    old.cluster.start_one("broker-a-0")
    wait_until(lambda: dledger("broker-group", "add", "broker-a", *place) == 0)
    assert dledger("backup", tmp_path / "backup", "--data", old.directory) == 0
    assert restore(tmp_path, "--until", times[is_forgotten]) == 0
    with LocalCluster(tmp_path / "new") as cluster:
        assert asyncio.run(fences(cluster)) == [is_forgotten, False]


def test_a_point_in_time_includes_the_inputs_that_were_completed_before_it(old, tmp_path):
    old.process(b"1")
    until_s = time.time() + 0.002
    wait_until(lambda: time.time() > until_s + 0.002)
    old.process(b"2")
    assert dledger("backup", tmp_path / "backup", "--data", old.directory) == 0
    assert restore(tmp_path, "--until", datetime.fromtimestamp(until_s).astimezone()) == 0
    with LocalCluster(tmp_path / "new") as cluster, Admin(nameserver=cluster.nameserver) as admin:
        [progress] = admin.consumer_progress("g", "in")
        assert progress.consumer_offset == admin.offset_min(progress.queue) + 1
        assert bodies_in(cluster, "out") == [b"1"]


def test_a_backup_follows_the_retention_that_was_set_at_run_time(old, tmp_path, monkeypatch):
    windows_ms = set()
    monkeypatch.setattr(generations, "prune", lambda _, window_ms: windows_ms.add(window_ms))
    place = ("--nameserver", old.cluster.nameserver)
    assert dledger("config", "set", "store.retention_hours=30d", *place) == 0
    assert dledger("backup", tmp_path / "backup", "--data", old.directory) == 0
    assert windows_ms == {30 * 86_400_000}


def test_a_restore_that_fails_halfway_leaves_no_cluster(old, tmp_path):
    old.process(b"1")
    assert dledger("backup", tmp_path / "backup", "--data", old.directory) == 0
    with mock.patch.object(restoring, "_publish", side_effect=[None, DiskFullError("full")]):
        assert restore(tmp_path) != 0
    assert restore(tmp_path) == 0
    assert restored(tmp_path) == ([b"1", b"last"],) * 2


def test_a_shortened_retention_does_not_prune_the_backup_at_once(old, tmp_path, monkeypatch):
    windows_ms = set()
    monkeypatch.setattr(generations, "prune", lambda _, window_ms: windows_ms.add(window_ms))
    place = ("--nameserver", old.cluster.nameserver)
    for retention in ("30d", "1h"):
        assert dledger("config", "set", f"store.retention_hours={retention}", *place) == 0
        assert dledger("backup", tmp_path / "backup", "--data", old.directory) == 0
    assert windows_ms == {30 * 86_400_000}


def test_a_restore_that_is_killed_leaves_a_directory_that_does_not_start(old, tmp_path):
    assert dledger("backup", tmp_path / "backup", "--data", old.directory) == 0

    def copy_directory(*_, **__):
        shutil.copytree(tmp_path / "new", tmp_path / "killed")

    with mock.patch.object(backup, "_restore_all", copy_directory):
        assert restore(tmp_path) == 0
    with pytest.raises(CommandError, match="has not ended"):
        LocalCluster(tmp_path / "killed").start()
