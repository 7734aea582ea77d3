"""Who can read the files that the product writes: their owner, whatever the umask."""

import ast
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest

import dledger
from broker.disk.join_marker import Joining, write_joining
from dledger.remoting.bodies.membership import GroupConfiguration
from dledger.runtime.private_files import (
    PUBLIC,
    close_to_others,
    hand_over,
    is_secret,
    make_folder,
    narrow,
    open_private,
    write_file,
    write_whole,
)

ROOT = Path(dledger.__file__).parent.parent
# What makes files or folders by the umask, and may be called in `private_files` alone.
MAKING = {"mkdir", "makedirs", "write_text", "write_bytes", "touch", "copyfile", "copytree"}
READING = {"r", "rb", "rb+", "r+b"}
# Folders for the system, whose mode is said; descriptors that are open already; a copy that is
# narrowed behind it.
KNOWN = {
    ("cli/commands/service.py", "mkdir"),
    ("cli/output.py", "open"),
    ("store/durable_io.py", "open"),
    ("broker/backup/restore.py", "copytree"),
}


def mode(path: Path) -> int:
    return path.stat().st_mode & 0o777


@contextmanager
def umask(mask: int) -> Iterator[None]:
    before = os.umask(mask)
    try:
        yield
    finally:
        os.umask(before)


@pytest.mark.parametrize("mask", [0o000, 0o022, 0o077])
class TestNewFiles:
    def test_only_their_owner_reads_them(self, tmp_path: Path, mask: int) -> None:
        home = tmp_path / "a" / "b"
        with umask(mask):
            make_folder(home)
            make_folder(home)
            write_file(home / "file", b"1")
            write_whole(home / "whole", b"2")
            with open_private(home / "log", "ab") as file:
                file.write(b"3")
        assert [mode(path) for path in (home, home.parent)] == [0o700, 0o700]
        assert {path.name: (mode(path), path.read_bytes()) for path in home.iterdir()} == {
            "file": (0o600, b"1"),
            "whole": (0o600, b"2"),
            "log": (0o600, b"3"),
        }

    def test_a_public_one_is_whole_and_never_writable_by_others(
        self, tmp_path: Path, mask: int
    ) -> None:
        with umask(mask):
            write_whole(tmp_path / "ca.pem", b"", PUBLIC)
            write_file(tmp_path / "plan", b"", PUBLIC)
        assert mode(tmp_path / "ca.pem") == 0o644
        assert mode(tmp_path / "plan") == 0o644 & ~mask


class TestWhatIsThere:
    def test_a_folder_opened_to_a_group_stays_so(self, tmp_path: Path) -> None:
        tmp_path.chmod(0o750)
        make_folder(tmp_path)
        make_folder(tmp_path / "new")
        assert (mode(tmp_path), mode(tmp_path / "new")) == (0o750, 0o700)

    @pytest.mark.parametrize(("before", "after"), [(0o755, 0o750), (0o770, 0o770), (0o700, 0o700)])
    def test_a_folder_of_ours_is_closed_to_all_but_its_group(
        self, tmp_path: Path, before: int, after: int
    ) -> None:
        tmp_path.chmod(before)
        close_to_others(tmp_path)
        assert mode(tmp_path) == after

    @pytest.mark.parametrize(("before", "after"), [(0o644, 0o600), (0o666, 0o600), (0o640, 0o640)])
    def test_a_log_open_to_everybody_is_taken_from_them_and_one_of_a_group_left(
        self, tmp_path: Path, before: int, after: int
    ) -> None:
        (tmp_path / "log").write_bytes(b"a")
        (tmp_path / "log").chmod(before)
        with open_private(tmp_path / "log", "ab") as file:
            file.write(b"b")
        assert ((tmp_path / "log").read_bytes(), mode(tmp_path / "log")) == (b"ab", after)

    def test_data_is_narrowed_with_all_that_is_in_it_but_no_links(self, tmp_path: Path) -> None:
        data, elsewhere = tmp_path / "data", tmp_path / "elsewhere"
        (data / "log").mkdir(parents=True)
        for path in (data / "log" / "0", elsewhere):
            path.write_bytes(b"")
            path.chmod(0o666)
        (data / "link").symlink_to(elsewhere)
        (data / "nowhere").symlink_to(tmp_path / "none")
        data.chmod(0o755)
        (data / "log").chmod(0o750)
        narrow([data, tmp_path / "missing"])
        assert [mode(path) for path in (data, data / "log")] == [0o700, 0o700]
        assert (mode(data / "log" / "0"), mode(elsewhere)) == (0o600, 0o666)

    def test_what_cannot_be_written_leaves_the_old_one_and_nothing_else(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        (tmp_path / "file").write_bytes(b"old")

        def full(_descriptor: int) -> None:
            raise OSError(28, "No space left on device")

        monkeypatch.setattr(os, "fsync", full)
        with pytest.raises(OSError, match="No space"):
            write_whole(tmp_path / "file", b"new")
        assert [path.read_bytes() for path in tmp_path.iterdir()] == [b"old"]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root makes files for others")
class TestWhatRootMakes:
    def test_it_belongs_to_the_owner_of_the_folder(self, tmp_path: Path) -> None:
        os.chown(tmp_path, 12_345, 12_346)
        make_folder(tmp_path / "log")
        write_file(tmp_path / "log" / "0", b"")
        hand_over(tmp_path / "log")
        for path in (tmp_path / "log", tmp_path / "log" / "0"):
            assert (path.stat().st_uid, path.stat().st_gid) == (12_345, 12_346)

    def test_in_a_folder_of_roots_it_stays(self, tmp_path: Path) -> None:
        write_file(tmp_path / "join", b"")
        os.chown(tmp_path / "join", 12_345, 12_346)
        hand_over(tmp_path / "join")
        assert (tmp_path / "join").stat().st_uid == 12_345

    def test_a_replica_finds_what_it_is_to_join(self, tmp_path: Path) -> None:
        os.chown(tmp_path, 12_345, 12_346)
        nobody = GroupConfiguration(index=0, term=0, next_incarnation=8, members=())
        joining = Joining("a-0", 7, nobody)
        for directory in (tmp_path / "a-0", tmp_path):  # made for it, or there already
            write_joining(directory, joining)
            assert (directory / "join").stat().st_uid == 12_345
        assert (tmp_path / "a-0").stat().st_uid == 12_345


def calls_that_make_files(path: Path) -> Iterator[tuple[str, int]]:
    for node in ast.walk(ast.parse(path.read_bytes())):
        if not isinstance(node, ast.Call):
            continue
        function = node.func
        name = function.attr if isinstance(function, ast.Attribute) else getattr(function, "id", "")
        if name in MAKING:
            yield name, node.lineno
        modes = [
            argument.value
            for argument in (*node.args, *(keyword.value for keyword in node.keywords))
            if isinstance(argument, ast.Constant) and isinstance(argument.value, str)
        ]
        writes = any(set(text) <= set("rwxab+t") and text not in READING for text in modes if text)
        if name == "open" and writes:
            yield name, node.lineno


def test_the_product_makes_its_files_in_one_place() -> None:
    """Files are created through `dledger.runtime.private_files` or `store.durable_io`."""
    found = [
        f"{path.relative_to(ROOT)}:{line} {name}"
        for package in ("dledger", "store", "broker", "nameserver", "cli")
        for path in sorted((ROOT / package).rglob("*.py"))
        if path.name != "private_files.py"
        for name, line in calls_that_make_files(path)
        if (str(path.relative_to(ROOT)), name) not in KNOWN
    ]
    assert found == []


@pytest.mark.parametrize(
    ("owner", "reader", "mode", "is_fine"),
    [
        (1000, 1000, 0o600, True),
        (1000, 1000, 0o640, False),
        (0, 1000, 0o440, True),  # as Kubernetes mounts secrets
        (0, 1000, 0o444, False),
        (0, 1000, 0o460, False),
        (0, 0, 0o640, False),
    ],
)
def test_secrets_that_others_can_read(monkeypatch, owner, reader, mode, is_fine):
    status = os.stat_result([mode | stat.S_IFREG, 1, 1, 1, owner, 10001, 1, 0, 0, 0])
    monkeypatch.setattr(os, "geteuid", lambda: reader)
    assert is_secret(SimpleNamespace(stat=lambda: status)) is is_fine
