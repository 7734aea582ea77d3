"""The check before a user's topic is created in this broker group. Serving leader only.

A topic whose broker groups are all down has no route, and so looks new to every client. Created
here, it would lack its attributes and the offsets of its consumer groups, which would skip its
first messages. Its keys would move, and a parent of lite topics would be split.

Routes can be incomplete or outdated, so the guard asks the leaders that may have the topic. The
request also announces the topic, so the guard sends it to all other leaders that respond.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from operator import itemgetter
from typing import Final

from broker.admin.own_creations import OwnCreations
from broker.admin.peer_reports import fetch_report
from broker.context import BrokerContext
from broker.other_groups import OtherGroups, TargetUnavailableError
from broker.replicated.topic_generations import generation_of
from broker.task_health import FATAL_ERRORS
from broker.topics.clearance import Clearance
from broker.topics.queue_changes import split_parent_error
from broker.topics.topic_owners import TopicOwners
from dledger.codes import (
    GROUP_TOPIC_PREFIXES,
    Permission,
    ResponseCode,
)
from dledger.errors import DLedgerError, InvalidParameterError, RequestError, TopicNotFoundError
from dledger.model import TopicConfig
from dledger.remoting.bodies.topic_groups import TopicQuery, TopicReport

TASK: Final = "check-new-topic"
OWNER_TIMEOUT_S: Final = 2.0
ANNOUNCE_TIMEOUT_S: Final = 0.5

Checked = Callable[[Clearance, DLedgerError | None], None]


class TopicElsewhereError(RequestError):
    """Another broker group may have the topic. Nothing took effect."""

    retryable = True
    response_code = ResponseCode.SYSTEM_BUSY


class CreationGuard:
    """Announces a new topic, and refuses one that an unavailable broker group may have."""

    def __init__(
        self, context: BrokerContext, owners: TopicOwners, own: OwnCreations, others: OtherGroups
    ) -> None:
        self._context = context
        self._owners = owners
        self._own = own
        self._others = others
        self._waiting: dict[str, list[Checked]] = {}  # sends, by topic

    async def check(self, name: str, is_lite: bool = False, force: bool = False) -> Clearance:
        """Return what a topic needs from other broker groups, if it may be created here.

        The filters that its consumer groups have there are stored here on return.

        Raises:
            TopicElsewhereError: Only unavailable broker groups may have it, unless `force` is set.
                A parent of lite topics must be unique, so it needs an answer from all of them,
                and none may be creating it.
            InvalidParameterError: It would be a parent of lite topics in two broker groups.
            DLedgerError: As for `RaftNode.submit`.
        """
        if not self._needs_check(name, is_lite):
            return self._own_clearance(name)
        with self._own.checking(name, is_lite):
            return await self._check(name, is_lite, force)

    async def _check(self, name: str, is_lite: bool, force: bool) -> Clearance:
        reports, silent = await self._announce(name, is_lite)
        found = {owner: each.topics[name] for owner, each in reports.items() if name in each.topics}
        for owner, topic in found.items():
            if is_lite or topic.is_lite:
                raise split_parent_error(name, owner)
        if rivals := [owner for owner, report in reports.items() if report.is_contended]:
            raise TopicElsewhereError(f"broker group {min(rivals)} is creating topic {name} too")
        if silent and (is_lite or self._owners.is_lite_parent(name) or not (found or force)):
            raise TopicElsewhereError(
                f"topic {name} is not created, because broker group {min(silent)} may have it and "
                "is unavailable: start it, or run `dledger broker-group forget` if it is gone "
                "for good"
            )
        for topic in found.values():  # first, because consumers may read as soon as it exists
            await self._context.filters.adopt(name, topic.filters)
        groups = {group for topic in found.values() for group in topic.groups}
        groups.update(*(report.waiting_groups for report in reports.values()))
        groups.update(self._owners.former_groups(name, ignored=reports))
        own = generation_of(self._context.store.rows, name)
        if not (own.topic_id or any(report.was_deleted for report in reports.values())):
            return Clearance(groups, silent)
        if found:  # a copy that exists again is newer than any record of a deletion
            copies = filter(None, (reports[owner].settings for owner in sorted(found)))
            return Clearance(groups, silent, max(copies, key=_is_writable, default=None))
        records = [(it.deleted_ms, it.settings) for _, it in sorted(reports.items())]
        _, settings = max([(own.deleted_ms, own.settings), *records], key=itemgetter(0))
        return Clearance(groups, silent, settings)

    def _own_clearance(self, name: str) -> Clearance:
        return Clearance(settings=generation_of(self._context.store.rows, name).settings)

    def check_for_send(self, name: str, then: Checked) -> None:
        """Pass the result or the error of `check` to `then`. A topic's sends keep their order."""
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
        try:
            clearance = await self.check(name)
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

    async def _announce(self, topic: str, is_lite: bool) -> tuple[dict[str, TopicReport], set[str]]:
        """Announce a topic. Return the reports, and the possible owners that are silent."""
        owners, reports, silent = self._owners, dict[str, TopicReport](), set[str]()
        required = owners.possible_owners(topic)
        if is_lite or not owners.has_listed_groups:
            required.update(await self._listed_groups(topic, is_lite))
        if is_lite:
            required.update(owners.responsive)
        own, began_s = self._context.config.broker_name, self._context.clock.monotonic()

        async def ask(name: str) -> None:
            timeout_s = OWNER_TIMEOUT_S if name in required else ANNOUNCE_TIMEOUT_S
            is_narrow = owners.has_reported(name)
            query = TopicQuery(own, [topic], is_creating=True, is_lite=is_lite, is_narrow=is_narrow)
            try:
                reports[name] = await fetch_report(self._others, name, query, timeout_s)
                if not is_narrow:
                    owners.record_report(name, reports[name], began_s)
            except DLedgerError:
                owners.responsive.discard(name)
                silent.add(name)

        await asyncio.gather(*map(ask, sorted(required | owners.responsive)))
        return reports, silent & (required | owners.possible_owners(topic))

    async def _listed_groups(self, topic: str, is_lite: bool) -> list[str]:
        """Return the other broker groups. Only a parent of lite topics needs the list."""
        try:
            return await self._others.names()
        except TargetUnavailableError as error:
            if not is_lite:
                return []
            raise TopicElsewhereError(
                f"parent topic {topic} is not created, because {error}, and one of them may have "
                "it: start a nameserver"
            ) from error

    def _needs_check(self, name: str, is_lite: bool = False) -> bool:
        store, owners = self._context.store, self._owners
        if store.topic(name) or name.startswith(GROUP_TOPIC_PREFIXES):
            return False
        if not self._context.config.nameservers:
            return False
        if is_lite or not owners.has_listed_groups:
            return True
        return bool(owners.responsive or owners.possible_owners(name) or owners.former_groups(name))


def _is_writable(topic: TopicConfig) -> bool:
    return bool(topic.permission & Permission.WRITE)
