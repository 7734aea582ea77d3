"""A process that uses Celery's transport, without kombu and its threads.

It makes the calls of `dledger.celery.channel` and `dledger.celery.shared_queues` on the clients
below them, which are the real ones.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import Final

from dledger.client import workqueue
from dledger.client.leasing.leases import Disposition, Lease, LeaseManager
from dledger.client.leasing.prefetcher import Prefetcher
from dledger.client.producer.task_producer import TaskProducer
from dledger.codes import TASK_PROPERTY
from dledger.errors import DLedgerError
from dledger.message import Message
from dledger.message.binding_rules import BindingRule
from jepsen_tests.sim.application.cluster import NAMESERVER_ADDRESS, SimulatedCluster
from jepsen_tests.sim.application.scenario import EXCHANGES
from jepsen_tests.sim.regression_controls import patched

# The package needs the extra `celery`, which the other scenarios do without.
lazy from dledger.celery.bindings import ExchangeBindings
lazy from dledger.celery.routing import Binding, Names, expression_of

_TIMEOUT_S: Final = 3.0
_LEASE_S: Final = 3.0
_PREFETCH_COUNT: Final = 4
_REPAIR_S: Final = 4.0  # instead of 30 s


class CeleryProcess:
    """A process with one connection. Call its coroutines in `process`, after `start`."""

    def __init__(self, cluster: SimulatedCluster, machine: str, name: str) -> None:
        self.process = cluster.process(machine)
        self._cluster = cluster
        self._names = Names()
        self._declared: dict[str, list[Binding]] = defaultdict(list)  # by the exchange's topic
        with patched(
            (workqueue, "SessionConfig", lambda **_: cluster.session(name)),
            (workqueue, "TaskProducer", partial(TaskProducer, unique_keys=cluster.unique_keys())),
        )():
            identity = {"nameserver": NAMESERVER_ADDRESS, "clock": cluster.clock}
            self._client = workqueue.WorkQueueClient(identity, "celery", _TIMEOUT_S)

    async def start(self) -> None:
        """Start the clients, unless they run."""
        await self._client.start()

    def kill(self) -> None:
        """End the process."""
        self.process.kill()
        self._cluster.network.process_died(self.process)

    async def publish(self, task_id: str, exchange: str, routing_key: str) -> None:
        """Publish a task, and wait until it is committed."""
        destination = self._names.sent_to(exchange, EXCHANGES[exchange], routing_key)
        envelope = {
            "headers": {"task": "add", "id": task_id},
            "properties": {"delivery_info": {"exchange": exchange, "routing_key": routing_key}},
        }
        message = Message(
            destination.topic,
            json.dumps(envelope).encode() + b"\n[]",
            tags=destination.tag or "add",
            properties={TASK_PROPERTY: "1"},
        )
        await self._client.ensure_topic(destination.topic, is_ordered=destination.is_shared)
        await self._client.producer.send(message)

    async def bind(self, queue: str, exchange: str, routing_key: str) -> None:
        """Declare a queue, and bind it."""
        await self._client.ensure_topic(queue)
        if binding := self._binding(queue, exchange, routing_key):
            topic = binding.destination.topic
            await ExchangeBindings(self._client, queue, topic).add([binding.rule])
            if binding not in self._declared[topic]:
                self._declared[topic].append(binding)

    async def unbind(self, queue: str, exchange: str, routing_key: str) -> None:
        """Remove a binding."""
        if binding := self._binding(queue, exchange, routing_key):
            topic = binding.destination.topic
            bindings = ExchangeBindings(self._client, queue, topic)
            if binding in (declared := self._declared.get(topic, [])):
                await bindings.check_drained(expression_of(declared))
            await bindings.remove([binding.rule])
            if binding in declared:
                declared.remove(binding)

    async def delete(self, queue: str) -> None:
        """Delete a queue."""
        await self._client.delete(queue)

    def _binding(self, queue: str, exchange: str, routing_key: str) -> Binding | None:
        return self._names.bound(queue, exchange, EXCHANGES[exchange], routing_key)

    async def consume(self, queue: str, run_task: Callable[[str], None]) -> None:
        """Start to pass the ids of a queue's tasks to a function, and to repair its bindings."""
        client, leases = self._client, LeaseManager(_LEASE_S)
        await client.ensure_topic(queue)
        exchanges = {topic: ExchangeBindings(client, queue, topic) for topic in self._declared}
        unrouted = {
            topic: expression_of(bindings)
            for topic, bindings in self._declared.items()
            if not await exchanges[topic].add(_rules(bindings), is_complete=True)
        }

        def arrived(found: list[Lease]) -> None:
            for lease in found:
                envelope = json.loads(lease.message.body.partition(b"\n")[0])
                info = envelope["properties"]["delivery_info"]
                own = self._declared.get(lease.message.topic)
                if own is None or any(
                    it.matches(info["exchange"], info["routing_key"]) for it in own
                ):
                    run_task(envelope["headers"]["id"])
                leases.end(lease, Disposition.ACK)

        async def repair() -> None:
            while True:
                await asyncio.sleep(_REPAIR_S)
                for topic, bindings in list(self._declared.items()):
                    exchange = exchanges.setdefault(topic, ExchangeBindings(client, queue, topic))
                    rules = partial(_rules, bindings)
                    with contextlib.suppress(DLedgerError):
                        await exchange.repair(rules, was_routed=topic not in unrouted)

        Prefetcher(lambda: _PREFETCH_COUNT, leases).start(client.receiver(queue, unrouted), arrived)
        client.join(queue)
        self.process.spawn(repair())


def _rules(bindings: list[Binding]) -> list[BindingRule]:
    return [binding.rule for binding in bindings]


def exchange_topic(exchange: str) -> str:
    """Return the topic that has the tasks of one of `EXCHANGES`."""
    return exchange if exchange == "celery" else Names().exchange(exchange)
