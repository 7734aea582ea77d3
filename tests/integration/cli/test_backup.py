"""Tests of `dledger backup` of a running cluster and `restore` onto other ports."""

import errno
import json
import os
import shutil
import time
from unittest import mock

from cli.cluster import LocalCluster
from cli.cluster.layout import ClusterSpec
from dledger import Admin, LiteConsumer, Message, Producer
from tests.support.commands import run_command
from tests.support.ports import free_port_base


def dledger(*arguments, code=0, **streams):
    done = run_command(*arguments, code=code, **streams)
    return done.stderr if code else done.stdout


def test_a_new_cluster_is_restored_from_a_backup(tmp_path):
    old, new, folder = tmp_path / "old", tmp_path / "new", tmp_path / "backup"
    spec = ClusterSpec(replicas=1, port_base=free_port_base())
    with LocalCluster(old, spec) as cluster:
        numbers = "".join(f"{number}\n" for number in range(500)).encode()
        produce = ("produce", "t", "--queue", 0, "--dedup-id", "numbers")
        dledger(*produce, nameserver=cluster.nameserver, stdin=numbers)
        read = ("consume", "t", "--group", "g", "--queue", 0)
        first = dledger(*read, "--from", "earliest", "--count", 200, nameserver=cluster.nameserver)
        (taken,) = json.loads(dledger("backup", folder, "--data", old, "--json"))
        assert taken["group"] == "broker-a"
        # the directory already contains a cluster
        dledger("restore", folder, "--data", old, code=2)
        port_base = free_port_base()
        dledger("restore", folder, "--data", new, "--replicas", 3, "--port-base", port_base)
        with LocalCluster(new) as again:
            rest = dledger(*read, "--count", 300, nameserver=again.nameserver)
            assert first + rest == numbers
            assert b"500 were duplicates" in dledger(
                *produce, nameserver=again.nameserver, stdin=numbers
            )
            with Admin(nameserver=again.nameserver) as admin:
                assert sum(it.offset_max - it.offset_min for it in admin.bounds("t")) == 500
    assert b"holds no backup" in dledger("restore", tmp_path, "--data", tmp_path / "x", code=2)
    (folder / "broker-a").rename(folder / "broker-b")
    refusal = dledger("restore", folder, "--data", tmp_path / "y", code=2)
    assert b"has no broker group broker-a, only broker-b" in refusal
    assert not (tmp_path / "y").exists()


def test_a_backup_may_be_at_the_top_of_a_volume(tmp_path, monkeypatch):
    old, new, folder = tmp_path / "old", tmp_path / "new", tmp_path / "backup"
    (folder / "lost+found").mkdir(parents=True)
    real_stat = os.stat

    def stat(path, **options):  # permissions do not stop tests that run as root
        if "lost+found/" in str(path):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(path))
        return real_stat(path, **options)

    monkeypatch.setattr(os, "stat", stat)
    with LocalCluster(old, ClusterSpec(replicas=1, port_base=free_port_base())):
        dledger("backup", folder, "--data", old)
    dledger("restore", folder, "--data", new, "--replicas", 1, "--port-base", free_port_base())


def test_lite_topics_are_restored_with_their_positions_and_subscriptions(tmp_path):
    old, new, folder = tmp_path / "old", tmp_path / "new", tmp_path / "backup"
    with LocalCluster(old, ClusterSpec(replicas=1, port_base=free_port_base())) as cluster:
        place = {"nameserver": cluster.nameserver}
        with Admin(**place) as admin, Producer(**place) as producer:
            admin.create_topic("t", lite=True)
            for name in ("a", "a", "b"):
                producer.send(Message("t", b"x").with_lite_topic(name))
        with LiteConsumer("g", "t", lite_topics="a", **place) as consumer:
            consumer.ack(consumer.receive()[0])
            dledger("backup", folder, "--data", old)
    dledger("restore", folder, "--data", new, "--replicas", 1, "--port-base", free_port_base())
    with LocalCluster(new) as again, Admin(nameserver=again.nameserver) as admin:
        assert [admin.lite_topic("t", it).lags[0].progress.subscribers for it in "ab"] == [1, 0]
        [(base, end)] = [(each.offset_min, each.offset_max) for each in admin.bounds("t")]
        assert end == base + 3
        with LiteConsumer("g", "t", nameserver=again.nameserver) as consumer:
            for name, offset in (("a", base + 1), ("b", base + 2)):
                consumer.subscribe(name)
                [message] = consumer.receive()
                assert (message.lite_topic, message.queue_offset) == (name, offset)


def test_a_cluster_is_restored_from_the_only_surviving_replica(tmp_path):
    """With two of three replicas lost, the backup warns that it may be incomplete."""
    old, new, folder = tmp_path / "old", tmp_path / "new", tmp_path / "backup"
    numbers = "".join(f"{number}\n" for number in range(300)).encode()
    with LocalCluster(old, ClusterSpec(port_base=free_port_base())) as cluster:
        dledger("produce", "t", "--queue", 0, nameserver=cluster.nameserver, stdin=numbers)
        whole = cluster.leader()
        survive = ("backup", folder, "--data", old, "--survivor", whole)
        with mock.patch("cli.commands.backup.SETTLE_S", 1.0):  # the wait for it to step down
            assert b"has a leader" in dledger(*survive, code=1)
        for name in ("broker-a-0", "broker-a-1", "broker-a-2"):
            if name != whole:
                cluster.kill(name)
                shutil.rmtree(old / name / "log")
        deadline = time.monotonic() + 30
        while cluster.leader() is not None:  # the leader steps down in about a second
            assert time.monotonic() < deadline
            time.sleep(0.05)
        assert b"no leader" in dledger("backup", folder, "--data", old, code=1)
        told = dledger(*survive)
        assert b"up to entry" in told
        assert b"are missing from the backup" in told
    port_base = free_port_base()
    dledger("restore", folder, "--data", new, "--replicas", 3, "--port-base", port_base)
    with LocalCluster(new) as again:
        read = ("consume", "t", "--group", "g", "--queue", 0, "--from", "earliest")
        assert dledger(*read, "--count", 300, nameserver=again.nameserver) == numbers
