"""The handoff of deletions to the members that have missed them. Leader only.

Each member that has applied a deletion records it in its own log, so this needs no owner. Until
the handoff, it does not adopt what was deleted from the facts of the member that has missed it.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from broker.access.permissions import ADMINISTER
from broker.catalog.peers import LEVEL, Peers
from broker.catalog.rounds import Rounds
from broker.context import BrokerContext
from broker.other_groups import OtherGroups, TargetUnavailableError
from broker.replicated import missed_deletions, topic_groups
from broker.replicated.catalog_commands import StoreMissed
from broker.replicated.catalog_topics import COMPLETE
from broker.replicated.missed_deletions import Missed
from broker.service import Service
from dledger.codes import EXT_MISSED_BY
from dledger.codes import RequestCode as Code
from dledger.remoting.bodies.catalog import LateDeletion, Receipt
from dledger.remoting.bodies.migration import decode_body
from dledger.remoting.commands import Command
from dledger.topic_facts import Deletion

logger = logging.getLogger(__name__)

TASK: Final = "hand-off-deletions"
RETRY_S: Final = 2.0
DECLINED_S: Final = 10.0


class DeletionHandoff(Service):
    """The recorder and sender of missed deletions.

    Attributes:
        declined: Those that a member has declined, each with the reason.
    """

    def __init__(
        self, context: BrokerContext, peers: Peers, rounds: Rounds, others: OtherGroups
    ) -> None:
        self._context = context
        self._peers = peers
        self._rounds = rounds
        self._others = others
        self.declined: dict[Missed, str] = {}
        self._wanted = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    async def record(self, command: Command, deletion: Deletion) -> dict[str, str]:
        """Record an applied deletion for the members that its request names, if any.

        Returns:
            The extension fields of the response. They name the members that will receive it.

        Raises:
            DLedgerError: As for `RaftNode.submit`.
        """
        context, view = self._context, self._rounds.view
        names = deletion.topic + deletion.group
        is_valid = names.isascii() and "/" not in names  # a deletion accepts any name
        if EXT_MISSED_BY not in command.ext or context.store.level < LEVEL or not is_valid:
            return {}
        now_ms, recorded = context.clock.wall_ms(), []
        for name in sorted(self._rounds.known() & {*command.ext[EXT_MISSED_BY].split(",")}):
            stated = replace(
                deletion,
                generation=view.of_member(name, COMPLETE).generation,
                topic_id=0 if deletion.group else view.of_member(name, deletion.topic).topic_id,
                is_by_administrator=context.may(command, ADMINISTER),
            )
            step = StoreMissed(Missed(name, stated, now_ms))
            if (stated.group or stated.topic_id) and await self._peers.commit(step):
                recorded.append(name)
                self._wanted.set()
        return {EXT_MISSED_BY: ",".join(recorded)}

    def on_serving(self, term: int) -> None:
        """Start the leader's task."""
        self._task = self._context.tasks.spawn(self._run(), TASK)

    def on_stopped_serving(self) -> None:
        """Stop the leader's task."""
        if self._task is not None:
            self._task.cancel()

    async def _run(self) -> None:
        while True:
            self._wanted.clear()
            rows = missed_deletions.read_all(self._context.store.rows)
            self.declined = {it: self.declined[it] for it in rows if it in self.declined}
            for name in sorted({it.member for it in rows}):
                with self._context.tasks.health.attempt(TASK):
                    await self._hand_off(name, [it for it in rows if it.member == name])
            pause_s = RETRY_S if len(rows) > len(self.declined) else DECLINED_S
            with suppress(TimeoutError):
                await asyncio.wait_for(self._wanted.wait(), pause_s if rows else None)

    async def _hand_off(self, name: str, due: list[Missed]) -> None:
        is_silent = False
        for missed in due:
            if self._rounds.is_removed(name) or self._is_undone(missed.deletion):
                logger.warning("a missed deletion was dropped: member=%s %s", name, missed.deletion)
            elif is_silent or (obstacle := await self._send(missed)) is None:
                is_silent = True
                continue
            elif obstacle:
                self.declined.setdefault(missed, obstacle)
                continue
            await self._peers.commit(StoreMissed(missed, is_done=True))
            self.declined.pop(missed, None)

    def _is_undone(self, deletion: Deletion) -> bool:
        """Return whether the deleted topic, consumer group or subscription exists here again."""
        store, topic, group = self._context.store, deletion.topic, deletion.group
        if topic and group:
            return topic_groups.HERE in topic_groups.sources_of(store.rows, topic, group)
        return (store.group(group) if group else store.topic(topic)) is not None

    async def _send(self, missed: Missed) -> str | None:
        """Return why the member has declined, "" if nothing is left there, or None if it is silent.

        Its clock is read before the deletion's age, so the converted time errs early. A declined
        deletion gets the time 0, which only asks whether it was repeated.
        """

        async def call(*late: LateDeletion) -> Receipt:
            body = await self._others.call(missed.member, Code.APPLY_MISSED_DELETION, late)
            return decode_body(body, Receipt)

        with suppress(TargetUnavailableError):
            clock_ms = (await call()).clock_ms
            age_ms = self._context.clock.wall_ms() - missed.deleted_ms
            is_dated = 0 <= age_ms <= clock_ms and missed not in self.declined
            if not self._is_undone(missed.deletion):
                late = LateDeletion(missed.deletion, clock_ms - age_ms if is_dated else 0)
                return (await call(late)).obstacle
        return None
