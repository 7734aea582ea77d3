"""Sending, receiving and installing snapshots.

The steps of an installation are ordered so that, after a crash at any point, the replica either
keeps its old log and state or completes the installation:

1. Verify the received copy, and convert it if an older release sent it.
2. Write the `installing` marker (`broker.disk.install_marker`). From here on, a restart
   completes the installation.
3. Reset the log to its new first record.
4. Replace the state, and make the received snapshot the newest one.
5. Mark the installation as done.
"""

from __future__ import annotations

import asyncio
import logging
import os
import shutil
from array import array
from collections.abc import Callable
from pathlib import Path
from typing import Final

from broker.disk.install_marker import begin_installation, end_installation, forget_installation
from broker.disk.maintenance_thread import Maintenance
from broker.disk.stores import Stores
from dledger.errors import (
    CorruptRecordError,
    DiskFailureError,
    DLedgerError,
    RemoteProtocolError,
    StoreError,
    TransferFailedError,
)
from dledger.raft.interfaces import SnapshotWriter
from dledger.runtime.private_files import make_folder, open_private
from store.state.checked_file import compute_checksums
from store.state.lmdb_env import DATA_FILE, store_errors
from store.state.migration import migrate
from store.state.snapshots import NEW_DATA_FILE, SnapshotInfo, copy_checked

logger = logging.getLogger(__name__)

SNAPSHOT_BYTES_MAX: Final = 1 << 40


class FileReader:
    """A snapshot file being sent. Implements `raft.interfaces.SnapshotReader`."""

    def __init__(self, path: Path, info: SnapshotInfo) -> None:
        self.applied_index = info.applied_index
        self.size_bytes = info.size_bytes
        self.crc = info.crc
        self._file = os.open(path, os.O_RDONLY | os.O_CLOEXEC)

    def read(self, position: int, size_bytes: int) -> bytes:
        """Return a chunk, which is short at the end of the file and empty if it is unreadable."""
        try:
            return os.pread(self._file, min(size_bytes, self.size_bytes - position), position)
        except OSError as error:
            logger.error("cannot read the snapshot that is being sent: reason=%s", error)
            return b""

    def close(self) -> None:
        """Close the file."""
        os.close(self._file)


class FileWriter:
    """A snapshot file being received. Implements `raft.interfaces.SnapshotWriter`."""

    def __init__(self, directory: Path, applied_index: int, size_bytes: int, crc: int) -> None:
        self.directory = directory
        self.applied_index = applied_index
        self.size_bytes = size_bytes
        self.crc = crc
        self.position = 0
        with store_errors(directory):
            shutil.rmtree(directory, ignore_errors=True)
            make_folder(directory, exist_ok=False)
            self._file = open_private(directory / DATA_FILE, "wb")

    def write(self, data: bytes) -> None:
        """Write the next chunk.

        Raises:
            DiskFullError: The disk is full, and the transfer must be aborted.
            RemoteProtocolError: The data exceeds the announced size.
        """
        if self.position + len(data) > self.size_bytes:
            raise RemoteProtocolError(
                "the received snapshot is larger than the size that the leader announced"
            )
        with store_errors(self.directory):
            self._file.write(data)
        self.position += len(data)

    def finish(self) -> None:
        """Close the file, flushing it to the operating system."""
        with store_errors(self.directory):
            self._file.close()

    def abort(self) -> None:
        """Discard the received data."""
        self._file.close()
        shutil.rmtree(self.directory, ignore_errors=True)


class Installer:
    """A replica's snapshot transfer service. Implements `raft.interfaces.SnapshotExchange`."""

    def __init__(
        self,
        directory: Path,
        stores: Stores,
        maintenance: Maintenance,
    ) -> None:
        log = stores.log
        self._directory = directory
        self._stores = stores
        self._log = log
        self._store = stores.store
        self._snapshots = stores.snapshots
        self._maintenance = maintenance
        self._catching_up = stores.catching_up
        self._last_sent: SnapshotInfo | None = None
        self._task: asyncio.Task[None] | None = None
        log.subscribe_durable(self._on_durable)
        self._on_durable(log.durable_index)

    @property
    def catch_up_index(self) -> int:
        """The log index of an installed snapshot that the log has not reached yet, or 0."""
        return 0 if self._catching_up is None else self._catching_up.applied_index

    def open_newest(self) -> FileReader | None:
        """Open the newest snapshot for a follower, if there is one."""
        newest = self._snapshots.newest
        if newest is None:
            return None
        if newest == self._last_sent:
            self._stores.snapshot_resent.set()
        self._last_sent = newest
        try:
            return FileReader(self._snapshots.data_file(newest), newest)
        except FileNotFoundError:
            return None  # the maintenance thread has just deleted it

    def receive(self, applied_index: int, size_bytes: int, crc: int) -> FileWriter:
        """Start receiving a snapshot, discarding any unfinished one.

        Raises:
            RemoteProtocolError: The size or index is out of range.
        """
        if not 0 < size_bytes <= SNAPSHOT_BYTES_MAX or applied_index <= 0:
            raise RemoteProtocolError(
                f"the leader announced an invalid snapshot: {size_bytes} bytes at log "
                f"index {applied_index}"
            )
        return FileWriter(self._snapshots.incoming, applied_index, size_bytes, crc)

    def install(
        self,
        writer: SnapshotWriter,
        record: bytes,
        may_install: Callable[[], bool],
        done: Callable[[int | None, DLedgerError | None], None],
    ) -> None:
        """Replace the log and state in the background; see `SnapshotExchange.install`."""
        if not isinstance(writer, FileWriter):
            raise RemoteProtocolError("the snapshot was not received by this installer")

        async def run() -> None:
            try:
                applied_index = await self._install(writer, record, may_install)
            except CorruptRecordError as error:
                # The received snapshot is corrupt, not the local log. That is not fatal: the leader
                # sends the snapshot again.
                done(None, RemoteProtocolError(str(error)))
            except DLedgerError as error:
                done(None, error)
            else:
                done(applied_index, None)

        self._task = asyncio.get_running_loop().create_task(run(), name="install-snapshot")

    async def close(self) -> None:
        """Cancel any snapshot installation.

        If it has begun to replace the log and state, the next start completes it.
        """
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def _install(
        self, writer: FileWriter, record: bytes, may_install: Callable[[], bool]
    ) -> int:
        writer.finish()
        snapshots, state_directory = self._snapshots, self._directory / "state"
        key = (writer.applied_index, writer.size_bytes, writer.crc)
        info = await self._maintenance.run(lambda: snapshots.check_received(*key))
        source = writer.directory / DATA_FILE
        await self._maintenance.run(lambda: copy_checked(source, state_directory, info))
        checksums = await self._maintenance.run(lambda: _prepare(state_directory / NEW_DATA_FILE))
        async with self._stores.copying:
            # No await from here on, so Raft sees either the old log and state or the new ones. The
            # log may have advanced during the copy, and resetting it then could discard
            # acknowledged entries.
            if not may_install():
                snapshots.drop_received()
                (state_directory / NEW_DATA_FILE).unlink(missing_ok=True)
                raise TransferFailedError(
                    "the snapshot was not installed: the log has advanced and no longer needs it"
                )
            self._exchange(info, record, checksums)
        return self._store.applied_index

    def _exchange(self, info: SnapshotInfo, record: bytes, checksums: array[int]) -> None:
        """Replace the log and state with the received snapshot.

        Raises:
            DiskFullError: Nothing has changed.
            DiskFailureError: The replica must stop. The next start completes the installation.
        """
        # The marker must be durable before the log or state changes. Otherwise a crash would leave
        # them mismatched with no record of how to finish.
        done = begin_installation(self._directory, info.applied_index, record)
        try:
            self._log.reset_to(record)
            self._store.replace(checksums)
            self._snapshots.use(info)
            end_installation(self._directory)
        except Exception as error:  # log and state may not match, so any error is fatal
            raise DiskFailureError(f"the snapshot installation failed half-way: {error}") from error
        self._catching_up = done

    def _on_durable(self, _index: int) -> None:
        """Remove the installation's marker file once the synced log has reached the snapshot."""
        if self._catching_up is None:
            return
        # Use the synced index: if the marker were removed earlier, a power failure could leave the
        # state ahead of the log, and the replica would not start.
        if self._log.synced_index < self._catching_up.applied_index:
            return
        try:
            forget_installation(self._directory)
        except StoreError as error:
            logger.warning(
                (
                    "cannot remove the marker file of a finished snapshot installation, "
                    "will retry: reason=%s"
                ),
                error,
            )
        else:
            self._catching_up = None


def _prepare(path: Path) -> array[int]:
    """Convert a received state to the current format, and return its page checksums."""
    migrate(path)
    with store_errors(path):
        return compute_checksums(path)
