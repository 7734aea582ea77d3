"""Which popped messages somebody is ending or keeping longer right now.

What is proposed for a message is decided later; until then the state says what was before. So
nothing that would contradict it, in a log entry of its own, may be begun meanwhile.

Gathers acknowledgements of popped messages, so that many become one log entry.

What arrives while an entry is on its way to a majority goes into the next one. An entry costs the
replicas more than what it says; so acknowledgements that nobody waits for are kept for a moment.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter, deque
from collections.abc import Callable, Sequence
from typing import Final

from broker.append.write_gate import WriteGate
from broker.interfaces import LogView, RaftView
from broker.replicated.commands import encode_entry
from broker.replicated.pop_commands import ACKS_PER_COMMAND_MAX, Ack, Acked, AckMessages
from broker.replicated.pop_table import offsets_of, unpack_bits
from dledger.errors import DLedgerError, FlowControlError, InvariantError

PoppedMessageKey = tuple[str, str, int, int]  # group, topic, queue id, queue offset


class UnderWay:
    """Messages for which something is on its way into the log. Loop only.

    After an indefinite error it may be in the log still: that is decided once the log is applied up
    to where it ended then, or with the term. Within one term an entry is before that or nowhere.
    """

    def __init__(self, raft: RaftView, log: LogView) -> None:
        self._raft = raft
        self._log = log
        self._places: Counter[PoppedMessageKey] = Counter()
        self._undecided: dict[
            PoppedMessageKey, tuple[int, int]
        ] = {}  # the term, the index that decides

    def __len__(self) -> int:
        return len(self._places) + len(self._undecided)

    def __contains__(self, place: PoppedMessageKey) -> bool:
        return place in self._places or self._is_undecided(place)

    def begin(self, places: Sequence[PoppedMessageKey]) -> None:
        """Notes that something is proposed for messages."""
        self._places.update(places)

    def end(self, places: Sequence[PoppedMessageKey], error: DLedgerError | None = None) -> None:
        """Notes what became of it."""
        # Not `Counter.__isub__`: that looks at every place there is.
        for place in places:
            if self._places[place] > 1:
                self._places[place] -= 1
            else:
                del self._places[place]
            if error is not None and not error.definite:
                self._undecided[place] = (self._raft.term, self._log.last_index)

    def forget_decided(self) -> None:
        """Forgets what is decided by now after an indefinite error; others do when they ask."""
        for place in list(self._undecided):
            self._is_undecided(place)

    def _is_undecided(self, place: PoppedMessageKey) -> bool:
        if place not in self._undecided:
            return False
        term, index = self._undecided[place]
        if term == self._raft.term and index > self._raft.applied_index:
            return True
        del self._undecided[place]
        return False


WAITING_MAX: Final = 65_536
PLACES_MAX: Final = 4 * WAITING_MAX  # an acknowledgement may be of many messages
IN_FLIGHT_MAX: Final = 2

Done = Callable[[Acked | None, DLedgerError | None], None]


class PopAcks:
    """Acknowledgements on their way into the log. Loop only."""

    def __init__(self, raft: RaftView, gate: WriteGate, under_way: UnderWay) -> None:
        """Prepares it; `under_way` is kept up to date with what is acknowledged."""
        self._raft = raft
        self._gate = gate
        self._under_way = under_way
        self._waiting: deque[tuple[Ack, Done]] = deque()
        self._in_flight = 0
        self._due_s = math.inf  # when what waits is to be proposed, on the loop's clock
        self._flushing: asyncio.Handle | None = None
        self._flushing_s = math.inf  # when that will be

    def add(self, ack: Ack, callback: Done, patience_s: float = 0.0) -> None:
        """Takes an acknowledgement.

        Args:
            ack: Already checked.
            callback: Gets what became of it once that is committed and applied, or an error.
            patience_s: For how long it may wait for others.

        Raises:
            NotLeaderError, DiskFullError, FlowControlError: Refused; nothing was taken.
        """
        self._gate.check()
        if len(self._waiting) >= WAITING_MAX or len(self._under_way) >= PLACES_MAX:
            raise FlowControlError(f"{len(self._under_way)} acknowledgements are under way")
        self._under_way.begin(_places(ack))
        self._waiting.append((ack, callback))
        self._due_s = min(self._due_s, asyncio.get_running_loop().time() + patience_s)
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
                self._under_way.end(_places(ack), error)
                if error is not None:
                    callback(None, error)
                elif isinstance(result, tuple) and len(result) == len(taken):
                    callback(Acked(result[number]), None)
                else:
                    raise InvariantError(f"acknowledging returned {result!r}")
            self._schedule()

        try:
            self._raft.propose(encode_entry(AckMessages([ack for ack, _ in taken])), done)
        except DLedgerError as error:
            done(None, error)


def _places(ack: Ack) -> list[PoppedMessageKey]:
    offsets = offsets_of(ack.key.start, unpack_bits(ack.bits))
    return [(ack.group, ack.topic, ack.queue_id, offset) for offset in offsets]
