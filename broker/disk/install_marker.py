"""The marker file that lets a restart finish an interrupted snapshot installation.

    DATA/installing            msgpack [applied index, first record, done], then CRC-32
    DATA/installing.done       the same with done set, prepared to replace `installing`

`installing` is written just before a received snapshot (`snapshots/incoming/`) replaces the log and
state. It is marked done after the replacement, and removed when the log has caught up with the
state. While it exists, the state may be ahead of the log.
"""

from __future__ import annotations

import logging
import zlib
from pathlib import Path
from typing import Final

import msgspec

from dledger.errors import StoreError
from store.durable_io import make_directory, replace_file, sync_directory
from store.filesystem import FileSystem
from store.log.config import StoreConfig
from store.log.reset import reset_directory
from store.state.lmdb_env import DATA_FILE, store_errors
from store.state.snapshots import Snapshots, install_file

logger = logging.getLogger(__name__)

MARKER: Final = "installing"
DONE_MARKER: Final = "installing.done"


class Installation(msgspec.Struct, frozen=True, array_like=True):
    """The record of a snapshot installation, as stored in the marker file `installing`."""

    applied_index: int
    record: bytes
    is_done: bool


def read_marker(directory: Path) -> Installation | None:
    """Return the installation in progress, or None.

    Raises:
        StoreError: The marker is corrupt.
    """
    return _read(directory / MARKER)


def begin_installation(directory: Path, applied_index: int, record: bytes) -> Installation:
    """Write the marker files that let a restart finish a snapshot installation.

    The marker for "done" is written first, under a temporary name, so that finishing needs no disk
    space.

    Returns:
        The contents of the marker for "done".

    Raises:
        DiskFullError: The disk is full. The installation has not begun.

    Durability: synced on return.
    """
    done = Installation(applied_index, record, is_done=True)
    _write(directory / DONE_MARKER, done)
    _write(directory / MARKER, Installation(applied_index, record, is_done=False))
    return done


def end_installation(directory: Path) -> None:
    """Mark the installation as done. This is only a rename, so it works on a full disk.

    Durability: synced on return.
    """
    with store_errors(directory):
        (directory / DONE_MARKER).replace(directory / MARKER)
        sync_directory(directory)


def forget_installation(directory: Path) -> None:
    """Remove the marker files of a snapshot installation. Durability: synced on return."""
    with store_errors(directory):
        (directory / MARKER).unlink(missing_ok=True)
        (directory / DONE_MARKER).unlink(missing_ok=True)
        sync_directory(directory)


def finish_installation(
    directory: Path, log_config: StoreConfig, fs: FileSystem, snapshots: Snapshots
) -> Installation | None:
    """Finish an installation that a crash interrupted. Call before opening the stores.

    Returns:
        The installation, if the log has not yet caught up with its state; otherwise None.

    Raises:
        DiskFullError: The disk is full. The call may be repeated.
        StoreError: The installation cannot be finished, and this replica must be rebuilt.
    """
    found = read_marker(directory)
    if found is None or found.is_done:
        snapshots.drop_received()
        return found
    received = snapshots.received(found.applied_index)
    if received is None:
        raise StoreError(f"{directory}: the snapshot to be installed is gone; rebuild this replica")
    info, source = received
    logger.warning(
        "resuming a snapshot installation that a restart interrupted: applied_index=%d",
        info.applied_index,
    )
    state_directory = directory / "state"
    done = Installation(found.applied_index, found.record, is_done=True)
    if _read(directory / DONE_MARKER) != done:
        _write(directory / DONE_MARKER, done)  # older versions did not write this file
    with store_errors(directory):
        reset_directory(fs, directory / "log", log_config, found.record)
        make_directory(state_directory)
        (state_directory / DATA_FILE).unlink(missing_ok=True)  # frees space for the new file
    install_file(source, state_directory, info)
    snapshots.use(info)
    end_installation(directory)
    return done


def _read(path: Path) -> Installation | None:
    try:
        data = path.read_bytes()
    except FileNotFoundError:
        return None
    if len(data) < 4 or zlib.crc32(data[:-4]) != int.from_bytes(data[-4:], "big"):
        raise StoreError(f"{path} is damaged; this replica must be rebuilt")
    return msgspec.msgpack.decode(data[:-4], type=Installation)


def _write(path: Path, installation: Installation) -> None:
    data = msgspec.msgpack.encode(installation)
    with store_errors(path):
        replace_file(path, data + zlib.crc32(data).to_bytes(4, "big"))
