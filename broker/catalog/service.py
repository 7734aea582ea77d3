"""The leader's work on the catalog, and the interface for the rest of the broker.

An idle member keeps one fetch waiting at the owner. While the owner is silent, it also asks the
nameservers and one other member in turn. The owner asks the members that have fallen silent, and so
finds a skipped owner or another catalog. A new leader of the owner asks them before it writes.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import math
from contextlib import suppress
from typing import Final

from broker.catalog import rules
from broker.catalog.copier import Copier
from broker.catalog.peers import LEVEL, Peers
from broker.catalog.take_over import TakeOver
from broker.context import BrokerContext
from broker.other_groups import OtherGroups, TargetUnavailableError
from broker.replicated.applied_effects import AppliedEffects
from broker.replicated.catalog_commands import WriteRows
from broker.service import Service
from broker.task_health import FATAL_ERRORS
from dledger.catalog import NO_EPOCH, Change, Outcome, Status
from dledger.codes import Refusal, ResponseCode
from dledger.codes import RequestCode as Code
from dledger.errors import DLedgerError, RequestError
from dledger.remoting.bodies.catalog import ChangeRequest

logger = logging.getLogger(__name__)

FETCH_WAIT_S: Final = 30.0
FETCH_GAP_S: Final = 1.0  # the changes of this time share an entry in each copy
REVIEW_S: Final = 10.0  # how often the owner reads the nameservers' lists
SILENCE_S: Final = 1.5 * FETCH_WAIT_S  # after which the owner asks a member
RETRY_MIN_S, RETRY_MAX_S = 0.05, 5.0
SUCCESSOR_GAP_S: Final = 0.5


class NoOwnerError(RequestError):
    """The catalog has no owner that responds. Nothing took effect."""

    retryable = True
    response_code = ResponseCode.SYSTEM_BUSY
    refusal = Refusal.NO_CATALOG_OWNER

    def __init__(self, own: Status) -> None:
        without = f" --without {owner}" if (owner := _followed(own)) else ""
        super().__init__(
            f"the owner of the catalog, {own.promise.owner}, is unavailable: start it, or run "
            f"`dledger catalog move {own.name} --force{without}`"
            if own.promise != NO_EPOCH
            else f"there is no catalog yet: all broker groups must run at feature level {LEVEL:d}"
        )


class Catalog(Service):
    """This broker group as a member: it owns the catalog, follows the owner, or looks for one.

    Attributes:
        trouble: Since when, on the monotonic clock, and why this leader has had no owner; or None.
        has_synced: Whether the copy has been that of the owner at some time in this term.
    """

    def __init__(self, context: BrokerContext, others: OtherGroups) -> None:
        self._context = context
        self.peers = Peers(context, others)
        self.copier = Copier(context, self.peers)
        self.take_over = TakeOver(context, self.peers, self.copier)
        self.trouble: tuple[float, str] | None = None
        self.has_synced = False
        self._task: asyncio.Task[None] | None = None
        self._role: object = None
        self._applied = asyncio.Event()  # replaced whenever it is set
        self._review_wanted = asyncio.Event()
        self._reviewed_s: float | None = None  # None until the owner's leader has asked the members
        self._turns = itertools.count()

    async def sync(self) -> None:
        """Make the copy include every change that was acknowledged before the call.

        Raises:
            NoOwnerError: The owner did not confirm that.
            NotLeaderError: This replica is not the leader.
        """
        await self._context.raft.read_barrier()
        for _ in range(2):  # the first attempt may find a new leader or a new epoch
            own = self.peers.status()
            if own.is_owner:
                return
            if owner := _followed(own):
                with suppress(TargetUnavailableError):
                    if self._has_copy_of_owner(await self.copier.fetch(owner)):
                        return
        raise NoOwnerError(self.peers.status())

    async def change(self, change: Change) -> Outcome:
        """Make the owner write rows, and sync. The outcome is never `NOT_OWNER`.

        Raises:
            NoOwnerError: Nothing was written.
            DLedgerError: The outcome is unknown, unless the error is definite.
        """
        own, outcome = self.peers.status(), None
        if own.is_owner:
            outcome = await self.write(change)
        elif owner := _followed(own):
            request = ChangeRequest(own, change)
            response = await self.peers.call(owner, Code.CHANGE_CATALOG, request)
            outcome = response.outcome
        if outcome is None or outcome is Outcome.NOT_OWNER:
            raise NoOwnerError(own)
        try:
            await self.sync()
        except FATAL_ERRORS:
            raise
        except DLedgerError as error:
            raise TargetUnavailableError(f"the outcome is unknown: {error}") from error
        if self.peers.status().promise != own.promise:
            raise TargetUnavailableError("the outcome is unknown: the catalog has a new epoch")
        return outcome

    async def write(self, change: Change) -> Outcome:
        """Write rows if this member is the owner, once its leader has asked the other members."""
        while self._task and self._reviewed_s is None and self.peers.status().is_owner:
            await self._applied.wait()
        if not (own := self.peers.status()).is_owner:
            return Outcome.NOT_OWNER
        return Outcome(await self.peers.commit(WriteRows(own.promise, change)))

    async def wait_for_news(self, other: Status, wait_s: float) -> None:
        """Wait while this replica leads the owner, and a member's copy is current."""
        if self.peers.members().get(other.name) is not other.state:
            self._review_wanted.set()
        with suppress(TimeoutError):
            async with asyncio.timeout(min(wait_s, FETCH_WAIT_S)):
                while self._task and (own := self.peers.status()).is_owner:
                    if own.version != other.version:
                        return
                    await self._applied.wait()

    # --- events -----------------------------------------------------------------------------

    def on_serving(self, term: int) -> None:
        """Start the leader's task."""
        self.peers.forget_all()
        self.has_synced = False
        self._restart()

    def on_stopped_serving(self) -> None:
        """Stop the leader's task, and end the waiting fetches."""
        if self._task is not None:
            self._task.cancel()
        self._task = self._reviewed_s = self.trouble = None
        self._notify()

    def close(self) -> None:
        """Stop as after losing the leadership."""
        self.on_stopped_serving()

    def on_applied(self, effects: AppliedEffects) -> None:
        """End the waiting fetches, and begin again if this member has another role."""
        if self._task and (effects.catalog or effects.fence or effects.is_renumbered):
            self._notify()
            own = self.peers.status()
            is_candidate = own.promise.owner == own.name and not own.is_owner
            if _role(own) != self._role and not (is_candidate and self.take_over.is_running):
                if own.is_owner:
                    logger.info("catalog taken over: epoch=%s@%d", own.name, own.promise.time_ms)
                self._restart()

    # --- the leader's task ------------------------------------------------------------------

    def _restart(self) -> None:
        self.on_stopped_serving()
        self._role = _role(self.peers.status())
        self._task = self._context.tasks.spawn(self._run(), "catalog")

    def _notify(self) -> None:
        self._applied.set()
        self._applied = asyncio.Event()

    async def _run(self) -> None:
        pause_s = RETRY_MIN_S
        while (own := self.peers.status()).level >= LEVEL:
            try:
                await (self._own() if own.is_owner else self._follow(own))
                self.trouble, pause_s = None, RETRY_MIN_S
            except FATAL_ERRORS:
                raise
            except DLedgerError as error:
                since_s = self.trouble[0] if self.trouble else self._context.clock.monotonic()
                self.trouble = since_s, str(error)
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, RETRY_MAX_S)

    async def _own(self) -> None:
        """Ask the members that do not fetch, which may have another owner; update their rows."""
        peers, now_s = self.peers, self._context.clock.monotonic()
        self._review_wanted.clear()
        self.has_synced = True
        directory = await peers.directory()
        await peers.ask(
            [
                name
                for name in rules.present(directory, peers.members())
                if peers.heard_s.get(name, -math.inf) < now_s - SILENCE_S
            ]
        )
        own, since_s = peers.status(), self._reviewed_s or now_s - SILENCE_S
        recent = [peers.heard[name] for name, at_s in peers.heard_s.items() if at_s >= since_s]
        self._reviewed_s = now_s
        self._notify()
        statuses = [own, *(each for each in recent if not rules.is_foreign(own, each))]
        if (change := rules.member_change(directory, peers.members(), statuses)).values:
            await self.write(change)
        with suppress(TimeoutError):
            await asyncio.wait_for(self._review_wanted.wait(), REVIEW_S)

    async def _follow(self, own: Status) -> None:
        """Wait for the owner's next change. Without an owner, look for one and raise the cause."""
        if owner := _followed(own):
            with suppress(TargetUnavailableError, RequestError):
                wait_s = FETCH_WAIT_S if self.has_synced and not self.trouble else 0.0
                if self._has_copy_of_owner(await self.copier.fetch(owner, wait_s)):
                    self.trouble, self.has_synced = None, True
                    return await asyncio.sleep(FETCH_GAP_S)
        peers, directory = self.peers, await self.peers.directory()
        due = rules.successors(own, directory, peers.members(), peers.heard)
        if own.name in due:
            await asyncio.sleep(due.index(own.name) * SUCCESSOR_GAP_S)
            await self.take_over.run()
        elif others := sorted(rules.present(directory, peers.members()) - {own.name}):
            found = await peers.ask({*due[:1], others[next(self._turns) % len(others)]})
            await self.copier.fetch_greatest(found.values())
        raise NoOwnerError(own)  # a take-over that succeeds restarts the task instead

    def _has_copy_of_owner(self, other: Status) -> bool:
        """Return whether a member is the owner, and this member has its copy."""
        own = self.peers.status()
        return other.is_owner and other.promise == own.promise and other.version <= own.version


def _role(own: Status) -> object:
    """Return the part of a status that decides the work of the leader's task."""
    return own.level, own.state, own.is_owner, own.promise


def _followed(own: Status) -> str:
    """Return the other member that a member's promise names, or ""."""
    return "" if own.promise.owner == own.name else own.promise.owner
