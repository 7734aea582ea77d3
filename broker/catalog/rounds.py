"""The direct exchange of unreported facts with the other members. Leader only.

A leader runs a *round* before a decision that needs current facts, so it does not need the owner.
Both sides of a request take the greater copy, and store what the other has not reported yet.

A member of an older version or another catalog is asked with GET_METADATA, which lacks some
subscriptions. The deletion of kept messages then pauses.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Final

from msgspec.structs import asdict

from broker.access.permissions import SERVERS
from broker.catalog import rules
from broker.catalog.own_facts import OwnFacts
from broker.catalog.service import Catalog
from broker.catalog.view import TopicView
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.other_groups import OlderVersionError, OtherGroups, TargetUnavailableError
from broker.replicated.applied_effects import AppliedEffects
from broker.replicated.catalog_topics import EVERY_TOPIC
from broker.replicated.topic_groups import is_storable
from broker.scheduling.keyed_locks import KeyedLocks
from broker.service import Service
from broker.task_health import FATAL_ERRORS
from dledger.catalog import MemberState, Status
from dledger.codes import RequestCode as Code
from dledger.errors import DLedgerError, NotLeaderError
from dledger.remoting.bodies.catalog import FactsMessage
from dledger.remoting.bodies.migration import Metadata, decode_body, encode_body
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection
from dledger.topic_facts import Facts, Settings, TopicKey

TIMEOUT_S: Final = 2.0
BRIEF_TIMEOUT_S: Final = 0.5  # for a member whose response is not needed
TURN_S: Final = 0.25  # how long a caller waits for a round that it can share
BINDING_S: Final = 10.0  # a client binds a queue in all broker groups within this time


@dataclass(kw_only=True)
class Round:
    """The outcome of asking the other members.

    Attributes:
        responded: The members whose facts in the view are later than the start of the round.
        older: Those of them that state no subscriptions: they have an older version, or belong to
            another catalog.
        silent: Why each of the others has not responded.
        is_listed: False if the nameservers were asked for the members, and none has responded.
    """

    responded: set[str] = field(default_factory=set)
    older: set[str] = field(default_factory=set)
    silent: dict[str, str] = field(default_factory=dict)
    is_listed: bool = True


class Rounds(Service):
    """Both sides of EXCHANGE_FACTS.

    Attributes:
        latest: The latest outcome for each member in this term.
    """

    def __init__(
        self,
        context: BrokerContext,
        catalog: Catalog,
        others: OtherGroups,
        own: OwnFacts,
        view: TopicView,
    ) -> None:
        self._context = context
        self._catalog = catalog
        self._peers = catalog.peers
        self._others = others
        self.own = own
        self.view = view
        self.latest = Round()
        self._storing = KeyedLocks[str]()  # by member
        self._positions: dict[str, tuple[int, int]] = {}  # of the stored message of each member
        self._binding_s: dict[str, float] = {}  # by exchange: when a change was last announced
        self._turn = asyncio.Lock()
        self._begun_count = 0  # of the rounds with all members
        self._shared = 0, False, Round()  # the number, `lists` and outcome of one without silence

    def is_alone(self) -> bool:
        """Return whether a round would ask nobody, unless the nameservers list a new member."""
        return bool(self._peers.members()) and not self.known()

    def is_removed(self, name: str) -> bool:
        """Return whether the copy states that a member was forgotten."""
        return self._peers.members().get(name) is MemberState.FORGOTTEN

    def is_being_bound(self, topic: str) -> bool:
        """Return whether a client may be on its way through an exchange's broker groups."""
        return self._context.clock.monotonic() < self._binding_s.get(topic, -math.inf) + BINDING_S

    @asynccontextmanager
    async def binding(self, topic: str, queue: str) -> AsyncIterator[Round]:
        """Announce that a queue's rules change within the block, and then announce the outcome."""
        asked = Round()
        self._record_bindings([topic])
        try:
            with self.own.intending(topic, queue):
                asked = await self.run(lambda name: self.view.may_hold(name, topic))
                yield asked
        except DLedgerError:
            await self.announce(asked.responded - asked.older)
            raise
        await self.announce(asked.responded - asked.older)

    async def run(
        self,
        is_needed: Callable[[str], bool] = lambda _: True,
        *,
        lists: bool = False,
        only: Collection[str] | None = None,
    ) -> Round:
        """Exchange facts with the other members that are not forgotten.

        Concurrent callers share a round that begins after their calls, if all members respond.

        Args:
            is_needed: Whether to wait the full time for a member.
            lists: Whether to read the nameservers' lists even if all members of the copy respond.
            only: The members to ask, instead of all.

        Raises:
            DLedgerError: As for `RaftNode.submit`.
        """
        if only is not None or self.latest.silent:
            return await self._run(is_needed, lists, only)
        earlier_count = self._begun_count
        async with AsyncExitStack() as turn:
            with suppress(TimeoutError):
                async with asyncio.timeout(TURN_S):
                    await turn.enter_async_context(self._turn)
            number, has_listed, found = self._shared
            if number <= earlier_count or (lists and not has_listed):
                number = self._begun_count = self._begun_count + 1
                found = await self._run(is_needed, lists, None)
                if not found.silent:
                    self._shared = number, lists, found
            return found

    async def _run(
        self, is_needed: Callable[[str], bool], lists: bool, only: Collection[str] | None
    ) -> Round:
        found, asked = Round(), {self._context.config.broker_name}

        async def ask(listed: Collection[str] = ()) -> None:
            while names := ({*listed, *self.known()} if only is None else {*only}) - asked:
                asked.update(names)  # a greater copy may list more
                message = await self._message(doubted=names - self.view.trusted)
                timeouts = {it: TIMEOUT_S if is_needed(it) else BRIEF_TIMEOUT_S for it in names}
                await asyncio.gather(
                    *(self._ask(name, message, timeouts[name], found) for name in sorted(names))
                )

        if self._context.config.nameservers:
            await ask()
            if lists or found.silent or not self._peers.members():
                await ask(await self._list(found))
        latest = self.latest
        asked |= self.view.forgotten
        self.latest = Round(
            responded=latest.responded - asked | found.responded,
            older=latest.older - asked | found.older,
            silent={name: it for name, it in latest.silent.items() if name not in asked}
            | found.silent,
            is_listed=found.is_listed,
        )
        return found

    async def announce(self, only: Collection[str] | None = None) -> None:
        """Tell the other members of a change now. Those that miss it learn of it later."""
        try:
            await self.run(lambda _: False, only=only)
        except FATAL_ERRORS:
            raise
        except DLedgerError:  # the next leader reports it
            return

    def unasked(self) -> set[str]:
        """Return the doubted members that this leader has yet to ask."""
        return self.known() - self.view.trusted - {*self.latest.responded, *self.latest.silent}

    @handles(Code.EXCHANGE_FACTS, at=HandledBy.LEADER, requires=[SERVERS])
    async def answer(self, connection: Connection, command: Command) -> None:
        """Store another broker group's unreported facts, and respond with this one's."""
        self._others.check_target(command)
        message = decode_body(command.body, FactsMessage)
        await self._peers.hear(message.status)
        if not rules.is_foreign(self._peers.status(), message.status):
            await self._receive(message)
            self._end_silence(message.status.name)
        await self._context.raft.read_barrier()
        vouched = list(filter(self.view.can_vouch_for, message.doubted))
        connection.reply(command, body=encode_body(await self._message(vouched=vouched)))

    def on_serving(self, term: int) -> None:
        """Forget the rounds of earlier terms."""
        self.latest = Round()
        self._positions.clear()
        self._remember_members()

    def on_applied(self, effects: AppliedEffects) -> None:
        """Keep the names of the other broker groups current."""
        if effects.catalog and self._context.raft.is_serving:
            self._remember_members()

    def _remember_members(self) -> None:
        members = self._peers.members()
        gone = {name for name, state in members.items() if state is MemberState.FORGOTTEN}
        self._others.remember(members.keys() - gone, gone)

    def known(self) -> set[str]:
        """Return the other members that are known without asking a nameserver."""
        members = self._peers.members()
        names = {name for name, state in members.items() if state is not MemberState.FORGOTTEN}
        names |= self.view.stating_members() | self.latest.responded | self.latest.silent.keys()
        return names - self.view.forgotten - {self._context.config.broker_name}

    async def _list(self, found: Round) -> set[str]:
        """Return the members that the nameservers list, and drop those that are forgotten."""
        directory, view = await self._peers.directory(), self.view
        found.is_listed = bool(directory.listed)
        if found.is_listed:
            departed = rules.departed(directory, self._peers.members()).items()
            gone = {name for name, state in departed if state is MemberState.FORGOTTEN}
            before, view.forgotten = view.forgotten, gone - found.responded
            if view.forgotten != before:
                self.own.note([EVERY_TOPIC])
        self._others.remember((), view.forgotten)
        for name in sorted(view.forgotten):
            found.silent.pop(name, None)
            async with self._storing[name]:
                await view.store(name, {})
        return set(directory.listed) - view.forgotten

    async def _message(
        self, doubted: Collection[str] = (), vouched: Collection[str] = ()
    ) -> FactsMessage:
        """The status is read last: the facts are compared with that copy, or an earlier one."""
        position, facts = self.own.position(), await self.own.unreported()
        return FactsMessage(self._peers.status(), position, facts, sorted(doubted), sorted(vouched))

    async def _ask(self, name: str, message: FactsMessage, timeout_s: float, found: Round) -> None:
        now_s = self._context.clock.monotonic
        deadline_s, reason = now_s() + timeout_s, ""
        for _ in range(2):  # the first attempt may go to a former leader
            try:
                if (left_s := deadline_s - now_s()) > 0:
                    if not await self._exchange(name, message, left_s):
                        found.older.add(name)
                    self._end_silence(name)
                    return found.responded.add(name)
            except (*FATAL_ERRORS, NotLeaderError):  # this replica's own, so no silence
                raise
            except DLedgerError as error:
                reason = str(error)
        found.silent[name] = reason
        return None

    def _end_silence(self, name: str) -> None:
        """Look again for what can be adopted only from a member that responds."""
        if self.latest.silent.pop(name, None) is not None:
            self.latest.responded.add(name)
            self.own.notify({EVERY_TOPIC})

    async def _exchange(self, name: str, message: FactsMessage, timeout_s: float) -> bool:
        """Store a member's facts. Return False if they had to be derived from its metadata."""
        stored = self._positions.get(name)
        with suppress(OlderVersionError):
            body = await self._others.call(name, Code.EXCHANGE_FACTS, message, timeout_s=timeout_s)
            response = decode_body(body, FactsMessage)
            await self._peers.hear(response.status)
            if not rules.is_foreign(self._peers.status(), response.status):
                await self._receive(response, replaces=stored)
                return True
        body = await self._others.call(name, Code.GET_METADATA, None, timeout_s=timeout_s)
        derived = encode_body(facts_in(decode_body(body, Metadata)))
        facts = decode_body(derived, dict[TopicKey, Facts])  # as the replicas will
        async with self._storing[name]:
            await self.view.store(name, facts)
        return False

    async def _receive(self, message: FactsMessage, replaces: object = None) -> None:
        """Store a message unless a later one was stored.

        `replaces` is the position of one that is known to be earlier. A member that has lost its
        data begins with low positions again.
        """
        name = message.status.name
        self._record_bindings([it for it, facts in message.facts.items() if facts.changing_queues])
        await self._take_copy(message.status)
        async with self._storing[name]:
            stored = self._positions.get(name, message.position)
            if stored == replaces or stored <= message.position:
                await self.view.store(name, message.facts)
                self._positions[name] = message.position
        self.view.forgotten.discard(name)
        is_informed = message.status.state is not MemberState.FORGOTTEN
        self.view.trust([name, *(message.vouched if is_informed else ())])

    def _record_bindings(self, topics: Collection[str]) -> None:
        if topics:
            recent = {it: at_s for it, at_s in self._binding_s.items() if self.is_being_bound(it)}
            self._binding_s = recent | dict.fromkeys(topics, self._context.clock.monotonic())

    async def _take_copy(self, other: Status) -> None:
        await self._catalog.copier.fetch_greatest([other])
        if self._peers.status().version < other.version:
            raise TargetUnavailableError(f"the catalog changed while {other.name} was asked")


def facts_in(metadata: Metadata) -> dict[str, Facts]:
    """Return the facts in a broker group's metadata, which has no rules of bindings."""
    routed = defaultdict[str, list[str]](list)
    for exchange, queue in metadata.possible_bindings():
        routed[exchange].append(queue)
    return {
        topic.name: Facts(
            topic_id=topic.topic_id or 1,
            settings=Settings(**asdict(topic)),
            groups=list(filter(is_storable, metadata.consumers.get(topic.name, ()))),
            filters=metadata.filters.get(topic.name, {}),
            bindings=dict.fromkeys(routed[topic.name]),
        )
        for topic in (*metadata.topics.values(), *metadata.named_topics)
    }
