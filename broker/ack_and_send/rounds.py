"""Batching of ack-and-sends, whichever client sent them. Serving leader only.

The inputs that arrive while entries with other inputs are in flight share the next round. They wait
before any check, so a check is as close to its proposal as without rounds. Only proposed entries
delay a round, never an input that waits for another broker group.

Consecutive inputs whose outputs have the same topics share the lookup of their ids. Each input is
then checked, and accepted or refused, on its own. If their outputs are for one topic without rules,
they are also appended together, and share the rows of the outputs' ids and the acknowledgements.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from itertools import groupby
from typing import Final

from broker.ack_and_send.command_entries import CommandEntries
from broker.ack_and_send.writer import OutputWriter, locations_of
from broker.context import BrokerContext
from broker.dedup.admission import Admission, Found
from broker.dedup.peers import PeerUnavailableError
from broker.messages.delays import may_be_delayed
from broker.replicated.attached_commands import AttachedCommand
from broker.replicated.feature_levels import Level
from broker.replicated.pop_commands import Ack, attached_final_ack
from broker.replicated.pop_table import RunKey, pack_bits, unpack_bits
from broker.send.admission import has_rules
from broker.send.deduplicated import Send
from broker.task_health import FATAL_ERRORS
from dledger.errors import DLedgerError, NotLeaderError
from dledger.remoting.bodies.dedup import AckAndSendResult

ROUND_IDS_MAX: Final = 256  # a round with so many starts at once; bounds a loop iteration's work
JOINT_BYTES_MAX: Final = 96 * 1024  # the checks of disk space count only what is appended

Outcome = AckAndSendResult | DLedgerError
Ending = Callable[[DLedgerError | None], None]


class Completion:
    """An input to complete, unless it is completed already, and its outputs for this broker group.

    Attributes:
        mark: The digest that marks the input as completed.
        commands: Returns the commands for the input's entry, just before that is proposed. It may
            raise `DLedgerError`. The functions that it adds to `endings` get the entry's outcome.
        callback: Receives the outcome, never during an apply.
        is_local: Whether no output is for another broker group.
        attached: The result of `commands`.
    """

    def __init__(
        self,
        mark: bytes,
        sends: list[Send],
        commands: Callable[[list[Ending]], list[AttachedCommand | Ack]],
        callback: Callable[[Outcome], None],
        *,
        is_local: bool,
    ) -> None:
        self.mark = mark
        self.sends = sends
        self.commands = commands
        self.callback = callback
        self.is_local = is_local
        self.digests = [mark, *[send.digests[0] for send in sends]]
        self.attached: list[AttachedCommand | Ack] = []
        self.endings: list[Ending] = []

    def finish(self, outcome: Outcome) -> None:
        """Call the endings, and report the outcome."""
        while self.endings:
            self.endings.pop()(outcome if isinstance(outcome, DLedgerError) else None)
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
        self._joint: list[Completion] | None = None  # not appended yet; None if none may wait
        self._joint_bytes = 0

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

        def proceed(found: Found, done: Ending) -> None:
            has_room = len(sharing) > 1 and self._has_room(sharing)
            self._joint = [] if has_room and not found and self._may_join(sharing) else None
            for each in sharing:
                self._propose(each, found, has_room)
            self._append_joint()
            self._command_entries.flush()
            done(None)

        sends = [send for each in sharing for send in each.sends]
        try:
            await self._writer.look_up(sends, [each.mark for each in sharing], proceed)
        except FATAL_ERRORS:
            raise
        except DLedgerError as refusal:
            is_of_all = isinstance(refusal, PeerUnavailableError) and not refusal.refusal
            for each in sharing:
                if len(sharing) == 1 or is_of_all:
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
        return self._admission.has_ample_room(sum([len(each.digests) for each in sharing]))

    def _may_join(self, sharing: list[Completion]) -> bool:
        """Return whether no limit needs the outputs of one input to be counted before the next."""
        store, sends = self._context.store, [send for each in sharing for send in each.sends]
        topic_ids = {send.topic.topic_id for send in sends}
        topic = store.topic_by_id(*topic_ids) if len(topic_ids) == 1 else None
        return (
            store.level >= Level.DATA_IN_LOG
            and topic is not None
            and not has_rules(topic, self._context)
            and all(each.is_local for each in sharing)
            and not may_be_delayed("".join([send.header.properties for send in sends]))
        )

    def _propose(self, each: Completion, found: Found, has_room: bool) -> None:
        """Add an input to an entry, or else finish it."""
        try:
            if each.mark not in found:
                each.attached = each.commands(each.endings)
                if self._join(each) or self._append([each], found, has_room):
                    self._in_flight += 1
                    return
        except FATAL_ERRORS:
            raise
        except DLedgerError as error:
            each.finish(error)
        else:
            each.finish(AckAndSendResult(locations_of(each.sends, found), is_acknowledged=False))

    def _join(self, each: Completion) -> bool:
        """Have an input appended with its neighbors, and return whether that is possible."""
        if self._joint is None:
            return False
        self._joint.append(each)
        for send in each.sends:
            self._joint_bytes += len(send.body) + len(send.header.properties)
        if self._joint_bytes >= JOINT_BYTES_MAX:
            self._append_joint()
        return True

    def _append_joint(self) -> None:
        if self._joint:
            inputs, self._joint, self._joint_bytes = self._joint, [], 0
            self._append_or_split(inputs)

    def _append_or_split(self, inputs: list[Completion]) -> None:
        try:
            self._append(inputs, {}, has_room=True)
        except FATAL_ERRORS:
            raise
        except DLedgerError as error:
            if len(inputs) == 1:
                self._on_decided(inputs, {}, error)
                return
            for each in inputs:  # a single output may be the cause
                self._append_or_split([each])

    def _append(self, inputs: list[Completion], found: Found, has_room: bool) -> bool:
        """Append inputs, and return whether that was possible. Several must have new outputs."""
        sends = [send for each in inputs for send in each.sends]
        commands, marks = _commands_of(inputs), [each.mark for each in inputs]
        callback = partial(self._on_decided, inputs, found)
        return self._writer.deduplicated.append(
            sends, found, callback, attached=commands, others=marks, has_room=has_room
        ) or self._command_entries.add(commands, marks[0], callback)

    def _on_decided(
        self, inputs: list[Completion], found: Found, error: DLedgerError | None
    ) -> None:
        if not self._decided:
            self._context.tasks.spawn(self._finish_decided(), "ack-and-send")
        self._decided += [(each, found, error) for each in inputs]

    async def _finish_decided(self) -> None:
        decided, self._decided = self._decided, []
        results = self._writer.deduplicated.results
        for each, found, error in decided:
            for ack in () if error else each.attached:
                if isinstance(ack, Ack):
                    self._context.jobs.finished(ack.group, 1, ack.key.pop_ms)
            each.finish(
                error or AckAndSendResult([*results(each.sends, found)], is_acknowledged=True)
            )
        self._in_flight -= len(decided)
        self._schedule()


def _commands_of(inputs: list[Completion]) -> list[AttachedCommand]:
    """Return the commands of some inputs, with one acknowledgement for each of their pops."""
    commands = []
    acked: dict[tuple[str, str, int, RunKey], int] = defaultdict(int)
    for each in inputs:
        for command in each.attached:
            if isinstance(command, Ack):
                run = command.group, command.topic, command.queue_id, command.key
                acked[run] |= unpack_bits(command.bits)
            else:
                commands.append(command)
    return commands + [attached_final_ack(Ack(*run, pack_bits(acked[run]))) for run in acked]
