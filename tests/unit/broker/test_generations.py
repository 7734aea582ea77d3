"""When an archived generation of a backup expires."""

from types import SimpleNamespace

import pytest

from broker.backup.generations import _has_expired
from broker.backup.manifest import SnapshotFacts

WINDOW_MS = 100


def manifest(taken_ms, *clocks_ms):
    snapshots = {index: SnapshotFacts(clock_ms) for index, clock_ms in enumerate(clocks_ms, 1)}
    return SimpleNamespace(taken_ms=taken_ms, snapshots=snapshots)


@pytest.mark.parametrize("clocks_ms", [(), (0,), (5,)])
def test_a_generation_expires_only_on_both_clocks(clocks_ms):
    archived = manifest(0, *clocks_ms)
    assert not _has_expired(archived, manifest(1000, 50), WINDOW_MS)
    assert not _has_expired(archived, manifest(50, 1000), WINDOW_MS)
    assert _has_expired(archived, manifest(1000, 1000), WINDOW_MS)


def test_without_a_group_clock_the_wall_clock_decides():
    assert _has_expired(manifest(0, 0), manifest(1000, 0), WINDOW_MS)
