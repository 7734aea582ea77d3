"""Explanations of messages are never false: random histories with real clients and brokers.

Consumers record what really happens to each message. Explanations are requested while they run and
at the end. Run with `-s` to see how often each finding occurs. `SEED` and `HISTORIES` vary it.
"""

import asyncio
import contextlib
import os
import random
from collections import Counter, defaultdict

from cli.diagnosis.causes import Cause, moment
from cli.diagnosis.outcomes import outcome_of
from dledger import AsyncAdmin, AsyncProducer, AsyncPushConsumer, AsyncSimpleConsumer, Message, Sql
from dledger.client.admin.dead_letters import ReplayTarget
from dledger.client.config import AdminConfig, PushConsumerConfig, SessionConfig
from dledger.errors import BrokerResponseError, DLedgerError, InvalidParameterError
from dledger.testing import AsyncLocalCluster

SEED = int(os.environ.get("SEED", "1"))
HISTORIES = int(os.environ.get("HISTORIES", "12"))
CONCURRENT, STEPS = 6, 24
CONFIG = PushConsumerConfig(commit_interval_s=0.05, drain_timeout_s=0.05, redelivery_min_s=0.2)
# The servers are threads of this process, which a busy machine can stall for seconds.
PATIENT = AdminConfig(session=SessionConfig(request_timeout_s=30, operation_timeout_s=60))
# Each filter with its own implementation.
FILTERS = {
    "*": lambda _message: True,
    "a": lambda message: message.tags == "a",
    "a || b": lambda message: message.tags in ("a", "b"),
    Sql("amount > 50"): lambda message: int(message.properties["amount"]) > 50,
    Sql("ammount > 50"): lambda _message: False,
}
BEHAVIOURS = ["succeed"] * 6 + ["fail once", "retry later", "dead letter", "hang"]


class History:
    """One topic and one consumer group, random operations on them, and the record of the truth."""

    def __init__(self, seed, cluster, admin, producer):
        self.random = random.Random(seed)
        self.name = f"history-{seed}"
        self.kind = ("push", "ordered", "pop")[seed % 3]
        self.cluster, self.admin, self.producer = cluster, admin, producer
        self.messages = []
        self.facts = defaultdict(list)  # by body
        self.filters = []
        self.operations = []
        self.consumer = self.task = None
        self.is_stopping = False
        self.findings = Counter()

    async def run(self):
        await self.admin.create_topic(self.name, queue_count=2)
        weights = {
            self.send: 8, self.start: 6, self.stop: 2, self.pause: 1, self.reset: 2, self.skip: 2,
            self.replay: 2, self.delete_letters: 0.3, self.commit_by_hand: 0.3, self.check_some: 4,
        }  # fmt: skip
        try:
            await self.send()
            for operation in self.random.choices(list(weights), list(weights.values()), k=STEPS):
                self.operations.append(operation.__name__)
                await operation()
                await asyncio.sleep(self.random.choice((0, 0.02, 0.1)))
            await self.check(self.messages)
        finally:
            await self.stop()
        await self.check(self.messages)

    async def send(self):
        for _ in range(3):
            body = f"{self.random.choice(BEHAVIOURS)}:{len(self.messages)}".encode()
            amount = str(self.random.randrange(100))
            message = Message(
                self.name, body, tags=self.random.choice("abc"), properties={"amount": amount}
            )
            if self.random.random() < 0.05:
                message = message.with_ttl(0.001)
            sent = await self.producer.send(message)
            self.messages.append(await self.admin.message(sent.offset_message_id))
            self.facts[body] += [] if self.filters else ["sent before the start"]

    async def start(self):
        if self.consumer is not None:
            return
        is_new = not self.filters or self.random.random() < 0.3
        self.filters.append(self.random.choice(["*", *FILTERS]) if is_new else self.filters[-1])
        options = {
            "subscriptions": {self.name: self.filters[-1]},
            "nameserver": self.cluster.nameserver,
            "consume_from": self.random.choice(("earliest", "latest")),
        }
        if self.kind == "pop":
            self.consumer = AsyncSimpleConsumer(self.name, **options)
        else:
            ordered = self.kind == "ordered"
            self.consumer = AsyncPushConsumer(self.name, ordered=ordered, config=CONFIG, **options)
        await self.consumer.start()
        self.is_stopping = False
        work = (
            self.receive() if self.kind == "pop" else self.consumer.run(self.handle, concurrency=4)
        )
        self.task = asyncio.create_task(work)

    async def stop(self):
        if self.consumer is not None:
            self.is_stopping = True
            if self.kind != "pop":
                self.task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self.task
            await self.consumer.close()
            self.consumer = None

    async def pause(self):
        if self.consumer is not None and self.kind != "pop":
            (self.consumer.resume if self.consumer.is_paused else self.consumer.pause)()

    async def reset(self):
        to = self.random.choice(("earliest", "latest"))
        for message in self.messages:
            self.facts[message.body].append(f"reset to {to}")
        await self.admin.reset_offsets(self.name, self.name, to)

    async def skip(self):
        hung = [m for m in self.messages if self.facts[m.body][-1:] == ["hang"]]
        message = self.random.choice(hung or self.messages)
        with contextlib.suppress(InvalidParameterError, BrokerResponseError):  # not the next one
            await self.admin.interventions().skip(self.name, message)
            self.facts[message.body].append("skipped")

    async def replay(self):
        letters = self.admin.dead_letters()
        for queue in await letters.queues(self.name):
            async for letter in letters.read(queue, queue.offset_max - 1):
                self.facts[letter.message.body].append("replayed")
                await letters.replay(letter, ReplayTarget.GROUP)

    async def delete_letters(self):
        for queue in await self.admin.dead_letters().queues(self.name):
            await self.admin.dead_letters().delete(queue, queue.offset_max)

    async def commit_by_hand(self):
        await self.stop()
        bounds = self.random.choice(await self.admin.bounds(self.name))
        try:
            await self.admin.set_committed(self.name, bounds.queue, bounds.offset_max)
        except BrokerResponseError as error:  # the consumer may have stopped right after a reset
            if "reset" not in self.operations or "has yet to follow a reset" not in str(error):
                raise

    def behaviour(self, message):
        """Record a delivery, and return what the consumer does with it."""
        facts, wanted = self.facts[message.body], message.body.decode().partition(":")[0]
        if "replayed" in facts or (wanted == "fail once" and wanted in facts):
            wanted = "succeed"
        facts += ["delivered", wanted]
        return wanted

    async def handle(self, message):
        match self.behaviour(message):
            case "fail once":
                message.nack(0, reason="once")
            case "retry later":
                message.nack(3600, reason="later")
            case "dead letter":
                message.nack(dead_letter=True, reason="dead")
            case "hang":
                await asyncio.Event().wait()

    async def receive(self):
        while not self.is_stopping:
            with contextlib.suppress(DLedgerError):  # a stale handle after a reset
                for message in await self.consumer.receive(2, invisible_s=600, wait_s=0.1):
                    match self.behaviour(message):
                        case "succeed":
                            await self.consumer.ack(message)
                        case "fail once":
                            await self.consumer.change_invisible_duration(message, 0.01)
                        case "dead letter":
                            await self.consumer.reject(message, "dead")

    async def check_some(self):
        await self.check(self.random.sample(self.messages, 3))

    async def check(self, messages):
        for message in messages:
            why = (await outcome_of(self.admin, message, self.name)).why
            self.findings[why.cause] += 1
            assert self.is_true(why, message), (
                f"{self.name} ({self.kind}, {self.filters}) after {self.operations}: "
                f"{message.body} had {self.facts[message.body]}, but: {why.to_text(moment)}"
            )

    def is_true(self, why, message):
        facts = self.facts[message.body]
        is_paused = self.kind != "pop" and self.consumer is not None and self.consumer.is_paused
        # After a reset, a message is due again whatever happened to it.
        is_open = "succeed" not in facts or self.kind != "pop" or "reset to earliest" in facts
        is_open |= "reset to latest" in facts or "replayed" in facts
        rejecting = {getattr(f, "expression", f) for f in self.filters if not FILTERS[f](message)}
        return {
            Cause.UNKNOWN: True,
            Cause.ACKNOWLEDGED: "succeed" in facts,
            Cause.FILTERED: why.fields.get("filter") in rejecting
            and ("delivered" not in facts or len(set(self.filters)) > 1),
            Cause.BEFORE_START: "sent before the start" in facts and "delivered" not in facts,
            Cause.RESET: "reset to latest" in facts or "skipped" in facts,
            Cause.SKIPPED: "skipped" in facts,
            Cause.RETRY: "retry later" in facts,
            Cause.DEAD_LETTER: "dead letter" in facts and "replayed" not in facts,
            Cause.FAILING: "retry later" in facts or "fail once" in facts,
            # A pop's response may be on its way.
            Cause.IN_FLIGHT: "delivered" in facts
            or (self.kind == "pop" and self.consumer is not None),
            Cause.PAUSED: is_paused,
            Cause.QUEUED: self.consumer is not None or "just arrived" in why.text,
            Cause.NO_CONSUMER: is_open and (self.consumer is None or "is online" not in why.text),
        }.get(why.cause, False)


async def run_histories():
    findings = Counter()
    async with (
        AsyncLocalCluster(3) as cluster,
        AsyncAdmin(nameserver=cluster.nameserver, config=PATIENT) as admin,
        AsyncProducer("p", nameserver=cluster.nameserver) as producer,
    ):
        for first in range(SEED, SEED + HISTORIES, CONCURRENT):
            seeds = range(first, first + CONCURRENT)
            histories = [History(seed, cluster, admin, producer) for seed in seeds]
            await asyncio.gather(*(history.run() for history in histories))
            if first == SEED:  # the evidence outlives its leader
                await cluster.kill_leader()
                await cluster.restart()
                await cluster.wait_until_serving()
                await asyncio.gather(*(history.check(history.messages) for history in histories))
            findings += sum((history.findings for history in histories), Counter())
    return findings


def test_an_explanation_may_be_unknown_but_is_never_false(caplog):
    caplog.set_level("DEBUG", AsyncAdmin.message.__module__)
    print(f"SEED={SEED} HISTORIES={HISTORIES}")
    findings = asyncio.run(run_histories())
    total = findings.total()
    print(
        f"{total} explanations: ", {c.value: f"{n / total:.1%}" for c, n in findings.most_common()}
    )
    assert findings[Cause.UNKNOWN] < total / 5
    assert findings.keys() >= {Cause.ACKNOWLEDGED, Cause.FILTERED, Cause.RESET, Cause.IN_FLIGHT}
