"""File permissions: new files are private to their owner, regardless of the umask."""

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
    chown_to_parent,
    close_to_others,
    is_secret,
    make_folder,
    make_private,
    open_private,
    write_atomic,
    write_file,
)

ROOT = Path(dledger.__file__).parent.parent
# Calls that create files or directories subject to the umask. Only `private_files` may use them.
MAKING = {"mkdir", "makedirs", "write_text", "write_bytes", "touch", "copyfile", "copytree"}
READING = {"r", "rb", "rb+", "r+b"}
# Exceptions: system directories with an explicit mode, descriptors that are already open, and a
# copy whose permissions are restricted afterwards.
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
    def test_only_the_owner_can_read_them(self, tmp_path: Path, mask: int) -> None:
        home = tmp_path / "a" / "b"
        with umask(mask):
            make_folder(home)
            make_folder(home)
            write_file(home / "file", b"1")
            write_atomic(home / "whole", b"2")
            with open_private(home / "log", "ab") as file:
                file.write(b"3")
        assert [mode(path) for path in (home, home.parent)] == [0o700, 0o700]
        assert {path.name: (mode(path), path.read_bytes()) for path in home.iterdir()} == {
            "file": (0o600, b"1"),
            "whole": (0o600, b"2"),
            "log": (0o600, b"3"),
        }

    def test_public_file_is_never_writable_by_others(self, tmp_path: Path, mask: int) -> None:
        with umask(mask):
            write_atomic(tmp_path / "ca.pem", b"", PUBLIC)
            write_file(tmp_path / "plan", b"", PUBLIC)
        assert mode(tmp_path / "ca.pem") == 0o644
        assert mode(tmp_path / "plan") == 0o644 & ~mask


class TestExistingFiles:
    def test_existing_directory_keeps_its_group_permissions(self, tmp_path: Path) -> None:
        tmp_path.chmod(0o750)
        make_folder(tmp_path)
        make_folder(tmp_path / "new")
        assert (mode(tmp_path), mode(tmp_path / "new")) == (0o750, 0o700)

    @pytest.mark.parametrize(("before", "after"), [(0o755, 0o750), (0o770, 0o770), (0o700, 0o700)])
    def test_closing_a_directory_to_others_keeps_group_permissions(
        self, tmp_path: Path, before: int, after: int
    ) -> None:
        tmp_path.chmod(before)
        close_to_others(tmp_path)
        assert mode(tmp_path) == after

    @pytest.mark.parametrize(("before", "after"), [(0o644, 0o600), (0o666, 0o600), (0o640, 0o640)])
    def test_world_readable_log_is_restricted_but_group_readable_is_kept(
        self, tmp_path: Path, before: int, after: int
    ) -> None:
        (tmp_path / "log").write_bytes(b"a")
        (tmp_path / "log").chmod(before)
        with open_private(tmp_path / "log", "ab") as file:
            file.write(b"b")
        assert ((tmp_path / "log").read_bytes(), mode(tmp_path / "log")) == (b"ab", after)

    def test_restriction_is_recursive_but_does_not_follow_symlinks(self, tmp_path: Path) -> None:
        data, elsewhere = tmp_path / "data", tmp_path / "elsewhere"
        (data / "log").mkdir(parents=True)
        for path in (data / "log" / "0", elsewhere):
            path.write_bytes(b"")
            path.chmod(0o666)
        (data / "link").symlink_to(elsewhere)
        (data / "nowhere").symlink_to(tmp_path / "none")
        data.chmod(0o755)
        (data / "log").chmod(0o750)
        make_private([data, tmp_path / "missing"])
        assert [mode(path) for path in (data, data / "log")] == [0o700, 0o700]
        assert (mode(data / "log" / "0"), mode(elsewhere)) == (0o600, 0o666)

    def test_failed_write_keeps_the_old_file_and_no_temporary_file(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        (tmp_path / "file").write_bytes(b"old")

        def full(_descriptor: int) -> None:
            raise OSError(28, "No space left on device")

        monkeypatch.setattr(os, "fsync", full)
        with pytest.raises(OSError, match="No space"):
            write_atomic(tmp_path / "file", b"new")
        assert [path.read_bytes() for path in tmp_path.iterdir()] == [b"old"]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root makes files for others")
class TestFilesCreatedByRoot:
    def test_files_get_the_owner_of_the_parent_directory(self, tmp_path: Path) -> None:
        os.chown(tmp_path, 12_345, 12_346)
        make_folder(tmp_path / "log")
        write_file(tmp_path / "log" / "0", b"")
        chown_to_parent(tmp_path / "log")
        for path in (tmp_path / "log", tmp_path / "log" / "0"):
            assert (path.stat().st_uid, path.stat().st_gid) == (12_345, 12_346)

    def test_owner_is_unchanged_in_a_directory_owned_by_root(self, tmp_path: Path) -> None:
        write_file(tmp_path / "join", b"")
        os.chown(tmp_path / "join", 12_345, 12_346)
        chown_to_parent(tmp_path / "join")
        assert (tmp_path / "join").stat().st_uid == 12_345

    def test_join_file_belongs_to_the_replicas_user(self, tmp_path: Path) -> None:
        os.chown(tmp_path, 12_345, 12_346)
        nobody = GroupConfiguration(index=0, term=0, next_incarnation=8, members=())
        joining = Joining("a-0", 7, nobody)
        for directory in (tmp_path / "a-0", tmp_path):  # a new and an existing directory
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


def test_files_are_created_only_through_the_private_file_helpers() -> None:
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
def test_secret_readable_by_others_is_detected(monkeypatch, owner, reader, mode, is_fine):
    status = os.stat_result([mode | stat.S_IFREG, 1, 1, 1, owner, 10001, 1, 0, 0, 0])
    monkeypatch.setattr(os, "geteuid", lambda: reader)
    assert is_secret(SimpleNamespace(stat=lambda: status)) is is_fine
