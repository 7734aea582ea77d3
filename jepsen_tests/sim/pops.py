"""Pop workload: shared queues with filters, ordering, lease renewal and dead letters.

The history checkers assume that each queue has one owner, so the pop invariants are checked here:

    P1  A message is not delivered while it is definitely leased.
    P2  An acknowledged message is never redelivered.
    P3  With ordering, no message overtakes a definitely leased one in its queue.
    P4  Each matching message ends up acknowledged or dead-lettered once, not both.
    P5  Each delivery has a unique receipt handle, and a stale handle has no effect.

A pop takes effect between its request and its response. A message is therefore *definitely leased*
from the response until the request time plus the invisible duration.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Coroutine
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Any

import msgspec

from dledger.client.admin.client import AsyncAdmin
from dledger.client.config import AdminConfig, SimpleConsumerConfig
from dledger.client.consumer.simple_consumer import AsyncSimpleConsumer
from dledger.client.leasing.pop_requests import Popper
from dledger.client.tasks import run_concurrently
from dledger.codes import DEAD_LETTER_PREFIX, RequestCode
from dledger.errors import DLedgerError
from dledger.message import Message, Property, ReceivedMessage, decode_receipt
from dledger.model import GroupConfig
from jepsen_tests.history import Append, make_value, queue_name
from jepsen_tests.sim.broker_client import BROKER_NAME, Client, Clients
from jepsen_tests.sim.workload import BACKOFF_S, Feature, body_of, value_of
from jepsen_tests.sim.world import LivenessError, definite

POPS = "sim-pops"
GROUP = "sim-pop-group"
TAGS = ("a", "b")
CLOCK_S = 0.002  # rounding error of two millisecond clocks
PAUSE_S = 0.05

MessageKey = tuple[int, int]  # (queue ID, offset)


@dataclass(slots=True)
class Lease:
    """The latest delivery of a message, definitely leased in `[begin_s, end_s)`.

    While its ack is in flight, the message must not be redelivered, but later messages may be
    delivered.
    """

    begin_s: float
    end_s: float
    attempt: int
    is_acking: bool = False


@dataclass(slots=True)
class PopOracle:
    """The oracle for P1, P2, P3 and P5, which tracks leases and acknowledgements."""

    violated: Any
    in_order: bool
    out: dict[MessageKey, Lease] = field(default_factory=dict)
    done: dict[MessageKey, float] = field(default_factory=dict)
    handles: dict[MessageKey, list[int]] = field(default_factory=dict)  # pop times

    def record_handle(self, key: MessageKey, pop_ms: int) -> None:
        """Record a new receipt handle and check that it is unique (P5)."""
        known = self.handles.setdefault(key, [])
        if pop_ms in known:
            self.violated("P5", f"{key}: two deliveries share the receipt handle {pop_ms}")
        known.append(pop_ms)

    def is_stale(self, key: MessageKey, pop_ms: int) -> bool:
        """Return whether the message has a newer receipt handle."""
        return pop_ms < max(self.handles[key])

    def check_stale_ack(self, key: MessageKey, requested_s: float, now_s: float) -> None:
        """Check that an accepted ack with a stale handle did not end a lease (P5)."""
        out = self.out.get(key)
        is_out = out is not None and out.begin_s <= requested_s and now_s < out.end_s - CLOCK_S
        if out is not None and is_out and not out.is_acking:
            self.violated("P5", f"a stale handle acknowledged delivery {out.attempt} of {key}")

    def record_delivery(
        self, key: MessageKey, requested_s: float, now_s: float, invisible_s: float
    ) -> None:
        """Record a delivery and check P1, P2 and P3."""
        before = self.out.get(key)
        if before is not None and before.begin_s <= requested_s and now_s < before.end_s - CLOCK_S:
            self.violated(
                "P1",
                (
                    f"{key} was redelivered by a pop from {requested_s:.3f} to {now_s:.3f} "
                    f"while leased until {before.end_s:.3f}"
                ),
            )
        done_s = self.done.get(key)
        if done_s is not None and done_s < requested_s:
            self.violated("P2", f"{key} was redelivered after its ack at {done_s:.3f}")
        if self.in_order:
            for (queue, offset), earlier in self.out.items():
                holds = queue == key[0] and offset < key[1] and not earlier.is_acking
                if holds and earlier.begin_s <= requested_s and now_s < earlier.end_s - CLOCK_S:
                    self.violated("P3", f"{key} was delivered while offset {offset} was leased")
        attempt = 1 if before is None else before.attempt + 1
        self.out[key] = Lease(now_s, requested_s + invisible_s, attempt)

    def mark_uncertain(self, key: MessageKey) -> None:
        """Mark a lease as uncertain because a request may make the message visible."""
        if key in self.out:
            self.out[key].end_s = 0.0

    def record_renewal(
        self, key: MessageKey, requested_s: float, now_s: float, invisible_s: float
    ) -> None:
        """Record a lease renewal."""
        if key in self.out:
            self.out[key] = Lease(now_s, requested_s + invisible_s, self.out[key].attempt)

    def record_ack_sent(self, key: MessageKey) -> None:
        """Record that an ack is in flight."""
        if key in self.out:
            self.out[key].is_acking = True

    def acknowledged(self, key: MessageKey, now_s: float) -> bool:
        """Record an ack and return whether the message was still definitely leased.

        After the lease expires, the message may already be dead-lettered, which is also valid.
        """
        self.done.setdefault(key, now_s)
        out = self.out.pop(key, None)
        return out is not None and now_s < out.end_s - CLOCK_S


def _request_order(popper: Popper) -> None:
    """Make a popper request ordered delivery, as FIFO consumers do."""
    request = popper._request

    async def ordered(source: Any, code: RequestCode, ext: dict[str, str], **times: float) -> Any:
        if code in (RequestCode.POP_MESSAGE, RequestCode.NOTIFICATION):
            ext = {**ext, "order": "true"}
        return await request(source, code, ext, **times)

    popper._request = ordered  # type: ignore[method-assign]


class Pops(Feature):
    """Producers of tagged messages and a consumer group that pops with a filter."""

    topics = (POPS,)

    def __init__(self, clients: Clients) -> None:
        super().__init__(clients)
        random = self.random("kind")
        self._tag = random.choice(("*", "a"))
        self._in_order = random.random() < 0.4
        self._retry_max = random.choice((0, 0, 1, 3))
        self._is_concurrent = self.random("concurrency").random() < 0.4  # calls share requests
        violated = self.world.oracle.violated
        if self.world.plan.clocks_jump:

            def violated(rule: str, text: str) -> None:  # P1 and P3 depend on the leader's clock
                if rule in ("P2", "P5"):
                    self.world.oracle.violated(rule, text)

        self._oracle = PopOracle(violated, self._in_order)
        self._sent: dict[int, str] = {}  # tag of each acknowledged send, by value
        self._seen: set[int] = set()  # values that may have been acked
        self._acknowledged: set[int] = set()  # values definitely acked
        self._stale: list[ReceivedMessage] = []  # copies that keep their old handles
        self._settling = False
        self._is_over = False
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        """Create the topic and the consumer group, and start the consumers."""
        client = self.clients.clients[0]
        await client.process.spawn(self._prepare(client))
        for number, client in enumerate(self.clients.clients[:2]):
            self._tasks.append(client.process.spawn(self._consume(client, number)))

    async def _prepare(self, client: Client) -> None:
        admin = AsyncAdmin(
            nameserver=client.nameserver,
            config=AdminConfig(session=client.session_named("pops-admin")),
            clock=client.clock,
        )
        await admin.start()
        deadline = self.world.loop.time() + 20.0
        try:
            while True:
                try:
                    await admin.create_topic(POPS, queue_count=2)
                    await admin.create_group(GroupConfig(name=GROUP, retry_max=self._retry_max))
                    return
                except DLedgerError:
                    if self.world.loop.time() > deadline:
                        raise
                    await asyncio.sleep(BACKOFF_S)
        finally:
            await admin.close()

    def work(self, until: float) -> list[tuple[Client, Coroutine[Any, Any, None]]]:
        """Return one producer per client."""
        return [(client, self._produce(client, until)) for client in self.clients.clients]

    async def _produce(self, client: Client, until: float) -> None:
        random = self.random(client.process.name)
        process, sequence = self.clients.process(), 0
        while self.world.loop.time() < until:
            await asyncio.sleep(random.expovariate(4.0))
            sequence += 1
            if not await self._send(client, process, sequence, random):
                process, sequence = self.clients.process(), 0

    async def _send(self, client: Client, process: int, sequence: int, random: Random) -> bool:
        value, tag = make_value(process, sequence), random.choice(TAGS)
        queue = random.randrange(2)
        record = Append(
            process=process,
            queue=queue_name(POPS, BROKER_NAME, queue),
            value=value,
            inv=self.world.now_ns(),
            ret=0,
            status="ok",
            tag=tag,
        )
        try:
            result = await client.producer.send(
                Message(POPS, body_of(value), tags=tag),
                queue=self.clients.queues[queue]._replace(topic=POPS),
            )
            record.offset = result.queue_offset
            self._sent[value] = tag
        except DLedgerError as error:
            record.status = "fail" if definite(error) else "info"
            record.error = str(error)
        record.ret = self.world.now_ns()
        self.world.history.append(record)
        return record.status != "info"

    # --- consuming ------------------------------------------------------------------------------

    async def _consume(self, client: Client, number: int) -> None:
        random = self.random(f"{client.process.name}/pops")
        consumer = AsyncSimpleConsumer(
            GROUP,
            subscriptions={POPS: self._tag},
            nameserver=client.nameserver,
            config=SimpleConsumerConfig(poll_s=1.0, session=client.session_named(f"pops-{number}")),
            clock=client.clock,
        )
        if self._in_order:
            _request_order(consumer._popper)
        while True:
            try:
                await consumer.start()
                break
            except DLedgerError:
                await asyncio.sleep(BACKOFF_S)
        while not self._is_over:
            invisible_s = 6.0 if self._settling else random.choice((0.3, 1.0, 4.0))
            count = random.choice((1, 4, 32))
            counts = (count, 1, 8) if self._is_concurrent else (count,)
            try:
                found = await self._receive(consumer, counts, invisible_s)
            except DLedgerError:
                await asyncio.sleep(BACKOFF_S)
                continue
            if self._is_concurrent:
                choice = random.random()
                await asyncio.gather(
                    *(self._handle(consumer, each, random, choice) for each in found)
                )
            else:
                for message in found:
                    await self._handle(consumer, message, random, random.random())
            await self._try_stale_ack(consumer)
            await asyncio.sleep(PAUSE_S)
        await consumer.close()

    async def _receive(
        self, consumer: AsyncSimpleConsumer, counts: tuple[int, ...], invisible_s: float
    ) -> list[ReceivedMessage]:
        """Receive concurrently; a lease counts from the start of its pop request."""
        loop, pop = self.world.loop, consumer._popper.pop
        requested_s: dict[int, float] = {}
        found: list[ReceivedMessage] = []

        async def noted(*arguments: Any, **settings: Any) -> Any:
            began_s = loop.time()
            popped = await pop(*arguments, **settings)
            requested_s.update(dict.fromkeys(map(id, popped), began_s))
            return popped

        async def receive(count: int) -> None:
            wait_s = 0.05 if self._is_concurrent else 0.5  # the others' leases are running
            for message in await consumer.receive(count, invisible_s=invisible_s, wait_s=wait_s):
                key, began_s = _message_key(message), requested_s[id(message)]
                self._oracle.record_delivery(key, began_s, loop.time(), invisible_s)
                self._oracle.record_handle(key, _pop_ms(message))
                found.append(message)

        consumer._popper.pop = noted  # type: ignore[method-assign]
        try:
            errors = await run_concurrently([partial(receive, count) for count in counts])
        finally:
            consumer._popper.pop = pop  # type: ignore[method-assign]
        if errors[0] is not None and not found:
            raise errors[0]
        return found

    async def _try_stale_ack(self, consumer: AsyncSimpleConsumer) -> None:
        """Try to acknowledge a message with a stale receipt handle."""
        judge, loop = self._oracle, self.world.loop
        old = next(
            (had for had in self._stale if judge.is_stale(_message_key(had), _pop_ms(had))), None
        )
        if old is None:
            return
        self._stale.remove(old)
        requested_s = loop.time()
        with contextlib.suppress(DLedgerError):  # must fail unless the message is finished
            await consumer.ack(old)
            judge.check_stale_ack(_message_key(old), requested_s, loop.time())

    async def _handle(
        self, consumer: AsyncSimpleConsumer, message: ReceivedMessage, random: Random, choice: float
    ) -> None:
        loop, key = self.world.loop, _message_key(message)
        if not self._settling:
            if choice < 0.4:
                had = msgspec.structs.replace(message, properties=dict(message.properties))
                self._stale.append(had)
            if choice < 0.2:
                return  # no ack, so the message is redelivered
            if choice < 0.4:
                seconds = random.choice((0.0, 0.5, 3.0))
                requested_s = loop.time()
                self._oracle.mark_uncertain(key)
                try:
                    await consumer.change_invisible_duration(message, seconds)
                except DLedgerError:
                    return
                self._oracle.record_renewal(key, requested_s, loop.time(), seconds)
                self._oracle.record_handle(key, _pop_ms(message))
                if choice < 0.3:
                    return
        self._oracle.record_ack_sent(key)
        try:
            await consumer.ack(message)
            self.world.on_acknowledged()
        except DLedgerError as error:
            self._oracle.mark_uncertain(key)
            if not definite(error):
                self._seen.add(value_of(message.body))  # the ack may have applied
            return
        if self._oracle.acknowledged(key, loop.time()):
            self._acknowledged.add(value_of(message.body))
        self._seen.add(value_of(message.body))

    # --- final checks ----------------------------------------------------------------------

    async def settle(self) -> None:
        """Wait until every message is acknowledged or dead-lettered (P4)."""
        self._settling = True
        deadline = self.deadline()
        while missing := self._missing():
            if self.world.loop.time() > deadline:
                self._is_over = True
                raise LivenessError(
                    f"P4: {len(missing)} messages are neither acknowledged nor "
                    f"dead-lettered, such as {min(missing)}"
                )
            await asyncio.sleep(0.2)
        self._is_over = True
        await asyncio.wait(self._tasks)
        letters = Counter(self.stored_in(DEAD_LETTER_PREFIX + GROUP))
        both = self._acknowledged & self.values_in(DEAD_LETTER_PREFIX + GROUP)
        if both:
            self.world.oracle.violated("P4", f"both acked and dead-lettered: {sorted(both)[:3]}")
        twice = sorted(value for value, count in letters.items() if count > 1)
        if twice:
            self.world.oracle.violated("P4", f"dead-lettered twice: {twice[:3]}")

    def _missing(self) -> set[int]:
        wanted = {value for value, tag in self._sent.items() if self._tag in ("*", tag)}
        missing = wanted - self._seen
        return missing and missing - self.values_in(DEAD_LETTER_PREFIX + GROUP) - self.dropped(POPS)


def _message_key(message: ReceivedMessage) -> MessageKey:
    return message.queue_id, message.queue_offset


def _pop_ms(message: ReceivedMessage) -> int:
    text = message.properties[Property.POP_CHECKPOINT]
    return decode_receipt(text, message.queue_offset).pop_ms
