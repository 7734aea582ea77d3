"""The replicas of the bit flip campaign: their files, their supervisor and their backups."""

from __future__ import annotations

import logging
import os
import shutil
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from unittest.mock import patch

from benchmarks.bit_flip_support.backlog import ViolationError, persist
from broker.backup.create import take_backup
from broker.backup.files import BackupError
from broker.backup.restore import restore_replica
from dledger import Admin
from dledger.errors import DLedgerError
from dledger.testing import LocalCluster, server_loader

SETTINGS = {
    "store": {
        "segment_bytes": 64 << 10,
        "tail_cache_bytes": 0,
        "retention_hours": 1_000_000,
        "scrub_bytes_per_s": 1 << 30,
    }
}
# Months of damage arrive in minutes, so the scrubs run as much more often. No cache hides damage,
# and a small log has index files.
_CONSTANTS = {
    "broker.repair.scrubber.PASS_PAUSE_S": 0.1,
    "broker.disk.state_repair.PAUSE_MIN_S": 0.1,
    "broker.disk.state_repair.PAUSE_FACTOR": 0,
    "broker.disk.state_repair.STEP_S": 0.001,
    "broker.disk.state_repair.RETRY_S": 0.1,
    "broker.repair.repairer.UNNEEDED_RETRY_S": 0.2,
    "store.log.reader._RECORD_CACHE_BYTES": 0,
    "store.state.index_buffer.ENTRIES_MAX": 200,
    "broker.disk.indexer.INTERVAL_S": 0.1,
}
_REPAIR_S = 2.0
# A file is of the first kind whose pattern it matches.
KINDS = {
    "segment": "log/" + "[0-9]" * 20,
    "segment-index": "log/*.index",
    "vote": "log/vote",
    "members": "log/members",
    "durable-mark": "log/durable.mark",
    "state": "state/data.mdb",
    "message-index": "state/index/*",
    "snapshot": "snapshots/*/data.mdb",
    "snapshot-metadata": "snapshots/*/*",
    "other": "*",
}
# The log lines with which a replica reports a repair or a compaction.
_EVENTS = {
    "compactions": "compacting the log",
    "repairs of log records": "repaired damage in the commit log",
    "deletions of released damage": "deleted a damaged part of the commit log",
    "repairs of segment indexes": "rebuilt a missing or damaged index file",
    "repairs of the message index": "index file rebuilt from the log",
    "repairs of the message index at startup": "index file removed, it is rebuilt",
    "repairs of snapshots": "removed a damaged snapshot",
    "repairs of the state": "broker state discarded",
    "repairs of small files": "check this disk: file=",
}


class _EventCounter(logging.Handler):
    """A counter of events that, unlike the replicas' metrics, survives their restarts."""

    def __init__(self) -> None:
        super().__init__()
        self.counts: Counter[str] = Counter()

    def emit(self, record: logging.LogRecord) -> None:
        self.counts.update(kind for kind, text in _EVENTS.items() if text in str(record.msg))


@contextmanager
def accelerated(*, verify: bool) -> Iterator[Counter[str]]:
    """Adapt the servers of this process to the campaign, and count their `_EVENTS`."""
    with ExitStack() as stack:
        for name, value in _CONSTANTS.items():
            stack.enter_context(patch(f"{server_loader.__name__}.{name}", value))
        # The servers have their own copy of each module. Backups and restores use the original.
        for prefix in () if verify else (f"{server_loader.__name__}.", ""):
            stack.enter_context(patch(f"{prefix}store.log.record.crc32", lambda *_: 0))
        counter = _EventCounter()
        servers = logging.getLogger(server_loader.__name__)
        stack.callback(servers.setLevel, servers.level)
        stack.callback(servers.removeHandler, counter)
        servers.setLevel(logging.INFO)
        servers.addHandler(counter)
        yield counter.counts


class Replicas:
    """A supervisor that restarts a replica whose state was damaged. No other replica may stop."""

    def __init__(self, cluster: LocalCluster, admin: Admin, compact: Callable[[], None]) -> None:
        self._compact = compact
        self.names = cluster.replicas()
        self.restart_count = 0
        self.refused_backup_count = 0
        self._cluster = cluster
        self._admin = admin
        self._may_stop: set[str] = set()
        self._passes: dict[str, int] = {}

    def files(self, name: str) -> dict[str, list[Path]]:
        """Return a replica's files by kind."""
        found: dict[str, list[Path]] = {}
        for folder, _, names in sorted(os.walk(self._cluster._host(name).config.data_directory)):
            for path in sorted(Path(folder, each) for each in names):
                kind = next(kind for kind, pattern in KINDS.items() if path.match(pattern))
                found.setdefault(kind, []).append(path)
        return found

    def expect_damage(self, name: str, kind: str) -> None:
        """Allow what may follow from damage to a file of this kind."""
        if kind == "state":
            self._may_stop.add(name)

    def start(self, name: str) -> None:
        """Start a replica, as a supervisor does."""
        try:
            self._cluster.restart(name)
        except DLedgerError as error:
            raise ViolationError(f"{name} does not start: {error}") from error

    def supervise(self) -> None:
        """Restart the replicas that have stopped because of damage."""
        for name in self.names:
            if self._cluster.state(name) == "down":
                if name not in self._may_stop:
                    failure = self._cluster._host(name).failure
                    raise ViolationError(f"{name} stopped with an intact state: {failure!r}")
                self._may_stop.remove(name)
                self.restart_count += 1
                self.start(name)

    def leader(self) -> str:
        """Wait for a leader and return its name."""
        return persist("an election", lambda: self._cluster.leader(timeout_s=0.1), self.supervise)

    def make_leader(self, name: str) -> None:
        """Transfer the leadership to a replica, so that clients read its files."""

        def attempt() -> bool:
            if self.leader() != name:
                self._admin.transfer_leader(self._cluster.groups[0], name)
            return self.leader() == name

        persist(f"the transfer to {name}", attempt, self.supervise)

    def wait_caught_up(self, name: str) -> int:
        """Wait until a replica has applied all that is committed now, and return that index."""
        index = self._figure(self.leader(), "commitIndex")
        self._wait(f"catching up {name}", lambda: self._figure(name, "appliedIndex") >= index)
        return index

    def note_scrub(self, name: str) -> None:
        """Note how far the scrub of a damaged replica is."""
        self._passes[name] = self._figure(name, "logScrubPasses")

    def wait_scrubbed(self, name: str) -> None:
        """Wait until a replica has checked and repaired its whole log since `note_scrub`."""
        first = self._passes.get(name, 0)

        def is_scrubbed() -> bool:
            # The running pass may be past the damage. A restart resets the count.
            has_passed = self._figure(name, "logScrubPasses") not in (0, first, first + 1)
            return has_passed and not self._figure(name, "logDamagedRecords")

        self._wait_repaired(f"the scrub of {name}", is_scrubbed)

    def back_up(self, name: str, target: Path) -> None:
        """Take or update a backup of a replica. It may be refused until the damage is repaired."""
        config, group = self._cluster._host(name).config, self._cluster.groups[0]
        index = self.wait_caught_up(name)

        def attempt() -> bool:
            taken_ms = int(self._cluster.time() * 1000)
            try:
                members = self._admin.replicas(group)
                take_backup(config, target, members, taken_ms=taken_ms, commit_index=index)
            except BackupError:
                self.refused_backup_count += 1
                raise
            return True

        self._wait_repaired(f"the backup of {name}", attempt)

    def _figure(self, name: str, field: str) -> int:
        read = partial(self._admin.broker_runtime_info, self._cluster.address(name))
        return int(persist(f"the status of {name}", read, self.supervise)[field])

    def _wait_repaired(self, what: str, attempt: Callable[[], bool]) -> None:
        """Wait, and keep retention going: an expired record may be on no peer any more."""
        compact_at = time.monotonic() + _REPAIR_S

        def between() -> None:
            nonlocal compact_at
            self.supervise()
            if time.monotonic() >= compact_at:
                self._compact()
                compact_at = time.monotonic() + _REPAIR_S

        persist(what, attempt, between)

    def _wait(self, what: str, attempt: Callable[[], bool]) -> None:
        persist(what, attempt, self.supervise)


@contextmanager
def restored(backup: Path, directory: Path, now_s: float) -> Iterator[LocalCluster]:
    """Run a new cluster of one replica from a backup, with its clock at `now_s`."""
    with LocalCluster(replicas=1, directory=directory, settings=SETTINGS) as cluster:
        [name] = cluster.replicas()
        cluster.advance(seconds=max(0, now_s - cluster.time()))
        cluster.stop(name)
        config = cluster._host(name).config
        shutil.rmtree(config.data_directory)
        try:
            restore_replica(backup, config)
            cluster.restart(name)
        except DLedgerError as error:
            raise ViolationError(f"the backup cannot be restored: {error}") from error
        cluster.wait_until_serving()
        yield cluster
