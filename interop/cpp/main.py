"""Run cases on the C interface of the official C++ client, printing one JSON line per case.

Usage: main.py NAMESERVER PREFIX CASE... The topics PREFIX-CASE must exist.
"""

# The client lives in an environment of its own, which mypy does not see.
# mypy: ignore-errors

from __future__ import annotations

import itertools
import os
import sys
import time
import traceback
from collections import Counter, defaultdict
from collections.abc import Callable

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
from rocketmq.client import Message, Producer, PushConsumer, RecvMessage
from rocketmq.ffi import MessageModel, dll

_instances = itertools.count()


class Setting:
    """Fixture of one case: its topic and group names, and the clients to close afterwards."""

    def __init__(self, nameserver: str, prefix: str, name: str) -> None:
        self.nameserver = nameserver
        self.topic = f"{prefix}-{name}"
        self.group = f"{self.topic}-group"
        self._clients: list[Producer | PushConsumer] = []

    def producer(self) -> Producer:
        """Start a producer."""
        producer = Producer(f"{self.group}-producer")
        dll.SetProducerInstanceName(producer._handle, _instance())
        return self._start(producer)

    def consume(
        self,
        accept: Callable[[RecvMessage], bool] = lambda message: True,
        *,
        expression: str = "*",
        orderly: bool = False,
        model: MessageModel = MessageModel.CLUSTERING,
        kind: str = "",
    ) -> Counter[str]:
        """Start a consumer and return its count of bodies. `accept` can reject a message.

        A `kind` gives it a group of its own, and a name that a later process has too.
        """
        seen: Counter[str] = Counter()

        def consume(message: RecvMessage) -> None:
            seen[str(message)] += 1
            if str(message) != PROBE and not accept(message):
                raise ValueError("not this time")

        consumer = PushConsumer(f"{self.topic}-{kind}" if kind else self.group, orderly, model)
        consumer.set_instance_name(kind or _instance().decode())
        consumer.subscribe(self.topic, consume, expression)
        self._start(consumer)
        return seen

    def settle(self, producer: Producer, *members: Counter[str], tag: str = "") -> None:
        """Send probe messages until every consumer has received one."""
        deadline = time.monotonic() + WAIT_S
        while not all(PROBE in seen for seen in members):
            check(time.monotonic() < deadline, "a consumer gets nothing")
            producer.send_sync(self.message(PROBE, tag))
            time.sleep(0.1)

    def message(self, body: str, tag: str = "") -> Message:
        """Return a message for this case's topic."""
        message = Message(self.topic)
        message.set_body(body)
        if tag:
            message.set_tags(tag)
        return message

    def close(self) -> None:
        """Shut down all started clients."""
        for client in self._clients:
            try:
                client.shutdown()
            except Exception:
                traceback.print_exc()

    def _start(self, client: Producer | PushConsumer) -> Producer | PushConsumer:
        client.set_namesrv_addr(self.nameserver)
        client.start()
        self._clients.append(client)
        return client


def _instance() -> bytes:
    """Return a unique instance name, so that clients in one process get distinct ids."""
    return f"{os.getpid()}-{next(_instances)}".encode()


def sending(send: Callable[[Producer, list[Message]], None]) -> Callable[[Setting], str]:
    """Return a case that sends messages with `send` and reads them back."""

    def case(setting: Setting) -> str:
        seen, producer = setting.consume(), setting.producer()
        setting.settle(producer, seen)
        bodies = [f"m{at}" for at in range(COUNT)]
        send(producer, [setting.message(body) for body in bodies])
        until("all read back", lambda: all(body in seen for body in bodies))
        return f"{COUNT} sent and read back"

    return case


def send_sync(producer: Producer, messages: list[Message]) -> None:
    """Send the messages sequentially."""
    for message in messages:
        producer.send_sync(message)


def send_async(producer: Producer, messages: list[Message]) -> None:
    """Send the messages asynchronously and wait for all callbacks."""
    answers: list[object] = []
    for message in messages:
        producer.send_async(message, lambda _: answers.append(None), answers.append)
    until("all answers", lambda: len(answers) == len(messages))
    check(not any(answers), [answer for answer in answers if answer])


def send_oneway(producer: Producer, messages: list[Message]) -> None:
    """Send the messages one-way."""
    for message in messages:
        producer.send_oneway(message)


def consume_push(setting: Setting) -> str:
    """Check that two consumers share the queues."""
    members = [setting.consume() for _ in range(2)]
    producer = setting.producer()
    setting.settle(producer, *members)
    bodies = [f"m{at}" for at in range(COUNT)]
    send_sync(producer, [setting.message(body) for body in bodies])
    until("all", lambda: all(any(body in seen for seen in members) for body in bodies))
    shares = [sum(body in seen for body in bodies) for seen in members]
    return f"{COUNT} messages, two members: {shares[0]} and {shares[1]}"


def consume_orderly(setting: Setting) -> str:
    """Check that two orderly consumers receive each key's messages in order."""
    order: defaultdict[str, list[int]] = defaultdict(list)

    def accept(message: RecvMessage) -> bool:
        key, _, number = str(message).partition("/")
        order[key].append(int(number))
        return True

    members = [setting.consume(accept, orderly=True) for _ in range(2)]
    producer = setting.producer()
    setting.settle(producer, *members)
    keys = 6
    for number in range(COUNT):
        for key in range(keys):
            producer.send_orderly(setting.message(f"k{key}/{number}"), key)
    until("all", lambda: sum(len(set(seen)) for seen in order.values()) == COUNT * keys)
    for seen in order.values():
        # A reassigned queue may resume at an earlier offset, but must not skip messages.
        jumps = [b for a, b in itertools.pairwise(seen) if b > a + 1]
        check(seen[0] == 0 and not jumps, seen)
    return f"{keys} keys of {COUNT} in order"


def consume_broadcast(setting: Setting) -> str:
    """Check that both broadcast consumers receive every message."""
    members = [setting.consume(model=MessageModel.BROADCASTING) for _ in range(2)]
    producer = setting.producer()
    setting.settle(producer, *members)
    bodies = [f"m{at}" for at in range(COUNT)]
    send_sync(producer, [setting.message(body) for body in bodies])
    until("all", lambda: all(body in seen for seen in members for body in bodies))
    return f"{COUNT} messages at both members"


def filter_tag(setting: Setting) -> str:
    """Check filtering by tag."""
    seen, producer = setting.consume(expression="red || blue"), setting.producer()
    setting.settle(producer, seen, tag="red")
    for tag in ("red", "green", "blue", "redder"):
        producer.send_sync(setting.message(f"is {tag}", tag))
    producer.send_sync(setting.message("last", "blue"))
    until("three", lambda: len(seen) >= 4)
    check(set(seen) == {PROBE, "is red", "is blue", "last"}, seen)
    return "red and blue of four"


def delay_levels(setting: Setting) -> str:
    """Check that messages with delay levels arrive on time."""
    came: dict[str, float] = {}
    seen = setting.consume(lambda message: came.setdefault(str(message), time.time()) > 0)
    producer = setting.producer()
    setting.settle(producer, seen)
    due: dict[str, float] = {}
    for level, delay_s in enumerate((1, 5, 10), start=1):
        message = setting.message(f"level{level}")
        message.set_delay_time_level(level)
        due[f"level{level}"] = time.time() + delay_s
        producer.send_sync(message)
    until("all delivered", lambda: came.keys() == due.keys())
    late_s = {body: came[body] - due[body] for body in due}
    check(all(-0.001 <= late < LATE_S for late in late_s.values()), late_s)
    return ", ".join(f"{body} +{late * 1000:.0f} ms" for body, late in late_s.items())


def retry_dlq(setting: Setting) -> str:
    """Check dead-lettering after two deliveries. The runner reads the dead letter."""
    output(event="retries", group=setting.group, max=1)
    time.sleep(1.0)
    tries: list[tuple[str, int]] = []

    def accept(message: RecvMessage) -> bool:
        tries.append((str(message), message.reconsume_times))
        return tries[-1] == ("second", 1)

    seen, producer = setting.consume(accept), setting.producer()
    setting.settle(producer, seen)
    # One after the other: the client fails all messages of a pull if one of them fails.
    for body in ("second", "never"):
        producer.send_sync(setting.message(body))
        until(f"the second try of {body!r}", lambda body=body: (body, 1) in tries)
    output(event="dead-letters", group=setting.group)
    letters = sys.stdin.readline()
    check(letters == "never\n", f"dead letters: {letters!r}")
    return "retried, and a dead letter after 2 tries"


def reset_offset(setting: Setting) -> str:
    """Check redelivery after the runner resets the offsets of an active consumer group."""
    seen, producer = setting.consume(), setting.producer()
    setting.settle(producer, seen)
    bodies = [f"m{at}" for at in range(COUNT)]
    send_sync(producer, [setting.message(body) for body in bodies])
    until("all once", lambda: all(body in seen for body in bodies))
    # The client commits offsets every five seconds. The reset applies with or without a commit.
    time.sleep(6)
    output(event="reset", topic=setting.topic, group=setting.group)
    until("all twice", lambda: all(seen[body] >= 2 for body in bodies))
    return f"{COUNT} messages came again"


def leader_killed(setting: Setting) -> str:
    """Check that every acknowledged message is consumed when the leader is killed."""
    seen, producer = setting.consume(), setting.producer()
    setting.settle(producer, seen)
    return send_while_the_leader_dies(lambda body: producer.send_sync(setting.message(body)), seen)


def recovery(setting: Setting) -> str:
    """Consume until stdin ends, as `interop/sites/recovery.py` describes."""
    for kind, model in (("push", MessageModel.CLUSTERING), ("all", MessageModel.BROADCASTING)):
        setting.consume(
            lambda message, kind=kind: handle(kind, str(message), message.queue_offset),
            model=model,
            kind=kind,
        )
    result = setting.producer().send_sync(setting.message("own"))
    output(event="sent", name="own", offset=result.offset)
    sys.stdin.read()
    return "ended"


CASES: dict[str, Callable[[Setting], str]] = {
    "send-sync": sending(send_sync),
    "send-async": sending(send_async),
    "send-oneway": sending(send_oneway),
    "send-batch": sending(lambda producer, messages: producer.send_batch(messages)),
    "consume-push": consume_push,
    "consume-orderly": consume_orderly,
    "consume-broadcast": consume_broadcast,
    "filter-tag": filter_tag,
    "delay-levels": delay_levels,
    "retry-dlq": retry_dlq,
    "reset-offset": reset_offset,
    "leader-killed": leader_killed,
    "recovery": recovery,
}


if __name__ == "__main__":
    main(CASES, Setting, why_absent="not in its C interface", threads=6)
