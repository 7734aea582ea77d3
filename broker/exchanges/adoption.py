"""Completion of provisional exchanges with the bindings of other broker groups. Leader only."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Set

from broker.context import BrokerContext
from broker.replicated import bindings
from broker.replicated.commands import encode_entry
from broker.topics.automatic_attributes import encode_with_attribute
from broker.topics.provisional_exchanges import ATTRIBUTE, awaited_broker_groups
from dledger.message.binding_rules import BindingRule
from dledger.remoting.bodies.topic_groups import TopicGroups


async def adopt_bindings(
    context: BrokerContext,
    name: str,
    copies: Iterable[TopicGroups],
    on_bound: Callable[[int, str], None],
) -> None:
    """Bind the queues that only the copies of an exchange have, from its first message on.

    `on_bound` receives the exchange's topic ID and each of these queues.

    Raises:
        DLedgerError: As for `RaftNode.submit`.
    """
    store, wanted = context.store, dict[str, list[BindingRule]]()
    for copy in copies:
        for queue, rules in copy.bindings.items():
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


async def confirm(context: BrokerContext, name: str, reported: Set[str]) -> None:
    """End the provisional state of an exchange if all broker groups that it awaits have reported.

    Raises:
        DLedgerError: As for `encode_with_attribute` and `RaftNode.submit`.
    """
    if (topic := context.store.topic(name)) and awaited_broker_groups(topic) <= reported:
        await context.raft.submit(encode_with_attribute(context, topic, ATTRIBUTE, None))
