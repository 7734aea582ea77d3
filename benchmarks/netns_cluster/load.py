"""A steady producer and a consumer: `load.py NAMESERVER [TOPIC]`.

Prints the acknowledged and consumed counts as a JSON line twice a second. Stops sending when stdin
is closed, and prints a summary as the last line.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
import threading
import time

from dledger import AsyncProducer, AsyncPushConsumer, ConsumeFrom, Message
from dledger.client.config import ProducerConfig
from dledger.errors import DLedgerError

TOPIC = "moving"
PAUSE_S = 0.002  # between sends, to leave CPU time for the servers
OUTSTANDING_MAX = 500
SEND_TIMEOUT_S = 60.0
DRAIN_S = 30.0


class Load:
    """The producer, the consumer and their counters."""

    def __init__(self, nameserver: str, topic: str = TOPIC) -> None:
        self._nameserver = nameserver
        self._topic = topic
        self._repeated = 0
        self._stopping = asyncio.Event()
        self._consumed_event = asyncio.Event()
        self._sent = 0
        self._acknowledged: set[int] = set()
        self._consumed: set[int] = set()
        self._failed: list[str] = []
        self._newest = 0.0
        self._longest = 0.0

    async def run(self) -> None:
        """Send until stdin is closed, then consume the remaining messages."""
        loop = asyncio.get_running_loop()
        threading.Thread(target=self._wait_end, args=(loop,), daemon=True).start()
        consuming = asyncio.create_task(self._consume())
        reporting = asyncio.create_task(self._report_progress())
        await self._produce()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(DRAIN_S):
                while self._acknowledged - self._consumed:
                    self._consumed_event.clear()
                    await self._consumed_event.wait()
        for task in (consuming, reporting):
            task.cancel()
        await asyncio.gather(consuming, reporting, return_exceptions=True)
        self._print_json(
            lost=len(self._acknowledged - self._consumed),
            repeated=self._repeated,
            failed=self._failed[:3],
            pause_ms=round(1000 * self._longest),
        )

    def _wait_end(self, loop: asyncio.AbstractEventLoop) -> None:
        sys.stdin.read()
        loop.call_soon_threadsafe(self._stopping.set)

    async def _produce(self) -> None:
        config = ProducerConfig(send_timeout_s=SEND_TIMEOUT_S)
        tasks: set[asyncio.Task[None]] = set()
        async with AsyncProducer("moving", nameserver=self._nameserver, config=config) as producer:
            while not self._stopping.is_set():
                if len(tasks) < OUTSTANDING_MAX:
                    task = asyncio.create_task(self._send(producer, self._sent))
                    self._sent += 1
                    tasks.add(task)
                    task.add_done_callback(tasks.discard)
                await asyncio.sleep(PAUSE_S)
            await asyncio.gather(*tasks)

    async def _send(self, producer: AsyncProducer, number: int) -> None:
        try:
            await producer.send(Message(self._topic, b"%d" % number))
        except DLedgerError as error:
            self._failed.append(str(error))
            return
        now = time.monotonic()
        if self._newest:
            self._longest = max(self._longest, now - self._newest)
        self._newest = now
        self._acknowledged.add(number)

    async def _consume(self) -> None:
        async with AsyncPushConsumer(
            self._topic,
            subscriptions={self._topic: "*"},
            consume_from=ConsumeFrom.EARLIEST,
            nameserver=self._nameserver,
        ) as consumer:
            async for message in consumer:
                number = int(message.body)
                self._repeated += number in self._consumed
                self._consumed.add(number)
                self._consumed_event.set()

    async def _report_progress(self) -> None:
        while True:
            self._print_json()
            await asyncio.sleep(0.5)

    def _print_json(self, **more: object) -> None:
        counts = {"acknowledged": len(self._acknowledged), "consumed": len(self._consumed)}
        print(json.dumps({**counts, **more}), flush=True)


if __name__ == "__main__":
    asyncio.run(Load(*sys.argv[1:]).run())
