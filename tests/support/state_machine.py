"""The broker state machine, driven directly with commands and a list as its log."""

from typing import NamedTuple

from broker.disk.indexer import recover_index
from broker.replicated.commands import encode_entry, encode_raise_level
from broker.replicated.feature_levels import NEWEST
from broker.replicated.state_machine import BrokerStateMachine
from store.state.state_store import StateStore


class LogEntry(NamedTuple):
    index: int
    term: int
    body: bytes


class ListLog:
    """The part of the CommitLog from which the message index is rebuilt."""

    def __init__(self, entries):
        self.entries = list(entries)
        self.first_index = self.entries[0].index if self.entries else 1
        self.durable_index = self.first_index + len(self.entries) - 1

    def read_entries(self, first, count_max, _bytes_max):
        at = first - self.first_index
        return self.entries[at : at + count_max]

    def locate(self, _physical_offset):
        return None

    def term_at(self, index):
        is_held = self.first_index <= index <= self.durable_index
        return self.entries[index - self.first_index].term if is_held else None


def recover(store, entries):
    """Do what a broker does after a crash: complete the index, and apply the lost entries."""
    recover_index(ListLog(entries), store)
    BrokerStateMachine(store).apply(entries)


def content(store):
    """Return the digest of the state, and the units of every queue."""
    units = {queue: store.index.read(queue, *bounds) for queue, bounds in store.queues.items()}
    return store.digest(), units


def find_by_key(store, topic_id, key, *, unique):
    """Return all physical offsets that the key index has for a key."""
    return [at for step in store.find_by_key(topic_id, key, unique=unique) for at in step]


class Machine:
    """Wrapper that applies commands in order. `reopen` simulates a restart after a crash."""

    def __init__(self, path, level=NEWEST):
        self.path = path
        self.log = []
        self._open()
        if level:
            self.apply(encode_raise_level(level))

    def _open(self, log=()):
        self.store = StateStore.open(self.path, map_bytes=1 << 20, boot_id=lambda: "b")
        if log:
            recover(self.store, log)
        self.effects = []
        self.machine = BrokerStateMachine(self.store, self.effects.append)

    def reopen(self, log=None):
        """Crash and recover from `log`, by default the entries that `apply` has made."""
        self.store.close(clean=False)
        self._open(self.log if log is None else log)

    def apply(self, *commands):
        index = self.machine.applied_index
        bodies = [c if isinstance(c, bytes | bytearray) else encode_entry(c) for c in commands]
        entries = [LogEntry(index + number, 1, body) for number, body in enumerate(bodies, 1)]
        results = self.machine.apply(entries)
        self.log += entries
        return results
