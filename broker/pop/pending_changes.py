"""Tracking of the changes to popped messages that are not applied yet.

The applied state does not reflect a proposal until it is committed. The affected messages are
tracked, so that no conflicting entry is proposed in the meantime.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Sequence

from broker.interfaces import LogView, RaftView
from dledger.errors import DLedgerError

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
