"""A replica that has lost segment files fetches them or refuses, and never spreads the loss."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from broker.backup.create import take_backup
from broker.backup.files import BackupError
from dledger import Admin
from dledger.errors import CorruptRecordError, DLedgerError
from dledger.testing import LocalCluster
from store.log import durable_mark
from tests.integration.cluster.test_log_repair import (
    BODIES,
    SETTINGS,
    Group,
    release_without_deleting,
    scrubber,
    segment_deleter,
    startup,
)
from tests.support.waiting import wait_until


@pytest.fixture
def group(tmp_path: Path) -> Iterator[Group]:
    settings = SETTINGS | {"timing": {"retention_check_s": 0.2}}
    with LocalCluster(directory=tmp_path, settings=settings) as cluster:
        yield Group(cluster, tmp_path)


def segments(group: Group, name: str) -> list[Path]:
    return sorted(group.log(name).glob("[0-9]" * 20))


def is_whole(group: Group, name: str) -> bool:
    return all(group.find(name, number) for number in range(len(BODIES)))


def snapshot(group: Group, name: str) -> None:
    index = group.info(group.cluster.leader(), "commitIndex")
    wait_until(lambda: group.info(name, "appliedIndex") >= index)
    host = group.cluster._host(name)
    taker = segment_deleter.Snapshotter(host._broker._services.stores, host._broker._maintenance)
    host._loop.run(taker.take())


def make_leader(group: Group, name: str) -> None:
    group.cluster.wait_until_serving()
    with Admin(nameserver=group.cluster.nameserver) as admin:
        admin.transfer_leader(group.cluster.groups[0], name)
    wait_until(lambda: group.cluster.leader() == name)
    group.cluster.wait_until_serving()


@pytest.mark.parametrize(
    "lost", [slice(1), slice(-1), slice(-1, None)], ids=["oldest", "all but the newest", "newest"]
)
def test_a_start_fetches_lost_segments(group: Group, lost: slice) -> None:
    victim = group.followers()[0]
    snapshot(group, victim)
    group.cluster.stop(victim)
    for path in segments(group, victim)[lost]:
        path.unlink()
    group.cluster.restart(victim)
    wait_until(lambda: is_whole(group, victim))
    make_leader(group, victim)
    assert group.pull_all() == BODIES


@pytest.mark.parametrize("lost", [slice(1), slice(None)], ids=["oldest", "all"])
def test_a_start_fails_if_lost_segments_cannot_be_fetched(
    group: Group, lost: slice, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(startup, "GIVE_UP_AFTER_S", 0.1)
    victim = group.followers()[0]
    snapshot(group, victim)
    group.cluster.stop(victim)
    for name in group.followers():
        group.flip(name, 0)
    group.flip(group.cluster.leader(), 0)
    for path in segments(group, victim)[lost]:
        path.unlink()
    with pytest.raises(CorruptRecordError, match="missing segment"):
        group.cluster.restart(victim)
        wait_until(lambda: group.cluster.state(victim) == "down")
        raise group.cluster._host(victim).failure


def test_a_lost_segment_that_retention_has_released_is_not_needed(
    group: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    victim = group.followers()[0]
    release_without_deleting(group, victim, monkeypatch)
    group.cluster.stop(victim)
    segments(group, victim)[0].unlink()
    group.cluster.restart(victim)
    make_leader(group, victim)


@pytest.mark.parametrize("loss", ["deleted", "deleted with its index", "truncated"])
def test_a_read_fetches_a_segment_that_is_lost_while_running(group: Group, loss: str) -> None:
    leader = group.cluster.leader()
    host, (path, _) = group.cluster._host(leader), group.find(leader, 30)

    async def lose() -> None:
        [segment] = [each for each in host._broker.log._segments if each.path == path]
        segment.read(segment.first_index, segment.last_index)
        if loss == "truncated":
            os.truncate(path, 4096)
            return
        segment.unmap()  # as for any segment but the most recently read ones
        path.unlink()

    if loss == "deleted with its index":
        Path(f"{path}.index").unlink()
    host._loop.run(lose())
    assert group.pull_all() == BODIES
    wait_until(lambda: is_whole(group, leader))
    assert group.is_running()


def test_adjacent_lost_segments_are_fetched_within_their_bounds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scrubber, "PASS_PAUSE_S", 0.1)
    with LocalCluster(directory=tmp_path, settings=SETTINGS) as cluster:
        group = Group(cluster, tmp_path)
        victim = group.followers()[0]
        lost = {path: path.read_bytes() for path in segments(group, victim)[1:3]}

        async def lose() -> None:
            for path in lost:
                path.unlink()

        cluster._host(victim)._loop.run(lose())
        wait_until(lambda: all(path.exists() and path.read_bytes() == lost[path] for path in lost))
        cluster.restart(victim)
        assert group.is_running()


def test_the_scrub_fetches_a_lost_segment_and_stops_without_the_active_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scrubber, "PASS_PAUSE_S", 0.1)
    with LocalCluster(directory=tmp_path, settings=SETTINGS) as cluster:
        group = Group(cluster, tmp_path)
        victim = group.followers()[0]
        segments(group, victim)[0].unlink()
        wait_until(lambda: is_whole(group, victim))
        assert group.is_running()
        segments(group, victim)[-1].unlink()
        wait_until(lambda: cluster.state(victim) == "down")
        assert "has vanished" in str(cluster._host(victim).failure)
        cluster.restart(victim)
        wait_until(lambda: is_whole(group, victim))


def test_a_backup_is_refused_without_the_oldest_segment(group: Group, tmp_path: Path) -> None:
    victim = group.followers()[0]
    snapshot(group, victim)
    with Admin(nameserver=group.cluster.nameserver) as admin:
        members = admin.replicas(group.cluster.groups[0])
    group.cluster.stop(victim)
    segments(group, victim)[0].unlink()
    with pytest.raises(BackupError, match="offset 0: missing segment"):
        take_backup(group.cluster._host(victim).config, tmp_path / "backup", members, taken_ms=1)


def test_a_leader_with_an_unnoticed_loss_stops_instead_of_deleting(group: Group) -> None:
    cluster, victim = group.cluster, group.followers()[0]
    with Admin(nameserver=cluster.nameserver) as admin:
        admin.retention().set("t", keep_until_consumed=True)
    snapshot(group, victim)
    cluster.stop(victim)
    segments(group, victim)[0].unlink()
    mark = group.log(victim) / durable_mark.FILE_NAME
    slot = durable_mark.decode_slot(mark.read_bytes())
    mark.write_bytes(durable_mark.encode_slot(*slot))  # without the log's start, as in 0.2
    cluster.restart(victim)
    cluster.wait_until_serving()
    with Admin(nameserver=cluster.nameserver) as admin, contextlib.suppress(DLedgerError):
        admin.transfer_leader(cluster.groups[0], victim)  # it may stop before the response
    wait_until(lambda: cluster.state(victim) == "down")
    assert "restart it to fetch" in str(cluster._host(victim).failure)
    cluster.restart(victim)
    wait_until(lambda: is_whole(group, victim))
    make_leader(group, victim)
    assert group.pull_all() == BODIES
