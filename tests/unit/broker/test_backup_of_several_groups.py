"""Backups of several broker groups: the order of the copies, and the recovery of outputs."""

from types import SimpleNamespace

import pytest

from broker.backup.forwarded_outputs import (
    SKEW_MAX_MS,
    UnknownCopyTimeError,
    last_usable_index,
    resend,
)
from broker.backup.manifest import SnapshotFacts
from broker.backup.point_in_time import OutOfReachError
from broker.backup.replay import replaying
from broker.backup.rounds import copy_in_rounds
from broker.replicated import pending_outputs
from broker.replicated.commands import encode_entry, encode_raise_level
from broker.replicated.feature_levels import NEWEST
from broker.replicated.pending_outputs import CompleteInput, Destination, OutputsForwarded
from tests.support.brokers import config_for, replica_entries


@pytest.mark.parametrize(
    ("names", "retires_after", "order"),
    [("a", 0, "a"), ("ab", 99, "abab"), ("ab", 0, "abba"), ("ab", 3, "ababba")],
)
def test_a_retiring_broker_group_is_copied_before_the_others(names, retires_after, order):
    copied = []

    def copy(name):
        copied.append(name)
        return len(copied) - 1

    last = copy_in_rounds(names, copy, lambda: {"b"} if len(copied) >= retires_after else set())
    assert "".join(copied) == order
    assert [*last.items()] == [(name, order.rindex(name)) for name in names]


def manifest(first_index, forwarded):
    snapshots = {index: SnapshotFacts(forwarded_ms=at_ms) for index, at_ms in forwarded.items()}
    return SimpleNamespace(
        broker_name="a", first_index=first_index, last_index=99, snapshots=snapshots
    )


@pytest.mark.parametrize(
    ("since_ms", "index"),
    [(99_999, 0), (100_000, 10), (200_000, 10), (200_000 + SKEW_MAX_MS, 20), (10**6, 30)],
)
def test_a_restore_starts_before_the_outputs_that_it_sends_again(since_ms, index):
    backup = manifest(1, {10: 100_000, 20: 200_000, 30: 300_000})
    assert last_usable_index(backup, since_ms) == index


def test_a_restore_that_would_lose_outputs_is_refused():
    assert last_usable_index(manifest(5, {10: 0}), None) == 99
    with pytest.raises(UnknownCopyTimeError):
        last_usable_index(manifest(5, {10: 100_000}), None)
    with pytest.raises(OutOfReachError, match="choose that time or a later one"):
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
        resend(replay, since_ms=100_000)
        for batch in replay.unapplied():
            replay.apply(batch)
        found = [
            [data for _, data in pending_outputs.sets(replay.store.rows, destination)]
            for destination in (near, far)
        ]
    assert found == [[large, b"new", b"pending"], [b"untouched"]]
