"""Replay of a restored log in its staging directory."""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Final

from broker.config import BrokerConfig
from broker.disk.stores import open_stores
from broker.replicated.state_machine import BrokerStateMachine, Entry
from dledger.clock import SystemClock
from store.filesystem import OsFileSystem
from store.log.commit_log import CommitLog
from store.state.state_store import StateStore

_STEP_ENTRIES: Final = 1000
_STEP_BYTES: Final = 4 << 20


def batches(log: CommitLog, first: int, last: int) -> Iterator[Sequence[Entry]]:
    """Yield the entries from `first` to `last`, inclusive, in batches of a bounded size."""
    while first <= last:
        entries = log.read_entries(first, min(_STEP_ENTRIES, last + 1 - first), _STEP_BYTES)
        first += len(entries)
        yield entries


class Replay:
    """A restored log, and a temporary state that begins at its snapshot."""

    def __init__(self, log: CommitLog, store: StateStore, digest_entries: int) -> None:
        self.log = log
        self.store = store
        self._machine = BrokerStateMachine(store, digest_entries=digest_entries)

    def unapplied(self) -> Iterator[Sequence[Entry]]:
        """Return the batches of entries that the log has now and that are not applied."""
        return batches(self.log, max(self.store.applied_index, 1) + 1, self.log.last_index)

    def apply(self, entries: Sequence[Entry]) -> None:
        """Apply the next entries."""
        self._machine.apply(entries)
        if self.store.index.sealable is not None:
            self.store.index.seal()

    def append(self, command: bytes) -> None:
        """Append an entry to the log without applying it."""
        self.log.append(self.log.last_index + 1, self.log.last_term, command)


@contextmanager
def replaying(directory: Path, config: BrokerConfig) -> Iterator[Replay]:
    """Open the log and the snapshot in a staging directory. The state is deleted afterwards."""
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, directory / "state", ignore_errors=True)
        stores = open_stores(
            replace(config, data_directory=directory), OsFileSystem(), SystemClock()
        )
        stack.callback(stores.close, clean=False)
        yield Replay(stores.log, stores.store, config.digest_entries)
