"""Handler for CHANGE_BINDINGS, a dledger extension. Leader only.

Soon after a forced switch or a restore, a new rule may replace a lost one. It therefore applies
from the first message of the new generation.

Clients change the rules in one broker group after the other. Each states an intent for the queue,
runs a round (`broker.catalog.rounds`), commits the change and tells the others. It refuses a change
if a silent broker group may lack it, but not a request that changes nothing, so that workers start.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final

import msgspec
from msgspec.structs import replace

from broker.access.permissions import MAKE, PUB, SUB, checks, of_topic, on_group, on_topic
from broker.catalog.rounds import Round, Rounds
from broker.context import BrokerContext
from broker.exchanges.router import ExchangeRouter, RoutedRange
from broker.handler_registry import HandledBy, handles
from broker.pull.admission import readable_topic
from broker.replicated import bindings
from broker.replicated.commands import encode_entry
from broker.replicated.feature_levels import Level
from broker.replicated.forced_switch import recent_generation
from broker.replicated.pop_table import queue_key, queue_row
from broker.replicated.topic_generations import generation_of
from broker.topics.initial_offsets import encode_initial_offsets
from broker.topics.provisional_exchanges import is_provisional
from dledger.codes import RequestCode as Code
from dledger.errors import FlowControlError, InvalidParameterError, TopicNotFoundError
from dledger.message import validate_group, validate_topic
from dledger.message.binding_rules import BindingRule
from dledger.model import TopicConfig
from dledger.remoting.bodies.pop import (
    BINDINGS_MAX,
    BindingChange,
    BindingState,
    decode_binding_change,
)
from dledger.remoting.commands import Command
from dledger.remoting.pop_headers import ChangeBindingsHeader
from dledger.remoting.server import Connection

CATCH_UP_S: Final = 1.0
# kombu binds one rule at a time. A backlog waits this long, or the first rule would route it alone.
DECLARING_S: Final = 3.0
_POLL_S: Final = 0.005


class BindingHandlers:
    """Handler that reads and changes the bindings of a task queue to an exchange."""

    def __init__(
        self,
        context: BrokerContext,
        router: ExchangeRouter,
        rounds: Rounds,
    ) -> None:
        self._rounds = rounds
        self._context = context
        self._router = router

    @handles(
        Code.CHANGE_BINDINGS,
        at=HandledBy.LEADER,
        requires=[on_group(SUB), on_topic(SUB), checks("for a change, Pub on the group's topic")],
    )
    async def change(self, connection: Connection, command: Command) -> None:
        """Apply a change and respond with the resulting rules. Idempotent.

        The request first waits briefly until earlier messages are routed, so that a change affects
        only later messages, and so that the queue's length is exact afterwards.

        Raises:
            DLedgerError: The request was refused.

        Durability: committed on a majority before a successful response.
        """
        context = self._context
        header = command.header(ChangeBindingsHeader)
        change = decode_binding_change(bytes(command.body))
        queue = header.consumer_group
        validate_group(queue)
        validate_topic(queue)
        if queue == header.topic:
            raise InvalidParameterError(f"topic {queue} is the queue itself: bind it to another")
        source = readable_topic(context, header.topic, -1, any_queue=True)
        await context.raft.read_barrier()
        offsets = [
            context.numbering.outward(context.store.consumer_offset(queue, source.name, at) or 0)
            for at in range(source.read_queue_count)
        ]
        if bindings.is_routed(context.store.rows, source.topic_id, queue):
            self._router.add(source.topic_id, queue)
            if change.add and self._router.is_paused(source.topic_id, queue):
                known = bindings.rules_of(context.store.rows, source.topic_id, queue) or ()
                if set(change.add) - set(known):
                    self._router.pause(source.topic_id, queue, DECLARING_S)
            elif not await self._catch_up(source, queue, change) and change.remove:
                raise FlowControlError(f"earlier messages are being routed to {queue}; try again")
            await self._apply(command, source, queue, change)
        elif change.add:
            await self._bind(command, source, queue, change)
        elif change.remove:  # only a broker group that is down may have the rule
            async with self._rounds.binding(source.name, queue) as asked:
                self._reconciled(source, queue, change, asked)
        rules = bindings.rules_of(context.store.rows, source.topic_id, queue)
        state = BindingState(rules=rules, topic_id=source.topic_id, offsets=offsets)
        connection.reply(command, body=msgspec.json.encode(state))

    async def _bind(
        self, command: Command, source: TopicConfig, queue: str, change: BindingChange
    ) -> None:
        """Start routing to a queue, unless its workers read the exchange's topic themselves.

        The binding is late if it may restore one that is older than the messages here.
        """
        context = self._context
        is_former = self._is_former_queue(source, queue)
        is_late = is_former or is_provisional(context, source)
        is_read = self._has_offsets(source, queue) and not is_former
        if self._may_start(command, queue, change, is_read=is_read):
            await self._apply(command, source, queue, change, is_late=is_late)
            if is_late and any(low < high for low, high in self._bounds(source)):
                self._router.pause(source.topic_id, queue, DECLARING_S)
            self._router.add(source.topic_id, queue)
        elif is_late:
            lows = {at: low for at, (low, _) in enumerate(self._bounds(source))}
            for entry in encode_initial_offsets(context.store, source.name, lows, [queue]):
                await context.raft.submit(entry)

    def _may_be_missing_elsewhere(
        self, source: TopicConfig, queue: str, change: BindingChange
    ) -> bool:
        """Return whether another broker group has removed one of the added rules, or may have."""
        added = set(() if change.from_start else change.add)
        return bool(added) and any(
            queue in facts.changing_queues
            or ((rules := facts.bindings.get(queue)) is not None and not added.issubset(rules))
            for facts in self._rounds.view.holders(source.name).values()
        )

    def _is_in_use(self, source: TopicConfig, queue: str, rule: BindingRule) -> bool:
        """Return False if the other broker groups have removed a rule since it was copied.

        Raises:
            FlowControlError: They may be removing it.
        """
        others = [
            it for it in self._rounds.view.holders(source.name).values() if queue in it.bindings
        ]
        users = [it for it in others if (rules := it.bindings[queue]) is None or rule in rules]
        if users and all(queue in facts.changing_queues for facts in users):
            raise FlowControlError(f"the bindings of {queue} are being changed; try again")
        return bool(users) or not others

    def _reconciled(
        self, source: TopicConfig, queue: str, change: BindingChange, asked: Round
    ) -> BindingChange:
        """Return a change that keeps the rules equal to those of the other broker groups.

        Raises:
            FlowControlError: One that is down may miss the change, and therefore skip tasks.
        """
        view, is_copy = self._rounds.view, change.from_start  # of rules that were bound earlier
        known = bindings.rules_of(self._context.store.rows, source.topic_id, queue)
        if is_copy and known is not None:
            add = [it for it in change.add if it in known or self._is_in_use(source, queue, it)]
            change = replace(change, add=add)
        # The view of a rule that is missing here may be older than the rule's removal.
        adds_rule = known is not None and not set(known).issuperset(change.add)
        for name in sorted({*asked.responded, *asked.silent}):
            facts = view.of_member(name, source.name)
            rules, is_silent = facts.bindings.get(queue, []), name in asked.silent
            if is_silent:
                if not view.is_known(name) or rules is None or queue in facts.changing_queues:
                    raise _outage_error(source, queue, name)
                if not view.may_hold(name, source.name):
                    continue
                is_applied = bindings.changed(rules, change.add, change.remove) == rules
                if not (is_copy or (is_applied and not adds_rule)):
                    raise _outage_error(source, queue, name)
            if known is None and (
                rules or is_silent
            ):  # one rule alone would skip the others' tasks
                # The binding in a silent broker group is older than the messages that arrived here.
                from_start = change.from_start or is_silent
                change = replace(
                    change, add=bindings.changed(rules or (), change.add, ()), from_start=from_start
                )
        return change

    def _may_start(
        self, command: Command, queue: str, change: BindingChange, *, is_read: bool
    ) -> bool:
        """Return whether to start routing. `is_read` says that workers read the exchange so far.

        Raises:
            DLedgerError: A new binding cannot be stored. Workers without it would skip its tasks.
        """
        context = self._context
        if is_read and not change.takes_over:
            return False
        has_queue = context.store.topic(queue) is not None
        if is_read or change.from_start:  # the binding is in use already
            return has_queue and context.may(command, of_topic(queue, PUB))
        context.require(command, of_topic(queue, PUB))
        if not has_queue:
            context.require(command, of_topic(queue, MAKE))  # the usual reason
            raise TopicNotFoundError(
                f"queue {queue} cannot be bound, because the exchange's broker group "
                f"{context.config.broker_name} lacks its topic: declare the queue again"
            )
        return True

    def _has_offsets(self, source: TopicConfig, queue: str) -> bool:
        return source.name in self._context.store.topics_with_offsets(queue)

    def _is_former_queue(self, source: TopicConfig, queue: str) -> bool:
        """Return whether a queue has offsets only because it had some in the deleted exchange."""
        rows = self._context.store.rows
        keys = (queue_key(queue, source.topic_id, at) for at in range(source.read_queue_count))
        return (
            queue in generation_of(rows, source.name).groups
            and self._has_offsets(source, queue)
            and not any(queue_row(rows, key) for key in keys)
        )

    async def _apply(
        self,
        command: Command,
        source: TopicConfig,
        queue: str,
        change: BindingChange,
        *,
        is_late: bool = False,
    ) -> None:
        known = bindings.rules_of(self._context.store.rows, source.topic_id, queue)
        is_changed = bindings.changed(known or (), change.add, change.remove) != known
        if is_changed or self._may_be_missing_elsewhere(source, queue, change):
            async with self._rounds.binding(source.name, queue) as asked:
                change = self._reconciled(source, queue, change, asked)
                await self._commit(command, source, queue, change, is_late=is_late)

    async def _commit(
        self,
        command: Command,
        source: TopicConfig,
        queue: str,
        change: BindingChange,
        *,
        is_late: bool,
    ) -> None:
        context, store = self._context, self._context.store
        known = bindings.rules_of(store.rows, source.topic_id, queue)
        rules = bindings.changed(known or (), change.add, change.remove)
        if rules == known:
            return
        context.require(command, of_topic(queue, PUB))
        if len(rules) > BINDINGS_MAX:
            raise InvalidParameterError(
                f"queue {queue} would have {len(rules)} bindings to {source.name}, the limit is "
                f"{BINDINGS_MAX}: unbind some, or use a pattern"
            )
        context.gate.check()
        old, new = set(known or ()), set(rules)
        rewinds = known is not None and bool(new - old) and self._may_rewind(change)
        is_new = not (change.from_start or is_late or known is not None)
        first_offsets = [
            context.numbering.start_offset(source.topic_id, at, high) if is_new or rewinds else low
            for at, (low, high) in enumerate(self._bounds(source))
        ]
        for at, offset in enumerate(change.since[: len(first_offsets)] if rewinds else ()):
            if (since := context.numbering.position(source.topic_id, at, offset)) is not None:
                first_offsets[at] = min(first_offsets[at], since)
        entry = bindings.ChangeBindings(
            source.name, queue, change.add, change.remove, first_offsets, rewinds
        )
        await context.raft.submit(encode_entry(entry))
        if rewinds:
            self._router.add(source.topic_id, queue)
        for verb, changed in (("removed", old - new), ("added", new - old)):
            for rule in sorted(changed, key=msgspec.structs.astuple):
                context.audit(
                    command,
                    f"{verb} a binding of queue {queue} to topic {source.name}: "
                    f"type={rule.kind} routing_key={rule.routing_key}",
                )

    def _may_rewind(self, change: BindingChange) -> bool:
        """Return whether a new rule also applies to messages that the others have been through."""
        store = self._context.store
        is_undo = bool(change.since) and store.level >= Level.DATA_IN_LOG
        return is_undo or recent_generation(store.rows) is not None

    def _bounds(self, topic: TopicConfig) -> list[tuple[int, int]]:
        bounds = self._context.store.queue_bounds
        return [bounds(topic.topic_id, queue_id) for queue_id in range(topic.read_queue_count)]

    def _physical_end(self, topic: TopicConfig) -> int:
        """Return the physical offset that follows the newest message of a topic."""
        newest = (
            unit
            for queue_id, (low, high) in enumerate(self._bounds(topic))
            for unit in self._context.store.read_units(
                topic.topic_id, queue_id, max(low, high - 1), 1
            )
        )
        return max((unit.physical_offset + unit.size_bytes for unit in newest), default=0)

    async def _catch_up(self, source: TopicConfig, queue: str, change: BindingChange) -> bool:
        """Wait up to `CATCH_UP_S` for the present messages to be routed; return if they are."""
        store, clock = self._context.store, self._context.clock
        rules_now = partial(bindings.rules_of, store.rows, source.topic_id, queue)
        rules = rules_now() if self._may_rewind(change) else None
        routed = RoutedRange(rules, self._physical_end(source)) if rules else None
        deadline_s = clock.monotonic() + CATCH_UP_S
        for queue_id, (low, high) in enumerate(self._bounds(source)):
            while max(low, store.consumer_offset(queue, source.name, queue_id) or 0) < high:
                if clock.monotonic() > deadline_s:
                    return False
                await asyncio.sleep(_POLL_S)
        if routed is not None and routed.rules == rules_now():
            self._router.record_routed(source.topic_id, queue, routed)
        return True


def _outage_error(source: TopicConfig, queue: str, name: str) -> FlowControlError:
    return FlowControlError(
        f"the bindings of {queue} to {source.name} cannot change while broker group "
        f"{name}, which may route by them, does not respond; if it is gone for good, "
        "run `dledger broker-group forget`"
    )
