"""Restores to a point in time, from the backups of a site that a forced switch left behind."""

import os
import shutil
import time
from dataclasses import replace
from types import SimpleNamespace

import pytest

from broker.backup.create import take_backup
from broker.backup.point_in_time import OutOfReachError
from broker.backup.restore import restore_replica
from cli.commands.backup import _back_up_group
from dledger import Admin, Message, Producer
from dledger.errors import RequestTimeoutError
from dledger.testing import LocalCluster
from tests.integration.broker.test_backup_clock_error import moment
from tests.integration.sites import test_switch_back as back
from tests.integration.sites.test_forced_switch import (
    bring_back,
    cut_off_west,
    lose_east,
    numbers,
    read,
    send,
)


@pytest.fixture
def cluster():
    """A voter in the site east with the messages 0 and 1, whose standby has only the first."""
    settings = {"store": {"segment_bytes": 1 << 20}}
    with LocalCluster(1, sites=["east", "west"], settings=settings) as cluster:
        cluster.create_topic("t", queue_count=1)
        send(cluster, [0])
        cut_off_west(cluster)
        send(cluster, [1])
        yield cluster


def back_up(cluster, backup):
    return _back_up_group("broker-a", [cluster._host("broker-a-0").config], backup)


def back_up_cut_off(cluster, backup, previous):
    """Copy the old site as if it still ran. With the shared nameserver, it would stop."""
    return take_backup(
        cluster._host("broker-a-0").config,
        backup,
        previous.configuration,
        taken_ms=moment(cluster),
        earlier_index=previous.last_index,
    )


def restored(backup, until_ms):
    with LocalCluster(1) as cluster:
        config = cluster._host("broker-a-0").config
        cluster.stop("broker-a-0")
        shutil.rmtree(config.data_directory)
        restore_replica(backup, config, until_ms=until_ms)
        cluster.mend()
        return numbers(read(cluster))


def test_a_time_after_the_switch_is_not_restored_from_the_old_site(cluster, tmp_path):
    first = back_up(cluster, tmp_path)
    lose_east(cluster)
    send(cluster, [2])
    until_ms = moment(cluster)
    cut_off = back_up_cut_off(cluster, tmp_path, first)
    send(cluster, range(3, 20))
    bring_back(cluster)
    back_up(cluster, tmp_path)
    assert restored(tmp_path, until_ms) == [0, 2]
    assert restored(tmp_path, cut_off.taken_ms) == [0, 1]


def test_a_time_before_the_switch_does_not_lack_what_an_earlier_backup_has(cluster, tmp_path):
    taken_ms = back_up(cluster, tmp_path).taken_ms
    until_ms = moment(cluster)
    lose_east(cluster)
    send(cluster, range(2, 20))
    bring_back(cluster)
    back_up(cluster, tmp_path)
    assert restored(tmp_path, taken_ms) == [0, 1]
    with pytest.raises(OutOfReachError, match="forced switch"):
        restored(tmp_path, until_ms)


def test_a_backup_of_the_old_site_after_the_switch_is_no_clock_error(
    cluster, tmp_path, monkeypatch
):
    clock = SimpleNamespace(time=cluster.time, monotonic=time.monotonic, sleep=time.sleep)
    monkeypatch.setattr("cli.commands.backup.time", clock)
    first = back_up(cluster, tmp_path)
    lose_east(cluster)
    with Admin(nameserver=cluster.nameserver) as admin:
        admin.create_topic("brief", queue_count=1, retention_s=60)
    with Producer("p", nameserver=cluster.nameserver) as producer:
        for _ in range(24):
            producer.send(Message("brief", os.urandom(100_000)))
    cluster.advance(minutes=3)
    cluster._clock.skipped_ms += 10_000
    back_up_cut_off(cluster, tmp_path, first)
    bring_back(cluster)
    send(cluster, [2])
    until_ms = moment(cluster)
    send(cluster, [3])
    assert back_up(cluster, tmp_path).first_index > first.last_index
    assert restored(tmp_path, until_ms) == [0, 2]


def test_a_time_before_superseding_does_not_lack_what_an_earlier_backup_has(
    west_nameserver, tmp_path
):
    with LocalCluster(1, sites=["east", "west"]) as cluster:
        west = cluster._host("broker-a-1")
        kept_ms = back.lose_east(cluster, west_nameserver, [1])
        back.send_in_west(west_nameserver, [2])
        taken_ms = _back_up_group("broker-a", [west.config], tmp_path).taken_ms
        until_ms = moment(cluster)
        back.lose_west(cluster)
        cluster.stop("broker-a-0")  # its term passes that of the backup
        back.lose_west(cluster)
        send(cluster, range(3, 20))
        back.supersede(cluster, kept_ms)
        west.config = replace(west.config, nameservers=(cluster.nameserver,))
        bring_back(cluster)
        _back_up_group("broker-a", [west.config], tmp_path)
    assert restored(tmp_path, taken_ms) == [0, 2]
    with pytest.raises(OutOfReachError, match="forced switch"):
        restored(tmp_path, until_ms)


def test_a_restored_standby_must_follow_a_leader_before_a_forced_switch(cluster, tmp_path):
    back_up(cluster, tmp_path)
    with LocalCluster(1, sites=["east", "west"]) as new:
        new.kill_site("west")
        new.kill_site("east")
        for restored_ms, name in enumerate(reversed(new.replicas()), 1):
            config = new._host(name).config
            shutil.rmtree(config.data_directory)
            restore_replica(tmp_path, config, restored_ms=restored_ms)
        new.restart("broker-a-1")
        with pytest.raises(RequestTimeoutError, match="followed no leader since their restore"):
            new.switch_site("west", force=True)
        new.mend()
        new.wait_until_replicated()
        lose_east(new)
        send(new, [2])
        bring_back(new)
        assert numbers(read(new)) == [0, 1, 2]
