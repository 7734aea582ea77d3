"""Clean-shutdown marker of the LMDB state: its format, and when the state is trusted."""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from store.state import clean_shutdown
from store.state.clean_shutdown import (
    CleanMark,
    decode_mark,
    encode_mark,
    page_cache_id,
    read_mark,
    write_mark,
)
from tests.support.preconditions import small_file_system

pytestmark = pytest.mark.real_disk

GOLDEN = b"dledger-state 1\nboot_id abc-1\nclean 0\ncrc 0579a46d\n"


def test_bytes_are_golden() -> None:
    assert encode_mark(CleanMark("abc-1", clean=False)) == GOLDEN
    assert decode_mark(GOLDEN) == CleanMark("abc-1", clean=False)


@pytest.mark.parametrize("mark", [CleanMark("x", clean=True), CleanMark("", clean=False)])
def test_the_marker_round_trips(tmp_path: Path, mark: CleanMark) -> None:
    path = tmp_path / "state.mark"
    assert read_mark(path) is None
    write_mark(path, mark)
    assert read_mark(path) == mark
    assert [entry.name for entry in tmp_path.iterdir()] == ["state.mark"]


@pytest.mark.parametrize("at", range(len(GOLDEN)))
def test_bit_flips_and_truncation_are_detected(at: int) -> None:
    flipped = bytearray(GOLDEN)
    flipped[at] ^= 1
    assert decode_mark(bytes(flipped)) is None
    assert decode_mark(GOLDEN[:at]) is None


@pytest.mark.parametrize(
    ("mark", "boot_id", "trusted"),
    [
        pytest.param(CleanMark("a", clean=True), "b", True, id="clean"),
        pytest.param(CleanMark("a", clean=False), "a", True, id="killed, same boot"),
        pytest.param(CleanMark("a", clean=False), "b", False, id="machine stopped"),
        pytest.param(CleanMark("", clean=False), "", False, id="boot unknown"),
    ],
)
def test_state_is_trusted_after_a_clean_stop_or_in_the_same_boot(
    mark: CleanMark, boot_id: str, trusted: bool
) -> None:
    assert mark.trusts(boot_id) is trusted


@pytest.fixture
def sysfs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Create a fake sysfs in which `tmp_path` is on the block device `sda`."""
    root, device = tmp_path / "sys", tmp_path.stat().st_dev
    (root / "dev/block").mkdir(parents=True)
    (root / f"dev/block/{os.major(device)}:{os.minor(device)}").symlink_to("../../devices/sda")
    (tmp_path / "boot_id").write_text("first\n")
    (tmp_path / "mountinfo").write_text("25 1 0:999 / /run rw shared:5 - tmpfs tmpfs rw\n")
    monkeypatch.setattr(clean_shutdown, "_MOUNTS_PATH", tmp_path / "mountinfo")
    monkeypatch.setattr(clean_shutdown, "_SYSFS", root)
    monkeypatch.setattr(clean_shutdown, "_BOOT_ID_PATH", tmp_path / "boot_id")
    return root


@pytest.mark.parametrize("file_system", ["ext4", "xfs"])
def test_page_cache_id_changes_with_mount_and_boot(
    tmp_path: Path, sysfs: Path, file_system: str
) -> None:
    entry = sysfs / "fs" / file_system / "sda"
    entry.mkdir(parents=True)
    first = page_cache_id(tmp_path)
    assert first
    assert page_cache_id(tmp_path) == first
    entry.rename(sysfs / "unmounted")
    entry.mkdir()
    remounted = page_cache_id(tmp_path)
    (tmp_path / "boot_id").write_text("second\n")
    assert len({"", first, remounted, page_cache_id(tmp_path)}) == 4


def test_a_tmpfs_has_a_page_cache_id_of_its_own(tmp_path: Path) -> None:
    with (
        small_file_system(tmp_path / "a", 1 << 20) as first,
        small_file_system(tmp_path / "b", 1 << 20) as second,
    ):
        assert page_cache_id(first) == page_cache_id(first)
        assert len({"", page_cache_id(first), page_cache_id(second)}) == 3
    assert page_cache_id(Path("/proc")) == ""  # has no device either


@pytest.mark.parametrize("cause", ["other file system", "no boot id", "old kernel"])
def test_page_cache_id_is_unknown_without_evidence(
    tmp_path: Path, sysfs: Path, monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    (sysfs / "fs" / ("f2fs" if cause == "other file system" else "ext4") / "sda").mkdir(
        parents=True
    )
    if cause == "no boot id":
        (tmp_path / "boot_id").unlink()
    if cause == "old kernel":
        monkeypatch.setattr(os, "uname", lambda: SimpleNamespace(release="3.10.0-1160.el7"))
    assert page_cache_id(tmp_path) == ""
