"""Batching of ack-and-sends, whichever client sent them. Serving leader only.

The inputs that arrive while entries with other inputs are in flight share the next round. They wait
before any check, so a check is as close to its proposal as without rounds. Only proposed entries
delay a round, never an input that waits for another broker group.

Consecutive inputs whose outputs have the same topics share the lookup of their ids. Each input is
then checked, and accepted or refused, on its own.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from itertools import groupby
from typing import Final

from broker.ack_and_send.command_entries import CommandEntries
from broker.ack_and_send.writer import OutputWriter, locations_of
from broker.context import BrokerContext
from broker.dedup.admission import Admission, Found
from broker.dedup.peers import PeerUnavailableError
from broker.replicated.attached_commands import AttachedCommand
from broker.send.deduplicated import Send
from broker.task_health import FATAL_ERRORS
from dledger.errors import DLedgerError, NotLeaderError
from dledger.remoting.bodies.dedup import AckAndSendResult

ROUND_IDS_MAX: Final = 256  # a round with so many starts at once; bounds a loop iteration's work

Outcome = AckAndSendResult | DLedgerError
_Callback = Callable[[DLedgerError | None], None]


class Completion:
    """An input to complete, unless it is completed already, and its outputs for this broker group.

    Attributes:
        mark: The digest that marks the input as completed.
        commands: Returns the commands for the input's entry, just before that is proposed. It may
            raise `DLedgerError`. The contexts that it enters end with the entry's outcome.
        callback: Receives the outcome, never during an apply.
    """

    def __init__(
        self,
        mark: bytes,
        sends: list[Send],
        born_host: bytes,
        commands: Callable[[ExitStack], list[AttachedCommand]],
        callback: Callable[[Outcome], None],
    ) -> None:
        self.mark = mark
        self.sends = sends
        self.born_host = born_host
        self.commands = commands
        self.callback = callback
        self.digests = [mark, *[send.digests[0] for send in sends]]
        self.contexts = ExitStack()

    def finish(self, outcome: Outcome) -> None:
        """End the contexts, and report the outcome."""
        if isinstance(outcome, DLedgerError):
            self.contexts.__exit__(type(outcome), outcome, outcome.__traceback__)
        else:
            self.contexts.close()
        self.callback(outcome)


class CompletionRounds:
    """Proposer of the entries that complete inputs, in the order in which these are added."""

    def __init__(self, context: BrokerContext, writer: OutputWriter, admission: Admission) -> None:
        self._context = context
        self._writer = writer
        self._admission = admission
        self._command_entries = CommandEntries(context, admission)
        self._waiting: list[Completion] = []
        self._waiting_id_count = 0
        self._in_flight = 0  # proposed inputs
        self._decided: list[tuple[Completion, Found, DLedgerError | None]] = []
        self._is_scheduled = False

    def add(self, completion: Completion) -> None:
        """Add an input to the next round."""
        self._waiting.append(completion)
        self._waiting_id_count += len(completion.digests)
        self._schedule()

    def is_contested(self, completion: Completion) -> bool:
        """Return whether an input would have to wait for an entry that has one of its ids."""
        return self._admission.is_appending(completion.digests)

    def _schedule(self) -> None:
        is_due = not self._in_flight or self._waiting_id_count >= ROUND_IDS_MAX
        if is_due and self._waiting and not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._start_round)

    def _start_round(self) -> None:
        count = id_count = 0
        while count < len(self._waiting) and id_count < ROUND_IDS_MAX:
            id_count += len(self._waiting[count].digests)
            count += 1
        taken, self._waiting = self._waiting[:count], self._waiting[count:]
        self._waiting_id_count -= id_count
        for sharing in self._by_lookup(taken):
            self._start(sharing)
        self._is_scheduled = False
        self._schedule()

    def _by_lookup(self, completions: list[Completion]) -> Iterator[list[Completion]]:
        """Split a round. A lookup must not have an id twice, since both would appear to be new."""
        seen: set[bytes] = set()

        def key(each: Completion) -> object:
            is_alone = not seen.isdisjoint(each.digests) or self.is_contested(each)
            seen.update(each.digests)
            return each if is_alone else {send.topic.topic_id for send in each.sends}

        return (list(run) for _, run in groupby(completions, key))

    def _start(self, sharing: list[Completion]) -> None:
        raft = self._context.raft
        if raft.is_serving:
            self._context.tasks.spawn(self._complete(sharing), "ack-and-send")
            return
        for each in sharing:
            each.finish(NotLeaderError(raft.leader_id, raft.term))

    async def _complete(self, sharing: list[Completion]) -> None:
        """Complete the inputs that share a lookup."""

        def proceed(found: Found, done: _Callback) -> None:
            has_room = len(sharing) > 1 and self._has_room(sharing)
            for each in sharing:
                self._propose(each, found, has_room)
            self._command_entries.flush()
            done(None)

        sends = [send for each in sharing for send in each.sends]
        try:
            await self._writer.look_up(sends, [each.mark for each in sharing], proceed)
        except FATAL_ERRORS:
            raise
        except DLedgerError as refusal:
            for each in sharing:
                if len(sharing) == 1 or isinstance(refusal, PeerUnavailableError):
                    each.finish(refusal)
                else:  # a single id may be the cause
                    self._start([each])

    def _has_room(self, sharing: list[Completion]) -> bool:
        """Return whether there is room for all these inputs, which spares a check for each."""
        try:
            self._context.gate.check()
        except FATAL_ERRORS:
            raise
        except DLedgerError:
            return False
        return self._admission.has_ample_room(sum(len(each.digests) for each in sharing))

    def _propose(self, each: Completion, found: Found, has_room: bool) -> None:
        """Add an input to an entry, or else finish it."""
        callback = partial(self._on_decided, each, found)
        try:
            if each.mark not in found:
                commands = each.commands(each.contexts)
                if self._writer.deduplicated.append(
                    each.sends,
                    found,
                    each.born_host,
                    callback,
                    attached=commands,
                    others=[each.mark],
                    has_room=has_room,
                ) or self._command_entries.add(commands, each.mark, callback):
                    self._in_flight += 1
                    return
        except FATAL_ERRORS:
            raise
        except DLedgerError as error:
            each.finish(error)
        else:
            each.finish(AckAndSendResult(locations_of(each.sends, found), is_acknowledged=False))

    def _on_decided(self, each: Completion, found: Found, error: DLedgerError | None) -> None:
        if not self._decided:
            self._context.tasks.spawn(self._finish_decided(), "ack-and-send")
        self._decided.append((each, found, error))

    async def _finish_decided(self) -> None:
        decided, self._decided = self._decided, []
        results = self._writer.deduplicated.results
        for each, found, error in decided:
            each.finish(
                error or AckAndSendResult([*results(each.sends, found)], is_acknowledged=True)
            )
        self._in_flight -= len(decided)
        self._schedule()
