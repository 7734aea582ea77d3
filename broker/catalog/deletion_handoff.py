"""The handoff of deletions to the members that have missed them. Leader only.

One member that has applied a deletion records it in its own log, so this needs no owner.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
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
from dledger.remoting.bodies.catalog import LateDeletion
from dledger.remoting.bodies.migration import decode_body
from dledger.remoting.commands import Command
from dledger.topic_facts import Deletion

logger = logging.getLogger(__name__)

TASK: Final = "hand-off-deletions"
RETRY_S: Final = 2.0


class DeletionHandoff(Service):
    """The recorder and sender of missed deletions."""

    def __init__(
        self, context: BrokerContext, peers: Peers, rounds: Rounds, others: OtherGroups
    ) -> None:
        self._context = context
        self._peers = peers
        self._rounds = rounds
        self._others = others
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
            by_member = defaultdict[str, list[Missed]](list)
            for missed in missed_deletions.read_all(self._context.store.rows):
                by_member[missed.member].append(missed)
            for name, due in by_member.items():
                with self._context.tasks.health.attempt(TASK):
                    await self._hand_off(name, due)
            await (asyncio.sleep(RETRY_S) if by_member else self._wanted.wait())

    async def _hand_off(self, name: str, due: list[Missed]) -> None:
        is_silent = False
        for missed in due:
            if self._rounds.is_removed(name) or self._is_undone(missed.deletion):
                logger.warning("a missed deletion was dropped: member=%s %s", name, missed.deletion)
            elif is_silent or (is_silent := not await self._send(missed)):
                continue
            await self._peers.commit(StoreMissed(missed, is_done=True))

    def _is_undone(self, deletion: Deletion) -> bool:
        """Return whether the deleted topic, consumer group or subscription exists here again."""
        store, topic, group = self._context.store, deletion.topic, deletion.group
        if topic and group:
            return topic_groups.HERE in topic_groups.sources_of(store.rows, topic, group)
        return (store.group(group) if group else store.topic(topic)) is not None

    async def _send(self, missed: Missed) -> bool:
        """Return False if the member is silent.

        Its clock is read before the deletion's age, so the converted time errs early.
        """
        name, code = missed.member, Code.APPLY_MISSED_DELETION
        try:
            clock_ms = decode_body(await self._others.call(name, code, []), int)
            age_ms = self._context.clock.wall_ms() - missed.deleted_ms
            if not self._is_undone(missed.deletion):
                deleted_ms = max(0, clock_ms - age_ms) if age_ms >= 0 else 0
                await self._others.call(name, code, [LateDeletion(missed.deletion, deleted_ms)])
        except TargetUnavailableError:
            return False
        return True
