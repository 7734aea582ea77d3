"""Backups of a pipeline whose outputs are in another broker group than its inputs."""

import time
from datetime import datetime

import pytest

from cli.cluster import LocalCluster
from cli.cluster.layout import ClusterSpec
from cli.commands import backup
from cli.main import run
from dledger import Admin, Message, Producer, SimpleConsumer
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

    def wait_for_snapshot(self):
        """Wait until broker-b has a snapshot that includes its entries so far."""
        replicas = backup._by_group(backup._configs(self.directory, None, None, None))["broker-b"]
        index = int(backup.probe.broker_runtime(replicas[0].replica.address)["commitIndex"])

        def newest():
            paths = self.directory.glob(f"broker-b-0/snapshots/0*/{MANIFEST}")
            return max((int(path.parent.name) for path in paths), default=0)

        wait_until(lambda: newest() >= index)


@pytest.fixture
def old(tmp_path, monkeypatch):
    monkeypatch.setenv("DLEDGER_BROKER__STORE__SNAPSHOT_INTERVAL_S", "0.2")
    monkeypatch.setenv("DLEDGER_BROKER__TIMING__RETENTION_CHECK_S", "0.2")
    spec = ClusterSpec(groups=2, replicas=1, port_base=free_port_base(16))
    with LocalCluster(tmp_path / "old", spec) as cluster:
        with Admin(nameserver=cluster.nameserver) as admin:
            admin.create_topic("in", queue_count=1, broker_names=["broker-b"])
            admin.create_topic("out", queue_count=1, broker_names=["broker-a"])
        yield Pipeline(cluster, tmp_path / "old")


def restore(tmp_path, *options):
    new = ("--data", tmp_path / "new", "--replicas", 1, "--port-base", free_port_base(16))
    return dledger("restore", tmp_path / "backup", *new, *options)


def restored_outputs(tmp_path):
    """Return the restored outputs. Those of a new input come last, so none is still pending."""
    with LocalCluster(tmp_path / "new") as cluster:
        Pipeline(cluster, tmp_path / "new").process(b"last")
        return bodies_in(cluster, "out")


def test_outputs_that_are_forwarded_between_two_copies_are_restored(old, tmp_path, monkeypatch):
    copy, sent = backup._back_up_group, [b"before"]
    old.process(*sent)

    def copy_while_processing(name, *arguments):
        sent.append(b"%d" % len(sent))
        old.process(sent[-1])
        old.wait_for_snapshot()
        return copy(name, *arguments)

    monkeypatch.setattr(backup, "_back_up_group", copy_while_processing)
    assert dledger("backup", tmp_path / "backup", "--data", old.directory) == 0
    assert restore(tmp_path) == 0
    assert restored_outputs(tmp_path) == [*sent, b"last"]


def test_separate_backups_are_restored_only_with_the_earliest_time(old, tmp_path, capsys):
    for name, body in (("broker-a-0", b"1"), ("broker-b-0", b"2")):
        old.process(body)
        config = old.directory / name / "broker.toml"
        assert dledger("backup", tmp_path / "backup", "--config", config) == 0
    capsys.readouterr()
    assert restore(tmp_path) == 1
    refusal = capsys.readouterr().err
    assert "--resend-outputs-since" in refusal
    assert restore(tmp_path, "--resend-outputs-since", refusal.split()[-1]) == 0
    assert restored_outputs(tmp_path) == [b"1", b"2", b"last"]


def test_a_point_in_time_includes_the_inputs_that_were_completed_before_it(old, tmp_path):
    old.process(b"1")
    until_s = time.time() + 0.002
    wait_until(lambda: time.time() > until_s + 0.002)
    old.process(b"2")
    assert dledger("backup", tmp_path / "backup", "--data", old.directory) == 0
    assert restore(tmp_path, "--until", datetime.fromtimestamp(until_s).astimezone()) == 0
    with LocalCluster(tmp_path / "new") as cluster, Admin(nameserver=cluster.nameserver) as admin:
        assert [each.consumer_offset for each in admin.consumer_progress("g", "in")] == [1]
        assert bodies_in(cluster, "out") == [b"1"]
