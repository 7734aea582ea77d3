"""Load process of `benchmarks/retention_soak.py`: `python retention_load.py NAMESERVER RATE LAG_S`.

Prints counters as JSON every few seconds. When stdin is closed, it stops sending, reads the rest of
every topic and prints the problems in its last line.
"""

from __future__ import annotations

import asyncio
import json
import math
import random
import sys
import time
from collections import Counter, deque
from contextlib import suppress
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.soak_support.ledger import Stream
from dledger import AsyncAdmin, AsyncProducer, AsyncPullConsumer, Message, MessageQueue
from dledger.errors import DLedgerError, OffsetOutOfRangeError

BUSY, SLOW, UNREAD = "soak-busy", "soak-kept-slow", "soak-kept-unread"
BODY_BYTES = 1024
KEPT_PER_S = 1.0
SLOW_LAGS = 8  # the lag of the kept topic's consumer, as a multiple of the busy topic's
BURSTS_PER_S = 20
IN_FLIGHT_MAX = 20_000
PULL_COUNT = 512
POLL_S = 1.0
REPORT_S = 5.0
DRAIN_S = 120.0


def body_of(number: int) -> bytes:
    """Return the body of a message, which starts with its number."""
    return (b"%d " % number * BODY_BYTES)[:BODY_BYTES]


def key_of(number: int) -> str:
    """Return the key of a message. Consecutive messages have unrelated keys."""
    return f"{number * 0x9E3779B97F4A7C15 % 2**64:016x}"


class RetentionLoad:
    """A busy topic and two quiet topics that are kept until consumed, with lagging consumers."""

    def __init__(self, admin: AsyncAdmin, nameserver: str, rate: float, lag_s: float) -> None:
        self._admin = admin
        self._nameserver = nameserver
        self._rates = {BUSY: rate, SLOW: KEPT_PER_S, UNREAD: KEPT_PER_S}
        self._lags_s = {BUSY: lag_s, SLOW: SLOW_LAGS * lag_s, UNREAD: math.inf}
        self._streams = {topic: Stream(topic, [f"{topic}-reader"]) for topic in self._rates}
        self._is_stopping = False
        self._failures: Counter[str] = Counter()
        self._latencies_s: list[float] = []  # of the busy topic, since the last report
        self._acknowledged: deque[tuple[float, int]] = deque()  # (send time, number) to look up
        self._lookups = 0

    async def run(self) -> dict[str, Any]:
        """Run until stdin is closed. Return the final counters, including `problems`."""
        for topic in self._streams:
            await self._admin.create_topic(topic, queue_count=4 if topic == BUSY else 2)
        for topic in (SLOW, UNREAD):
            await self._admin.retention().set(topic, keep_until_consumed=True)
        async with asyncio.TaskGroup() as tasks:
            endless = [tasks.create_task(self._consume(topic)) for topic in self._streams]
            endless += [tasks.create_task(self._look_up_keys()), tasks.create_task(self._report())]
            senders = [tasks.create_task(self._produce(topic)) for topic in self._streams]
            await asyncio.to_thread(sys.stdin.read)
            self._is_stopping = True
            await asyncio.wait(senders)
            deadline = time.monotonic() + DRAIN_S
            while time.monotonic() < deadline:
                if not any(stream.missing for stream in self._streams.values()):
                    break
                await asyncio.sleep(POLL_S)
            for task in endless:
                task.cancel()
        problems = [text for stream in self._streams.values() for text in stream.verdict()]
        return {**self._counters(), "problems": problems}

    async def _produce(self, topic: str) -> None:
        rate = self._rates[topic]
        burst = math.ceil(rate / BURSTS_PER_S)
        slots = asyncio.Semaphore(IN_FLIGHT_MAX)
        async with (
            AsyncProducer("soak", nameserver=self._nameserver) as producer,
            asyncio.TaskGroup() as tasks,
        ):
            while not self._is_stopping:
                for _ in range(burst):
                    await slots.acquire()
                    sending = tasks.create_task(self._send(producer, topic))
                    sending.add_done_callback(lambda _: slots.release())
                await asyncio.sleep(burst / rate)

    async def _send(self, producer: AsyncProducer, topic: str) -> None:
        stream, began = self._streams[topic], time.monotonic()
        number = stream.new_message()
        try:
            await producer.send(Message(topic, body_of(number), keys=[key_of(number)]))
        except DLedgerError as error:
            self._failures[f"{topic} {type(error).__name__}"] += 1
            if error.definite:
                stream.forbid(number)
            return
        stream.acknowledge(number)
        if topic == BUSY:
            self._latencies_s.append(time.monotonic() - began)
            if random.random() < 1 / self._rates[BUSY]:
                self._acknowledged.append((began, number))

    async def _consume(self, topic: str) -> None:
        """Consume each message only when it is as old as the topic's lag."""
        (group,) = self._streams[topic].groups
        async with AsyncPullConsumer(group, nameserver=self._nameserver) as consumer:
            while True:
                with suppress(DLedgerError):
                    for queue in await consumer.queues(topic):
                        while await self._pull_due(consumer, queue):
                            pass
                    await consumer.commit()
                await asyncio.sleep(POLL_S)

    async def _pull_due(self, consumer: AsyncPullConsumer, queue: MessageQueue) -> bool:
        """Consume the due messages of one pull. Return whether more may be due."""
        stream = self._streams[queue.topic]
        lag_s = 0 if self._is_stopping else self._lags_s[queue.topic]
        count = PULL_COUNT if queue.topic == BUSY else 8
        try:
            messages = await consumer.pull(queue, count_max=count, timeout_s=0)
        except OffsetOutOfRangeError as error:
            stream.record_problem(f"unconsumed messages were deleted: {error}")
            await consumer.seek_to_begin(queue)
            return True
        for message in messages:
            if time.time() - message.store_timestamp_ms / 1000 < lag_s:
                consumer.seek(queue, message.queue_offset)
                return False
            number = int(message.body.split(b" ", 1)[0])
            if message.body != body_of(number):
                stream.record_problem(f"message {number} has the wrong body")
            stream.deliver(consumer.group, number)
        return bool(messages)

    async def _look_up_keys(self) -> None:
        """Find about one message a second by its key, at half of the busy topic's lag."""
        lag_s = self._lags_s[BUSY]
        while True:
            await asyncio.sleep(POLL_S)
            while self._acknowledged and time.monotonic() - self._acknowledged[0][0] > lag_s / 2:
                sent_at, number = self._acknowledged.popleft()
                with suppress(DLedgerError):
                    found = await self._admin.messages_by_key(BUSY, key_of(number))
                    self._lookups += 1
                    if not found and time.monotonic() - sent_at < lag_s:
                        self._streams[BUSY].record_problem(f"message {number} not found by key")

    async def _report(self) -> None:
        while True:
            await asyncio.sleep(REPORT_S)
            latencies, self._latencies_s = sorted(self._latencies_s), []
            line = self._counters()
            if latencies:
                line["p50_ms"] = latencies[len(latencies) // 2] * 1000
                line["p99_ms"] = latencies[len(latencies) * 99 // 100] * 1000
            _print_json(line)

    def _counters(self) -> dict[str, Any]:
        return {
            "acknowledged": self._streams[BUSY].acknowledged,
            "key_lookups": self._lookups,
            "failures": dict(self._failures),
            "streams": {name: stream.figures() for name, stream in self._streams.items()},
        }


def _print_json(line: dict[str, Any]) -> None:
    sys.stdout.write(json.dumps(line) + "\n")
    sys.stdout.flush()


async def main(nameserver: str, rate: float, lag_s: float) -> None:
    async with AsyncAdmin(nameserver=nameserver) as admin:
        _print_json(await RetentionLoad(admin, nameserver, rate, lag_s).run())


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], float(sys.argv[2]), float(sys.argv[3])))
