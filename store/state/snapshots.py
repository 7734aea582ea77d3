"""Snapshots: synced copies of the LMDB state, each of one applied index.

They are what the live environment is not: safe from a stop of the machine. A restart after one
restores the newest and replays the log from its applied index; a follower that needs entries which
the log no longer holds gets one. So the log before a snapshot's applied index can be dropped.

    DIR/<applied index, 20 digits>/data.mdb   the copy, compact
    DIR/<applied index, 20 digits>/manifest   msgpack: version, index, term, size, CRC-32, checked
    DIR/new/                                  one being made; removed at the next start
    DIR/incoming/                             one being received; likewise, unless it is installed

A snapshot counts once its directory has its name, which is done last: rename, then sync. Its file
never changes afterwards, so it can be read, and even removed, while it is being sent. One that is
found to be damaged is removed, so that nobody relies on it.
"""

from __future__ import annotations

import logging
import os
import shutil
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import IO, Final

import msgspec

from dledger.errors import Corruption, CorruptRecordError, DiskFailureError
from dledger.runtime.private_files import make_folder, open_private
from store.durable_io import SHORTAGE_ERRNOS, make_directory, sync_directory, sync_file, write_file
from store.state import keys
from store.state.lmdb_env import DATA_FILE, LOCK_FILE, UnusableStateError, read_value, store_errors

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
    """What a snapshot is of."""

    version: int
    applied_index: int
    applied_term: int
    size_bytes: int
    crc: int


class Snapshots:
    """The snapshots of one replica. `keep` of them stay, the newest.

    Concurrency: `newest` is for the loop, all else for one thread at a time.
    """

    def __init__(self, directory: Path, *, keep: int = 1) -> None:
        """Looks at what is there; removes what was never finished.

        Raises:
            DiskFailureError: The directory cannot be used.
        """
        self.directory = directory
        self.incoming = directory / INCOMING
        self._keep = keep
        with store_errors(directory):
            make_directory(directory)
            shutil.rmtree(directory / NEW, ignore_errors=True)
        self._newest = self._find_newest()

    @property
    def newest(self) -> SnapshotInfo | None:
        """Returns the newest snapshot, or None."""
        return self._newest

    def data_file(self, info: SnapshotInfo) -> Path:
        """Returns the file of a snapshot."""
        return self._place(info.applied_index) / DATA_FILE

    # --- made here --------------------------------------------------------------------------

    def prepare(self, copy_to: Callable[[Path], None]) -> SnapshotInfo:
        """Makes a copy and syncs it; it does not count before `commit`. Blocks for as long.

        Args:
            copy_to: From `StateStore.copying`.

        Raises:
            DiskFullError: No room; nothing is left behind.
            DiskFailureError: The disk failed.
        """
        new = self.directory / NEW
        shutil.rmtree(new, ignore_errors=True)
        try:
            with store_errors(new):
                make_folder(new)
                copy_to(new)
                size, crc = _sync(new)
                try:
                    index, term = _applied(new)
                except UnusableStateError as error:
                    raise DiskFailureError(f"the copy is not readable: {error}") from error
                info = SnapshotInfo(VERSION, index, term, size, crc)
                write_file(new / MANIFEST, encode_manifest(info))
                sync_directory(new)
        except BaseException:
            shutil.rmtree(new, ignore_errors=True)
            raise
        return info

    def commit(self, info: SnapshotInfo) -> None:
        """Makes the prepared copy the newest snapshot, and removes old ones.

        Durability: synced on return.
        """
        target = self._place(info.applied_index)
        with store_errors(self.directory):
            if target.exists() and self.verify(info.applied_index):
                shutil.rmtree(self.directory / NEW)  # of the same state
            else:
                (self.directory / NEW).rename(target)
            sync_directory(self.directory)
        self._newest = info
        older = [name for name in self._names() if int(name) <= info.applied_index]
        for name in older[self._keep :]:
            shutil.rmtree(self.directory / name, ignore_errors=True)

    # --- received ---------------------------------------------------------------------------

    def check_received(self, applied_index: int, size_bytes: int, crc: int) -> SnapshotInfo:
        """Checks and syncs the copy in `incoming`. It does not count before `use`.

        Raises:
            CorruptRecordError: The file is not what was announced.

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
        """Returns a checked copy and its file, before or after `use`; None if there is none."""
        for directory in (self.incoming, self._place(applied_index)):
            info = _load(directory)
            if info is not None and info.applied_index == applied_index:
                return info, directory / DATA_FILE
        return None

    def use(self, info: SnapshotInfo) -> None:
        """Makes a received copy the one that counts, and removes all others.

        Durability: synced on return. Interrupted, it can be done again.
        """
        target = self._place(info.applied_index)
        with store_errors(self.directory):
            if _load(self.incoming) == info:
                shutil.rmtree(target, ignore_errors=True)
                self.incoming.rename(target)
                sync_directory(self.directory)
        self._newest = info
        for name in self._names():
            if name != target.name:
                shutil.rmtree(self.directory / name, ignore_errors=True)

    def drop_received(self) -> None:
        """Removes what has arrived and is not installed."""
        shutil.rmtree(self.incoming, ignore_errors=True)

    # --- found ------------------------------------------------------------------------------

    def keep_only(self, belongs: Callable[[SnapshotInfo], bool]) -> None:
        """Removes snapshots that are not of this replica's log, and those that cannot be read."""
        for name in self._names():
            info = _load(self.directory / name)
            if info is None or not belongs(info):
                logger.warning("snapshot removed, it does not belong to the log: name=%s", name)
                self._remove(name)

    def verify(self, applied_index: int) -> bool:
        """Reads a whole snapshot; removes it if it is damaged. Says whether it is intact."""
        directory = self._place(applied_index)
        info = _load(directory)
        if info is not None and (directory / DATA_FILE).exists():
            with store_errors(directory), (directory / DATA_FILE).open("rb") as file:
                if _sum(file) == (info.size_bytes, info.crc):
                    return True
        logger.error("snapshot removed, it is damaged: applied_index=%d", applied_index)
        self._remove(directory.name)
        return False

    def restore_into(self, state_directory: Path) -> SnapshotInfo | None:
        """Copies the newest intact snapshot into an empty state directory.

        Returns:
            The snapshot, None if there is none.

        Raises:
            DiskFullError: No room; it can be done again.

        Durability: synced on return; interrupted, it leaves no data file.
        """
        while (info := self._newest) is not None:
            try:
                install_file(self.data_file(info), state_directory, info)
            except CorruptRecordError as error:
                logger.error("snapshot removed, it is damaged: %s", error)
                self._remove(self._place(info.applied_index).name)
                continue
            logger.info("state restored from a snapshot applied_index=%d", info.applied_index)
            return info
        return None

    def _place(self, applied_index: int) -> Path:
        return self.directory / f"{applied_index:0{_NAME_DIGITS}d}"

    def _names(self) -> list[str]:
        """Returns the names of finished snapshots, the newest first."""
        with store_errors(self.directory):
            found = os.listdir(self.directory)
        names = [name for name in found if len(name) == _NAME_DIGITS and name.isdigit()]
        return sorted(names, reverse=True)

    def _find_newest(self) -> SnapshotInfo | None:
        found = (_load(self.directory / name) for name in self._names())
        return next((info for info in found if info is not None), None)

    def _remove(self, name: str) -> None:
        shutil.rmtree(self.directory / name, ignore_errors=True)
        self._newest = self._find_newest()


def encode_manifest(info: SnapshotInfo) -> bytes:
    """Returns the manifest as stored: msgpack, then a CRC-32 of it."""
    data = msgspec.msgpack.encode(info)
    return data + zlib.crc32(data).to_bytes(4, "big")


def decode_manifest(data: bytes) -> SnapshotInfo | None:
    """Returns what a manifest says, or None if it is none of ours or damaged."""
    if len(data) < 5 or zlib.crc32(data[:-4]) != int.from_bytes(data[-4:], "big"):
        return None
    try:
        info = msgspec.msgpack.decode(data[:-4], type=SnapshotInfo)
    except msgspec.DecodeError:
        return None
    return info if info.version == VERSION and info.applied_index >= 0 else None


def install_file(source: Path, state_directory: Path, info: SnapshotInfo) -> None:
    """Copies a snapshot's file to where the live environment has its own, checking it.

    Raises:
        CorruptRecordError: The file is not what the manifest says.

    Durability: synced on return; the data file appears whole or not at all.
    """
    copy_checked(source, state_directory, info)
    with store_errors(state_directory):
        replace_data_file(state_directory)


def replace_data_file(state_directory: Path) -> None:
    """Gives the file of `copy_checked` the name of the live one, which nobody has open.

    Durability: synced on return.
    """
    # Its readers belong to the old file.
    (state_directory / LOCK_FILE).unlink(missing_ok=True)
    (state_directory / NEW_DATA_FILE).replace(state_directory / DATA_FILE)
    sync_directory(state_directory)


def copy_checked(source: Path, state_directory: Path, info: SnapshotInfo) -> None:
    """Copies a snapshot's file beside the live one. On any thread. If it fails nothing is left.

    Raises:
        CorruptRecordError: The file is not what the manifest says.
        DiskFullError: No room.

    Durability: synced on return.
    """
    temporary = state_directory / NEW_DATA_FILE
    try:
        with (
            store_errors(state_directory),
            source.open("rb") as old,
            open_private(temporary, "wb") as new,
        ):
            found = _sum(old, new)
            new.flush()
            sync_file(new.fileno())
        if found != (info.size_bytes, info.crc):
            raise CorruptRecordError(str(source), 0, Corruption.BAD_CHECKSUM)
    except BaseException:
        temporary.unlink(missing_ok=True)
        raise


def _load(directory: Path) -> SnapshotInfo | None:
    """Returns what the manifest in a directory says, None without a valid one."""
    try:
        with (directory / MANIFEST).open("rb") as file:
            return decode_manifest(file.read(_MANIFEST_BYTES_MAX))
    except OSError as error:
        if error.errno in SHORTAGE_ERRNOS:
            raise  # it may well be valid
        return None


def _sum(file: IO[bytes], copy: IO[bytes] | None = None) -> tuple[int, int]:
    """Reads a file to its end; returns its size and CRC-32. What cannot be read counts as gone."""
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
        logger.error("cannot read %s: %s", file.name, error)
        return b""


def _sync(directory: Path) -> tuple[int, int]:
    """Syncs a copy's file; returns its size and CRC-32."""
    with (directory / DATA_FILE).open("rb+") as file:
        sync_file(file.fileno())
        return _sum(file)


def _applied(directory: Path) -> tuple[int, int]:
    """Returns applied index and term of a copy, 0 if it holds nothing yet.

    Raises:
        UnusableStateError: It is not a copy of a state.
    """
    value = read_value(directory, "meta", keys.APPLIED_KEY)
    return (0, 0) if value is None else keys.APPLIED.unpack(value)
