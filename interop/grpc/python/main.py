"""Runs named cases on the official Python client for gRPC and prints one JSON line for each.

Usage: main.py ENDPOINTS PREFIX CASE...; the topics PREFIX-CASE exist already.
"""

# The client lives in an environment of its own, which mypy does not see.
# mypy: ignore-errors

from __future__ import annotations

import os
import queue
import sys
import threading
import time
import traceback
from collections import Counter, defaultdict
from collections.abc import Callable
from functools import cached_property
from typing import TypeVar

from harness import (
    COUNT,
    LATE_S,
    PROBE,
    WAIT_S,
    check,
    main,
    output,
    send_while_the_leader_dies,
    until,
)
from rocketmq import (
    ClientConfiguration,
    ConsumeResult,
    Credentials,
    FilterExpression,
    Message,
    MessageListener,
    Producer,
    PushConsumer,
    SimpleConsumer,
    TransactionChecker,
    TransactionResolution,
)
from rocketmq.v5.util.misc import Misc

# The client would find its own address by connecting a UDP socket to a public one. It does so when
# a producer or consumer starts or sends, never on import.
Misc.get_local_ip = staticmethod(lambda: "127.0.0.1")

AWAIT_S = 3
INVISIBLE_S = 30
BATCH = 16
CHECK_S = 150.0
SQL = 2

Client = TypeVar("Client", Producer, SimpleConsumer, PushConsumer)


class Listener(MessageListener):
    """A push consumer's listener that counts bodies, and may refuse a message."""

    def __init__(self, accept: Callable[[Message], bool] = lambda message: True) -> None:
        self.seen: Counter[str] = Counter()
        self._accept = accept
        self._lock = threading.Lock()

    def consume(self, message: Message) -> ConsumeResult:
        """Takes a message."""
        with self._lock:
            self.seen[text(message)] += 1
            good = text(message) == PROBE or self._accept(message)
        return ConsumeResult.SUCCESS if good else ConsumeResult.FAILURE


class Checker(TransactionChecker):
    """Decides by the body."""

    def __init__(self) -> None:
        self.checked: set[str] = set()

    def check(self, message: Message) -> TransactionResolution:
        """Answers the broker's question."""
        self.checked.add(text(message))
        is_good = text(message).endswith("commit")
        return TransactionResolution.COMMIT if is_good else TransactionResolution.ROLLBACK


class Setting:
    """What a case works with: names of its own, and clients that are closed after it."""

    def __init__(self, endpoints: str, prefix: str, name: str) -> None:
        credentials = Credentials(
            os.environ.get("ACCESS_KEY", ""), os.environ.get("SECRET_KEY", "")
        )
        self._tls = os.environ.get("TLS") == "true"
        if self._tls:
            # Of several addresses gRPC looks for the whole list in the certificate.
            endpoints = endpoints.partition(";")[0]
        self.configuration = ClientConfiguration(endpoints, credentials)
        self.topic = f"{prefix}-{name}"
        # Somebody else's than the topic, if the environment says so.
        self.group = os.environ.get("GROUP", f"{self.topic}-group")
        self._clients: list[Producer | SimpleConsumer | PushConsumer] = []

    def producer(self, checker: Checker | None = None) -> Producer:
        """Starts a producer."""
        return self._start(
            Producer(self.configuration, (self.topic,), checker=checker, tls_enable=self._tls)
        )

    def simple(self, filter_expression: FilterExpression | None = None) -> SimpleConsumer:
        """Starts a simple consumer and lets it look once, so that its group has a position."""
        consumer = self.consumer(filter_expression)
        found = consumer.receive(BATCH, INVISIBLE_S)
        check(not found, f"a new topic has {len(found)} messages")
        return consumer

    def consumer(self, filter_expression: FilterExpression | None = None) -> SimpleConsumer:
        """Starts a simple consumer."""
        return self._start(
            SimpleConsumer(
                self.configuration,
                self.group,
                {self.topic: filter_expression or FilterExpression()},
                await_duration=AWAIT_S,
                tls_enable=self._tls,
            )
        )

    def push(self, listener: Listener) -> Listener:
        """Starts a push consumer."""
        subscription = {self.topic: FilterExpression()}
        self._start(
            PushConsumer(
                self.configuration, self.group, listener, subscription, tls_enable=self._tls
            )
        )
        return listener

    def settle(self, producer: Producer, listener: Listener) -> None:
        """Sends probes until the listener got one."""
        deadline = time.monotonic() + WAIT_S
        while PROBE not in listener.seen:
            check(time.monotonic() < deadline, "a push consumer gets nothing")
            producer.send(self.message(PROBE))
            time.sleep(0.5)

    def message(self, body: str) -> Message:
        """Returns a message of this case's topic."""
        message = Message()
        message.topic = self.topic
        message.body = body.encode()
        return message

    def close(self) -> None:
        """Closes what was started."""
        for client in self._clients:
            try:
                client.shutdown()
            except Exception:
                traceback.print_exc()

    def _start(self, client: Client) -> Client:
        client.startup()
        self._clients.append(client)
        return client


def text(message: Message) -> str:
    """Returns a message's body."""
    return message.body.decode()


def collect(
    consumer: SimpleConsumer, seen: Counter[str], what: str, condition: Callable[[], bool]
) -> None:
    """Receives and acknowledges until a condition holds."""
    deadline = time.monotonic() + WAIT_S
    while not condition():
        check(time.monotonic() < deadline, f"not within {WAIT_S:.0f} s: {what}; seen: {seen}")
        for message in consumer.receive(BATCH, INVISIBLE_S) or ():
            seen[text(message)] += 1
            consumer.ack(message)


def exactly(consumer: SimpleConsumer, *wanted: str) -> str:
    """These come, and a further look finds nothing else."""
    seen: Counter[str] = Counter()
    collect(consumer, seen, "all", lambda: all(body in seen for body in wanted))
    nothing(consumer)
    check(seen == Counter(wanted), seen)
    return ", ".join(wanted)


def nothing(consumer: SimpleConsumer) -> None:
    """Fails if there is a message."""
    more = consumer.receive(BATCH, INVISIBLE_S) or ()
    check(not more, f"{[text(message) for message in more]} came too")


def first(consumer: SimpleConsumer) -> Message:
    """Waits for a message."""
    deadline = time.monotonic() + WAIT_S
    while time.monotonic() < deadline:
        if found := consumer.receive(BATCH, INVISIBLE_S):
            return found[0]
    raise AssertionError(f"not within {WAIT_S:.0f} s: a message")


def simple(setting: Setting) -> str:
    """What was sent is received once, acknowledged, and gone."""
    consumer, producer = setting.simple(), setting.producer()
    receipt = producer.send(setting.message("hello"))
    message = first(consumer)
    came = (message.message_id, text(message))
    check(came == (receipt.message_id, "hello"), f"sent {receipt.message_id}, received {came}")
    consumer.ack(message)
    nothing(consumer)
    return "sent, received, acknowledged, gone"


def send(setting: Setting) -> str:
    """Every field comes back as it was given."""
    consumer, producer = setting.simple(), setting.producer()
    ids: dict[str, int] = {}
    for at in range(COUNT):
        message = setting.message(f"m{at}")
        message.tag = "colour"
        message.keys = f"key{at}"
        message.add_property("number", str(at))
        ids[producer.send(message).message_id] = at
    deadline = time.monotonic() + WAIT_S
    while ids:
        check(time.monotonic() < deadline, f"{len(ids)} of {COUNT} are missing")
        for message in consumer.receive(BATCH, INVISIBLE_S) or ():
            at = ids.pop(message.message_id)
            came = (text(message), message.tag, set(message.keys), message.properties["number"])
            check(came == (f"m{at}", "colour", {f"key{at}"}, str(at)), f"{at} came back as {came}")
            check(message.delivery_attempt == 1, f"attempt {message.delivery_attempt}")
            consumer.ack(message)
    return f"{COUNT} sent and read back, with tag, keys and properties"


def invisible(setting: Setting) -> str:
    """A message whose time was changed comes again after that time, and not before."""
    consumer, producer = setting.simple(), setting.producer()
    producer.send(setting.message("again"))
    message = first(consumer)
    changed = time.monotonic()
    consumer.change_invisible_duration(message, 4)
    again = first(consumer)
    after_s = time.monotonic() - changed
    seen = f"after {after_s:.1f} s, attempt {again.delivery_attempt}"
    check(after_s > 3.9 and again.delivery_attempt == 2, seen)
    consumer.ack(again)
    return seen


def push(setting: Setting) -> str:
    """Two members share a topic, and each message comes to one of them."""
    members = [setting.push(Listener()) for _ in range(2)]
    producer = setting.producer()
    for member in members:
        setting.settle(producer, member)
    bodies = [f"m{at}" for at in range(COUNT)]
    for body in bodies:
        producer.send(setting.message(body))
    until("all", lambda: all(any(body in member.seen for member in members) for body in bodies))
    times = {body: sum(member.seen[body] for member in members) for body in bodies}
    check(set(times.values()) == {1}, times)
    return f"{COUNT} messages to two members, each to one"


def filter_tag(setting: Setting) -> str:
    """Tags."""
    consumer, producer = setting.simple(FilterExpression("red || blue")), setting.producer()
    for tag in ("red", "green", "blue", "redder"):
        message = setting.message(f"is {tag}")
        message.tag = tag
        producer.send(message)
    return exactly(consumer, "is red", "is blue")


def filter_sql(setting: Setting) -> str:
    """SQL."""
    expression = "amount BETWEEN 10 AND 20 AND country IN ('CH', 'FR')"
    consumer, producer = setting.simple(FilterExpression(expression, SQL)), setting.producer()
    for amount, country in ((5, "CH"), (15, "CH"), (15, "DE"), (20, "FR"), (21, "FR")):
        message = setting.message(f"{amount}{country}")
        message.add_property("amount", str(amount))
        message.add_property("country", country)
        producer.send(message)
    return exactly(consumer, "15CH", "20FR")


def fifo(setting: Setting) -> str:
    """In each message group strictly in order, although one message fails at first."""
    groups, each = [f"g{number}" for number in range(4)], 15
    order: defaultdict[str, list[str]] = defaultdict(list)
    failed: list[str] = []

    def accept(message: Message) -> bool:
        body = text(message)
        if body == "g0/5" and not failed:
            failed.append(body)
            return False
        order[body.partition("/")[0]].append(body)
        return True

    listener, producer = setting.push(Listener(accept)), setting.producer()
    setting.settle(producer, listener)
    for at in range(each):
        for group in groups:
            message = setting.message(f"{group}/{at}")
            message.message_group = group
            producer.send(message)
    until("all", lambda: all(len(order[group]) >= each for group in groups))
    for group in groups:
        check(order[group] == [f"{group}/{at}" for at in range(each)], order[group])
    return f"{len(groups)} groups of {each} in order, one message the second time"


def delay(setting: Setting) -> str:
    """At its time."""
    consumer, producer = setting.simple(), setting.producer()
    # This client counts in whole seconds.
    due = int(time.time()) + 8
    message = setting.message("later")
    message.delivery_timestamp = due
    producer.send(message)
    first(consumer)
    late_s = time.time() - due
    check(-0.001 <= late_s < LATE_S, f"{late_s:.3f} s from its time")
    return f"{late_s * 1000:.0f} ms after its time"


def recall(setting: Setting) -> str:
    """Of two delayed messages one is taken back, and only the other comes."""
    consumer, producer = setting.simple(), setting.producer()
    receipts = {}
    for body in ("recalled", "kept"):
        message = setting.message(body)
        message.delivery_timestamp = int(time.time()) + 9
        receipts[body] = producer.send(message)
    recalled = producer.recall_message(setting.topic, receipts["recalled"].recall_handle)
    check(recalled in (None, receipts["recalled"].message_id), recalled)
    return exactly(consumer, "kept")


def transaction(setting: Setting) -> str:
    """Decided at once, or by the checker when the broker asks."""
    checker = Checker()
    consumer, producer = setting.simple(), setting.producer(checker)
    for body in ("rollback", "unknown-rollback", "unknown-commit", "commit"):
        one = producer.begin_transaction()
        producer.send(setting.message(body), one)
        if body == "commit":
            one.commit()
        elif body == "rollback":
            one.rollback()
    seen: Counter[str] = Counter()
    collect(consumer, seen, "the committed one", lambda: "commit" in seen)
    until("both are checked", lambda: len(checker.checked) == 2, CHECK_S)
    collect(consumer, seen, "the checked one", lambda: "unknown-commit" in seen)
    nothing(consumer)
    check(seen == Counter(("commit", "unknown-commit")), seen)
    return "committed, rolled back, and both after a check-back"


def retry_dlq(setting: Setting) -> str:
    """Tried again, and given up after the group's three tries.

    The runner looks for the dead letter, while the consumer lives: a message is given up when the
    broker would give it out once more.
    """
    tries: list[tuple[str, int]] = []

    def accept(message: Message) -> bool:
        tries.append((text(message), message.delivery_attempt))
        return tries[-1] == ("second", 2)

    listener, producer = setting.push(Listener(accept)), setting.producer()
    setting.settle(producer, listener)
    for body in ("never", "second"):
        producer.send(setting.message(body))
    until("the second and the third try", lambda: {("second", 2), ("never", 3)} <= set(tries))
    output(event="dead-letters", group=setting.group)
    letters = sys.stdin.readline()
    check(letters == "never\n", f"dead letters: {letters!r}")
    return "retried, and a dead letter after 3 tries"


def leader_killed(setting: Setting) -> str:
    """Nothing that was acknowledged is lost, and the consumer sees all of it."""
    listener, producer = setting.push(Listener()), setting.producer()
    setting.settle(producer, listener)
    return send_while_the_leader_dies(
        lambda body: producer.send(setting.message(body)), listener.seen
    )


class Told:
    """Does what the runner says, each time it says so. Clients start when they are first needed."""

    def __init__(self, setting: Setting) -> None:
        self._setting = setting
        self._pushed: queue.Queue[str] = queue.Queue()
        self._known: dict[str, Callable[[str], object]] = {
            "send": lambda _: self._send("send"),
            "ordered": lambda _: self._send("ordered", message_group="one"),
            "delayed": lambda _: self._send("delayed", delivery_timestamp=int(time.time()) + 2),
            "transaction": lambda _: self._transaction(),
            "later": lambda _: self._later().recall_handle,
            "recall": lambda handle: self._recall(handle),
            "receive": self._receive,
            "push": self._push,
        }

    def do(self, line: str) -> object:
        """Does what a line says; returns what was seen."""
        command, _, argument = line.partition(" ")
        return self._known[command](argument)

    @cached_property
    def _producer(self) -> Producer:
        return self._setting.producer(Checker())

    @cached_property
    def _consumer(self) -> SimpleConsumer:
        return self._setting.consumer()

    @cached_property
    def _listener(self) -> Listener:
        return self._setting.push(Listener(lambda message: not self._pushed.put(text(message))))

    def _message(self, command: str) -> Message:
        return self._setting.message(f"{command} by {os.environ.get('ACCESS_KEY')}")

    def _send(self, command: str, **fields: object) -> object:
        message = self._message(command)
        for name, value in fields.items():
            setattr(message, name, value)
        return self._producer.send(message)

    def _later(self) -> object:
        return self._send("later", delivery_timestamp=int(time.time()) + 3600)

    def _recall(self, handle: str) -> str:
        self._producer.recall_message(self._setting.topic, handle)
        return "recalled"

    def _transaction(self) -> str:
        one = self._producer.begin_transaction()
        self._producer.send(self._message("transaction"), one)
        one.commit()
        return "committed"

    def _receive(self, seconds: str) -> object:
        deadline = time.monotonic() + float(seconds)
        while time.monotonic() < deadline:
            if found := self._consumer.receive(BATCH, INVISIBLE_S):
                return [text(message) for message in found]
        return None

    def _push(self, seconds: str) -> object:
        check(self._listener, "it did not start")
        try:
            return self._pushed.get(timeout=float(seconds))
        except queue.Empty:
            return None


def told(setting: Setting) -> str:
    """Tells how each thing went that the runner wants done; the end of the input ends it."""
    one = Told(setting)
    for line in sys.stdin:
        try:
            saw = one.do(line.strip())
        except Exception as refused:
            output(event="refused", why=f"{type(refused).__name__}: {refused}")
        else:
            if saw is None:
                output(event="refused", why="nothing comes")
            else:
                output(event="done", saw=str(saw))
    return "told"


CASES: dict[str, Callable[[Setting], str]] = {
    "simple": simple,
    "send": send,
    "invisible": invisible,
    "push": push,
    "fifo": fifo,
    "delay": delay,
    "recall": recall,
    "transaction": transaction,
    "filter-tag": filter_tag,
    "filter-sql": filter_sql,
    "retry-dlq": retry_dlq,
    "leader-killed": leader_killed,
    "told": told,
}


if __name__ == "__main__":
    main(CASES, Setting)
