"""Batching of acknowledgements, and tracking of in-flight changes to popped messages.

The applied state does not reflect a proposal until it is committed. `PendingChanges` tracks the
affected messages, so that no conflicting entry is proposed in the meantime.

`PopAcks` combines acknowledgements into log entries. Those that arrive while entries are being
replicated go into the next entry. The fixed cost of an entry dominates, so acknowledgements that
are not urgent linger briefly.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Sequence
from typing import Final

from broker.append.write_gate import WriteGate
from broker.interfaces import LogView, RaftView
from broker.replicated.commands import encode_entry
from broker.replicated.pop_commands import ACKS_PER_COMMAND_MAX, Ack, Acked, AckMessages
from broker.replicated.pop_table import offsets_of, unpack_bits
from dledger.errors import DLedgerError, FlowControlError, InvariantError

PoppedMessageKey = tuple[str, str, int, int]  # consumer group, topic, queue ID, queue offset


class PendingChanges:
    """The popped messages with a proposed change that is not applied yet.

    If a proposal's outcome is unknown, its entry may still be in the log. The message then stays in
    this set until the term changes, or until all entries that were in the log at the time of the
    error are applied. Call on the event loop.
    """

    def __init__(self, raft: RaftView, log: LogView) -> None:
        self._raft = raft
        self._log = log
        self._message_keys: Counter[PoppedMessageKey] = Counter()
        # The term and the index that resolve each, oldest first.
        self._indeterminate: OrderedDict[PoppedMessageKey, tuple[int, int]] = OrderedDict()

    def __len__(self) -> int:
        return len(self._message_keys) + len(self._indeterminate)

    def __contains__(self, message_key: PoppedMessageKey) -> bool:
        return message_key in self._message_keys or self._is_indeterminate(message_key)

    def begin(self, message_keys: Sequence[PoppedMessageKey]) -> None:
        """Record that a proposal for these messages is in flight."""
        self.drop_resolved()
        self._message_keys.update(message_keys)

    def end(
        self, message_keys: Sequence[PoppedMessageKey], error: DLedgerError | None = None
    ) -> None:
        """Record the outcome of a proposal for these messages."""
        # Avoid `Counter.__isub__`, which scans every key.
        for message_key in message_keys:
            if self._message_keys[message_key] > 1:
                self._message_keys[message_key] -= 1
            else:
                del self._message_keys[message_key]
            if error is not None and not error.definite:
                self._indeterminate[message_key] = (self._raft.term, self._log.last_index)
                self._indeterminate.move_to_end(message_key)

    def drop_resolved(self) -> None:
        """Stop tracking messages whose proposed change no longer has an unknown outcome.

        The outcome is settled once the change's log index is applied or the Raft term changes.
        """
        while self._indeterminate and not self._is_indeterminate(next(iter(self._indeterminate))):
            pass

    def _is_indeterminate(self, message_key: PoppedMessageKey) -> bool:
        if message_key not in self._indeterminate:
            return False
        term, index = self._indeterminate[message_key]
        if term == self._raft.term and index > self._raft.applied_index:
            return True
        del self._indeterminate[message_key]
        return False


WAITING_MAX: Final = 65_536
PENDING_MESSAGES_MAX: Final = 4 * WAITING_MAX  # one acknowledgement can cover many messages
IN_FLIGHT_MAX: Final = 2

Done = Callable[[Acked | None, DLedgerError | None], None]


class PopAcks:
    """Batcher of pop acknowledgements. Call on the event loop."""

    def __init__(self, raft: RaftView, gate: WriteGate, in_flight: PendingChanges) -> None:
        self._raft = raft
        self._gate = gate
        self._pending_changes = in_flight
        self._waiting: deque[tuple[Ack, Done]] = deque()
        self._in_flight = 0
        self._due_s = math.inf  # deadline for proposing the pending batch, in loop time
        self._flushing: asyncio.Handle | None = None
        self._flushing_s = math.inf  # time of the scheduled flush

    def add(self, ack: Ack, callback: Done, linger_s: float = 0.0) -> None:
        """Add a validated acknowledgement to the pending batch.

        Args:
            ack: The acknowledgement.
            callback: Receives the result once it is committed and applied, or the error.
            linger_s: How long it may wait for more acknowledgements.

        Raises:
            NotLeaderError, DiskFullError, FlowControlError: Refused; nothing was added.
        """
        self._gate.check()
        if len(self._pending_changes) >= PENDING_MESSAGES_MAX:
            self._pending_changes.drop_resolved()
        if len(self._waiting) >= WAITING_MAX or len(self._pending_changes) >= PENDING_MESSAGES_MAX:
            raise FlowControlError(
                f"{len(self._pending_changes)} acknowledgements are in flight; retry later"
            )
        self._pending_changes.begin(_message_keys(ack))
        self._waiting.append((ack, callback))
        self._due_s = min(self._due_s, asyncio.get_running_loop().time() + linger_s)
        self._schedule()

    def _schedule(self) -> None:
        if not self._waiting or self._in_flight >= IN_FLIGHT_MAX:
            return
        if self._flushing is not None:
            if self._flushing_s <= self._due_s:
                return
            self._flushing.cancel()
        loop = asyncio.get_running_loop()
        self._flushing_s = self._due_s
        left_s = self._due_s - loop.time()
        if left_s > 0:
            self._flushing = loop.call_later(left_s, self._flush)
        else:
            self._flushing = loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._flushing = None
        count = min(len(self._waiting), ACKS_PER_COMMAND_MAX)
        taken = [self._waiting.popleft() for _ in range(count)]
        self._due_s = 0.0 if self._waiting else math.inf
        if not taken:
            return
        self._in_flight += 1

        def done(result: object, error: DLedgerError | None) -> None:
            self._in_flight -= 1
            for number, (ack, callback) in enumerate(taken):
                self._pending_changes.end(_message_keys(ack), error)
                if error is not None:
                    callback(None, error)
                elif isinstance(result, tuple) and len(result) == len(taken):
                    callback(Acked(result[number]), None)
                else:
                    raise InvariantError(
                        f"unexpected result of the command that acknowledges messages: {result!r}"
                    )
            self._schedule()

        try:
            self._raft.propose(encode_entry(AckMessages([ack for ack, _ in taken])), done)
        except DLedgerError as error:
            done(None, error)


def _message_keys(ack: Ack) -> list[PoppedMessageKey]:
    offsets = offsets_of(ack.key.start, unpack_bits(ack.bits))
    return [(ack.group, ack.topic, ack.queue_id, offset) for offset in offsets]
