"""Restores to a point in time, from the backups of a site that a forced switch left behind."""

import shutil

import pytest

from broker.backup.create import take_backup
from broker.backup.point_in_time import OutOfReachError
from broker.backup.restore import restore_replica
from cli.commands.backup import _back_up_group
from dledger.testing import LocalCluster
from tests.integration.broker.test_backup_clock_error import moment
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
    with LocalCluster(1, sites=["east", "west"]) as cluster:
        cluster.create_topic("t", queue_count=1)
        send(cluster, [0])
        cut_off_west(cluster)
        send(cluster, [1])
        yield cluster


def back_up(cluster, backup):
    return _back_up_group("broker-a", [cluster._host("broker-a-0").config], backup)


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
    cut_off = take_backup(
        cluster._host("broker-a-0").config,
        tmp_path,
        first.configuration,
        taken_ms=moment(cluster),
        earlier_index=first.last_index,
    )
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
