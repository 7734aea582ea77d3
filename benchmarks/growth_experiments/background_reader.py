"""Background reader in its own process, so that it shares no GIL with the producer."""

from __future__ import annotations

import asyncio
import multiprocessing
import time
from multiprocessing.connection import Connection
from types import TracebackType
from typing import Self

from dledger.bench.consume import pull_raw
from dledger.client.admin.client import AsyncAdmin
from dledger.model import MessageQueue
from dledger.remoting.client import RemotingClient

NEWEST_COUNT = 20_000  # messages per queue that a tail reader reads repeatedly
OLDEST_SHARE = 0.5  # a head reader restarts after this fraction of the queue
START_S = 60.0


class BackgroundReader:
    """A process that pulls messages from one end of a topic until it is stopped."""

    def __init__(self, nameserver: str, topic: str, where: str, mb_per_s: float | None) -> None:
        """Configure the reader.

        Args:
            nameserver: Nameserver address.
            topic: A topic that is not empty.
            where: `head` for the oldest messages, `tail` for the newest.
            mb_per_s: Rate limit. With None, one pull per queue is always in flight.
        """
        # Do not fork: the parent has threads and event loops.
        context = multiprocessing.get_context("spawn")
        self._pipe, theirs = context.Pipe()
        arguments = (theirs, nameserver, topic, where, mb_per_s)
        self._process = context.Process(target=_main, args=arguments, daemon=True)

    def __enter__(self) -> Self:
        """Start the process and wait until it is reading."""
        self._process.start()
        if not self._pipe.poll(START_S):
            self._process.kill()
            raise TimeoutError(f"the background reader did not start within {START_S:g} s")
        self._pipe.recv()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._process.kill()
        self._process.join()

    def stop(self) -> float:
        """Stop reading and return the average MB/s."""
        self._pipe.send(None)
        return float(self._pipe.recv())


def _main(
    pipe: Connection, nameserver: str, topic: str, where: str, mb_per_s: float | None
) -> None:
    try:
        import uvloop
    except ImportError:
        run = asyncio.run
    else:
        run = uvloop.run
    run(_read(pipe, nameserver, topic, where, mb_per_s))


async def _read(
    pipe: Connection, nameserver: str, topic: str, where: str, mb_per_s: float | None
) -> None:
    async with AsyncAdmin(nameserver=nameserver) as admin:
        brokers = (await admin.cluster()).brokers
        ranges = {}
        for queue in await admin.queues(topic):
            low, high = await admin.offset_min(queue), await admin.offset_max(queue)
            if where == "head":
                ranges[queue] = low, max(low + 1, low + int((high - low) * OLDEST_SHARE))
            else:
                ranges[queue] = max(low, high - NEWEST_COUNT), high
    client = RemotingClient()
    read = 0
    begun = time.perf_counter()

    async def follow(queue: MessageQueue, low: int, high: int) -> None:
        nonlocal read
        address, offset = brokers[queue.broker_name].addresses[0], low
        while True:
            if mb_per_s is not None:
                # Sleep until the average rate has dropped to the limit.
                ahead = read / 1e6 / mb_per_s - (time.perf_counter() - begun)
                if ahead > 0:
                    await asyncio.sleep(ahead)
            size, next_offset = await pull_raw(client, address, queue, offset)
            read += size
            # Wrap around at the end of the range or of the queue.
            offset = next_offset if offset < next_offset < high else low

    tasks = [asyncio.create_task(follow(queue, *bounds)) for queue, bounds in ranges.items()]
    stopping = asyncio.get_running_loop().run_in_executor(None, pipe.recv)
    pipe.send(None)
    await asyncio.wait({stopping, *tasks}, return_when=asyncio.FIRST_COMPLETED)
    for task in tasks:
        if task.done():
            task.result()
        task.cancel()
    pipe.send(read / 1e6 / (time.perf_counter() - begun))
    await client.close()
