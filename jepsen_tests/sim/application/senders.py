"""The sending side of the application: a producer, transactions and an outbox."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Sequence
from random import Random
from typing import Any, Final

from dledger.client.config import ProducerConfig
from dledger.client.producer.producer import AsyncProducer
from dledger.client.producer.transactions import AsyncTransactionProducer, TransactionState
from dledger.client.results import SendResult
from dledger.codes import TASK_PROPERTY
from dledger.errors import DLedgerError
from dledger.message import Message, ReceivedMessage
from dledger.outbox.new_rows import prepare_row
from jepsen_tests.sim.application.cluster import NAMESERVER_ADDRESS, SimulatedCluster
from jepsen_tests.sim.application.ledger.journal import ROLLED_BACK, Failure, Labels, Sent
from jepsen_tests.sim.application.outbox_table import OutboxTable
from jepsen_tests.sim.application.payloads import ORIGIN, body_of, id_of
from jepsen_tests.sim.application.relays import Relay
from jepsen_tests.sim.application.scenario import KEYS, SEGMENT_BYTES, Send
from jepsen_tests.sim.application.schedulers import run_schedulers
from jepsen_tests.sim.world import definite

_SEND_TIMEOUT_S: Final = 3.0
_ROLLS_BACK: Final = 0.3
_LEFT_OPEN: Final = 0.4


class Senders:
    """The producers, which share one process, and the relays."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._journal = cluster.journal
        self._decisions: dict[str, TransactionState] = {}
        self._outbox = OutboxTable()
        self._relays = [
            Relay(cluster, self._outbox, f"relay-{number}", self._arguments)
            for number in range(cluster.scenario.cluster.relays)
        ]
        self._sends: list[asyncio.Task[None]] = []
        self._starts = itertools.count(1)
        self._make_process()

    def _make_process(self) -> None:
        self._process = self._cluster.process("producer")
        self._producer = AsyncProducer("shop", **self._arguments("shop"))
        self._transactions = AsyncTransactionProducer(
            "bank", checker=self._check, **self._arguments("bank")
        )

    def _arguments(self, name: str) -> dict[str, Any]:
        cluster = self._cluster
        config = ProducerConfig(
            send_timeout_s=_SEND_TIMEOUT_S,
            attempt_timeout_s=1.5,
            batch_bytes_max=SEGMENT_BYTES // 2,
            session=cluster.session(f"{name}@{next(self._starts)}"),
        )
        return {
            "nameserver": NAMESERVER_ADDRESS,
            "config": config,
            "clock": cluster.clock,
            "unique_keys": cluster.unique_keys(),
        }

    def restart(self) -> None:
        """Replace the processes. The outbox and the outcomes of transactions are in a database."""
        self._process.kill()
        self._cluster.network.process_died(self._process)
        self._sends.clear()
        self._make_process()
        self.start()

    def start(self) -> None:
        """Start those clients that the scenario uses."""
        kinds = {step.kind for step in self._cluster.scenario.steps if isinstance(step, Send)}
        self._process.spawn(self._producer.start())
        if "transaction" in kinds:
            self._process.spawn(self._transactions.start())
        for relay in self._relays if "outbox" in kinds else ():
            relay.restart()

    def close(self) -> None:
        """Free the outbox's database."""
        self._outbox.close()

    def send(self, step: Send) -> list[Sent]:
        """Begin the sends of a step, and return their records."""
        records = [self._record(step, number) for number in range(step.count)]
        messages = [self._message(step, sent) for sent in records]
        if step.kind == "batch":
            work = [self._send_batch(records, messages, self._options(step, records[0]))]
        elif step.is_scheduled:
            work = [self._send_runs(records, messages, self._options(step, records[0]))]
        else:
            way = {
                "single": self._send_single,
                "dedup-id": self._send_twice,
                "transaction": self._send_transaction,
                "outbox": self._insert_row,
            }[step.kind]
            work = [
                way(sent, message, self._options(step, sent))
                for sent, message in zip(records, messages, strict=True)
            ]
        self._sends += map(self._process.spawn, work)
        return records

    @property
    def outbox_ids(self) -> set[str]:
        """The ids of the outbox's messages."""
        return set(self._outbox.topics_by_id())

    @property
    def waiting_rows(self) -> list[str]:
        """The ids of the outbox's messages that the relay must still send."""
        is_consumed = self._cluster.scenario.is_consumed
        return [name for name, topic in self._outbox.topics_by_id().items() if is_consumed(topic)]

    async def wait_idle(self) -> None:
        """Wait until every send has a result."""
        sends, self._sends = self._sends, []
        await asyncio.gather(*sends)

    def _record(self, step: Send, number: int) -> Sent:
        message_id = f"m{step.number}" + (f".{number}" if step.count > 1 else "")
        is_ordered = step.key and not step.delay_s and step.kind in ("single", "batch", "outbox")
        source = "outbox" if step.kind == "outbox" else "producer"
        sent = self._journal.sent[message_id] = Sent(
            id=message_id,
            topic=step.topic,
            kind=step.kind,
            begin_s=self._journal.now(),
            bodies=[body_of(message_id, step.size_bytes)],
            key=step.key,
            tag=step.tag,
            labels=Labels((message_id, "shop"), step.number, f"step {step.number}"),
            is_task=step.is_task and self._cluster.scenario.topic(step.topic).has_tasks,
            delay_s=step.delay_s and step.delay_s + number % 2,  # so due times differ in a batch
            ttl_s=step.ttl_s,
            sequence=f"{source} {step.key}" if is_ordered else "",
            is_scheduled=step.is_scheduled,
            batch=f"the batch m{step.number}" if step.kind == "batch" else "",
        )
        return sent

    def _message(self, step: Send, sent: Sent) -> Message:
        topic = self._cluster.scenario.topic(step.topic)
        keys, flag, origin = sent.labels or Labels((), 0, "")
        properties = {ORIGIN: origin} | ({TASK_PROPERTY: "1"} if sent.is_task else {})
        message = Message(
            step.topic, sent.bodies[0], tags=step.tag, keys=keys, flag=flag, properties=properties
        )
        if topic.kind == "lite":
            message = message.with_lite_topic(step.key or KEYS[0])
        if step.ttl_s:
            message = message.with_ttl(step.ttl_s)
        return message

    def _options(self, step: Send, sent: Sent) -> dict[str, Any]:
        kind = self._cluster.scenario.topic(step.topic).kind
        options: dict[str, Any] = {"delay": sent.delay_s} if sent.delay_s else {}
        if kind == "priority":
            options["priority"] = step.priority
        elif step.key and kind != "lite":
            options["shard_key"] = step.key
        return options

    async def _attempt(
        self, records: Sequence[Sent], send: Awaitable[SendResult | list[SendResult]]
    ) -> bool:
        """Await a send, record its result, and return whether it has succeeded."""
        error, begin_s = None, self._journal.now()
        try:
            result = await send
        except DLedgerError as failure:
            error = failure
        else:
            results = result if isinstance(result, list) else [result]
            for sent, each in zip(records, results, strict=True):
                if not sent.delay_s:  # else it has yet to get an offset
                    self._cluster.record_offset(each.queue, each.queue_offset, sent.id)
        for sent in records:
            record_result(self._cluster, sent, error)
            if error is not None:
                sent.failures.append(Failure(begin_s, sent.end_s, sent.error))
        return error is None

    async def _send_single(self, sent: Sent, message: Message, options: dict[str, Any]) -> None:
        await self._attempt([sent], self._producer.send(message, **options))

    async def _send_batch(
        self, records: list[Sent], messages: list[Message], options: dict[str, Any]
    ) -> None:
        await self._attempt(records, self._producer.send_batch(messages, **options))

    async def _send_twice(self, sent: Sent, message: Message, options: dict[str, Any]) -> None:
        """Send a message with an id, and again later, as an application that has restarted."""
        await self._attempt([sent], self._producer.send(message, dedup_id=sent.id, **options))
        await asyncio.sleep(self._random(sent).uniform(0.0, 3.0))
        await self._attempt([sent], self._producer.send(message, dedup_id=sent.id, **options))

    async def _send_runs(
        self, records: list[Sent], messages: list[Message], options: dict[str, Any]
    ) -> None:
        async def send(index: int, dedup_id: str) -> bool:
            sending = self._producer.send(messages[index], dedup_id=dedup_id, **options)
            return await self._attempt([records[index]], sending)

        await run_schedulers(records[0].id, len(records), send, self._random(records[0]))

    def _random(self, sent: Sent) -> Random:
        return Random(f"sender/{self._cluster.scenario.seed}/{sent.id}")

    # --- Transactions -------------------------------------------------------------------------

    async def _send_transaction(
        self, sent: Sent, message: Message, options: dict[str, Any]
    ) -> None:
        random = self._random(sent)
        state = TransactionState.ROLLBACK
        sent.status, sent.error = "refused", ROLLED_BACK
        try:
            half = await self._transactions.prepare(message, **options)
            sent.copies_max += half.outcome_unknown_attempts  # each may have begun a transaction
            await asyncio.sleep(random.uniform(0.0, 2.0))
            if random.random() >= _ROLLS_BACK:
                state = TransactionState.COMMIT
                sent.status, sent.error = "acknowledged", ""
            self._decisions[sent.id] = state
            if random.random() >= _LEFT_OPEN:
                await self._transactions.finish(half, state)
        except DLedgerError as error:
            self._decisions[sent.id], sent.error = state, str(error)
        sent.end_s = self._journal.now()
        self._cluster.trace.note("producer", f"transaction {sent.id}: {state.name}")

    async def _check(self, message: ReceivedMessage) -> TransactionState:
        return self._decisions.get(id_of(message.body), TransactionState.UNKNOWN)

    # --- The outbox ---------------------------------------------------------------------------

    async def _insert_row(self, sent: Sent, message: Message, options: dict[str, Any]) -> None:
        row = prepare_row(message, dedup_id=sent.id, **options)
        self._outbox.insert({**row.columns, "message": row.encode()})
        if self._cluster.scenario.is_consumed(sent.topic):  # else a full topic may never take it
            record_result(self._cluster, sent, None)


def record_result(cluster: SimulatedCluster, sent: Sent, error: DLedgerError | None) -> None:
    """Record the result of one attempt to send a message. An earlier attempt may still count."""
    is_first = sent.end_s == float("inf")
    sent.end_s, sent.error = cluster.journal.now(), "" if error is None else str(error)
    if error is None:
        sent.status = "acknowledged"
        for world in cluster.running.values():
            world.on_acknowledged()
    elif sent.status != "acknowledged":
        is_refused = definite(error) and (is_first or sent.status == "refused")
        sent.status = "refused" if is_refused else "unknown"
    cluster.trace.note("producer", f"sent {sent.id}: {sent.status} {sent.error}")
