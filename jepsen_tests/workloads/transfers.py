"""A pipeline that moves money between accounts (W9). It needs SQLAlchemy.

    database -> outbox -> relays -> approve -> debit -> credit
                                                 |        |
                                                 +--------+--> ledger

`approve` and `debit` are push consumers, and `credit` is a simple consumer. At the end, the ledger
is read and recorded.

In W9 itself, the database is a SQLite file and the ledger is a topic. In W9-POSTGRES and
W9-MARIADB, a further consumer writes that topic to a table through the inbox, and the table is the
ledger. Their workers also drop their connections, and further members join and leave.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from functools import partial
from typing import Any

import msgspec

from dledger.client.admin.client import AsyncAdmin
from dledger.client.config import ProducerConfig, PushConsumerConfig, SimpleConsumerConfig
from dledger.client.consumer.pull_consumer import AsyncPullConsumer
from dledger.client.consumer.push_consumer import AsyncPushConsumer
from dledger.client.consumer.simple_consumer import AsyncSimpleConsumer
from dledger.client.producer.producer import AsyncProducer
from dledger.errors import DLedgerError
from dledger.message import Message, Property, ReceivedMessage
from dledger.outbox import Relay
from jepsen_tests.history import Note, Posting, Transfer
from jepsen_tests.hosts.shell import HarnessError
from jepsen_tests.planted_faults.pipelines import planted
from jepsen_tests.workloads import churn
from jepsen_tests.workloads.bank import Bank, Order
from jepsen_tests.workloads.group_member import name_of
from jepsen_tests.workloads.log_client import session_config
from jepsen_tests.workloads.pacing import Pacer
from jepsen_tests.workloads.plan import WorkerPlan
from jepsen_tests.workloads.recorder import Process, Recorder, now_ns

APPROVE, DEBIT, CREDIT, LEDGER = STEPS = ("approve", "debit", "credit", "ledger")
SKIPPED = "duplicate skipped"
_ACCOUNTS = 20
_ROLLED_BACK = 0.05
_FAILS_AFTER_COMMIT = 0.01
_CONCURRENCY = 8
_LEASE_S = 2.0
_DRAIN_S = 60.0
_STILL_S = 15.0

_Activity = Callable[[WorkerPlan, Recorder, asyncio.Event], Awaitable[None]]
_Handler = Callable[[AsyncPushConsumer, ReceivedMessage], Awaitable[None]]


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


def _producer_config(plan: WorkerPlan) -> ProducerConfig:
    return ProducerConfig(
        attempt_timeout_s=plan.timeout_s,
        send_timeout_s=2 * plan.timeout_s,
        session=session_config(plan),
    )


async def set_up(plan: WorkerPlan, recorder: Recorder, stopping: asyncio.Event) -> None:
    """Create the tables and the topics."""
    bank = Bank(plan)
    bank.metadata.create_all(bank.engine)
    async with AsyncAdmin(nameserver=plan.nameserver) as admin:
        for topic in (plan.topic, *(f"{plan.topic}-{step}" for step in STEPS)):
            await admin.create_topic(topic, queue_count=plan.queue_count)


async def run_requests(plan: WorkerPlan, recorder: Recorder, stopping: asyncio.Event) -> None:
    """Commit transfers until the cluster is healed, then wait for the pipeline and audit it."""
    bank, process = Bank(plan), Process(recorder)
    rng = random.Random(f"{plan.seed}-transfers")
    pacer = Pacer(plan.rate, rng, stopping)
    while await pacer.wait_next():
        source, target = rng.sample(range(_ACCOUNTS), 2)
        order = Order(process.new_value(), source, target, rng.randint(1, 1000))
        commits, begin = rng.random() >= _ROLLED_BACK, now_ns()
        is_committed = bank.request(order, _message(plan, APPROVE, order, source), commits=commits)
        transfer = Transfer(
            process=process.number,
            inv=begin,
            ret=now_ns(),
            status="ok" if is_committed else "fail",
            **msgspec.structs.asdict(order),
        )
        recorder.note("transfer", transfer.status, transfer)
    await _wait_drained(plan, bank, 2 * recorder.counts["transfer-ok"])
    if plan.database:
        for row in bank.postings():
            recorder.event(
                Posting(value=row.value, account=row.source, amount=row.amount, t=now_ns())
            )
    else:
        await _read_ledger(plan, recorder)


async def _wait_drained(plan: WorkerPlan, bank: Bank, postings: int) -> None:
    """Wait until the outbox, every stage and the scheduled retries are empty, twice in a row.

    Outputs between broker groups show in none of these, so also wait for the number of `postings`.
    If the pipeline stands still instead, return, so that the checker reports what is missing.

    Raises:
        HarnessError: The time is over but the ledger still grows, so nothing is known to be lost.
    """
    loop = asyncio.get_running_loop()
    first_seen: dict[int, float] = {}  # when the ledger's topic had each size

    async def is_drained(admin: AsyncAdmin) -> bool:
        queues = await admin.queues(f"{plan.topic}-{LEDGER}")
        size = sum([await admin.offset_max(each) for each in queues])
        first_seen.setdefault(size, loop.time())
        if size < postings or bank.has_unsent():
            return False
        for step in STEPS if plan.database else STEPS[:-1]:
            progress = await admin.consumer_progress(f"{plan.consumers}-{step}")
            if not progress or any(queue.lag for queue in progress):
                return False
        waiting = await admin.waiting().timers(count_max=1)
        return not any(each.timers for each in waiting.found.values())

    try:
        async with asyncio.timeout(_DRAIN_S), AsyncAdmin(nameserver=plan.nameserver) as admin:
            drained = 0
            while drained < 2:
                await asyncio.sleep(0.5)
                with contextlib.suppress(DLedgerError):
                    drained = drained + 1 if await is_drained(admin) else 0
    except TimeoutError:
        if loop.time() - max(first_seen.values(), default=0.0) < _STILL_S:
            raise HarnessError(
                f"the ledger still grows {_DRAIN_S:g} s after the load: lower --rate"
            ) from None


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
    bank = Bank(plan)
    store = bank.outbox.store(bank.engine)
    with planted(plan.plant), Relay(store, hold_s=1.0, **place) as relay:  # type: ignore[arg-type]
        await _until(stopping, asyncio.create_task(asyncio.to_thread(relay.run)), relay.stop)


async def _run_pushed(
    step: str, plan: WorkerPlan, recorder: Recorder, stopping: asyncio.Event
) -> None:
    async def handle(consumer: AsyncPushConsumer, message: ReceivedMessage) -> None:
        await consumer.ack_and_send(message, _outputs(plan, step, message))

    async with _producer(plan) as producer:
        with planted(plan.plant, producer):
            await _run_members(step, handle, plan, recorder, stopping)


async def run_ledger(plan: WorkerPlan, recorder: Recorder, stopping: asyncio.Event) -> None:
    """Write the postings to the database, through the inbox."""
    bank, rng = Bank(plan), random.Random(f"{plan.seed}-ledger")

    async def handle(_: AsyncPushConsumer, message: ReceivedMessage) -> None:
        if not await asyncio.to_thread(bank.post, message):
            recorder.event(Note(name=SKIPPED, t=now_ns()))
        if rng.random() < _FAILS_AFTER_COMMIT:
            message.nack(reason="as if the answer to the commit had been lost")

    await _run_members(LEDGER, handle, plan, recorder, stopping)


async def _run_members(
    step: str, handle: _Handler, plan: WorkerPlan, recorder: Recorder, stopping: asyncio.Event
) -> None:
    """Run a push consumer and, with a database server, another one that comes and goes."""

    async def run_member(leaving: asyncio.Event) -> None:
        consumer = AsyncPushConsumer(
            f"{plan.consumers}-{step}",
            subscriptions={f"{plan.topic}-{step}": "*"},
            nameserver=plan.nameserver,
            consume_from="earliest",
            config=PushConsumerConfig(session=session_config(plan)),
        )
        async with consumer:
            consuming = consumer.run(partial(handle, consumer), concurrency=_CONCURRENCY)
            await _until(leaving, asyncio.create_task(consuming), consumer.stop)

    visits = partial(churn.visit, run_member, random.Random(f"{plan.seed}-visits"), recorder)
    await _disturbed(plan, run_member(stopping), visits)


async def _disturbed(
    plan: WorkerPlan, work: Awaitable[None], disturb: Callable[[], Coroutine[Any, Any, None]]
) -> None:
    """Do some work. In the workloads with a database server, run `disturb` meanwhile."""
    if not plan.database:
        await work
        return
    async with asyncio.TaskGroup() as tasks:
        disturbing = tasks.create_task(disturb())
        await work
        disturbing.cancel()


def _with_drops(activity: _Activity) -> _Activity:
    async def run(plan: WorkerPlan, recorder: Recorder, stopping: asyncio.Event) -> None:
        drops = partial(churn.drop_connections, random.Random(f"{plan.seed}-drops"), recorder)
        await _disturbed(plan, activity(plan, recorder, stopping), drops)

    return run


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


ACTIVITIES: Mapping[str, _Activity] = {
    "transfer-setup": set_up,
    "transfer-request": run_requests,
    "transfer-relay": _with_drops(run_relay),
    "transfer-approve": _with_drops(partial(_run_pushed, APPROVE)),
    "transfer-debit": _with_drops(partial(_run_pushed, DEBIT)),
    "transfer-credit": _with_drops(run_credit),
    "transfer-ledger": _with_drops(run_ledger),
}
