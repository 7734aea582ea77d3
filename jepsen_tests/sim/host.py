"""A simulated host with a disk, a clock and one server process."""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import Callable, Coroutine, Sequence
from pathlib import Path
from random import Random
from typing import Any

from dledger.errors import DiskFullError, DLedgerError
from jepsen_tests.sim.file_faults import needs_space, no_space_error
from jepsen_tests.sim.loop import PROCESS, HostClock, Process, VirtualLoop
from jepsen_tests.sim.network import Network
from jepsen_tests.simulated_files import PowerLossError, SimulatedFileSystem
from store.log.config import StoreConfig
from store.log.group_commit import SyncSource, SyncWork, run_work
from store.log.raw_records import RawRecords

IDLE_S = 0.2
CAPACITY_BYTES = 1 << 30
_STATE = Path()


class Disk:
    """A simulated disk with its active and pending faults."""

    def __init__(self, random: Random, sync_s: float, *, ignores_sync: bool = False) -> None:
        self.random = random
        self.files = SimulatedFileSystem(capacity_bytes=CAPACITY_BYTES, ignores_sync=ignores_sync)
        self.size_bytes = CAPACITY_BYTES
        self.sync_s = sync_s
        self.extra_sync_s = 0.0
        self.fail_syncs = 0  # number of upcoming syncs that fail
        self.crash_in = 0  # operations until the process crashes
        # If set, `crash_in` starts to count at the first operation for which this returns True.
        self.crash_from: Callable[[str, Path], bool] | None = None
        self.fill_in = 0  # operations until the disk is full
        self.is_full = False
        self.is_state_full = False  # a full disk also fails LMDB writes
        self.refused = 0  # operations that failed for lack of space
        self.on_crash: Callable[[], None] | None = None
        self.failed = 0
        self.files.on_call = self._called

    def replace(self, files: SimulatedFileSystem) -> None:
        """Switch to the file system left by a crash."""
        self.files = files
        files.on_call = self._called

    def sync_latency(self) -> float:
        """Draw the duration of a sync."""
        return (self.sync_s + self.extra_sync_s) * self.random.uniform(0.5, 2.0)

    def heal(self) -> None:
        """Clear all recoverable faults."""
        self.extra_sync_s = 0.0
        self.fail_syncs = 0
        self.crash_in = 0
        self.fill_in = 0
        self.is_full = self.is_state_full = False
        self.files.capacity_bytes = self.size_bytes

    def fill(self) -> None:
        """Use up the free space."""
        self.is_full = True
        free = self.files.free_bytes(Path())
        self.files.capacity_bytes -= max(0, free - 4096)

    def change_file(self, operation: str, path: Path) -> None:
        """Apply disk faults to a change of a real file; see `state_disk`."""
        self._called(operation, path)
        if self.is_full and needs_space(operation, path):
            self.refused += 1
            raise no_space_error(path)

    def write_state(self) -> None:
        """Apply disk faults to an LMDB write transaction."""
        self._called("write", _STATE)
        if self.is_full and self.is_state_full:
            self.refused += 1
            raise DiskFullError("no space for the state (simulated)")

    def _called(self, operation: str, path: Path) -> None:
        if self.fill_in:
            self.fill_in -= 1
            if not self.fill_in:
                self.fill()
                # Another program has taken the space that was freed for a new file.
                self.refused += operation in ("remove", "sync_directory", "create")
        if self.crash_from is not None and self.crash_from(operation, path):
            self.crash_from = None
        if self.crash_in and self.crash_from is None:
            self.crash_in -= 1
            if not self.crash_in and self.on_crash is not None:
                self.on_crash()
                raise PowerLossError
        if operation == "sync" and self.fail_syncs:
            self.fail_syncs -= 1
            self.failed += 1
            raise OSError(errno.EIO, os.strerror(errno.EIO))


class SimulatedSyncWorker:
    """A simulated sync thread that completes pending work after the disk latency.

    A sync covers the data written before it starts. That data is durable only when the sync ends.
    """

    def __init__(self, loop: VirtualLoop, disk: Disk) -> None:
        self._loop = loop
        self._disk = disk
        self._source: SyncSource | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._work: SyncWork | None = None
        self._wanted = False
        self._error: DLedgerError | None = None

    def start(self, source: SyncSource) -> None:
        """Attach the source of sync work."""
        self._source = source

    def wake(self, delay_s: float = 0.0) -> None:
        """Schedule a sync, after the running sync if there is one."""
        if self._source is None or self._error is not None:
            return
        if self._work is not None:
            self._wanted = True
            return
        if self._timer is not None:
            if delay_s > 0:
                return
            self._timer.cancel()
        self._timer = self._loop.call_later(delay_s, self._begin)

    def post(self, callback: Callable[[], None]) -> None:
        """Schedule a callback on the event loop."""
        self._loop.call_soon(callback)

    def drain(self) -> DLedgerError | None:
        """Complete the running sync now and report its result asynchronously."""
        work, source = self._work, self._source
        if work is not None and source is not None:
            self._disarm()
            self._work = None
            self._error = run_work(work)
            self._loop.call_soon(self._report, work, self._error)
            self._again()
        return self._error

    def stop(self) -> None:
        """Complete the running sync and stop reporting results."""
        self.drain()
        self._source = None
        self._disarm()

    def _begin(self) -> None:
        self._timer = None
        source = self._source
        if source is None:
            return
        work = source.take_work()
        if work is None:
            return
        self._work = work
        self._timer = self._loop.call_later(self._disk.sync_latency(), self._end)

    def _end(self) -> None:
        self._timer = None
        work, source = self._work, self._source
        if work is None or source is None:
            return
        self._work = None
        self._error = run_work(work)
        self._again()
        source.work_done(work, self._error)

    def _again(self) -> None:
        if self._error is not None:
            return
        if self._wanted:
            self._wanted = False
            self._begin()
        else:
            self._timer = self._loop.call_later(IDLE_S, self._idle)

    def _idle(self) -> None:
        self._timer = None
        if self._source is not None:
            self._source.idle()

    def _report(self, work: SyncWork, error: DLedgerError | None) -> None:
        if self._source is not None:
            self._source.work_done(work, error)

    def _disarm(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


class Host:
    """A machine that runs at most one server process at a time."""

    def __init__(
        self,
        network: Network,
        name: str,
        address: str,
        seed: int,
        *,
        sync_s: float,
        ignores_sync: bool = False,
    ) -> None:
        self.network = network
        self.loop = network.loop
        self.name = name
        self.address = address
        self.random = Random(f"{seed}/{name}")
        self.disk = Disk(self.random, sync_s, ignores_sync=ignores_sync)
        self.clock = HostClock(self.loop)
        self.process: Process | None = None
        self.app: Any = None  # the server object of the current process
        self.foreign_service: Process | None = None  # foreign service on the Raft port
        self.incarnation = 0
        self.boots = 0
        self.is_on = True
        self.refused: str | None = None  # reason why the server cannot be started
        self.resumed = 0  # snapshot installations completed during startup
        self.damaged: list[str] = []
        self.edited: list[str] = []  # replica list for the next start; empty means all
        self.is_edited = False  # the current process has an edited replica list
        network.add_machine(name, address)

    def preempt_at(self, readings: int, seconds: float) -> None:
        """Stall the process for `seconds` just before its `readings`-th clock reading."""
        left = readings

        def before() -> None:
            nonlocal left
            process = PROCESS.get()
            if process is None or process is not self.process:
                return  # a reading by the harness
            left -= 1
            if left <= 0:
                self.clock.before_reading = None
                self.loop.preempt(process, seconds)

        self.clock.before_reading = before

    @property
    def is_running(self) -> bool:
        """Whether the process is alive, even if paused."""
        return self.process is not None and self.process.is_alive

    @property
    def is_paused(self) -> bool:
        """Whether the process is alive and paused."""
        return self.is_running and self.process is not None and self.process.is_paused

    def start(self, app: Any, main: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Start a server process, powering on the host if necessary."""
        if not self.is_on:
            self.is_on = True
            self.network.power_on(self.name)
        self.incarnation += 1
        self.is_edited = False
        self.process = Process(self.loop, self.name, f"{self.name}#{self.incarnation}")
        self.app = app
        self.process.spawn(main())

    def take_replicas(self, everybody: Sequence[str]) -> list[str]:
        """Return the replica list for the starting process, consuming any edit."""
        edited, self.edited = self.edited, []
        self.is_edited = bool(edited)
        return edited or list(everybody)

    def change_file(self, operation: str, path: Path) -> None:
        """Apply this host's faults to a change of a real file; see `state_disk`."""
        if not self.is_running:
            raise PowerLossError  # the process died earlier in this callback
        self.disk.change_file(operation, path)

    def kill(self) -> None:
        """Simulate SIGKILL: written data survives and scheduled callbacks never run."""
        process = self.process
        if process is None or not process.is_alive:
            return
        process.kill()
        self.network.process_died(process)
        self.disk.replace(self.disk.files.process_death())
        self.disk.crash_in = 0

    def power_off(self) -> None:
        """Simulate a power loss: unsynced data may be lost and peers are not notified."""
        process = self.process
        if process is not None:
            process.kill()
        self.network.power_off(self.name, process)
        self.is_on = False
        self.boots += 1
        self.disk.replace(self.disk.files.power_loss(self.random))
        self.disk.crash_in = 0

    def log_files(self) -> RawRecords:
        """Return the log's records, on a copy of the disk that injects no faults."""
        files = SimulatedFileSystem()
        directory = Path("/log")
        files.make_directory(directory)
        for path in self.disk.files._names:
            if path.name.isdigit():
                content = self.disk.files.content(path)
                files.write(files.create(directory / path.name, len(content)), 0, [content])
        return RawRecords(files, directory, StoreConfig().record_bytes_max)

    def flip_bit(self, random: Random) -> str:
        """Flip a random bit in the log and return its location, or "" if there is none."""
        files = self.disk.files
        paths = sorted(path for path in files._names if path.name.isdigit())
        if not paths:
            return ""
        path = random.choice(paths)
        used = len(files.content(path).rstrip(b"\0"))
        if not used:
            return ""
        position = random.randrange(used)
        files.flip_bit(path, position, random.randrange(8))
        where = f"{path.name} byte {position}"
        self.damaged.append(where)
        return where
