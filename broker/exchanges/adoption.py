"""Completion of exchanges with the bindings of other broker groups. Leader only."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Set

from broker.context import BrokerContext
from broker.replicated import bindings
from broker.replicated.commands import encode_entry
from broker.topics.automatic_attributes import encode_with_attribute
from broker.topics.provisional_exchanges import awaited_broker_groups, is_provisional
from dledger.codes import EXCHANGE_AWAITS, EXCHANGE_DOUBTED
from dledger.message.binding_rules import BindingRule


async def adopt_bindings(
    context: BrokerContext,
    name: str,
    copies: Iterable[Mapping[str, list[BindingRule] | None]],
    on_bound: Callable[[int, str], None],
) -> None:
    """Bind the queues that only the copies of an exchange have, from its first message on.

    `on_bound` receives the exchange's topic ID and each of these queues.

    Raises:
        DLedgerError: As for `RaftNode.submit`.
    """
    store, wanted = context.store, dict[str, list[BindingRule]]()
    for copy in copies:
        for queue, rules in copy.items():
            wanted.setdefault(queue, []).extend(rules or ())
    for queue, rules in sorted(wanted.items()):
        topic = store.topic(name)
        if rules and topic and not bindings.is_routed(store.rows, topic.topic_id, queue):
            lows = [
                store.queue_bounds(topic.topic_id, at)[0] for at in range(topic.read_queue_count)
            ]
            change = bindings.ChangeBindings(name, queue, rules, [], lows)
            await context.raft.submit(encode_entry(change))
            on_bound(topic.topic_id, queue)


async def record_doubt(context: BrokerContext, name: str) -> None:
    """Tell later leaders that an exchange's rules do not prove those of other broker groups.

    Raises:
        DLedgerError: As for `encode_with_attribute` and `RaftNode.submit`.
    """
    topic = context.store.topic(name)
    if topic and EXCHANGE_DOUBTED not in topic.attributes:
        await context.raft.submit(encode_with_attribute(context, topic, EXCHANGE_DOUBTED, "true"))


async def confirm(context: BrokerContext, name: str, reported: Set[str]) -> None:
    """Remove the attribute once the awaited broker groups have reported, or it has no effect.

    Raises:
        DLedgerError: As for `encode_with_attribute` and `RaftNode.submit`.
    """
    topic = context.store.topic(name)
    if topic and (awaited_broker_groups(topic) <= reported or not is_provisional(context, topic)):
        await context.raft.submit(encode_with_attribute(context, topic, EXCHANGE_AWAITS, None))
