"""Sends and receives snapshots, and puts a received one in the place of log and state.

The order makes a crash at any moment leave the old log and state or lead to the new ones: the
received copy is checked; `installing` is written (`broker.disk.install_marker`; from here on a
start
finishes the work); the log is reset to the first record; the state becomes the snapshot, which
counts from now on; `installing` says `done`.
"""

from __future__ import annotations

import asyncio
import logging
import os
import shutil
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
from store.state.lmdb_env import DATA_FILE, store_errors
from store.state.snapshots import NEW_DATA_FILE, SnapshotInfo, copy_checked

logger = logging.getLogger(__name__)

SNAPSHOT_BYTES_MAX: Final = 1 << 40


class FileReader:
    """A snapshot's file being sent. Satisfies `raft.protocols.SnapshotReader`."""

    def __init__(self, path: Path, info: SnapshotInfo) -> None:
        self.applied_index = info.applied_index
        self.size_bytes = info.size_bytes
        self.crc = info.crc
        self._file = os.open(path, os.O_RDONLY | os.O_CLOEXEC)

    def read(self, position: int, size_bytes: int) -> bytes:
        """Returns a piece; shorter only at the end."""
        return os.pread(self._file, size_bytes, position)

    def close(self) -> None:
        """Lets go of it."""
        os.close(self._file)


class FileWriter:
    """A snapshot's file being received. Satisfies `raft.protocols.SnapshotWriter`."""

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
        """Stores the next piece.

        Raises:
            DiskFullError: The file is given up then.
            RemoteProtocolError: There would be more than was announced.
        """
        if self.position + len(data) > self.size_bytes:
            raise RemoteProtocolError("a snapshot is longer than announced")
        with store_errors(self.directory):
            self._file.write(data)
        self.position += len(data)

    def finish(self) -> None:
        """Hands what was written to the operating system."""
        with store_errors(self.directory):
            self._file.close()

    def abort(self) -> None:
        """Throws away what was received."""
        self._file.close()
        shutil.rmtree(self.directory, ignore_errors=True)


class Installer:
    """The snapshots of one replica. Satisfies `raft.protocols.SnapshotExchange`."""

    def __init__(
        self,
        directory: Path,
        stores: Stores,
        maintenance: Maintenance,
    ) -> None:
        """Prepares the exchange.

        Args:
            directory: The replica's data directory.
            stores: What lies in it, open.
            maintenance: For copying and syncing.
        """
        log = stores.log
        self._directory = directory
        self._stores = stores
        self._log = log
        self._store = stores.store
        self._snapshots = stores.snapshots
        self._maintenance = maintenance
        self._catching_up = stores.catching_up
        self._task: asyncio.Task[None] | None = None
        log.subscribe_durable(self._on_durable)
        self._on_durable(log.durable_index)

    @property
    def catch_up_index(self) -> int:
        """How far the state may be ahead of the log; 0: not at all."""
        return 0 if self._catching_up is None else self._catching_up.applied_index

    def open_newest(self) -> FileReader | None:
        """Returns the newest snapshot, None if there is none."""
        newest = self._snapshots.newest
        return None if newest is None else FileReader(self._snapshots.data_file(newest), newest)

    def receive(self, applied_index: int, size_bytes: int, crc: int) -> FileWriter:
        """Begins to receive one; an earlier unfinished one is given up.

        Raises:
            RemoteProtocolError: Sizes are impossible.
        """
        if not 0 < size_bytes <= SNAPSHOT_BYTES_MAX or applied_index <= 0:
            raise RemoteProtocolError(f"a snapshot of {size_bytes} bytes at {applied_index}")
        return FileWriter(self._snapshots.incoming, applied_index, size_bytes, crc)

    def install(
        self,
        writer: SnapshotWriter,
        record: bytes,
        may_install: Callable[[], bool],
        done: Callable[[int | None, DLedgerError | None], None],
    ) -> None:
        """Replaces log and state; see `raft.protocols.SnapshotExchange`."""
        if not isinstance(writer, FileWriter):
            raise RemoteProtocolError("not a snapshot of ours")

        async def run() -> None:
            try:
                applied_index = await self._install(writer, record, may_install)
            except CorruptRecordError as error:
                # The snapshot's, not the log's: it arrived damaged and is sent again.
                done(None, RemoteProtocolError(str(error)))
            except DLedgerError as error:
                done(None, error)
            else:
                done(applied_index, None)

        self._task = asyncio.get_running_loop().create_task(run(), name="install-snapshot")

    async def close(self) -> None:
        """Ends an installation under way; a start finishes it if it had begun for good."""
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
        async with self._stores.copying:
            # No await from here on: the event loop, and so Raft, sees the old or the new.
            if not may_install():
                snapshots.drop_received()
                (state_directory / NEW_DATA_FILE).unlink(missing_ok=True)
                raise TransferFailedError("the log has gone on meanwhile; no snapshot is needed")
            self._exchange(info, record)
        return self._store.applied_index

    def _exchange(self, info: SnapshotInfo, record: bytes) -> None:
        """Puts the received snapshot in the place of log and state.

        Raises:
            DiskFullError: Nothing has changed.
            DiskFailureError: The replica must stop; the next start finishes it.
        """
        done = begin_installation(self._directory, info.applied_index, record)
        try:
            self._log.reset_to(record)
            self._store.replace()
            self._snapshots.use(info)
            end_installation(self._directory)
        except Exception as error:  # whatever it is, half of it has happened
            raise DiskFailureError(f"a snapshot is installed half-way: {error}") from error
        self._catching_up = done

    def _on_durable(self, _index: int) -> None:
        """Forgets the installation once the log has reached the state, also on disk."""
        if self._catching_up is None:
            return
        if self._log.synced_index < self._catching_up.applied_index:
            return
        try:
            forget_installation(self._directory)
        except StoreError as error:
            logger.warning(
                "the end of a snapshot's installation was not stored, trying again later: %s", error
            )
        else:
            self._catching_up = None
