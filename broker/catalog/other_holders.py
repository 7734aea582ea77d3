"""The leader's background work on the other members' facts, and the topics that wait for them.

An idle leader sends no request, unless a member has failed to respond.

A kept topic loses nothing while a silent member has it or is doubted. A topic without the attribute
loses nothing while a silent member is doubted.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from typing import Final

from broker.catalog.adoption import Adoption
from broker.catalog.rounds import Round, Rounds
from broker.catalog.service import Catalog
from broker.catalog.view import is_or_becomes_holder
from broker.context import BrokerContext
from broker.messages.retention_policy import policy_of
from broker.replicated.catalog_topics import EVERY_TOPIC
from broker.scheduling.time_slices import paced
from broker.service import Service
from broker.task_health import FATAL_ERRORS
from broker.topics.automatic_attributes import is_undecided
from dledger.errors import DLedgerError
from dledger.model import TopicConfig

TASK: Final = "exchange-topic-groups"
SETTLE_S: Final = 0.5  # a command that goes to all broker groups reaches them within this time
RETRY_S: Final = 10.0


class OtherHolders(Service):
    """The interface of retention and of the topics' handlers to the other members.

    Attributes:
        held: The topics that lose no messages, because a member has not stated its facts.
    """

    def __init__(
        self,
        context: BrokerContext,
        catalog: Catalog,
        rounds: Rounds,
        adoption: Adoption,
    ) -> None:
        self._context = context
        self._catalog = catalog
        self._rounds = rounds
        self.view = rounds.view
        self.adoption = adoption
        self.held: Collection[str] = ()
        self._changed: set[str] = set()
        self._postponed: set[str] = set()
        self._has_news = False  # for the members, if a report fails
        self._wanted = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        rounds.own.observers.append(self._note)

    async def confirm(self, topics: Collection[str]) -> set[str]:
        """Ask all members, and adopt their facts about topics. Return those that lose nothing now.

        They include the topics that another member keeps longer than they were kept at the call.

        Raises:
            DLedgerError: As for `RaftNode.submit`.
        """
        asked, store = await self._rounds.run(lists=True), self._context.store
        found = set(await self._review_holds(asked))
        async for name in paced(topics):
            if (topic := store.topic(name)) is not None:
                if not policy_of(topic).keep_until_consumed and self.adoption.is_outlasted(topic):
                    found.add(name)
                await self.adopt(name, asked)
        return found

    async def adopt(self, topic: str, asked: Round) -> None:
        """Adopt what is due after a round, or else try again later."""
        with self._postponing({topic}):
            await self.adoption.adopt(topic, asked)

    async def groups_elsewhere(self, topic: str) -> set[str]:
        """Return a topic's consumer groups in its other holders. Raises like `confirm`."""
        await self._rounds.run(lambda name: self.view.may_hold(name, topic))
        return {group for facts in self.view.holders(topic).values() for group in facts.groups}

    def is_bound_elsewhere(self, topic: str) -> bool | None:
        """Return whether a topic has bindings elsewhere; None if a silent member may know."""
        if any(any(facts.bindings.values()) for facts in self.view.holders(topic).values()):
            return True
        unheard = {*self._rounds.latest.silent, *self._rounds.unasked()}
        return None if any(self.view.may_hold(name, topic) for name in unheard) else False

    def may_exist_elsewhere(self, topic: str) -> bool:
        """Return whether another member has a topic, or has not stated its topics."""
        others = self._rounds.known()
        is_held = any(map(is_or_becomes_holder, self.view.of(topic).values()))
        return is_held or not all(map(self.view.is_known, others))

    def on_serving(self, term: int) -> None:
        """Start the leader's task."""
        self._task = self._context.tasks.spawn(self._run(), TASK)

    def on_stopped_serving(self) -> None:
        """Stop the leader's task."""
        if self._task is not None:
            self._task.cancel()
        self.held = ()

    def _note(self, topics: set[str]) -> None:
        self._changed |= topics
        self._has_news = True
        self._wanted.set()

    async def _run(self) -> None:
        now_s, health = self._context.clock.monotonic, self._context.tasks.health
        retry_at_s = now_s() + RETRY_S
        while True:
            if not self._changed:
                self._wanted.clear()
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._wanted.wait(), retry_at_s - now_s())
            if now_s() >= retry_at_s:
                with health.attempt(TASK):
                    await self._retry()
                retry_at_s = now_s() + RETRY_S
            due, self._changed = self._changed, set()
            await asyncio.sleep(SETTLE_S)
            with self._postponing(due):
                await self._adopt_changed(due)
            with self._postponing(set()):
                if unasked := self._rounds.unasked():
                    await self._rounds.run(only=unasked)
                await self.view.store_trusted()

    async def _retry(self) -> None:
        """Ask the members that have not stated their facts. Tell all what a report could not."""
        rounds = self._rounds
        self._changed, self._postponed = self._changed | self._postponed, set()
        has_news, self._has_news = self._has_news and bool(rounds.known()), False
        if (has_news and await rounds.own.unreported()) or not rounds.latest.is_listed:
            await rounds.run(lists=True)
        elif missing := {*rounds.latest.silent, *rounds.latest.older}:
            await rounds.run(only=missing)
        await self._review_holds(rounds.latest)

    async def _adopt_changed(self, topics: set[str]) -> None:
        if EVERY_TOPIC in topics:
            topics = await self._rounds.own.all_topics() | self.view.stated_topics()
        self._postponed.update([it async for it in paced(topics) if self.adoption.is_postponed(it)])
        settled = sorted(topics - self._changed)
        if due := [name async for name in paced(settled) if self.adoption.is_due(name)]:
            asked = await self._rounds.run(lists=True)
            async for name in paced(due):
                if name not in self._changed:
                    await self.adopt(name, asked)

    @contextmanager
    def _postponing(self, topics: set[str]) -> Iterator[None]:
        """Report an error in the block, and try the topics again later."""
        try:
            yield
        except FATAL_ERRORS:
            raise
        except DLedgerError as error:
            self._context.tasks.health.record_failure(TASK, error)
            self._postponed |= topics

    async def _review_holds(self, asked: Round) -> Collection[str]:
        """Find the topics that the outcome of a round holds back, and report why."""
        held: dict[str, str] = {}
        if asked.silent or asked.older or not asked.is_listed:
            async for topic in paced(self._context.store.topics.values()):
                if reason := self._hold(topic, asked):
                    held[topic.name] = reason
        if held:
            self._context.tasks.health.record_failure(TASK, min(held.values()))
        self.held = held.keys()
        return self.held

    def _hold(self, topic: TopicConfig, asked: Round) -> str:
        """Return why a topic may have consumer groups or attributes that the view lacks, or ""."""
        view, is_kept = self.view, policy_of(topic).keep_until_consumed
        is_shared = not topic.is_lite and self._rounds.own.is_shared(topic.name)
        if not (is_shared and (is_kept or is_undecided(self._context, topic))):
            return ""
        peers = self._catalog.peers  # a sole member may have got company during an outage
        if not (asked.is_listed or (peers.members() and (peers.has_listed or asked.responded))):
            return "expired messages stay until a nameserver lists the broker groups"
        if is_kept and asked.older:
            return (
                f"consumed messages of kept topics stay until broker group {min(asked.older)} is "
                "upgraded and has the same catalog"
            )
        for name, reason in sorted(asked.silent.items()):
            if view.may_hold(name, topic.name) if is_kept else not view.is_known(name):
                return (
                    f"expired messages stay until broker group {name} names its kept topics and "
                    f"their consumer groups: {reason}; if it is gone for good, run "
                    "`dledger broker-group forget`"
                )
        return ""
