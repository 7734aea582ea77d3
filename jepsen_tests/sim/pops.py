"""Pops: consumers that share every queue, with filters, order, extensions and dead letters.

Their rules are judged here, as no history of a group with owners can say them:

    P1  what is out is nobody else's: no pop gives out a message while another has it for certain
    P2  what is acknowledged never comes again
    P3  in order, nothing comes while something earlier of its queue is out for certain
    P4  what matches is acknowledged or a dead letter in the end, once, and not both
    P5  each delivery has a receipt handle of its own, and an older one ends nothing

*For certain*: from the answer that gave it out to the time after the request at which it may be
visible again. A pop takes effect somewhere between its request and its answer.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Coroutine
from dataclasses import dataclass, field
from random import Random
from typing import Any

import msgspec

from dledger.client.admin.client import AsyncAdmin
from dledger.client.config import AdminConfig, SimpleConsumerConfig
from dledger.client.consumer.pop_requests import Popper
from dledger.client.consumer.simple_consumer import AsyncSimpleConsumer
from dledger.codes import DEAD_LETTER_PREFIX, RequestCode
from dledger.errors import DLedgerError
from dledger.message import Message, Property, ReceivedMessage, decode_receipt
from dledger.model import GroupConfig
from jepsen_tests.history import Append, make_value, queue_name
from jepsen_tests.sim.broker_client import BROKER_NAME, Client, Clients
from jepsen_tests.sim.feature import REST_S, Feature, body_of, value_of
from jepsen_tests.sim.world import LivenessError, definite

POPS = "sim-pops"
GROUP = "sim-pop-group"
TAGS = ("a", "b")
CLOCK_S = 0.002  # two clocks of whole milliseconds
PAUSE_S = 0.05

Place = tuple[int, int]  # queue and offset


@dataclass(slots=True)
class Out:
    """One delivery: out for certain in `[begin_s, end_s)`, while it is the last one.

    While it is being acknowledged nobody else gets it, but what follows it may come.
    """

    begin_s: float
    end_s: float
    attempt: int
    is_ending: bool = False


@dataclass(slots=True)
class Judge:
    """Knows what is out and what is acknowledged."""

    violated: Any
    in_order: bool
    out: dict[Place, Out] = field(default_factory=dict)
    done: dict[Place, float] = field(default_factory=dict)
    handles: dict[Place, list[int]] = field(default_factory=dict)  # pop times

    def handed(self, place: Place, pop_ms: int) -> None:
        """A message has got a receipt handle."""
        known = self.handles.setdefault(place, [])
        if pop_ms in known:
            self.violated("P5", f"{place} has one handle for two deliveries, of {pop_ms}")
        known.append(pop_ms)

    def is_old(self, place: Place, pop_ms: int) -> bool:
        """Whether a message has got another handle since."""
        return pop_ms < max(self.handles[place])

    def ended_by_old(self, place: Place, asked_s: float, now_s: float) -> None:
        """An acknowledgement with an old handle was accepted; then it was done with before."""
        out = self.out.get(place)
        is_out = out is not None and out.begin_s <= asked_s and now_s < out.end_s - CLOCK_S
        if out is not None and is_out and not out.is_ending:
            self.violated("P5", f"an old handle has ended the delivery {out.attempt} of {place}")

    def given(self, place: Place, asked_s: float, now_s: float, invisible_s: float) -> None:
        """A pop that was asked for at that time has just given a message out."""
        before = self.out.get(place)
        if before is not None and before.begin_s <= asked_s and now_s < before.end_s - CLOCK_S:
            self.violated(
                "P1",
                f"{place} was given out again by a pop of {asked_s:.3f} to {now_s:.3f}; "
                f"it was out until {before.end_s:.3f}",
            )
        done_s = self.done.get(place)
        if done_s is not None and done_s < asked_s:
            self.violated("P2", f"{place} came again after its acknowledgement at {done_s:.3f}")
        if self.in_order:
            for (queue, offset), earlier in self.out.items():
                holds = queue == place[0] and offset < place[1] and not earlier.is_ending
                if holds and earlier.begin_s <= asked_s and now_s < earlier.end_s - CLOCK_S:
                    self.violated("P3", f"{place} came while {offset} was out")
        attempt = 1 if before is None else before.attempt + 1
        self.out[place] = Out(now_s, asked_s + invisible_s, attempt)

    def unknown(self, place: Place) -> None:
        """Something is asked for that may make a message visible: nothing is certain now."""
        if place in self.out:
            self.out[place].end_s = 0.0

    def kept(self, place: Place, asked_s: float, now_s: float, invisible_s: float) -> None:
        """A message stays out for longer."""
        if place in self.out:
            self.out[place] = Out(now_s, asked_s + invisible_s, self.out[place].attempt)

    def ending(self, place: Place) -> None:
        """An acknowledgement is asked for."""
        if place in self.out:
            self.out[place].is_ending = True

    def acknowledged(self, place: Place, now_s: float) -> bool:
        """A message is done with; returns whether it was out until then, for certain.

        Later it may have been a dead letter already, which is as good an end.
        """
        self.done.setdefault(place, now_s)
        out = self.out.pop(place, None)
        return out is not None and now_s < out.end_s - CLOCK_S


class _OrderedPopper(Popper):
    """Asks for messages in order, as clients that receive FIFO messages do."""

    async def _ask(
        self, source: Any, code: RequestCode, ext: dict[str, str], **times: float
    ) -> Any:
        if code in (RequestCode.POP_MESSAGE, RequestCode.NOTIFICATION):
            ext = {**ext, "order": "true"}
        return await super()._ask(source, code, ext, **times)


class Pops(Feature):
    """Producers with tags, and a group that pops what it wants."""

    topics = (POPS,)

    def __init__(self, clients: Clients) -> None:
        super().__init__(clients)
        random = self.random("kind")
        self._tag = random.choice(("*", "a"))
        self._in_order = random.random() < 0.4
        self._retry_max = random.choice((0, 0, 1, 3))
        violated = self.world.oracle.violated
        if self.world.plan.clocks_jump:

            def violated(rule: str, text: str) -> None:  # times are those of the leader's clock
                if rule in ("P2", "P5"):
                    self.world.oracle.violated(rule, text)

        self._judge = Judge(violated, self._in_order)
        self._sent: dict[int, str] = {}  # acknowledged values, and their tags
        self._seen: set[int] = set()  # values that are done with, as far as anybody knows
        self._acknowledged: set[int] = set()  # for certain
        self._old: list[ReceivedMessage] = []  # with the handles that they had
        self._settling = False
        self._is_over = False
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        """Makes topic and group, and lets the members begin."""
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
                    await asyncio.sleep(REST_S)
        finally:
            await admin.close()

    def work(self, until: float) -> list[tuple[Client, Coroutine[Any, Any, None]]]:
        """One producer a client."""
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
            consumer._popper = _OrderedPopper(consumer._session, GROUP)
        while True:
            try:
                await consumer.start()
                break
            except DLedgerError:
                await asyncio.sleep(REST_S)
        while not self._is_over:
            invisible_s = 6.0 if self._settling else random.choice((0.3, 1.0, 4.0))
            try:
                found = await self._receive(consumer, random.choice((1, 4, 32)), invisible_s)
            except DLedgerError:
                await asyncio.sleep(REST_S)
                continue
            for message in found:
                await self._handle(consumer, message, random)
            await self._try_old(consumer)
            await asyncio.sleep(PAUSE_S)
        await consumer.close()

    async def _receive(
        self, consumer: AsyncSimpleConsumer, count: int, invisible_s: float
    ) -> list[ReceivedMessage]:
        """Pops; a call asks several times, so what counts is when the last question began."""
        loop, asked_s = self.world.loop, 0.0
        pop = consumer._popper.pop

        async def noted(*arguments: Any, **settings: Any) -> Any:
            nonlocal asked_s
            asked_s = loop.time()
            return await pop(*arguments, **settings)

        consumer._popper.pop = noted  # type: ignore[method-assign]
        try:
            found = await consumer.receive(count, invisible_s=invisible_s, wait_s=0.5)
        finally:
            consumer._popper.pop = pop  # type: ignore[method-assign]
        for message in found:
            self._judge.given(_place(message), asked_s, loop.time(), invisible_s)
            self._judge.handed(_place(message), _pop_ms(message))
        return found

    async def _try_old(self, consumer: AsyncSimpleConsumer) -> None:
        """Acknowledges with a handle whose message has got another one since."""
        judge, loop = self._judge, self.world.loop
        old = next((had for had in self._old if judge.is_old(_place(had), _pop_ms(had))), None)
        if old is None:
            return
        self._old.remove(old)
        asked_s = loop.time()
        with contextlib.suppress(DLedgerError):  # as it must be, unless it is done with
            await consumer.ack(old)
            judge.ended_by_old(_place(old), asked_s, loop.time())

    async def _handle(
        self, consumer: AsyncSimpleConsumer, message: ReceivedMessage, random: Random
    ) -> None:
        loop, place, choice = self.world.loop, _place(message), random.random()
        if not self._settling:
            if choice < 0.4:
                had = msgspec.structs.replace(message, properties=dict(message.properties))
                self._old.append(had)
            if choice < 0.2:
                return  # forgotten: it comes again
            if choice < 0.4:
                seconds = random.choice((0.0, 0.5, 3.0))
                asked_s = loop.time()
                self._judge.unknown(place)
                try:
                    await consumer.change_invisible_duration(message, seconds)
                except DLedgerError:
                    return
                self._judge.kept(place, asked_s, loop.time(), seconds)
                self._judge.handed(place, _pop_ms(message))
                if choice < 0.3:
                    return
        self._judge.ending(place)
        try:
            await consumer.ack(message)
            self.world.on_acknowledged()
        except DLedgerError as error:
            self._judge.unknown(place)
            if not definite(error):
                self._seen.add(value_of(message.body))  # perhaps it is: then it never comes again
            return
        if self._judge.acknowledged(place, loop.time()):
            self._acknowledged.add(value_of(message.body))
        self._seen.add(value_of(message.body))

    # --- the end --------------------------------------------------------------------------------

    async def settle(self) -> None:
        """Waits until every message is acknowledged or a dead letter (P4)."""
        self._settling = True
        deadline = self.deadline()
        while missing := self._missing():
            if self.world.loop.time() > deadline:
                self._is_over = True
                raise LivenessError(
                    f"P4: {len(missing)} messages are neither acknowledged nor dead, such as "
                    f"{min(missing)}"
                )
            await asyncio.sleep(0.2)
        self._is_over = True
        await asyncio.wait(self._tasks)
        letters = Counter(self.stored_in(DEAD_LETTER_PREFIX + GROUP))
        both = self._acknowledged & self.values_in(DEAD_LETTER_PREFIX + GROUP)
        if both:
            self.world.oracle.violated("P4", f"acknowledged, and dead letters: {sorted(both)[:3]}")
        twice = sorted(value for value, count in letters.items() if count > 1)
        if twice:
            self.world.oracle.violated("P4", f"dead letters twice: {twice[:3]}")

    def _missing(self) -> set[int]:
        wanted = {value for value, tag in self._sent.items() if self._tag in ("*", tag)}
        missing = wanted - self._seen
        return missing and missing - self.values_in(DEAD_LETTER_PREFIX + GROUP) - self.dropped(POPS)


def _place(message: ReceivedMessage) -> Place:
    return message.queue_id, message.queue_offset


def _pop_ms(message: ReceivedMessage) -> int:
    text = message.properties[Property.POP_CHECKPOINT]
    return decode_receipt(text, message.queue_offset).pop_ms
