"""A pipeline that moves money between accounts (W9). It needs SQLAlchemy.

    database -> outbox -> relays -> approve -> debit -> credit
                                                 |        |
                                                 +--------+--> ledger

`approve` and `debit` are push consumers, and `credit` is a simple consumer. The workers share a
SQLite database in the run's folder. At the end, the ledger is read and recorded.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from pathlib import Path

import msgspec
import sqlalchemy as sa

from dledger.client.admin.client import AsyncAdmin
from dledger.client.config import ProducerConfig, PushConsumerConfig, SimpleConsumerConfig
from dledger.client.consumer.pull_consumer import AsyncPullConsumer
from dledger.client.consumer.push_consumer import AsyncPushConsumer
from dledger.client.consumer.simple_consumer import AsyncSimpleConsumer
from dledger.client.producer.producer import AsyncProducer
from dledger.errors import DLedgerError
from dledger.message import Message, Property, ReceivedMessage
from dledger.outbox import Relay
from dledger.outbox.sqlalchemy import Outbox
from jepsen_tests.history import Posting, Transfer
from jepsen_tests.planted_faults.pipelines import planted
from jepsen_tests.workloads.group_member import name_of
from jepsen_tests.workloads.log_client import session_config
from jepsen_tests.workloads.pacing import Pacer
from jepsen_tests.workloads.plan import WorkerPlan
from jepsen_tests.workloads.recorder import Process, Recorder, now_ns

APPROVE, DEBIT, CREDIT, LEDGER = STEPS = ("approve", "debit", "credit", "ledger")
_ACCOUNTS = 20
_ROLLED_BACK = 0.05
_CONCURRENCY = 8
_LEASE_S = 2.0
_DRAIN_S = 60.0

_metadata = sa.MetaData()
_outbox = Outbox(_metadata)
_transfers = sa.Table("transfers", _metadata, sa.Column("value", sa.BigInteger, primary_key=True))


class Order(msgspec.Struct):
    """The body of a message in the pipeline. In the ledger, `source` is the posting's account."""

    value: int
    source: int
    target: int
    amount: int


def _message(plan: WorkerPlan, step: str, order: Order, account: int) -> Message:
    properties = {Property.SHARDING_KEY: str(account)}
    return Message(f"{plan.topic}-{step}", msgspec.json.encode(order), properties=properties)


def _outputs(plan: WorkerPlan, step: str, message: ReceivedMessage) -> list[Message]:
    order = msgspec.json.decode(message.body, type=Order)
    if step == APPROVE:
        return [_message(plan, DEBIT, order, order.source)]
    if step == DEBIT:
        posting = Order(order.value, order.source, 0, -order.amount)
        return [
            _message(plan, LEDGER, posting, order.source),
            _message(plan, CREDIT, order, order.target),
        ]
    return [_message(plan, LEDGER, Order(order.value, order.target, 0, order.amount), order.target)]


def _engine(plan: WorkerPlan) -> sa.Engine:
    path = Path(plan.history).with_name("transfers.sqlite")
    engine = sa.create_engine(f"sqlite:///{path}", connect_args={"timeout": 30})
    # No fault loses the page cache of this file, so its syncs would only slow the load.
    sa.event.listen(engine, "connect", lambda raw, _: raw.execute("PRAGMA synchronous = OFF"))
    return engine


def _producer_config(plan: WorkerPlan) -> ProducerConfig:
    return ProducerConfig(
        attempt_timeout_s=plan.timeout_s,
        send_timeout_s=2 * plan.timeout_s,
        session=session_config(plan),
    )


async def set_up(plan: WorkerPlan, recorder: Recorder, stopping: asyncio.Event) -> None:
    """Create the tables and the topics."""
    _metadata.create_all(_engine(plan))
    async with AsyncAdmin(nameserver=plan.nameserver) as admin:
        for topic in (plan.topic, *(f"{plan.topic}-{step}" for step in STEPS)):
            await admin.create_topic(topic, queue_count=plan.queue_count)


async def run_requests(plan: WorkerPlan, recorder: Recorder, stopping: asyncio.Event) -> None:
    """Commit transfers until the cluster is healed, then wait for the pipeline and audit it."""
    engine, process = _engine(plan), Process(recorder)
    rng = random.Random(f"{plan.seed}-transfers")
    pacer = Pacer(plan.rate, rng, stopping)
    while await pacer.wait_next():
        source, target = rng.sample(range(_ACCOUNTS), 2)
        order = Order(process.new_value(), source, target, rng.randint(1, 1000))
        commits, begin = rng.random() >= _ROLLED_BACK, now_ns()
        with engine.connect() as connection:
            connection.execute(_transfers.insert().values(value=order.value))
            connection.execute(_outbox.insert(_message(plan, APPROVE, order, source)))
            if commits:
                connection.commit()
        transfer = Transfer(
            process=process.number,
            inv=begin,
            ret=now_ns(),
            status="ok" if commits else "fail",
            **msgspec.structs.asdict(order),
        )
        recorder.note("transfer", transfer.status, transfer)
    with contextlib.suppress(TimeoutError):  # the checker then reports the missing transfers
        async with asyncio.timeout(_DRAIN_S):
            await _wait_drained(plan, engine)
    await _read_ledger(plan, recorder)


async def _wait_drained(plan: WorkerPlan, engine: sa.Engine) -> None:
    """Wait until the outbox, every stage and the scheduled retries are empty, twice in a row."""

    async def is_drained(admin: AsyncAdmin) -> bool:
        with engine.connect() as connection:
            if connection.execute(_outbox.table.select().limit(1)).first():
                return False
        for step in STEPS[:-1]:
            progress = await admin.consumer_progress(f"{plan.consumers}-{step}")
            if not progress or any(queue.lag for queue in progress):
                return False
        waiting = await admin.waiting().timers(count_max=1)
        return not any(each.timers for each in waiting.found.values())

    async with AsyncAdmin(nameserver=plan.nameserver) as admin:
        drained = 0
        while drained < 2:
            await asyncio.sleep(0.5)
            with contextlib.suppress(DLedgerError):
                drained = drained + 1 if await is_drained(admin) else 0


async def _read_ledger(plan: WorkerPlan, recorder: Recorder) -> None:
    async with AsyncPullConsumer(plan.group, nameserver=plan.nameserver) as consumer:
        for queue in await consumer.queues(f"{plan.topic}-{LEDGER}"):
            end = await consumer.offset_max(queue)
            consumer.seek(queue, 0)
            while await consumer.position(queue) < end:
                for message in await consumer.pull(queue, count_max=1000, timeout_s=1.0):
                    order = msgspec.json.decode(message.body, type=Order)
                    recorder.event(
                        Posting(
                            value=order.value,
                            account=order.source,
                            amount=order.amount,
                            t=now_ns(),
                            queue=name_of(queue),
                            offset=message.queue_offset,
                        )
                    )


async def run_relay(plan: WorkerPlan, recorder: Recorder, stopping: asyncio.Event) -> None:
    """Run a relay."""
    place = {"nameserver": plan.nameserver, "config": _producer_config(plan)}
    store = _outbox.store(_engine(plan))
    with planted(plan.plant), Relay(store, hold_s=1.0, **place) as relay:  # type: ignore[arg-type]
        await _until(stopping, asyncio.create_task(asyncio.to_thread(relay.run)), relay.stop)


async def _run_pushed(
    step: str, plan: WorkerPlan, recorder: Recorder, stopping: asyncio.Event
) -> None:
    consumer = AsyncPushConsumer(
        f"{plan.consumers}-{step}",
        subscriptions={f"{plan.topic}-{step}": "*"},
        nameserver=plan.nameserver,
        consume_from="earliest",
        config=PushConsumerConfig(session=session_config(plan)),
    )

    async def handle(message: ReceivedMessage) -> None:
        await consumer.ack_and_send(message, _outputs(plan, step, message))

    async with consumer, _producer(plan) as producer:
        with planted(plan.plant, producer):
            running = asyncio.create_task(consumer.run(handle, concurrency=_CONCURRENCY))
            await _until(stopping, running, consumer.stop)


async def run_credit(plan: WorkerPlan, recorder: Recorder, stopping: asyncio.Event) -> None:
    """Run the last stage. A message whose call fails comes again when its lease ends."""
    consumer = AsyncSimpleConsumer(
        f"{plan.consumers}-{CREDIT}",
        subscriptions={f"{plan.topic}-{CREDIT}": "*"},
        nameserver=plan.nameserver,
        config=SimpleConsumerConfig(session=session_config(plan)),
    )

    async def handle(message: ReceivedMessage) -> None:
        with contextlib.suppress(DLedgerError):
            await consumer.ack_and_send(message, _outputs(plan, CREDIT, message))

    async with consumer, _producer(plan) as producer:
        with planted(plan.plant, producer):
            while not stopping.is_set():
                try:
                    messages = await consumer.receive(32, invisible_s=_LEASE_S, wait_s=0.5)
                except DLedgerError:
                    await asyncio.sleep(0.1)
                else:
                    await asyncio.gather(*map(handle, messages))


def _producer(plan: WorkerPlan) -> AsyncProducer:
    """Return the producer for the planted fault. It connects only when it is used."""
    return AsyncProducer(nameserver=plan.nameserver, config=_producer_config(plan))


async def _until(
    stopping: asyncio.Event, running: asyncio.Task[None], stop: Callable[[], None]
) -> None:
    """Wait until the worker is stopped or `running` fails, then end that task."""
    stopped = asyncio.create_task(stopping.wait())
    await asyncio.wait((stopped, running), return_when=asyncio.FIRST_COMPLETED)
    stopped.cancel()
    stop()
    await running


ACTIVITIES: Mapping[str, Callable[[WorkerPlan, Recorder, asyncio.Event], Awaitable[None]]] = {
    "transfer-setup": set_up,
    "transfer-request": run_requests,
    "transfer-relay": run_relay,
    "transfer-approve": partial(_run_pushed, APPROVE),
    "transfer-debit": partial(_run_pushed, DEBIT),
    "transfer-credit": run_credit,
}
