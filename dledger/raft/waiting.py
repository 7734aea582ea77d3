"""Who waits on a leader: proposals for their entry, reads for its office to be confirmed."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, Final

import msgspec

from dledger.errors import DLedgerError, ProposalRejectedError
from dledger.raft.protocols import ProposalCallback

logger = logging.getLogger(__name__)

# So much may be answered and not applied: more would save little, and make the apply a pause.
PUT_OFF_COUNT_MAX: Final = 16
PUT_OFF_BYTES_MAX: Final = 64 * 1024


class Proposal(msgspec.Struct, frozen=True):
    """An entry that somebody wants to hear of."""

    index: int
    term: int
    size_bytes: int
    deadline: float
    callback: ProposalCallback
    on_committed: Callable[[], bool] | None = None


class Proposals:
    """Proposals under way, in the order of the log. Each is answered once.

    A callback may propose again, or end the replica, while others are being answered: so whoever
    is to be answered is taken out first, one at a time.
    """

    def __init__(self, on_raised: Callable[[BaseException], None]) -> None:
        """Begins with none.

        Args:
            on_raised: Gets what a callback raises. The others are answered all the same.
        """
        self._waiting: deque[Proposal] = deque()
        self._on_raised = on_raised
        self.size_bytes = 0
        self.told_index = 0  # the last entry whose `on_committed` was called
        self._told_bytes = 0  # of those that are not applied
        self._may_wait = True  # all of these have said so

    def __len__(self) -> int:
        return len(self._waiting)

    def __iter__(self) -> Iterator[Proposal]:
        return iter(self._waiting)

    def add(self, proposal: Proposal) -> None:
        """Takes one that was appended just now."""
        self._waiting.append(proposal)
        self.size_bytes += proposal.size_bytes

    def committed(self, applied: int, ready: int) -> bool:
        """Calls `on_committed` of the entries behind `applied`, up to one that must be applied.

        Only while the term of the proposals lasts: then their entries are those of the log.

        Returns:
            Whether all up to `ready` may be applied later.
        """
        if self.told_index <= applied:
            self.told_index, self._told_bytes, self._may_wait = applied, 0, True
        waiting = self._waiting
        while self._may_wait and self.told_index < ready:
            place = self.told_index + 1 - waiting[0].index if waiting else -1
            if not 0 <= place < len(waiting) or (tell := waiting[place].on_committed) is None:
                return False
            self.told_index += 1
            self._told_bytes += waiting[place].size_bytes
            self._may_wait = bool(self._call(tell))
        is_little = ready - applied < PUT_OFF_COUNT_MAX and self._told_bytes < PUT_OFF_BYTES_MAX
        return self._may_wait and is_little

    def applied(self, entries: Sequence[Any], results: Sequence[object]) -> None:
        """Answers those whose places in the log are decided."""
        waiting = self._waiting
        if not waiting:
            return
        for entry, result in zip(entries, results, strict=True):
            while waiting and waiting[0].index <= entry.index:
                proposal = waiting.popleft()
                if proposal.index == entry.index and proposal.term == entry.term:
                    self._answer(proposal, result, None)
                else:
                    text = "another leader's entry took the place; not stored"
                    self._answer(proposal, None, ProposalRejectedError(text))

    def expire(self, now: float, error: Callable[[], DLedgerError]) -> None:
        """Answers those whose time is over."""
        while self._waiting and self._waiting[0].deadline <= now:
            self._answer(self._waiting.popleft(), None, error())

    def fail(self, error: DLedgerError) -> None:
        """Answers all with an error."""
        while self._waiting:
            self._answer(self._waiting.popleft(), None, error)

    def _answer(self, proposal: Proposal, result: object, error: DLedgerError | None) -> None:
        self.size_bytes -= proposal.size_bytes
        self._call(partial(proposal.callback, result, error))

    def _call(self, callback: Callable[[], object]) -> object:
        try:
            return callback()
        except Exception as raised:
            logger.exception("the callback of a proposal raised")
            self._on_raised(raised)
            return None


class Barriers:
    """Reads that wait until this leader is confirmed and has applied what it knew."""

    def __init__(self) -> None:
        self._waiting: list[tuple[int, int, asyncio.Future[None]]] = []

    def __len__(self) -> int:
        return len(self._waiting)

    def add(self, round_: int, commit_index: int) -> asyncio.Future[None]:
        """Returns what is done when the round is confirmed and the index applied."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append((round_, commit_index, future))
        return future

    def release(self, is_confirmed: Callable[[int], bool], applied_index: int) -> None:
        """Lets go whoever has waited long enough."""
        waiting = []
        for round_, commit_index, future in self._waiting:
            if applied_index < commit_index or not is_confirmed(round_):
                waiting.append((round_, commit_index, future))
            elif not future.done():
                future.set_result(None)
        self._waiting = waiting

    def fail(self, error: DLedgerError) -> None:
        """Refuses them all."""
        waiting, self._waiting = self._waiting, []
        for _round, _index, future in waiting:
            if not future.done():
                future.set_exception(error)
