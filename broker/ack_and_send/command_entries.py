"""The log entries for inputs that have no new output in this broker group. Serving leader only."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from broker.context import BrokerContext
from broker.dedup.admission import Admission, Append
from broker.replicated.attached_commands import AttachedCommand
from broker.replicated.commands import encode_entry
from broker.replicated.feature_levels import Level
from broker.replicated.pending_outputs import CompleteInput
from broker.task_health import FATAL_ERRORS
from dledger.errors import DLedgerError, MessageRejectedError

SHARED_BYTES_MAX: Final = 128 * 1024

_Callback = Callable[[DLedgerError | None], None]


@dataclass(slots=True)
class _Entry:
    size_bytes: int = 0
    commands: list[AttachedCommand] = field(default_factory=list)
    inputs: list[tuple[Append, _Callback]] = field(default_factory=list)


class CommandEntries:
    """Batcher of the commands that have no message to go with."""

    def __init__(self, context: BrokerContext, admission: Admission) -> None:
        self._context = context
        self._admission = admission
        self._entry = _Entry()

    def add(self, commands: list[AttachedCommand], mark: bytes, callback: _Callback) -> bool:
        """Add an input's commands; return whether the level allows it. Call `flush` afterwards.

        Raises:
            DLedgerError: The input is refused, and `callback` will not be called.
        """
        context = self._context
        if context.store.level < Level.DATA_IN_LOG:
            return False
        context.gate.check()
        self._admission.check_capacity(1)
        size_bytes, limit = len(self._encode(commands)), context.config.raft.entry_bytes_max
        if size_bytes > limit:
            raise MessageRejectedError(
                f"the outputs take {size_bytes} bytes, but raft.entry_bytes_max is {limit}: send "
                "fewer or smaller outputs for one input"
            )
        if self._entry.size_bytes + size_bytes > min(limit, SHARED_BYTES_MAX):
            self.flush()
        self._entry.size_bytes += size_bytes
        self._entry.commands += commands
        self._entry.inputs.append((self._admission.begin([mark]), callback))
        if size_bytes > SHARED_BYTES_MAX:  # the checks of disk space count only what is proposed
            self.flush()
        return True

    def flush(self) -> None:
        """Propose what was added. The callbacks run later."""
        if not self._entry.inputs:
            return
        entry, self._entry = self._entry, _Entry()
        try:
            self._context.raft.propose(self._encode(entry.commands), partial(self._end, entry))
        except FATAL_ERRORS:
            raise
        except DLedgerError as error:
            asyncio.get_running_loop().call_soon(self._end, entry, None, error)

    def _encode(self, commands: list[AttachedCommand]) -> bytes:
        now_ms, wall_ms = self._context.group_clock.now_ms(), self._context.clock.wall_ms()
        return encode_entry(CompleteInput(now_ms, commands, wall_ms))

    def _end(self, entry: _Entry, _result: object, error: DLedgerError | None) -> None:
        for append, callback in entry.inputs:
            self._admission.end(append, error)
            callback(error)
