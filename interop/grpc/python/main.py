"""Run cases on the official Python gRPC client, printing one JSON line per case.

Usage: main.py ENDPOINTS PREFIX CASE... The topics PREFIX-CASE must exist.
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

import lite_cases
from harness import (
    COUNT,
    LATE_S,
    PROBE,
    WAIT_S,
    check,
    handle,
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
    LitePushConsumer,
    LiteSimpleConsumer,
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


class Listener(MessageListener):
    """A push consumer listener that counts bodies and can reject messages."""

    def __init__(self, accept: Callable[[Message], bool] = lambda message: True) -> None:
        self.seen: Counter[str] = Counter()
        self._accept = accept
        self._lock = threading.Lock()

    def consume(self, message: Message) -> ConsumeResult:
        """Count a message and return whether it was accepted."""
        with self._lock:
            self.seen[text(message)] += 1
            good = text(message) == PROBE or self._accept(message)
        return ConsumeResult.SUCCESS if good else ConsumeResult.FAILURE


class Checker(TransactionChecker):
    """A transaction checker that decides by the message body."""

    def __init__(self) -> None:
        self.checked: set[str] = set()

    def check(self, message: Message) -> TransactionResolution:
        """Commit if the body ends with "commit", otherwise roll back."""
        self.checked.add(text(message))
        is_good = text(message).endswith("commit")
        return TransactionResolution.COMMIT if is_good else TransactionResolution.ROLLBACK


class Setting:
    """Fixture of one case: its topic and group names, and the clients to close afterwards."""

    def __init__(self, endpoints: str, prefix: str, name: str) -> None:
        credentials = Credentials(
            os.environ.get("ACCESS_KEY", ""), os.environ.get("SECRET_KEY", "")
        )
        self._tls = os.environ.get("TLS") == "true"
        if self._tls:
            # Given several addresses, gRPC would match the whole list against the certificate.
            endpoints = endpoints.partition(";")[0]
        self.configuration = ClientConfiguration(endpoints, credentials)
        self.topic = f"{prefix}-{name}"
        # GROUP selects a consumer group that belongs to a different user than the topic.
        self.group = os.environ.get("GROUP", f"{self.topic}-group")
        self._clients: list[Producer | SimpleConsumer | PushConsumer] = []

    def producer(self, checker: Checker | None = None) -> Producer:
        """Start a producer."""
        return self._start(
            Producer(self.configuration, (self.topic,), checker=checker, tls_enable=self._tls)
        )

    def simple(self, filter_expression: FilterExpression | None = None) -> SimpleConsumer:
        """Start a simple consumer and receive once, so that its group has an initial offset."""
        consumer = self.consumer(filter_expression)
        found = consumer.receive(BATCH, INVISIBLE_S)
        check(not found, f"a new topic has {len(found)} messages")
        return consumer

    def consumer(self, filter_expression: FilterExpression | None = None) -> SimpleConsumer:
        """Start a simple consumer."""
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
        """Start a push consumer."""
        subscription = {self.topic: FilterExpression()}
        self._start(
            PushConsumer(
                self.configuration, self.group, listener, subscription, tls_enable=self._tls
            )
        )
        return listener

    def lite_push(self, listener: MessageListener, *names: str) -> LitePushConsumer:
        """Start a lite push consumer and subscribe to lite topics."""
        consumer = self._start(
            LitePushConsumer(
                self.configuration, self.group, self.topic, listener, tls_enable=self._tls
            )
        )
        for name in names:
            consumer.subscribe_lite(name)
        return consumer

    def lite_simple(self) -> LiteSimpleConsumer:
        """Start a lite simple consumer."""
        return self._start(
            LiteSimpleConsumer(self.topic, self.configuration, self.group, AWAIT_S, self._tls)
        )

    def settle(self, producer: Producer, listener: Listener) -> None:
        """Send probe messages until the listener has received one."""
        deadline = time.monotonic() + WAIT_S
        while PROBE not in listener.seen:
            check(time.monotonic() < deadline, "a push consumer gets nothing")
            producer.send(self.message(PROBE))
            time.sleep(0.5)

    def message(self, body: str) -> Message:
        """Return a message for this case's topic."""
        message = Message()
        message.topic = self.topic
        message.body = body.encode()
        return message

    def close(self) -> None:
        """Shut down all started clients."""
        for client in self._clients:
            try:
                client.shutdown()
            except Exception:
                traceback.print_exc()

    def _start[Client: (Producer, SimpleConsumer, PushConsumer)](self, client: Client) -> Client:
        client.startup()
        self._clients.append(client)
        return client


def text(message: Message) -> str:
    """Return the decoded message body."""
    return message.body.decode()


def collect(
    consumer: SimpleConsumer, seen: Counter[str], what: str, condition: Callable[[], bool]
) -> None:
    """Receive and acknowledge messages until `condition` holds."""
    deadline = time.monotonic() + WAIT_S
    while not condition():
        check(time.monotonic() < deadline, f"not within {WAIT_S:.0f} s: {what}; seen: {seen}")
        for message in consumer.receive(BATCH, INVISIBLE_S) or ():
            seen[text(message)] += 1
            consumer.ack(message)


def exactly(consumer: SimpleConsumer, *wanted: str) -> str:
    """Check that exactly the `wanted` bodies are received."""
    seen: Counter[str] = Counter()
    collect(consumer, seen, "all", lambda: all(body in seen for body in wanted))
    nothing(consumer)
    check(seen == Counter(wanted), seen)
    return ", ".join(wanted)


def nothing(consumer: SimpleConsumer) -> None:
    """Check that no message is available."""
    more = consumer.receive(BATCH, INVISIBLE_S) or ()
    check(not more, f"{[text(message) for message in more]} came too")


def first(consumer: SimpleConsumer) -> Message:
    """Wait for a message and return it."""
    deadline = time.monotonic() + WAIT_S
    while time.monotonic() < deadline:
        if found := consumer.receive(BATCH, INVISIBLE_S):
            return found[0]
    raise AssertionError(f"not within {WAIT_S:.0f} s: a message")


def simple(setting: Setting) -> str:
    """Check that an acknowledged message is not delivered again."""
    consumer, producer = setting.simple(), setting.producer()
    receipt = producer.send(setting.message("hello"))
    message = first(consumer)
    came = (message.message_id, text(message))
    check(came == (receipt.message_id, "hello"), f"sent {receipt.message_id}, received {came}")
    consumer.ack(message)
    nothing(consumer)
    return "sent, received, acknowledged, gone"


def send(setting: Setting) -> str:
    """Check that the body, tag, keys and properties are preserved."""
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
    """Check that a message is redelivered only after its changed invisible time."""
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
    """Check that each message goes to exactly one of two push consumers."""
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
    """Check filtering by tag."""
    consumer, producer = setting.simple(FilterExpression("red || blue")), setting.producer()
    for tag in ("red", "green", "blue", "redder"):
        message = setting.message(f"is {tag}")
        message.tag = tag
        producer.send(message)
    return exactly(consumer, "is red", "is blue")


def filter_sql(setting: Setting) -> str:
    """Check filtering by SQL expression."""
    expression = "amount BETWEEN 10 AND 20 AND country IN ('CH', 'FR')"
    consumer, producer = setting.simple(FilterExpression(expression, SQL)), setting.producer()
    for amount, country in ((5, "CH"), (15, "CH"), (15, "DE"), (20, "FR"), (21, "FR")):
        message = setting.message(f"{amount}{country}")
        message.add_property("amount", str(amount))
        message.add_property("country", country)
        producer.send(message)
    return exactly(consumer, "15CH", "20FR")


def fifo(setting: Setting) -> str:
    """Check the order within each message group when one delivery fails."""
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
    """Check that a delayed message arrives on time."""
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
    """Check that a recalled message is not delivered, while another delayed message is."""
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
    """Check commit and rollback, both explicit and by check-back."""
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
    """Check dead-lettering after three deliveries.

    The runner reads the dead letter while the consumer is still running, because the broker
    dead-letters a message only when it would otherwise redeliver it.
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
    """Check that every acknowledged message is consumed when the leader is killed."""
    listener, producer = setting.push(Listener()), setting.producer()
    setting.settle(producer, listener)
    return send_while_the_leader_dies(
        lambda body: producer.send(setting.message(body)), listener.seen
    )


class CommandExecutor:
    """Executor of the runner's commands. Clients are started on first use."""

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
        """Execute a command line and return its result."""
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
    """Execute commands from stdin until EOF, and report the outcome of each."""
    one = CommandExecutor(setting)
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


def recovery(setting: Setting) -> str:
    """Consume until stdin ends, as `interop/sites/recovery.py` describes."""
    setting.push(Listener(lambda message: handle("push", text(message), -1)))
    sys.stdin.read()
    return "ended"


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
    "recovery": recovery,
    "told": told,
    **lite_cases.CASES,
}


if __name__ == "__main__":
    main(CASES, Setting)
