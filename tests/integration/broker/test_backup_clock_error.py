"""A restore to a point in time, after a clock was wrong."""

import time
from types import SimpleNamespace

import pytest

from broker.backup.restore import restore_replica
from broker.disk.join_marker import move_aside
from cli.commands.backup import _back_up_group
from cli.operations import backup_run
from dledger import Admin, Message, Producer
from dledger.testing import LocalCluster


def test_the_backups_own_time_is_complete_and_an_earlier_one_warns(tmp_path, caplog):
    with LocalCluster(1) as cluster:
        config = cluster._host("broker-a-0").config
        cluster.create_topic("t", queue_count=1)
        with Producer("p", nameserver=cluster.nameserver) as producer:
            for number in range(20):
                cluster._clock.skipped_ms = 8 * 3_600_000 * (number == 5)
                producer.send(Message("t", b"x"))
        earlier_ms = int(time.time() * 1000) - 1
        taken_ms = _back_up_group("broker-a", [config], tmp_path).taken_ms
        for until_ms in (earlier_ms, taken_ms):
            cluster.stop("broker-a-0")
            move_aside(config.data_directory, str(until_ms))
            caplog.clear()
            restore_replica(tmp_path, config, until_ms=until_ms)
            cluster.mend()
            with Admin(nameserver=cluster.nameserver) as admin:
                is_complete = admin.offset_max(admin.queues("t")[0]) == 20
            assert is_complete or "a clock was wrong" in caplog.text
        assert is_complete and "a clock was wrong" not in caplog.text
        # At any other time, the backup's clock may as well have been behind.
        cluster.stop("broker-a-0")
        move_aside(config.data_directory, "last")
        restore_replica(tmp_path, config, until_ms=taken_ms + 1)
        assert "later changes included" in caplog.text


@pytest.mark.parametrize("later_skew_ms", [600_000, -600_000])
def test_the_time_of_an_earlier_cut_includes_nothing_later(tmp_path, monkeypatch, later_skew_ms):
    with LocalCluster(1) as cluster:
        config, nameserver = cluster._host("broker-a-0").config, cluster.nameserver

        def back_up(skew_ms):
            clock = SimpleNamespace(wall_ms=lambda: int(time.time() * 1000) + skew_ms)
            monkeypatch.setattr(backup_run, "SystemClock", lambda: clock)
            manifests = backup_run.back_up_groups(
                tmp_path,
                ["broker-a"],
                nameserver,
                lambda name: _back_up_group(name, [config], tmp_path / name),
            )
            return manifests["broker-a"].cut.taken_ms

        cluster.create_topic("t", queue_count=1)
        with Producer("p", nameserver=nameserver) as producer:
            producer.send(Message("t", b"before"))
            printed_ms = back_up(600_000)
            producer.send(Message("t", b"after"))
        back_up(later_skew_ms)
        cluster.stop("broker-a-0")
        move_aside(config.data_directory, "former")
        restore_replica(tmp_path / "broker-a", config, until_ms=printed_ms)
        cluster.mend()
        with Admin(nameserver=nameserver) as admin:
            assert admin.offset_max(admin.queues("t")[0]) == 1


def test_a_run_that_ends_at_a_cut_records_only_the_cut(tmp_path):
    with LocalCluster(1) as cluster:
        config = cluster._host("broker-a-0").config
        alone_ms = _back_up_group("broker-a", [config], tmp_path / "broker-a").taken_ms
        [manifest] = backup_run.back_up_groups(
            tmp_path,
            ["broker-a"],
            cluster.nameserver,
            lambda name: _back_up_group(name, [config], tmp_path / name),
        ).values()
    assert manifest.commit_ranges().keys() == {alone_ms, manifest.cut.taken_ms}
