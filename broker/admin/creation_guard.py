"""The check before a user's topic is created in this broker group. Serving leader only.

A topic whose broker groups are all down has no route, and so looks new to every client. Created
here, it would lack its attributes and the offsets of its consumer groups, which would skip its
first messages. Its keys would move, and a parent of lite topics would be split.

The leader states its intent before it asks the other members. They thus know of the topic as soon
as it exists, and of two leaders that create it at once, at least one learns of the other.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from operator import attrgetter
from typing import Final

from broker.catalog.other_holders import OtherHolders
from broker.catalog.rounds import Round, Rounds
from broker.catalog.view import config_of, is_or_becomes_holder
from broker.context import BrokerContext
from broker.replicated.topic_generations import generation_of
from broker.task_health import FATAL_ERRORS
from broker.topics.auto_creation import AutoCreator
from broker.topics.clearance import Clearance, Creation
from broker.topics.queue_changes import split_parent_error
from dledger.codes import GROUP_TOPIC_PREFIXES, Permission, ResponseCode
from dledger.errors import DLedgerError, InvalidParameterError, RequestError, TopicNotFoundError
from dledger.model import TopicConfig
from dledger.topic_facts import CREATION, PARENT_CREATION, Facts

TASK: Final = "check-new-topic"
_POLL_S: Final = 0.05
_ROUNDS_MAX: Final = 5

Checked = Callable[[Clearance, DLedgerError | None], None]


class TopicElsewhereError(RequestError):
    """Another broker group may have the topic. Nothing took effect."""

    retryable = True
    response_code = ResponseCode.SYSTEM_BUSY


class CreationGuard:
    """Announces a new topic, and refuses one that an unavailable broker group may have."""

    def __init__(
        self, context: BrokerContext, creator: AutoCreator, rounds: Rounds, others: OtherHolders
    ) -> None:
        self._context = context
        self._creator = creator
        self._rounds = rounds
        self._others = others
        self._view = rounds.view
        self._waiting: dict[str, list[Checked]] = {}  # sends, by topic

    @asynccontextmanager
    async def clearing(self, wanted: Mapping[str, Creation]) -> AsyncIterator[dict[str, Clearance]]:
        """Yield what each topic needs from other broker groups. Create the topics in the block.

        The filters that their consumer groups have there are stored here first. After the block,
        the topics adopt attributes and bindings.

        Raises:
            TopicElsewhereError: Only unavailable broker groups may have one that is not forced. A
                parent of lite topics must be unique, so it needs an answer from all of them, and
                none may be creating it.
            InvalidParameterError: One would be a parent of lite topics in two broker groups.
            DLedgerError: As for `RaftNode.submit`.
        """
        new = {name: each for name, each in wanted.items() if self._needs_check(name, each.is_lite)}
        cleared = {name: self._own_clearance(name) for name in wanted}
        with ExitStack() as intents:
            for name, each in new.items():
                intent = PARENT_CREATION if each.is_lite else CREATION
                intents.enter_context(self._rounds.own.intending(name, intent))
            asked = await self._ask(new) if new else Round()
            yield cleared | {name: await self._clear(name, it, asked) for name, it in new.items()}
        for name in new:
            await self._others.adopt(name, asked)

    async def _ask(self, new: Mapping[str, Creation]) -> Round:
        """Run a round. Of two rivals, the one with the lower name waits for the other to decide."""
        has_parent = any(each.is_lite for each in new.values())
        for _ in range(_ROUNDS_MAX):
            asked = await self._rounds.run(
                lambda member: has_parent or any(self._view.may_hold(member, it) for it in new),
                lists=has_parent,
            )
            rivals = {
                member
                for name, wanted in new.items()
                for member, facts in self._rivals(name, wanted).items()
                if member in asked.responded and not facts.topic_id
            }
            if not rivals or min(rivals) < self._context.config.broker_name:
                break
            await asyncio.sleep(_POLL_S)
        return asked

    def _rivals(self, name: str, wanted: Creation) -> dict[str, Facts]:
        """Return the members that have or create a topic, if one of the two is a parent."""
        return {
            member: facts
            for member, facts in self._view.of(name).items()
            if is_or_becomes_holder(facts) and (wanted.is_lite or _is_parent(name, facts))
        }

    async def _clear(self, name: str, wanted: Creation, asked: Round) -> Clearance:
        view, others = self._view, self._view.of(name)
        found = {it: each for it, each in others.items() if each.topic_id and it in asked.responded}
        self._check(name, wanted, asked, found)
        for facts in view.holders(name).values():  # first: consumers may read as soon as it exists
            await self._context.filters.adopt(name, facts.filters)
        silent = {it for it in asked.silent if view.may_hold(it, name)}
        records = [self._rounds.own.describe(name), *others.values()]
        settings = None
        if any(facts.was_deleted for facts in records):
            # A copy that exists again is newer than any record of a deletion.
            latest = list(found.values()) or [max(records, key=attrgetter("deleted_ms"))]
            copies = (config_of(name, facts) for facts in latest if facts.settings)
            settings = max(copies, key=_is_writable, default=None)
        # The queues of a silent broker group get their offsets with their rules.
        queues = {queue for it in silent for queue in view.of_member(it, name).bindings}
        groups = (view.groups(name) - queues).union(*(facts.groups for facts in found.values()))
        return Clearance(groups, silent, settings)

    def _check(self, name: str, wanted: Creation, asked: Round, found: Mapping[str, Facts]) -> None:
        rivals = self._rivals(name, wanted).keys()
        if holders := rivals & found.keys():
            raise split_parent_error(name, min(holders))
        if creators := rivals & asked.responded:
            raise TopicElsewhereError(f"broker group {min(creators)} is creating topic {name} too")
        if wanted.is_lite and not asked.is_listed:
            raise TopicElsewhereError(
                f"parent topic {name} is not created, because no nameserver lists the broker "
                "groups, and one of them may have it: start a nameserver"
            )
        silent = [it for it in asked.silent if wanted.is_lite or self._view.may_hold(it, name)]
        if silent and (wanted.is_lite or rivals or not (found or wanted.is_forced)):
            raise TopicElsewhereError(
                f"topic {name} is not created, because broker group {min(silent)} may have it and "
                "is unavailable: start it, or run `dledger broker-group forget` if it is gone "
                "for good"
            )

    def _own_clearance(self, name: str) -> Clearance:
        return Clearance(settings=generation_of(self._context.store.rows, name).settings)

    def check_for_send(self, name: str, then: Checked) -> None:
        """Pass a topic's clearance, or the error, to `then`. A topic's sends keep their order."""
        if name in self._waiting:
            self._waiting[name].append(then)
        elif self._needs_check(name):
            self._waiting[name] = [then]
            self._context.tasks.spawn(self._check_and_continue(name), TASK)
        else:
            then(self._own_clearance(name), None)

    async def _check_and_continue(self, name: str) -> None:
        clearance = Clearance()
        refusal: DLedgerError | None = None
        async with AsyncExitStack() as stack:
            try:
                clearance = (await stack.enter_async_context(self.clearing({name: Creation()})))[
                    name
                ]
            except FATAL_ERRORS:
                raise
            except InvalidParameterError as error:
                refusal = TopicNotFoundError(str(error))  # the producer then refreshes its route
            except DLedgerError as error:
                refusal = error
            finally:
                waiting = self._waiting.pop(name)
            for then in waiting:
                then(clearance, refusal)
            while self._creator.is_creating(name):  # noqa: ASYNC110
                await asyncio.sleep(_POLL_S)

    def _needs_check(self, name: str, is_lite: bool = False) -> bool:
        context = self._context
        if context.store.topic(name) or name.startswith(GROUP_TOPIC_PREFIXES):
            return False
        return bool(context.config.nameservers) and (is_lite or not self._rounds.is_alone())


def _is_parent(name: str, facts: Facts) -> bool:
    is_held = bool(facts.topic_id) and config_of(name, facts).is_lite
    return is_held or PARENT_CREATION in facts.intents


def _is_writable(topic: TopicConfig) -> bool:
    return bool(topic.permission & Permission.WRITE)
