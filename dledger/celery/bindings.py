"""The bindings of shared queues, which brokers store and by which they route.

A broker refuses a new binding that it cannot store. Brokers of earlier releases instead leave the
messages in the exchange's topic. The queue's workers then read that topic and apply their own
bindings, until one of them hands the routing over.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from dledger.client.cluster.binding_requests import change_bindings
from dledger.client.cluster.creations import for_output
from dledger.client.consumer.filters import subscribe
from dledger.client.consumer.offset_requests import Offsets
from dledger.client.consumer.pull_requests import Puller
from dledger.client.results import QueueProgress
from dledger.client.workqueue import WorkQueueClient
from dledger.codes import EXCHANGE_SUFFIX, ONLY_FIRST, REPLAY_GROUP, Refusal
from dledger.errors import (
    ConnectFailedError,
    DLedgerError,
    FlowControlError,
    NotPermittedError,
    PartlyDoneError,
)
from dledger.message.binding_rules import BindingRule
from dledger.model import GroupConfig
from dledger.remoting.bodies.pop import BindingChange

logger = logging.getLogger(__name__)

_DECLARATION_S: Final = 1.0
_REMOVAL_CHECKS_MAX = 10  # for each broker group
_RulesByBroker = dict[str, list[BindingRule] | None]


def _lacks_permission(error: DLedgerError) -> bool:
    return isinstance(error, NotPermittedError) and error.refusal is not Refusal.TEAM_COUNT


class ExchangeBindings:
    """The bindings of one queue to the exchange in one topic. Use on the event loop only."""

    def __init__(self, client: WorkQueueClient, queue: str, topic: str) -> None:
        self._client = client
        self._queue = queue
        self._topic = topic
        self._is_missing = False  # at the last repair
        self._topic_ids: dict[str, int] = {}  # by broker group, from its last response
        self._offsets: dict[str, list[int]] = {}  # likewise
        self._declared: set[tuple[str, int]] = set()  # those that once had all the worker's rules
        self._generation_changes = 0  # after which the rules were declared again

    async def add(self, rules: Sequence[BindingRule], *, is_complete: bool = False) -> bool:
        """Add rules, and return whether all brokers of the topic route to the queue.

        `is_complete` says that these are all the rules of a worker. Only then do brokers take over
        the routing from workers that read the topic themselves.
        """
        await self._client.ensure_topic(self._topic, is_ordered=True)
        # A broker group stores a binding only if it has a part of the queue.
        try:
            await self._client.ensure_topic_in(self._queue, await self._broker_names())
        except NotPermittedError as error:  # a broker group that lacks it refuses a new binding
            if not _lacks_permission(error):
                raise
        except PartlyDoneError as error:  # some broker groups have the queue already
            if not all(map(_lacks_permission, error.failures.values())):
                raise
            if is_complete and await self._has_other_rules(rules):
                raise  # this worker would skip their tasks where it reads the exchange
        if await self._change(BindingChange(add=list(rules), takes_over=is_complete)):
            if is_complete:
                self._declared.update(self._topic_ids.items())
            return True
        if not is_complete:
            logger.warning(
                "brokers have not stored a binding, so a worker without it discards its tasks; "
                "upgrade the brokers, and start a worker that has all bindings and may send to the "
                "queue: queue=%s exchange=%s",
                self._queue,
                self._topic,
            )
        await self._commit_start()
        return False

    async def _has_other_rules(self, rules: Sequence[BindingRule]) -> bool:
        """Return whether a broker group stores a rule that is not among these."""
        stored = [await self._request(name, BindingChange()) for name in await self._broker_names()]
        return any(rule not in rules for found in stored for rule in found or ())

    async def remove(self, rules: Sequence[BindingRule]) -> None:
        """Remove rules. Messages that were published before still reach the queue."""
        if await self._client.has_topic(self._topic):
            await self._change(BindingChange(remove=list(rules)))
        elif not await self._client.is_gone(self._topic):
            raise ConnectFailedError(
                f"{self._queue} stays bound: a broker group that may have {self._topic} is down"
            )

    async def check_drained(self, expression: str) -> None:
        """Raise `FlowControlError` if workers have yet to apply their own rules to messages.

        `expression` is the workers' tag filter.
        """
        if not await self._client.is_listed(self._topic):
            return
        names = await self._broker_names()
        await self._spread(names, ())  # a new broker group may store the binding
        if unrouted := [name for name in names if not await self._is_routed_in([name])]:
            progress = await self._client.admin.consumer_progress(self._queue, self._topic)
            behind = [each for each in progress if each.lag and each.queue.broker_name in unrouted]
            if count := sum([it.lag for it in behind if await self._may_match(it, expression)]):
                raise FlowControlError(
                    f"{self._queue} stays bound: brokers do not store its binding, so it could "
                    f"lose up to {count} messages in {self._topic}; consume or purge them first"
                )

    async def _may_match(self, progress: QueueProgress, expression: str) -> bool:
        """Return False if a filter rejects the whole lag, which a waiting pop skips only later."""
        # The queue's own group would skip or dead-letter a held message past its time to live.
        result = await Puller(self._client.session, REPLAY_GROUP).pull(
            progress.queue,
            progress.consumer_offset,
            subscribe(self._topic, expression, 0),
            count_max=1,
            bytes_max=1,
            suspend_s=0,
        )
        return bool(result.messages) or result.next_offset < progress.broker_offset

    async def is_routed(self) -> bool:
        """Wait until earlier messages are routed; return whether all brokers of the topic route."""
        return await self._is_routed_in(await self._broker_names())

    async def _is_routed_in(self, names: Sequence[str]) -> bool:
        return None not in [await self._request(name, BindingChange()) for name in names]

    async def repair(
        self, rules: Callable[[], Sequence[BindingRule]], *, was_routed: bool = False
    ) -> None:
        """Bind the queue in broker groups that the topic has reached, or that were down.

        `rules` returns the worker's rules, of which it may remove one while a step here waits.
        `was_routed` says that the worker relies on the brokers, and does not read the topic. Its
        rules are then declared again if the exchange is a new one. In the same exchange, a missing
        rule was removed on purpose, unless a forced switch has lost it. An exchange that stays
        missing is created again.
        """
        if rules() and self._topic.endswith(EXCHANGE_SUFFIX):
            await self._restore_exchange()
            if self._is_missing:
                return
        names = await self._broker_names(refresh=True)
        changes = self._client.session.generation_changes
        if rules() and was_routed and changes != self._generation_changes:
            await self.add(rules(), is_complete=True)
            self._generation_changes = changes
        await self._spread(names, rules(), was_routed=was_routed)
        if was_routed:
            current = {(name, self._topic_ids[name]) for name in names}
            if self._declared.isdisjoint(current):
                logger.warning(
                    "an exchange was deleted or lost with its bindings; binding again, but tasks "
                    "that were sent meanwhile may have reached no queue: queue=%s exchange=%s",
                    self._queue,
                    self._topic,
                )
                await self._change(BindingChange(add=list(rules()), takes_over=True))
            self._declared |= current

    async def _restore_exchange(self) -> None:
        """Create an exchange that was missing twice. Once only, a nameserver may have restarted."""
        was_missing = self._is_missing
        self._is_missing = await self._client.is_gone(self._topic)
        if was_missing and self._is_missing:
            await self._client.create_ordered_topic(self._topic)
            self._is_missing = False

    async def _change(self, change: BindingChange) -> bool:
        """Apply a change in every broker group of the topic, and return whether they all route.

        A broker group that misses a rule skips its messages. The route is therefore fetched again
        afterwards: a broker group that appears later copies the changed rules from the others.
        """
        results: _RulesByBroker = {}
        before: _RulesByBroker = {}
        # A broker group that an outdated route lacks must get a rule before the others drop it.
        names = await self._broker_names(refresh=bool(change.remove))
        while missing := [name for name in names if name not in results]:
            if len(names) > 1:
                before = await self._spread(names, ()) | before
            for name in missing:
                try:
                    results[name] = await self._request(name, change)
                except DLedgerError as error:
                    done = {each: before.get(each) for each in results}
                    if unbound := await self._restore(change.remove, done):
                        raise PartlyDoneError(unbound, {name: error}) from error
                    raise
            names = await self._broker_names(refresh=True)
        if change.remove:
            await self._remove_copies(change, list(results))
        return None not in results.values()

    async def _remove_copies(self, change: BindingChange, names: list[str]) -> None:
        """Repeat a removal wherever a client has copied a rule from a broker group that had it.

        Only the broker group of the latest removal cannot have got a copy.
        """
        unchecked = names[:-1]
        for _ in range(_REMOVAL_CHECKS_MAX * len(names)):
            if not unchecked:
                return
            name = unchecked.pop(0)
            if not set(change.remove).isdisjoint(await self._request(name, BindingChange()) or ()):
                await self._request(name, change)
                unchecked = [each for each in names if each != name]
        raise FlowControlError(f"{self._queue} keeps being bound to {self._topic}; try again")

    async def _restore(self, removed: Sequence[BindingRule], before: _RulesByBroker) -> list[str]:
        """Undo a removal that another broker group has refused, and route what it has skipped.

        Return the broker groups in which the removal stays.
        """
        unbound = []
        for name, rules in before.items():
            if lost := [rule for rule in removed if rule in (rules or ())]:
                try:
                    await self._request(name, BindingChange(add=lost, since=self._offsets[name]))
                except DLedgerError:
                    unbound.append(name)
        return unbound

    async def _spread(
        self, names: Sequence[str], default: Sequence[BindingRule], *, was_routed: bool = False
    ) -> _RulesByBroker:
        """Give the broker groups that do not route the rules of the others, or else `default`.

        With a `default`, the others also get the rules that they have missed. Return the rules that
        each had before.
        """
        found = {name: await self._request(name, BindingChange()) for name in names}
        known = [rules for rules in found.values() if rules is not None]
        wanted = [rule for rules in known or [list(default)] for rule in rules]
        for name, rules in found.items():
            if default or known:  # a broker group routes only into its own part of the queue
                with suppress(NotPermittedError):  # `doctor` reports tasks that wait for it
                    await self._client.extend_topic(self._queue, name)
            if rules is None and wanted:
                # A new broker group has offsets for the queue, although no worker reads there.
                takes_over = was_routed or bool(known)
                change = BindingChange(add=wanted, from_start=True, takes_over=takes_over)
                await self._request(name, change)
            elif default and (missed := [rule for rule in wanted if rule not in (rules or ())]):
                await self._request(name, BindingChange(add=missed, from_start=True))
        return found

    async def _broker_names(self, *, refresh: bool = False) -> list[str]:
        route = await self._client.session.route(self._topic, refresh=refresh)
        return sorted({queue.broker_name for queue in route.subscribe_queues})

    async def _request(self, broker_name: str, change: BindingChange) -> list[BindingRule] | None:
        session = self._client.session
        state = await change_bindings(session, broker_name, self._topic, self._queue, change)
        self._topic_ids[broker_name] = state.topic_id
        self._offsets[broker_name] = state.offsets
        return state.rules

    async def _commit_start(self) -> None:
        """Have the queue's workers read the topic from its present end, unless they have begun.

        If they have begun only in other broker groups, an outage may have interrupted a
        declaration. The time of the binding is then unknown, so they read from the start.
        """
        admin, offsets = self._client.admin, Offsets(self._client.session)
        if not any(await self._client.group_configs(self._queue)):
            with for_output():
                await admin.create_group(GroupConfig(name=self._queue))
        queues = await admin.queues(self._topic)
        new = [queue for queue in queues if await admin.committed(self._queue, queue) is None]
        begun = {queue.broker_name for queue in queues if queue not in new}
        missed = {queue.broker_name for queue in new} - begun
        is_late = bool(missed) and not await self._is_routed_in(sorted(begun))
        if is_late:
            await asyncio.sleep(_DECLARATION_S)  # a concurrent one has the exact start
        for queue in new:
            bound = (
                admin.offset_min if is_late and queue.broker_name in missed else admin.offset_max
            )
            # Another process may have bound the queue meanwhile, and sent tasks.
            await offsets.commit(self._queue, queue, await bound(queue), only=ONLY_FIRST)
