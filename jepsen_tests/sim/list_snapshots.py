"""Snapshots and log compaction for the raft layer's list of numbers.

They replace `broker.disk.snapshot_install` and `broker.disk.retention`, with the same guarantee: a
crash leaves either the old log and state or the new ones.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import msgspec

from dledger.errors import DLedgerError, RemoteProtocolError, TransferFailedError
from jepsen_tests.sim.host import Host
from store.log.commit_log import CommitLog
from store.log.config import StoreConfig
from store.log.reset import reset_directory
from store.state.lmdb_env import store_errors

INSTALL_S = 0.01
_State = tuple[int, list[int]]


class ListState:
    """The applied numbers. Like LMDB in the page cache, they survive a kill but not power loss."""

    def __init__(self, applied_index: int = 0, values: list[int] | None = None) -> None:
        self.applied_index = applied_index
        self.values: list[int] = values or []


@dataclass
class SnapshotStorage:
    """A host's snapshot storage, modelled as always durable."""

    newest: tuple[int, bytes] | None = None
    installing: bytes | None = None  # the first record of the new log
    catch_up_index: int = 0


def snapshot_storage_of(host: Host) -> SnapshotStorage:
    """Return a host's snapshot storage, creating it if needed."""
    shelf: SnapshotStorage | None = getattr(host, "shelf", None)
    if shelf is None:
        shelf = SnapshotStorage()
        host.shelf = shelf  # type: ignore[attr-defined]
    return shelf


def load_state(host: Host) -> ListState:
    """Return a host's applied state, which reverts to the newest snapshot after a power loss."""
    boot, state = getattr(host, "list_state", (-1, None))
    if boot != host.boots or state is None:
        newest = snapshot_storage_of(host).newest
        state = ListState(*_decode(newest[1])) if newest else ListState()
        host.list_state = (host.boots, state)  # type: ignore[attr-defined]
    return state  # type: ignore[no-any-return]


def finish_installation(host: Host, directory: Any, config: StoreConfig) -> int | None:
    """Finish an interrupted installation and return its applied index, or None if there is none."""
    shelf = snapshot_storage_of(host)
    if shelf.installing is None or shelf.newest is None:
        return None
    with store_errors(directory):  # as the broker does
        reset_directory(host.disk.files, directory, config, shelf.installing)
    state = load_state(host)
    _replace(host, state, shelf)
    return state.applied_index


def _replace(host: Host, state: ListState, shelf: SnapshotStorage) -> None:
    newest = shelf.newest
    if newest is not None:
        state.applied_index, state.values = _decode(newest[1])
        shelf.catch_up_index = state.applied_index
    shelf.installing = None


def _decode(data: bytes) -> _State:
    state: _State = msgspec.msgpack.decode(data, type=_State)
    return state


class Reader:
    """A snapshot being sent."""

    def __init__(self, applied_index: int, data: bytes) -> None:
        self.applied_index = applied_index
        self.size_bytes = len(data)
        self.crc = zlib.crc32(data)
        self._data = data

    def read(self, position: int, size_bytes: int) -> bytes:
        """Return a piece."""
        return self._data[position : position + size_bytes]

    def close(self) -> None:
        """Do nothing: no file is open."""


class Writer:
    """A snapshot being received."""

    def __init__(self, applied_index: int, size_bytes: int, crc: int) -> None:
        self.key = (applied_index, size_bytes, crc)
        self.data = b""

    @property
    def position(self) -> int:
        """The number of bytes stored."""
        return len(self.data)

    def write(self, data: bytes) -> None:
        """Store a piece."""
        self.data += data

    def abort(self) -> None:
        """Discard the received data."""
        self.data = b""


class ListSnapshots:
    """The simulated `SnapshotExchange` of one replica."""

    def __init__(
        self,
        host: Host,
        log: CommitLog,
        state: ListState,
        on_installed: Callable[[int], None],
        *,
        install_s: float = INSTALL_S,
    ) -> None:
        self._install_s = install_s
        self._host = host
        self._log = log
        self._state = state
        self._storage = snapshot_storage_of(host)
        self._on_installed = on_installed
        log.subscribe_durable(self._on_durable)
        self._on_durable(log.durable_index)

    @property
    def catch_up_index(self) -> int:
        """The highest index at which the state may be ahead of the log; 0 if it may not."""
        return self._storage.catch_up_index

    def compact(self, keep: int) -> int:
        """Take a snapshot and compact the log, keeping `keep` applied entries.

        Returns:
            The number of segments removed.
        """
        log, state = self._log, self._state
        if not state.applied_index or self._storage.catch_up_index:
            return 0
        data = msgspec.msgpack.encode((state.applied_index, state.values))
        self._storage.newest = (state.applied_index, data)
        removal = log.detach_old_segments(log.offset_end, state.applied_index - keep)
        if removal is None:
            return 0
        removal.run()
        return len(removal.segments)

    def open_newest(self) -> Reader | None:
        """Open the newest snapshot, or return None if there is none."""
        newest = self._storage.newest
        return None if newest is None else Reader(*newest)

    def receive(self, applied_index: int, size_bytes: int, crc: int) -> Writer:
        """Start receiving a snapshot."""
        return Writer(applied_index, size_bytes, crc)

    def install(
        self,
        writer: Any,
        record: bytes,
        may_install: Callable[[], bool],
        done: Callable[[int | None, DLedgerError | None], None],
    ) -> None:
        """Replace the log and the state after a simulated delay."""

        def run() -> None:
            applied_index, size, crc = writer.key
            if (len(writer.data), zlib.crc32(writer.data)) != (size, crc):
                done(None, RemoteProtocolError("the snapshot was corrupted in transit"))
                return
            shelf = self._storage
            try:
                if not may_install():
                    raise TransferFailedError(
                        "the log has advanced; the snapshot is no longer needed"
                    )
                shelf.newest, shelf.installing = (applied_index, writer.data), record
                self._log.reset_to(record)
            except DLedgerError as error:
                done(None, error)
                return
            _replace(self._host, self._state, shelf)
            self._on_installed(applied_index)
            done(self._state.applied_index, None)

        self._host.loop.call_later(self._install_s, run)

    def _on_durable(self, index: int) -> None:
        if index >= self._storage.catch_up_index:
            self._storage.catch_up_index = 0
