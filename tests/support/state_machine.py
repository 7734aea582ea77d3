"""The broker state machine, driven directly with commands and no log."""

from typing import NamedTuple

from broker.replicated.commands import encode_entry, encode_raise_level
from broker.replicated.feature_levels import NEWEST
from broker.replicated.state_machine import BrokerStateMachine
from store.state.state_store import StateStore


class LogEntry(NamedTuple):
    index: int
    term: int
    body: bytes


class Machine:
    """Wrapper that applies commands in order. `reopen` simulates a restart after a crash."""

    def __init__(self, path, level=NEWEST):
        self.path = path
        self._open()
        if level:
            self.apply(encode_raise_level(level))

    def _open(self):
        self.store = StateStore.open(self.path, map_bytes=1 << 20, boot_id=lambda: "b")
        self.effects = []
        self.machine = BrokerStateMachine(self.store, self.effects.append)

    def reopen(self):
        self.store.close(clean=False)
        self._open()

    def apply(self, *commands):
        index = self.machine.applied_index
        bodies = [c if isinstance(c, bytes | bytearray) else encode_entry(c) for c in commands]
        entries = [LogEntry(index + number, 1, body) for number, body in enumerate(bodies, 1)]
        return self.machine.apply(entries)
