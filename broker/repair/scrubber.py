"""The scrub: a slow, endless check of the committed log, which finds damage in unread records."""

from __future__ import annotations

import asyncio
import contextlib
from functools import partial
from pathlib import Path
from typing import Final

from broker.activity.statistics import Counters
from broker.disk.maintenance_thread import Maintenance
from broker.repair.repairer import Repairer
from broker.task_health import TaskHealth
from dledger.errors import CorruptRecordError
from dledger.raft.node import RaftNode
from store.filesystem import FileSystem
from store.log.commit_log import CommitLog
from store.log.scrub import find_damage, load_position, save_position

TASK: Final = "log-scrub"
STEP_BYTES: Final = 256 << 10
PASS_PAUSE_S: Final = 10.0
SAVE_INTERVAL_S: Final = 5.0


class Scrubber:
    """The service that reads the log from disk, step by step, and reports damage for repair."""

    def __init__(
        self,
        log: CommitLog,
        raft: RaftNode,
        repairer: Repairer,
        *,
        fs: FileSystem,
        directory: Path,
        maintenance: Maintenance,
        counters: Counters,
        health: TaskHealth,
    ) -> None:
        self._log = log
        self._raft = raft
        self._repairer = repairer
        self._fs = fs
        self._directory = directory
        self._maintenance = maintenance
        self._counters = counters
        self._health = health

    async def run(self, bytes_per_s: int) -> None:
        """Check the log again and again, starting where the previous process stopped."""
        saved = load_position(self._fs, self._directory)
        while True:
            await asyncio.sleep(PASS_PAUSE_S)
            with self._health.attempt(TASK):
                await self._run_pass(saved, bytes_per_s)
                self._log.repair_small_files()
            saved = 0
            self._counters.scrub_passes += 1

    async def _run_pass(self, saved: int, bytes_per_s: int) -> None:
        loop = asyncio.get_running_loop()
        # Committed records are never truncated, so they cannot change during a step.
        last = min(self._raft.commit_index, self._log.synced_index)
        index, save_at = saved, loop.time() + SAVE_INTERVAL_S
        while (index := max(index, self._log.first_index)) <= last:
            index, size_bytes = await self._step(index, last)
            self._counters.scrubbed_bytes += size_bytes
            if loop.time() >= save_at:
                saved, save_at = index, loop.time() + SAVE_INTERVAL_S
                await self._save(saved)
            await asyncio.sleep(size_bytes / bytes_per_s)
        if saved:
            await self._save(0)

    async def _step(self, first: int, last: int) -> tuple[int, int]:
        """Check records from index `first` on. Return the next index and the bytes read."""
        try:
            span = self._log.span(first, last, STEP_BYTES)
        except CorruptRecordError as error:
            # The segment has no index file, and cannot get one before this repair.
            self._repairer.report(error, is_needed=False)
            return self._log.last_in_segment(first) + 1, STEP_BYTES
        except OSError as error:
            self._health.record_failure(TASK, error)
            return self._log.last_in_segment(first) + 1, STEP_BYTES
        try:
            found = await self._maintenance.run(partial(find_damage, self._fs, span))
        except OSError as error:
            found = None
            self._health.record_failure(TASK, f"cannot read {span.path}: {error}")
        if found is None or first < self._log.first_index:  # or retention has deleted the file
            return span.last_index + 1, span.size_bytes
        index, damage = found
        self._repairer.report(damage, is_needed=False)
        return index + 1, span.size_bytes

    async def _save(self, index: int) -> None:
        with contextlib.suppress(OSError):  # only a restart would repeat some work
            await self._maintenance.run(partial(save_position, self._fs, self._directory, index))
