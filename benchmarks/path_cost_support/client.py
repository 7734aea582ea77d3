"""The paths that `path_costs.py` measures, and the client that runs one turn of one path.

It imports only the public interface of `dledger`, so that it also runs with another checkout.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import random
import time
import uuid
from contextlib import AsyncExitStack
from typing import Any, NamedTuple

from dledger import (
    AsyncAdmin,
    AsyncLiteConsumer,
    AsyncProducer,
    AsyncPushConsumer,
    AsyncSimpleConsumer,
    Message,
)

BODY = random.randbytes(1024)
WARM_UP_MESSAGES = 4
TIMEOUT_S = 180


class Row(NamedTuple):
    title: str
    chunk: int  # messages that are sent before the turn waits for their acknowledgement
    batch: int = 0  # messages per receive; 0 means a push consumer
    loops: int = 1
    acks_singly: bool = False
    consumers: int = 1  # each runs all loops


BASELINE = "batched"
ROWS = {
    BASELINE: Row("batched send, push consumer", 4000),
    "dedup": Row("deduplication ids", 4000),
    "serial": Row("one send at a time, push consumer", 30),
    "ack-all": Row("receive(32), ack_all", 1024, 32),
    "single-acks": Row("receive(16), single acks", 32, 16, acks_singly=True),
    "one-loop": Row("receive(1), ack", 20, 1, acks_singly=True),
    "32-loops": Row("32 loops of receive(1), ack", 64, 1, 32, acks_singly=True),
    "32-consumers": Row("32 consumers, receive(1), ack", 64, 1, acks_singly=True, consumers=32),
    "ack-and-send": Row("receive(32), ack_and_send", 256, 32),
    "retry": Row("receive(32), one retry", 256, 32),
    "delayed": Row("delayed, receive(32), ack_all", 256, 32),
    "lite": Row("lite topics, receive(32), ack_all", 512, 32),
}


class Turn:
    """Sends and consumes messages on one path, in a topic of its own."""

    def __init__(self, name: str, nameserver: str, replica_pids: list[int]) -> None:
        self._name, self._row = name, ROWS[name]
        self._nameserver = nameserver
        # As clock_getcpuclockid(3). The ticks in /proc are too coarse for a short turn.
        self._replica_clocks = [~pid << 3 | 2 for pid in replica_pids]
        self._topic = uuid.uuid4().hex
        self._consumed = asyncio.Semaphore(0)

    async def measure(self, duration_s: float) -> dict[str, float]:
        """Return the CPU time per message of the replicas and of this process, in microseconds."""
        row = self._row
        async with (
            AsyncAdmin(nameserver=self._nameserver) as admin,
            AsyncProducer("costs", nameserver=self._nameserver) as producer,
        ):
            await admin.create_topic(self._topic, lite=self._name == "lite")
            async with (
                AsyncExitStack() as stack,
                asyncio.TaskGroup() as tasks,
                asyncio.timeout(TIMEOUT_S),
            ):
                loops = []
                for _ in range(row.consumers):
                    consumer = await stack.enter_async_context(self._consumer())
                    work = [self._lease(consumer) for _ in range(row.loops) if row.batch]
                    loops += map(tasks.create_task, work or [consumer.run(self._handle)])
                await self._exchange(producer, WARM_UP_MESSAGES)
                before, count, until_s = self._cpu_s(), 0, time.monotonic() + duration_s
                while not count or time.monotonic() < until_s:
                    await self._exchange(producer, row.chunk)
                    count += row.chunk
                after = self._cpu_s()
                for loop in loops:
                    loop.cancel()
            await admin.delete_topic(self._topic)
        return {key: (after[key] - before[key]) / count * 1e6 for key in after}

    def _cpu_s(self) -> dict[str, float]:
        servers_s = sum(map(time.clock_gettime, self._replica_clocks))
        return {"servers": servers_s, "client": time.process_time()}

    def _consumer(self) -> Any:
        topic, group = self._topic, f"g{self._topic}"
        if self._name == "lite":
            return AsyncLiteConsumer(group, topic, lite_topics="*", nameserver=self._nameserver)
        kind = AsyncSimpleConsumer if self._row.batch else AsyncPushConsumer
        return kind(
            group, subscriptions={topic: "*"}, consume_from="earliest", nameserver=self._nameserver
        )

    async def _exchange(self, producer: AsyncProducer, count: int) -> None:
        """Send some messages and wait until they are consumed."""
        sends = []
        for number in range(count):
            message = Message(self._topic, BODY)
            if self._name == "lite":
                message = message.with_lite_topic(str(number))
            dedup_id = uuid.uuid4().hex if self._name == "dedup" else None
            delay = 0.2 if self._name == "delayed" else None
            sends.append(producer.send(message, dedup_id=dedup_id, delay=delay))
            if self._name == "serial":
                await sends[-1]
        await asyncio.gather(*sends)
        for _ in range(count):
            await self._consumed.acquire()

    async def _handle(self, _: object) -> None:
        self._consumed.release()

    async def _lease(self, consumer: Any) -> None:
        while True:
            messages = await consumer.receive(self._row.batch, invisible_s=10)
            if self._name == "retry":
                new = [each for each in messages if not each.reconsume_times]
                messages = [each for each in messages if each.reconsume_times]
                await asyncio.gather(
                    *(consumer.change_invisible_duration(each, 0.01) for each in new)
                )
            if self._row.acks_singly:
                for message in messages:
                    await consumer.ack(message)
            elif self._name == "ack-and-send":
                outputs = [Message(f"{self._topic}-out", BODY)]
                await asyncio.gather(*(consumer.ack_and_send(each, outputs) for each in messages))
            elif messages:
                await consumer.ack_all(messages)
            for _ in messages:
                self._consumed.release()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("row", choices=ROWS)
    parser.add_argument("duration_s", type=float)
    parser.add_argument("nameserver")
    parser.add_argument("replica_pids", type=int, nargs="+")
    options = parser.parse_args()
    turn = Turn(options.row, options.nameserver, options.replica_pids)
    print(json.dumps(asyncio.run(turn.measure(options.duration_s))))


if __name__ == "__main__":
    main()
