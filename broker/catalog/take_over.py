"""The take-over: the one procedure that founds, moves and recovers the catalog.

The member commits a new epoch, and only then lists the members and sends it to all of them. Of two
members that do so at once, at least one reaches the other, and the lower epoch loses.

The winner takes the greatest copy, and commits the epoch, its ownership and the member rows in one
entry. All steps are in one term. `rules.successors` says who starts.

Retired and forgotten members are skipped, as are those that an operator excludes. Changes that only
they had are lost, and a skipped owner that still runs accepts changes until it hears of the epoch.
"""

from __future__ import annotations

import asyncio

from broker.catalog import rules
from broker.catalog.copier import Copier
from broker.catalog.peers import LEVEL, Peers
from broker.context import BrokerContext
from broker.replicated.catalog_commands import BeginEpoch
from broker.replicated.feature_levels import LevelTooLowError
from dledger.catalog import NO_EPOCH, MemberState, Status
from dledger.errors import ChangeRefusedError
from dledger.remoting.bodies.catalog import Move


class TakeOver:
    """The procedure by which this member becomes the owner."""

    def __init__(self, context: BrokerContext, peers: Peers, copier: Copier) -> None:
        self._context = context
        self._peers = peers
        self._copier = copier
        self._lock = asyncio.Lock()

    @property
    def is_running(self) -> bool:
        """Whether a take-over is in progress."""
        return self._lock.locked()

    async def run(self, move: Move | None = None) -> None:
        """Take the catalog over: for an operator, or else if this member is still a successor.

        Raises:
            ChangeRefusedError: A member or the nameservers did not respond, or another member won.
            DLedgerError: A step failed. The take-over can be repeated.
        """
        async with self._lock:
            peers, term = self._peers, self._context.raft.term
            self._check_able()
            # A working owner must not be deposed by an attempt that cannot finish.
            directory, statuses = await self._ask_all(move or Move())
            own = peers.status()
            due = rules.successors(own, directory, peers.members(), peers.heard)
            if own.is_owner or (move is None and own.name not in due):
                return
            older = [each.name for each in statuses if each.level < LEVEL]
            if older and own.catalog_id == NO_EPOCH:
                raise ChangeRefusedError(
                    f"the catalog needs feature level {LEVEL:d}: upgrade {', '.join(older)}"
                )
            epoch = await peers.promise_own_epoch()
            directory, statuses = await self._ask_all(move or Move())
            own = peers.status()
            change = rules.member_change(directory, peers.members(), [own, *statuses])
            is_greatest = all(each.version <= own.version for each in statuses)
            is_current = is_greatest and self._context.raft.term == term
            if not (is_current and await peers.commit(BeginEpoch(epoch, change))):
                raise ChangeRefusedError(
                    f"the take-over by {own.name} was interrupted, for example by another: see "
                    "`dledger catalog show`"
                )

    def _check_able(self) -> None:
        own = self._peers.status()
        if own.level < LEVEL:
            raise LevelTooLowError("the catalog", LEVEL, own.level)
        if own.state is not MemberState.ACTIVE:
            raise ChangeRefusedError(f"{own.name} was {own.state}: choose another broker group")

    async def _ask_all(self, move: Move) -> tuple[rules.Directory, list[Status]]:
        """Exchange statuses with all members, and take the greatest copy, which may list more."""
        peers, name = self._peers, self._context.config.broker_name
        directory = await peers.directory()
        if not (move.is_forced or rules.has_quorum(peers.status(), peers.generation(), directory)):
            raise ChangeRefusedError(
                f"{name} is not registered with a majority of the nameservers: start them, or run "
                f"`dledger catalog move {name} --force`"
            )
        skipped = {name} | ({*move.without} - directory.led)
        asked, found = set(skipped), dict[str, Status]()
        while names := rules.present(directory, peers.members()) - asked:
            asked |= names
            found |= await peers.ask(names)
            await self._copier.fetch_greatest(found.values())
        if missing := sorted(rules.present(directory, peers.members()) - skipped - found.keys()):
            first = missing[0]
            raise ChangeRefusedError(
                f"the take-over needs {', '.join(missing)} ({peers.failures.get(first)}): start or "
                f"repair it, or run `dledger broker-group forget {first}` if it is gone for good, "
                f"or else `dledger catalog move {name} --force --without {first}`"
            )
        own = peers.status()
        return directory, [each for each in found.values() if not rules.is_foreign(own, each)]
