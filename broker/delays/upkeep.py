"""Background work on pending timers other than their delivery. Leader only.

From `Level.DATA_IN_LOG`, the leader moves the messages of inline timers into the log. The timers
themselves record the progress, so the next leader continues where this one stopped. It waits until
the disks have room for all of them, so that the move causes no early deletion.

A leader that finds a timer or a half message damaged in its state transfers leadership. The next
leader has its own copy. It delivers that, or moves it into the log, which replaces a damaged one.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from broker.context import BrokerContext
from broker.delays.comparison import TimerComparison
from broker.delays.delivery import COMMAND_BYTES_MAX, TIMERS_PER_COMMAND
from broker.replicated.feature_levels import Level
from broker.replicated.timer_commands import TimerMoveBuilder
from broker.scheduling.time_slices import until_deadline
from broker.task_health import FATAL_ERRORS
from dledger.errors import DLedgerError, StoreError
from store.state.timer_rows import DamagedTimerError

logger = logging.getLogger(__name__)

MIGRATION_TASK: Final = "timer-migration"
CHECK_S: Final = 1.0
RESCAN_S: Final = 60.0  # after a scan that left unreadable timers behind
TRANSFER_RETRY_S: Final = 10.0  # a transfer pauses writes, even if it fails
TRANSFER_INTERVAL_S: Final = 3600.0  # if all replicas have the damage, transfers do not help


class TimerUpkeep:
    """The service that migrates inline timers, and gives up leadership after finding damage."""

    def __init__(self, context: BrokerContext, comparison: TimerComparison) -> None:
        self._context = context
        self._comparison = comparison
        self._next_scan_s = self._next_transfer_s = context.clock.monotonic()

    async def run(self) -> None:
        """Run forever."""
        context = self._context
        while True:
            await asyncio.sleep(CHECK_S)
            if not context.raft.is_serving or not self._has_inline_timers():
                context.tasks.health.record_success(MIGRATION_TASK)
            elif context.clock.monotonic() >= self._next_scan_s:
                with context.tasks.health.attempt(MIGRATION_TASK):
                    await self.migrate()
                    self._next_scan_s = context.clock.monotonic() + RESCAN_S
            if context.timer_bodies.has_found_damage and context.raft.is_serving:
                await self._transfer_leadership()

    def _has_inline_timers(self) -> bool:
        store = self._context.store
        return store.level >= Level.DATA_IN_LOG and store.timers.inline_count() > 0

    async def migrate(self) -> None:
        """Move every intact inline message into the log, one small command at a time.

        Raises:
            DLedgerError: As for the checks of `WriteGate`, and for `RaftNode.submit`.
        """
        context, last_key = self._context, b""
        timers = context.store.timers
        while self._has_inline_timers():
            context.gate.measure()
            context.gate.check_optional("the move of delayed messages", timers.inline_bytes())
            if not last_key:
                logger.info("moving delayed messages into the log: count=%d", timers.inline_count())
            some = timers.after(last_key, count_max=TIMERS_PER_COMMAND, bytes_max=COMMAND_BYTES_MAX)
            if not some:
                return
            command, unverified = TimerMoveBuilder(), {}
            for timer in until_deadline(some, context.clock):
                last_key = timer.key
                try:
                    if timer.location() is not None:
                        continue
                    stored = context.timer_bodies.read(timer)
                except FATAL_ERRORS:
                    raise
                except StoreError as error:
                    context.tasks.health.record_failure(MIGRATION_TASK, error)
                    continue
                if timer.origin < context.log.offset_min:
                    unverified[timer.key] = stored
                else:
                    command.add(timer.key, stored)
            await self._add_confirmed(command, unverified)
            await (context.raft.submit(command) if command.count else asyncio.sleep(0))

    async def _add_confirmed(self, command: TimerMoveBuilder, messages: dict[bytes, bytes]) -> None:
        """Add the messages that another replica has too. The others wait for the next scan."""
        context = self._context
        for key, is_same in (await self._comparison.compare(messages)).items():
            if is_same:
                command.add(key, messages[key])
            else:
                context.timer_bodies.has_found_damage = True
                error = DamagedTimerError(key, "it differs from the other replicas' copies")
                context.tasks.health.record_failure(MIGRATION_TASK, error)

    async def _transfer_leadership(self) -> None:
        context = self._context
        context.timer_bodies.has_found_damage = False  # the next failed read sets it again
        if context.clock.monotonic() < self._next_transfer_s or not context.raft.peer_progress():
            return
        logger.warning("a message in this leader's state is damaged, transferring leadership")
        try:
            await context.raft.transfer_leadership()
        except DLedgerError as error:
            logger.info("cannot transfer leadership, will retry: reason=%s", error)
            self._next_transfer_s = context.clock.monotonic() + TRANSFER_RETRY_S
        else:
            self._next_transfer_s = context.clock.monotonic() + TRANSFER_INTERVAL_S
