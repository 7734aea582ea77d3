"""The installation of a snapshot as the disk remembers it, so that a start can finish it.

    DATA/installing            msgpack [applied index, first record, done], then CRC-32
    DATA/installing.done       the same that says done, to take its place

`installing` exists from the moment on at which a received snapshot (`snapshots/incoming/`) takes
the place of log and state. It says `done` when it has, and then goes when the log has reached the
state; until then the state is allowed to be ahead of the log.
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
    """What the marker says."""

    applied_index: int
    record: bytes
    is_done: bool


def read_marker(directory: Path) -> Installation | None:
    """Returns what is being installed, None if nothing is.

    Raises:
        StoreError: The marker is damaged.
    """
    return _read(directory / MARKER)


def begin_installation(directory: Path, applied_index: int, record: bytes) -> Installation:
    """Writes the marker, and before it the one that is to take its place.

    Returns:
        What the latter says.

    Raises:
        DiskFullError: Nothing is being installed.

    Durability: synced on return.
    """
    done = Installation(applied_index, record, is_done=True)
    _write(directory / DONE_MARKER, done)
    _write(directory / MARKER, Installation(applied_index, record, is_done=False))
    return done


def end_installation(directory: Path) -> None:
    """Lets the marker say that only the log has to follow. A full disk does not hinder it.

    Durability: synced on return.
    """
    with store_errors(directory):
        (directory / DONE_MARKER).replace(directory / MARKER)
        sync_directory(directory)


def forget_installation(directory: Path) -> None:
    """Removes the marker. Durability: synced on return."""
    with store_errors(directory):
        (directory / MARKER).unlink(missing_ok=True)
        (directory / DONE_MARKER).unlink(missing_ok=True)
        sync_directory(directory)


def finish_installation(
    directory: Path, log_config: StoreConfig, fs: FileSystem, snapshots: Snapshots
) -> Installation | None:
    """At a start, before anything is opened: finishes what a crash has interrupted.

    Returns:
        The installation whose log has not reached its state yet, or None.

    Raises:
        DiskFullError: No room; it can be done again.
        StoreError: It cannot be finished; this replica must be rebuilt.
    """
    found = read_marker(directory)
    if found is None or found.is_done:
        snapshots.drop_received()
        return found
    received = snapshots.received(found.applied_index)
    if received is None:
        raise StoreError(f"{directory}: the snapshot to be installed is gone; rebuild this replica")
    info, source = received
    logger.warning("finishing the installation of a snapshot applied_index=%d", info.applied_index)
    state_directory = directory / "state"
    done = Installation(found.applied_index, found.record, is_done=True)
    if _read(directory / DONE_MARKER) != done:
        _write(directory / DONE_MARKER, done)  # of an earlier version, which had none
    with store_errors(directory):
        reset_directory(fs, directory / "log", log_config, found.record)
        make_directory(state_directory)
        (state_directory / DATA_FILE).unlink(missing_ok=True)  # makes room for the new one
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
