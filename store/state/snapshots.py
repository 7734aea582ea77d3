"""Snapshots: synced copies of the LMDB state at one applied index.

A snapshot does not contain the message index, which is rebuilt from the log.

Unlike the live environment, a snapshot survives a machine crash. After such a crash, the replica
restores the newest snapshot and replays the log from its applied index. The leader also sends a
snapshot to a follower whose next entry is no longer in the log. Entries before the snapshot's
applied index can therefore be deleted.

    DIR/<applied index, 20 digits>/data.mdb   the compacted copy
    DIR/<applied index, 20 digits>/manifest   msgpack: version, index, term, size, CRC-32; CRC-32
    DIR/new/                                  being created; removed at the next start
    DIR/incoming/                             being received; likewise, unless being installed

Invariant: a directory with a numeric name is complete and synced, because the rename is the last
step. Its data file is immutable, so it can be read, and even deleted, while it is being sent. A
snapshot that turns out to be damaged is deleted, so that retention does not rely on it.
"""

from __future__ import annotations

import logging
import os
import shutil
import zlib
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import IO, Final

import msgspec

from dledger.errors import Corruption, CorruptRecordError, DiskFailureError, DiskFullError
from dledger.runtime.private_files import make_folder, open_private
from store.durable_io import SHORTAGE_ERRNOS, make_directory, sync_directory, sync_file, write_file
from store.state import keys
from store.state.checked_file import SUMS_FILE
from store.state.lmdb_env import (
    DATA_FILE,
    LOCK_FILE,
    ReadOnlyFile,
    UnusableStateError,
    store_errors,
)
from store.state.migration import has_old_format

logger = logging.getLogger(__name__)

NEW_DATA_FILE: Final = DATA_FILE + ".new"
MANIFEST: Final = "manifest"
NEW: Final = "new"
INCOMING: Final = "incoming"
VERSION: Final = 1
_NAME_DIGITS: Final = 20
_MANIFEST_BYTES_MAX: Final = 4096
_STEP_BYTES: Final = 1 << 20


class SnapshotInfo(msgspec.Struct, frozen=True, array_like=True):
    """The content of a snapshot's manifest."""

    version: int
    applied_index: int
    applied_term: int
    size_bytes: int
    crc: int


class Snapshots:
    """A replica's snapshot directory, which retains the newest `keep` snapshots.

    Concurrency: the event loop may read `newest` and `has_old_format`, although that snapshot may
    be deleted at any moment. Use all other methods from one thread at a time.

    Attributes:
        damaged_count: The number of snapshots that were found damaged, or failed `verify`.
    """

    def __init__(self, directory: Path, *, keep: int = 1) -> None:
        """Find the newest snapshot and delete an unfinished one.

        Raises:
            DiskFailureError: The directory is unusable.
        """
        self.directory = directory
        self.incoming = directory / INCOMING
        self.damaged_count = 0
        self._keep = keep
        self._unreadable: set[str] = set()  # names; see `_skip_if_unreadable`
        with store_errors(directory):
            make_directory(directory)
            shutil.rmtree(directory / NEW, ignore_errors=True)
        self._newest = self._find_newest()
        self._in_old_format: SnapshotInfo | None = None

    @property
    def newest(self) -> SnapshotInfo | None:
        """The newest snapshot, or None."""
        return self._newest

    @property
    def has_old_format(self) -> bool:
        """Whether the newest snapshot is verified and has the format of levels before 3."""
        return self._in_old_format is not None and self._in_old_format == self._newest

    def is_unreadable(self) -> bool:
        """Return whether there is a snapshot, but none could be read. Call after `keep_only`."""
        return self._newest is None and bool(self._names())

    def data_file(self, info: SnapshotInfo) -> Path:
        """Return the path of a snapshot's data file."""
        return self._directory_of(info.applied_index) / DATA_FILE

    # --- creating ---------------------------------------------------------------------------

    def prepare(self, copy_to: Callable[[Path], None]) -> SnapshotInfo:
        """Write and sync a copy, which `commit` turns into a snapshot. Blocks until done.

        Args:
            copy_to: The function that `StateStore.copying` yields.

        Raises:
            DiskFullError: There is no space. The partial copy has been deleted.
            DiskFailureError: The disk failed.
        """
        new = self.directory / NEW
        shutil.rmtree(new, ignore_errors=True)
        try:
            with store_errors(new):
                make_directory(self.directory)  # it may have been lost
                make_folder(new)
                copy_to(new)
            return self._describe_prepared()
        except BaseException as error:
            shutil.rmtree(new, ignore_errors=True)
            # Retention frees no space without a snapshot, so the next attempt needs this room.
            while isinstance(error, DiskFullError) and self._unreadable:
                self._remove(self._unreadable.pop())
            raise

    @property
    def prepared_file(self) -> Path:
        """The data file that `prepare` writes."""
        return self.directory / NEW / DATA_FILE

    def _describe_prepared(self) -> SnapshotInfo:
        """Sync the prepared data file and write its manifest. Raises like `prepare`."""
        new = self.directory / NEW
        with store_errors(new):
            size, crc = _sync(new)
            if size != self.prepared_file.stat().st_size:
                raise DiskFailureError(
                    f"cannot create a snapshot: {self.prepared_file} is unreadable at byte {size}"
                )
            try:
                # Read the index from the copy itself: entries were applied while it was made.
                index, term = _applied(new)
            except UnusableStateError as error:
                raise DiskFailureError(
                    f"cannot create a snapshot: the new copy of the state is not readable: {error}"
                ) from error
            info = SnapshotInfo(VERSION, index, term, size, crc)
            write_file(new / MANIFEST, encode_manifest(info))
            sync_directory(new)
        return info

    def commit(self, info: SnapshotInfo) -> None:
        """Publish the prepared copy as the newest snapshot and delete old snapshots.

        Durability: synced on return.
        """
        target = self._directory_of(info.applied_index)
        with store_errors(self.directory):
            if target.exists() and self.verify(info.applied_index):
                shutil.rmtree(self.directory / NEW)  # an equivalent snapshot exists
                info = _load(target) or info  # its bytes may differ
            else:
                shutil.rmtree(target, ignore_errors=True)  # an unreadable one
                (self.directory / NEW).rename(target)
            sync_directory(self.directory)
        self._unreadable.discard(target.name)
        self._newest = info
        self._read_format(info)
        # Delete old snapshots only after the rename is durable. The start of the log may already be
        # deleted, so a crash must always leave a snapshot to recover from.
        older = [name for name in self._names() if int(name) <= info.applied_index]
        for name in older[self._keep :]:
            shutil.rmtree(self.directory / name, ignore_errors=True)

    # --- receiving --------------------------------------------------------------------------

    def check_received(self, applied_index: int, size_bytes: int, crc: int) -> SnapshotInfo:
        """Validate and sync the copy in `incoming`, which `use` turns into a snapshot.

        Raises:
            CorruptRecordError: The file does not match the announced index, size or checksum.

        Durability: synced on return.
        """
        path = str(self.incoming / DATA_FILE)
        with store_errors(self.incoming):
            if _sync(self.incoming) != (size_bytes, crc):
                raise CorruptRecordError(path, 0, Corruption.BAD_CHECKSUM)
            try:
                index, term = _applied(self.incoming)
            except UnusableStateError as error:
                raise CorruptRecordError(path, 0, Corruption.BAD_MAGIC) from error
            if index != applied_index:
                raise CorruptRecordError(path, 0, Corruption.BAD_SEQUENCE)
            info = SnapshotInfo(VERSION, index, term, size_bytes, crc)
            write_file(self.incoming / MANIFEST, encode_manifest(info))
            sync_directory(self.incoming)
            sync_directory(self.directory)
        return info

    def received(self, applied_index: int) -> tuple[SnapshotInfo, Path] | None:
        """Return the manifest and data file of a snapshot received from the leader, or None.

        The snapshot is found whether or not `use` has published it yet.
        """
        for directory in (self.incoming, self._directory_of(applied_index)):
            info = _load(directory)
            if info is not None and info.applied_index == applied_index:
                return info, directory / DATA_FILE
        return None

    def use(self, info: SnapshotInfo) -> None:
        """Publish a received copy as the newest snapshot and delete all others.

        Durability: synced on return. Safe to repeat after a crash.
        """
        target = self._directory_of(info.applied_index)
        with store_errors(self.directory):
            # If a crash interrupted an earlier call after the rename, `incoming` is gone and only
            # the cleanup below remains.
            if _load(self.incoming) == info:
                shutil.rmtree(target, ignore_errors=True)
                self.incoming.rename(target)
                sync_directory(self.directory)
            elif _load(target) != info:
                raise DiskFailureError(f"cannot read the received snapshot in {self.directory}")
        self._unreadable.discard(target.name)
        self._newest = info
        self._read_format(info)
        for name in self._names():
            if name != target.name:
                shutil.rmtree(self.directory / name, ignore_errors=True)

    def drop_received(self) -> None:
        """Delete a snapshot that was received from the leader but not installed."""
        shutil.rmtree(self.incoming, ignore_errors=True)

    # --- validating and restoring -----------------------------------------------------------

    def keep_only(self, belongs: Callable[[SnapshotInfo], bool], *, warns: bool = True) -> None:
        """Delete the snapshots that are damaged or for which `belongs` returns False.

        With `warns` False, only the damaged ones are logged.
        """
        for name in self._names():
            info = _load(self.directory / name)
            if info is not None and belongs(info):
                continue
            if info is None and self._skip_if_unreadable(name):
                continue
            if info is None or warns:
                logger.warning(
                    "snapshot removed, it is unreadable or does not match the entries in the log: "
                    "name=%s",
                    name,
                )
            self.damaged_count += info is None
            self._remove(name)

    def verify(self, applied_index: int) -> bool:
        """Return whether a snapshot is intact. Delete a damaged one, and skip an unreadable one."""
        directory = self._directory_of(applied_index)
        with store_errors(directory):
            info = _load(directory)
            if info is not None and _matches(directory / DATA_FILE, info):
                self._read_format(info)
                return True
        self.damaged_count += 1
        if not self._skip_if_unreadable(directory.name):
            logger.error("removed a damaged snapshot: applied_index=%d", applied_index)
            self._remove(directory.name)
        return False

    def check_in_steps(self, info: SnapshotInfo, step_bytes: int) -> Iterator[bool | None]:
        """Yield None after reading each part of a snapshot, and last whether it is intact.

        Nothing is locked or deleted. False also results if the snapshot was replaced meanwhile.
        """
        size_bytes, crc, path = -1, 0, self.data_file(info)
        for start in range(0, info.size_bytes, step_bytes):
            try:
                with path.open("rb") as file:
                    crc = zlib.crc32(os.pread(file.fileno(), step_bytes, start), crc)
                    size_bytes = os.fstat(file.fileno()).st_size
            except OSError:
                break
            yield None
        with store_errors(path):
            matches = (size_bytes, crc) == (info.size_bytes, info.crc)
            is_intact = matches and _load(path.parent) == info
        yield is_intact

    def restore_into(self, state_directory: Path) -> SnapshotInfo | None:
        """Copy the newest intact snapshot into an empty state directory.

        Returns:
            The restored snapshot, or None if there is none.

        Raises:
            DiskFullError: There is no space. The call can be retried.

        Durability: synced on return. A crash never leaves a partial data file.
        """
        while (info := self._newest) is not None:
            if not self.data_file(info).is_file() and not self.verify(info.applied_index):
                continue
            try:
                install_file(self.data_file(info), state_directory, info)
            except CorruptRecordError as error:
                # Fall back to the next older snapshot, if any.
                if self._skip_if_unreadable(self._directory_of(info.applied_index).name):
                    continue
                logger.error("removed a damaged snapshot: reason=%s", error)
                self.damaged_count += 1
                self._remove(self._directory_of(info.applied_index).name)
                continue
            logger.info(
                "broker state restored from a snapshot: applied_index=%d", info.applied_index
            )
            return info
        return None

    def _skip_if_unreadable(self, name: str) -> bool:
        """After a failed check, keep a snapshot unless a second read shows damage. Return if kept.

        A read error can pass, and the next start may have no other source of the state.
        """
        with suppress(OSError):
            if _is_damaged(self.directory / name):
                return False
        logger.error("cannot read a snapshot, the next start tries it again: name=%s", name)
        self._unreadable.add(name)
        self._newest = self._find_newest()
        return True

    def _read_format(self, info: SnapshotInfo) -> None:
        """Read the format of a snapshot that was just verified: LMDB can crash on damage."""
        with suppress(UnusableStateError, DiskFullError):
            if has_old_format(self.data_file(info)):
                self._in_old_format = info

    def _directory_of(self, applied_index: int) -> Path:
        return self.directory / f"{applied_index:0{_NAME_DIGITS}d}"

    def _names(self) -> list[str]:
        """Return the directory names of the complete snapshots, newest first."""
        with store_errors(self.directory):
            found = os.listdir(self.directory) if self.directory.exists() else []
        names = [name for name in found if len(name) == _NAME_DIGITS and name.isdigit()]
        return sorted(names, reverse=True)

    def _find_newest(self) -> SnapshotInfo | None:
        names = (name for name in self._names() if name not in self._unreadable)
        found = (_load(self.directory / name) for name in names)
        return next((info for info in found if info is not None), None)

    def _remove(self, name: str) -> None:
        shutil.rmtree(self.directory / name, ignore_errors=True)
        self._newest = self._find_newest()


def encode_manifest(info: SnapshotInfo) -> bytes:
    """Encode a manifest as msgpack followed by its CRC-32."""
    data = msgspec.msgpack.encode(info)
    return data + zlib.crc32(data).to_bytes(4, "big")


def decode_manifest(data: bytes) -> SnapshotInfo | None:
    """Decode a manifest, or return None if it is damaged or has an unknown version."""
    if len(data) < 5 or zlib.crc32(data[:-4]) != int.from_bytes(data[-4:], "big"):
        return None
    try:
        info = msgspec.msgpack.decode(data[:-4], type=SnapshotInfo)
    except msgspec.DecodeError:
        return None
    return info if info.version == VERSION and info.applied_index >= 0 else None


def install_file(source: Path, state_directory: Path, info: SnapshotInfo) -> None:
    """Validate a snapshot's data file and install a copy as the live data file.

    Raises:
        CorruptRecordError: The file does not match the manifest.

    Durability: synced on return. The data file is replaced atomically.
    """
    copy_checked(source, state_directory, info)
    with store_errors(state_directory):
        replace_data_file(state_directory)


def replace_data_file(state_directory: Path) -> None:
    """Rename the output of `copy_checked` over the live data file, which must be closed.

    Durability: synced on return.
    """
    for name in (LOCK_FILE, SUMS_FILE):  # they refer to the old data file
        (state_directory / name).unlink(missing_ok=True)
    (state_directory / NEW_DATA_FILE).replace(state_directory / DATA_FILE)
    sync_directory(state_directory)


def copy_checked(source: Path, state_directory: Path, info: SnapshotInfo) -> None:
    """Copy a snapshot's data file to a temporary name next to the live data file.

    May be called on any thread. A failed copy is deleted.

    Raises:
        CorruptRecordError: The file does not match the manifest.
        DiskFullError: There is no space.

    Durability: synced on return.
    """
    temporary = state_directory / NEW_DATA_FILE
    try:
        with (
            store_errors(state_directory),
            source.open("rb") as old,
            open_private(temporary, "wb") as new,
        ):
            found = _size_and_crc(old, new)
            new.flush()
            sync_file(new.fileno())
        # The page checksums are computed from the copy, so they would not reveal this damage.
        if found != (info.size_bytes, info.crc):
            raise CorruptRecordError(str(source), 0, Corruption.BAD_CHECKSUM)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise


def _load(directory: Path) -> SnapshotInfo | None:
    """Read the manifest in `directory`, or return None if it is missing or invalid."""
    try:
        with (directory / MANIFEST).open("rb") as file:
            return decode_manifest(file.read(_MANIFEST_BYTES_MAX))
    except OSError as error:
        if error.errno in SHORTAGE_ERRNOS:
            raise  # returning None would get a valid snapshot deleted
        return None


def _is_damaged(directory: Path) -> bool:
    """Return whether a snapshot's files are missing or wrong. A failed read raises `OSError`."""
    crc = 0
    try:
        with (directory / MANIFEST).open("rb") as file:
            info = decode_manifest(file.read(_MANIFEST_BYTES_MAX))
        with (directory / DATA_FILE).open("rb") as file:
            while data := file.read(_STEP_BYTES):
                crc = zlib.crc32(data, crc)
            return info is None or (file.tell(), crc) != (info.size_bytes, info.crc)
    except FileNotFoundError:
        return True


def _matches(path: Path, info: SnapshotInfo) -> bool:
    """Return whether a data file can be read and matches its manifest."""
    try:
        with path.open("rb") as file:
            return _size_and_crc(file) == (info.size_bytes, info.crc)
    except OSError as error:
        if error.errno in SHORTAGE_ERRNOS:
            raise
        return False


def _size_and_crc(file: IO[bytes], copy: IO[bytes] | None = None) -> tuple[int, int]:
    """Return a file's size and CRC-32, optionally copying it. A read error counts as EOF."""
    crc = size = 0
    while data := _read(file):
        crc = zlib.crc32(data, crc)
        size += len(data)
        if copy is not None:
            copy.write(data)
    return size, crc


def _read(file: IO[bytes]) -> bytes:
    try:
        return file.read(_STEP_BYTES)
    except OSError as error:
        logger.error("cannot read a snapshot file: path=%s reason=%s", file.name, error)
        return b""


def _sync(directory: Path) -> tuple[int, int]:
    """Sync a copy's data file and return its size and CRC-32."""
    with (directory / DATA_FILE).open("rb+") as file:
        sync_file(file.fileno())
        return _size_and_crc(file)


def _applied(directory: Path) -> tuple[int, int]:
    """Return the index and term of the last log entry applied to the state in `directory`.

    Return (0, 0) if no entry was applied.

    Raises:
        UnusableStateError: The directory does not contain a copy of the state.
    """
    with closing(ReadOnlyFile(directory / DATA_FILE)) as file:
        if file.get(keys.FORMAT_KEY, "meta") is None:
            raise UnusableStateError(f"{directory / DATA_FILE} has no format version")
        value = file.get(keys.APPLIED_KEY, "meta")
    return (0, 0) if value is None else keys.APPLIED.unpack(value)
