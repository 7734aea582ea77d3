"""A restore to a point in time, after a clock was wrong."""

import os
import shutil
import time
from types import SimpleNamespace

import pytest

from broker.backup.generations import archive, generations
from broker.backup.point_in_time import OutOfReachError
from broker.backup.restore import restore_replica
from broker.backup.restore_point import WrongClockError
from broker.disk.join_marker import move_aside
from cli.commands.backup import _back_up_group
from cli.operations import backup_run
from dledger import Admin, Message, Producer
from dledger.testing import LocalCluster

HOUR_MS = 3_600_000


def restored_count(cluster, backup, until_ms, **options):
    """Restore the cluster's replica to a time, and return the number of messages in its topic."""
    config = cluster._host("broker-a-0").config
    cluster.stop("broker-a-0")
    shutil.rmtree(config.data_directory)
    try:
        restore_replica(backup, config, until_ms=until_ms, **options)
    finally:
        cluster.mend()
    with Admin(nameserver=cluster.nameserver) as admin:
        return sum(each.offset_max - each.offset_min for each in admin.bounds("t"))


@pytest.fixture
def back_up(tmp_path, monkeypatch):
    """Return a function that runs a backup on a host with a skewed clock, and returns its time."""

    def run(cluster, skew_ms=0):
        def wall_ms():
            return int(cluster.time() * 1000) + skew_ms

        clock = SimpleNamespace(
            time=lambda: wall_ms() / 1000, monotonic=time.monotonic, sleep=time.sleep
        )
        monkeypatch.setattr("cli.commands.backup.time", clock)
        monkeypatch.setattr(backup_run, "SystemClock", lambda: SimpleNamespace(wall_ms=wall_ms))
        config = cluster._host("broker-a-0").config
        manifests = backup_run.back_up_groups(
            tmp_path,
            ["broker-a"],
            cluster.nameserver,
            lambda name: _back_up_group(name, [config], tmp_path / name),
        )
        return manifests["broker-a"].cut.taken_ms

    return run


def moment(cluster):
    """Return a time after all entries so far, and before all later ones."""
    cluster._clock.skipped_ms += 2
    at_ms = int(cluster.time() * 1000)
    cluster._clock.skipped_ms += 2
    return at_ms


def run_retention(cluster):
    host = cluster._host("broker-a-0")
    host._loop.run(host._broker.time_skipper._retention.run_once())


def test_the_log_is_dated_by_the_wall_clock_alone(tmp_path, back_up):
    """The group clock makes no reading due here, as when leases keep advancing it."""
    with LocalCluster(1) as cluster:
        run_retention(cluster)
        cluster.create_topic("t", queue_count=1)
        cluster._clock.skipped_ms += 61_000
        run_retention(cluster)
        until_ms = moment(cluster)
        back_up(cluster)
        assert restored_count(cluster, tmp_path / "broker-a", until_ms) == 0


def test_store_times_do_not_hide_that_the_clock_went_back(tmp_path, back_up):
    with LocalCluster(1) as cluster:
        cluster.create_topic("t", queue_count=1)
        run_retention(cluster)
        with Producer("p", nameserver=cluster.nameserver) as producer:
            for skipped_ms in (30_000, 0):
                cluster._clock.skipped_ms = skipped_ms
                producer.send(Message("t", b"x"))
        until_ms = moment(cluster)
        run_retention(cluster)
        cluster._clock.skipped_ms += 30_000
        back_up(cluster)
        with pytest.raises(WrongClockError):
            restored_count(cluster, tmp_path / "broker-a", until_ms)


def test_a_first_backup_records_that_the_leaders_clock_is_behind(tmp_path, back_up, capsys):
    with LocalCluster(1) as cluster:
        cluster.create_topic("t", queue_count=1)
        with Producer("p", nameserver=cluster.nameserver) as producer:
            producer.send(Message("t", b"kept"))
        until_ms = moment(cluster) + HOUR_MS
        cluster.delete_topic("t")
        back_up(cluster, HOUR_MS)
        assert "replicas of broker-a differ by at least" in capsys.readouterr().err
        with pytest.raises(WrongClockError):
            restored_count(cluster, tmp_path / "broker-a", until_ms)


def test_an_undated_end_of_an_archived_log_is_no_clock_error(tmp_path, back_up):
    """A log has no dates during an outage, and none while a released version is idle."""
    with LocalCluster(1, settings={"timing": {"retention_check_s": 600}}) as cluster:
        backup = tmp_path / "broker-a"
        cluster.create_topic("t", queue_count=1)
        with Producer("p", nameserver=cluster.nameserver) as producer:
            producer.send(Message("t", b"kept"))
        cluster._clock.skipped_ms += HOUR_MS
        until_ms = moment(cluster)
        back_up(cluster)
        archive(backup, generations(backup)[-1].manifest)
        assert restored_count(cluster, backup, until_ms) == 1


def test_a_clock_that_was_ahead_leaves_only_the_backups_own_time(tmp_path):
    with LocalCluster(1) as cluster:
        config = cluster._host("broker-a-0").config
        cluster.create_topic("t", queue_count=1)
        with Producer("p", nameserver=cluster.nameserver) as producer:
            for number in range(20):
                cluster._clock.skipped_ms = 8 * HOUR_MS * (number == 5)
                producer.send(Message("t", b"x"))
        taken_ms = _back_up_group("broker-a", [config], tmp_path).taken_ms
        assert restored_count(cluster, tmp_path, taken_ms) == 20
        with pytest.raises(WrongClockError):
            restored_count(cluster, tmp_path, taken_ms - 1)
        assert restored_count(cluster, tmp_path, taken_ms - 1, ignores_clock_errors=True) >= 5


def test_a_clock_that_was_behind_adds_no_later_deletion(tmp_path, monkeypatch):
    clock = SimpleNamespace(
        time=lambda: time.time() + 3600, monotonic=time.monotonic, sleep=time.sleep
    )
    monkeypatch.setattr("cli.commands.backup.time", clock)
    with LocalCluster(1) as cluster:
        config, nameserver = cluster._host("broker-a-0").config, cluster.nameserver
        cluster.create_topic("t", queue_count=1)
        cluster.create_topic("other", queue_count=1)
        with (
            Producer("p", nameserver=nameserver) as producer,
            Admin(nameserver=nameserver) as admin,
        ):
            producer.send(Message("t", b"kept"))
            taken_ms = _back_up_group("broker-a", [config], tmp_path).taken_ms
            admin.delete_topic("t")
            producer.send(Message("other", b"dates the deletion"))
        _back_up_group("broker-a", [config], tmp_path)
        assert restored_count(cluster, tmp_path, taken_ms) == 1
        with pytest.raises(WrongClockError):
            restored_count(cluster, tmp_path, taken_ms + 1)


def test_a_cut_that_is_dated_too_early_does_not_stand_for_later_times(tmp_path, monkeypatch):
    cut_ms = int(time.time() * 1000) - HOUR_MS
    monkeypatch.setattr(backup_run, "SystemClock", lambda: SimpleNamespace(wall_ms=lambda: cut_ms))
    with LocalCluster(1) as cluster:
        config, backup = cluster._host("broker-a-0").config, tmp_path / "broker-a"
        cluster.create_topic("t", queue_count=1)
        with Producer("p", nameserver=cluster.nameserver) as producer:
            producer.send(Message("t", b"x"))
        backup_run.back_up_groups(
            tmp_path,
            ["broker-a"],
            cluster.nameserver,
            lambda name: _back_up_group(name, [config], backup),
        )
        for until_ms in (cut_ms + 1, cut_ms + 2 * HOUR_MS):
            with pytest.raises(WrongClockError):
                restored_count(cluster, backup, until_ms)
        assert restored_count(cluster, backup, cut_ms) == 1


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
            assert sum(each.offset_max - each.offset_min for each in admin.bounds("t")) == 1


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


@pytest.mark.parametrize("skews_ms", [(8 * HOUR_MS, 0), (0, -8 * HOUR_MS), (HOUR_MS // 3, 0)])
def test_an_archived_backup_stands_for_its_own_time_only(tmp_path, back_up, skews_ms):
    with LocalCluster(1) as cluster:
        backup = tmp_path / "broker-a"
        cluster.create_topic("t", queue_count=1)
        with Admin(nameserver=cluster.nameserver) as admin:
            admin.create_topic("bulk", queue_count=1, retention_s=60)
        with Producer("p", nameserver=cluster.nameserver) as producer:
            producer.send(Message("t", b"before"))
            printed_ms = back_up(cluster, skews_ms[0])
            for _ in range(3):  # the log turns over
                for _ in range(12):
                    producer.send(Message("bulk", os.urandom(1 << 20)))
                cluster.advance(minutes=10)
            producer.send(Message("t", b"after"))
        last_ms = back_up(cluster, skews_ms[1])
        assert len(generations(backup)) == 2
        assert restored_count(cluster, backup, printed_ms) == 1
        assert restored_count(cluster, backup, last_ms) == 2
        with pytest.raises(WrongClockError):
            restored_count(cluster, backup, min(printed_ms, last_ms) - 1)


def test_a_log_is_compared_with_the_archived_backup_before_it(tmp_path, back_up):
    with LocalCluster(1) as cluster:
        cluster.create_topic("t", queue_count=1)
        with Admin(nameserver=cluster.nameserver) as admin:
            admin.create_topic("bulk", queue_count=1, retention_s=60)
        back_up(cluster)
        cluster._clock.skipped_ms -= HOUR_MS
        with Producer("p", nameserver=cluster.nameserver) as producer:
            for _ in range(3):  # the log turns over
                for _ in range(12):
                    producer.send(Message("bulk", os.urandom(1 << 20)))
                cluster.advance(minutes=2)
            until_ms = moment(cluster) + HOUR_MS
            cluster.delete_topic("t")
            producer.send(Message("bulk", b"dates the deletion"))
        cluster._clock.skipped_ms += HOUR_MS
        back_up(cluster)
        assert len(generations(tmp_path / "broker-a")) == 2
        with pytest.raises(WrongClockError):
            restored_count(cluster, tmp_path / "broker-a", until_ms)


def test_a_cut_is_compared_with_all_archived_backups(tmp_path, back_up):
    with LocalCluster(1) as cluster:
        cluster.create_topic("t", queue_count=1)
        with Admin(nameserver=cluster.nameserver) as admin:
            admin.create_topic("bulk", queue_count=1, retention_s=60)
        back_up(cluster)
        cluster._clock.skipped_ms -= HOUR_MS
        with Producer("p", nameserver=cluster.nameserver) as producer:
            for _ in range(3):  # the log turns over
                for _ in range(12):
                    producer.send(Message("bulk", os.urandom(1 << 20)))
                cluster.advance(minutes=2)
        until_ms = moment(cluster) + HOUR_MS
        cluster.delete_topic("t")
        back_up(cluster)
        backup = tmp_path / "broker-a"
        archive(backup, generations(backup)[-1].manifest)
        back_up(cluster)
        assert len(generations(backup)) == 3
        with pytest.raises(WrongClockError):
            restored_count(cluster, backup, until_ms)


def test_a_restored_cluster_does_not_stand_for_the_former_ones_times(tmp_path, back_up):
    def send(count):
        with Producer("p", nameserver=cluster.nameserver) as producer:
            for _ in range(count):
                producer.send(Message("t", b"x"))
        return moment(cluster)

    with LocalCluster(1) as cluster:
        backup = tmp_path / "broker-a"
        cluster.create_topic("t", queue_count=1)
        first_ms, second_ms = send(1), send(2)
        back_up(cluster)
        unsaved_ms = send(1)
        assert restored_count(cluster, backup, first_ms) == 1
        new_ms = send(20)
        back_up(cluster)
        assert [restored_count(cluster, backup, at_ms) for at_ms in (second_ms, new_ms)] == [3, 21]
        with pytest.raises(OutOfReachError, match="former cluster"):
            restored_count(cluster, backup, unsaved_ms)
