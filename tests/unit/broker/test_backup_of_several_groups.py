"""Backups of several broker groups: their common cut, and the recovery of outputs."""

import itertools
from types import SimpleNamespace

import pytest

from broker.backup import restore
from broker.backup.consistent_cut import HOLD_MS, take_cut
from broker.backup.create import locked_for_run
from broker.backup.files import BackupError
from broker.backup.forwarded_outputs import (
    SKEW_MAX_MS,
    UnknownCopyTimeError,
    last_usable_index,
    resend,
)
from broker.backup.manifest import Cut, Manifest, SnapshotFacts
from broker.backup.point_in_time import OutOfReachError
from broker.backup.replay import replaying
from broker.backup.selection import existing_groups, forgotten_groups, missing_groups
from broker.replicated import pending_outputs
from broker.replicated.commands import encode_entry, encode_raise_level
from broker.replicated.feature_levels import NEWEST
from broker.replicated.pending_outputs import CompleteInput, Destination, OutputsForwarded
from tests.support.brokers import config_for, replica_entries


async def test_a_cut_is_repeated_until_no_commit_index_has_changed():
    calls = []

    async def hold_commits(name, hold_ms):
        calls.append((name, hold_ms))
        return 7 if name == "a" else min(len(calls), 8)

    cuts = await take_cut("ab", hold_commits, lambda: len(calls))
    assert cuts == {"a": Cut(10, 7, ["a", "b"]), "b": Cut(10, 8, ["a", "b"])}  # during the hold
    assert calls == 2 * [(name, ms) for ms in (0, HOLD_MS, 0) for name in "ab"]


async def test_no_cut_is_reported_while_a_commit_index_keeps_changing():
    indexes = itertools.count()

    async def hold_commits(_name, _hold_ms):
        return next(indexes)

    with pytest.raises(BackupError, match="cannot end at the same instant"):
        await take_cut("ab", hold_commits, int)


def copy(taken_ms=0, first_index=5, start=100, **more):
    return Manifest(
        cluster_name="c",
        broker_name="a",
        replica_id="a-0",
        configuration=None,
        taken_ms=taken_ms,
        first_index=first_index,
        last_index=99,
        last_term=1,
        log_end=1000,
        segments={f"{start:020d}": None},
        **more,
    )


def test_an_update_reaches_a_cut_only_with_an_older_snapshot_and_its_messages():
    snapshots = {10: SnapshotFacts(retained_offset=200)}
    assert copy(snapshots=snapshots, start=200).reaches(10, copy())
    assert not copy(snapshots=snapshots).reaches(9, copy())
    assert not copy(snapshots=snapshots).reaches(100, copy())
    assert not copy(snapshots=snapshots, start=300).reaches(10, copy())
    assert copy(snapshots=snapshots, start=300).reaches(10, copy(start=300))
    assert copy(first_index=1).reaches(9, copy())


def test_only_a_cut_that_all_broker_groups_share_replaces_a_time():
    shared = Cut(100, 50, ["a", "b"])
    assert copy(cut=shared).ends_at_cut(100)
    assert not copy(cut=shared).ends_at_cut(99)
    assert not copy(cut=shared, retired_ms=500).ends_at_cut(100)
    assert copy(cut=Cut(100, 50, ["a"])).ends_at_cut(100)
    assert not copy(cut=Cut(100, 50, [])).ends_at_cut(100)
    assert missing_groups({"a": copy(cut=shared)}) == ["b"]


def test_runs_for_the_same_broker_group_do_not_overlap(tmp_path):
    with (
        locked_for_run(tmp_path, "ab"),
        locked_for_run(tmp_path, "c"),
        pytest.raises(BackupError, match="another backup of b"),
        locked_for_run(tmp_path, "b"),
    ):
        pass
    with locked_for_run(tmp_path, "abc"):
        pass


def test_a_broker_group_that_a_later_copy_does_not_know_was_forgotten():
    latest = copy(900, known_ms=500, known_groups=["a", "down"])
    copies = {"a": latest, "lost": copy(100), "down": copy(100), "added": copy(600)}
    assert forgotten_groups(copies, None) == forgotten_groups(copies, 101) == {"lost"}
    assert not forgotten_groups(copies, 100)
    survivor = copy(950, known_ms=0, cut=Cut(950, 50, []))
    assert forgotten_groups(copies | {"lost": survivor, "down": survivor}, None) == {"lost"}


def test_a_time_around_a_retirement_is_refused():
    copies = {"a": copy(900), "b": copy(100, retired_ms=500)}
    found = [existing_groups(copies, until_ms) for until_ms in (100, 500, None)]
    assert found == [["a", "b"], ["a"], ["a"]]
    with pytest.raises(OutOfReachError, match="b was retired after its last backup"):
        existing_groups(copies, 101)


def test_the_backup_after_a_retirement_omits_the_group_even_if_it_is_dated_earlier():
    assert existing_groups({"a": copy(500), "b": copy(900, retired_ms=500)}, 500) == ["a"]


def test_a_retired_group_is_restored_while_another_copy_may_lack_its_messages():
    copies = {"a": copy(900), "b": copy(499), "c": copy(100, retired_ms=500)}
    assert existing_groups(copies, None) == ["a", "b", "c"]
    assert existing_groups(copies | {"b": copy(500)}, None) == ["a", "b"]


def manifest(first_index, forwarded):
    snapshots = {index: SnapshotFacts(forwarded_ms=at_ms) for index, at_ms in forwarded.items()}
    return SimpleNamespace(
        broker_name="a", first_index=first_index, last_index=99, snapshots=snapshots
    )


@pytest.mark.parametrize(
    ("until_ms", "index"),
    [
        (100_000, 0),
        (100_000 + SKEW_MAX_MS, 10),
        (200_000, 10),
        (200_000 + SKEW_MAX_MS, 20),
        (10**6, 30),
    ],
)
def test_a_restore_starts_before_the_outputs_that_it_sends_again(until_ms, index):
    backup = manifest(1, {10: 100_000, 20: 200_000, 30: 300_000})
    assert last_usable_index(backup, until_ms) == index


def test_a_restore_that_would_lose_outputs_is_refused():
    assert last_usable_index(manifest(5, {10: 0}), None) == 99
    with pytest.raises(UnknownCopyTimeError):
        last_usable_index(manifest(5, {10: 100_000}), None)
    with pytest.raises(OutOfReachError, match="no longer has the outputs"):
        last_usable_index(manifest(5, {10: 100_000}), 99_999)


def test_outputs_that_are_sent_again_precede_those_that_were_still_pending(tmp_path):
    near, far, large = Destination("b", "near"), Destination("b", "far"), bytes(150_000)

    def add(destination, data):
        return CompleteInput(0, pending_outputs.attached_outputs(destination, data))

    history = [
        *(add(near, data) for data in (b"old", large, b"dropped", b"new", b"pending")),
        add(far, b"untouched"),
        OutputsForwarded(near, 1, wall_ms=50_000),
        OutputsForwarded(near, 2, wall_ms=99_000),
        OutputsForwarded(near, 3),
        OutputsForwarded(near, 4, wall_ms=101_000),
    ]
    entries = replica_entries(1)
    with replaying(tmp_path, config_for(tmp_path, entries[0]["id"], entries)) as replay:
        for index, body in enumerate([b"\1", encode_raise_level(NEWEST)], 1):
            replay.log.append(index, 1, body)
        for command in history:
            replay.append(encode_entry(command))
        resend(replay, until_ms=100_000)
        for batch in replay.unapplied():
            replay.apply(batch)
        found = [
            [data for _, data in pending_outputs.sets(replay.store.rows, destination)]
            for destination in (near, far)
        ]
    assert found == [[large, b"new", b"pending"], [b"untouched"]]


@pytest.mark.parametrize(
    ("until_ms", "is_undated", "low"), [(500, True, 13), (100, True, 10), (500, False, 10)]
)
def test_a_restore_without_a_retired_group_includes_its_removal(
    tmp_path, monkeypatch, until_ms, is_undated, low
):
    (tmp_path / "b").mkdir()
    monkeypatch.setattr(restore, "is_undated", lambda *_: is_undated)
    monkeypatch.setattr(restore, "newest_manifest", lambda _: copy(100, retired_ms=500))
    assert restore._after_retirements(tmp_path, None, {"b": 12}, 10, until_ms) == low
