"""The benchmark cases that run against each peer."""

from __future__ import annotations

import asyncio
import dataclasses
import gc
import json
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks import machine
from benchmarks.peers import jvm, rows, work_queue
from benchmarks.peers.peer import Peer, Throughput, send_until_acked
from benchmarks.peers.remoting import JARS, RemotingPeer
from benchmarks.peers.report import Results, Sample
from benchmarks.peers.servers import memory_mb
from dledger.bench.load import Load
from dledger.bench.send import ticks
from dledger.bench.statistics import percentile

WINDOW = 1000
SINGLE_MIN = 2000
FLOW_PER_S = 1000
SENDERS = 5
CASE_S = 60.0  # timeout of a case, on top of its planned duration
KILL_S = 90.0
DRAIN_S = 600.0  # Kafka needs minutes for single messages on a small machine
STARTS_MAX = 2


@dataclasses.dataclass(frozen=True)
class Sizes:
    """Amounts and durations (in seconds) of each round."""

    rounds: int = 3
    idle_s: float = 2.0
    warm_up_s: float = 1.5
    load_s: float = 2.5
    calm_s: float = 5.0
    latency_s: float = 2.0
    flow_s: float = 4.0
    java_s: float = 3.0
    single_messages: int = 60_000
    backlog: int = 32_000  # timed messages of the consumer with prefetch
    work_queue_only: bool = False
    kills: int = 1
    limit_megabytes: int = 300


QUICK = Sizes(
    rounds=1,
    idle_s=0.2,
    warm_up_s=0.2,
    load_s=0.3,
    calm_s=0,
    latency_s=0.2,
    flow_s=0.2,
    java_s=1.0,
    single_messages=2000,
    backlog=600,
    kills=1,
    limit_megabytes=20,
)


def run[T](case: Coroutine[Any, Any, T], timeout_s: float = CASE_S) -> T:
    """Run a case in a new uvloop event loop, the same for all peers."""
    import uvloop

    gc.collect()
    return uvloop.run(asyncio.wait_for(case, timeout_s))


class Round:
    """One sequential run of all cases against a new cluster of one peer."""

    def __init__(self, name: str, peer: Peer, sizes: Sizes, results: Results) -> None:
        self._name, self._peer, self._sizes, self._results = name, peer, sizes, results
        self._published = 0

    def run(self) -> None:
        """Start the peer, run the cases and stop it. Record the cases that fail."""
        with tempfile.TemporaryDirectory(
            prefix="dledger-peers-", ignore_cleanup_errors=True
        ) as directory:
            try:
                place = self._start(Path(directory))
                if self._sizes.work_queue_only or self._peer.is_variant:
                    self._work_queue_cases()
                else:
                    self._all_cases(place)
            except Exception as error:
                self._failed("start", error)
            finally:
                self._case("stop", self._peer.stop)

    def _all_cases(self, place: Path) -> None:
        self._case("memory of a node, idle", self._idle)
        self._case("warm-up", self._warm_up)
        time.sleep(self._sizes.calm_s)
        one_by_one = partial(self._latency, rows.ONE_BY_ONE)
        count = partial(self._with_processor_time, rows.ONE_BY_ONE, one_by_one)
        self._case("publish, one after the other", count)
        self._case("end to end", self._flow)
        self._case("publish, 128 B", lambda: self._publish(128))
        self._case("publish, 1 KiB", lambda: self._publish(1024))
        self._case("publish, right after a load", partial(self._latency, rows.AFTER_LOAD))
        if isinstance(self._peer, RemotingPeer):
            remoting = self._peer
            self._case("one message a request", lambda: self._unbatched_sends(remoting))
        self._case("consume, each acknowledged", lambda: self._consume(1))
        self._case("consume, per 100", lambda: self._consume(100))
        if isinstance(self._peer, RemotingPeer):
            self._case("Apache's Java client", lambda: self._java(remoting, place))
        self._case("memory of a node, peak", self._peak)
        self._work_queue_cases()
        for number in range(self._sizes.kills):
            self._case("kill -9 of the leader", lambda n=number: self._kill(n))

    def _work_queue_cases(self) -> None:
        peer, backlog = self._peer, self._sizes.backlog
        if not isinstance(peer, work_queue.WorkQueuePeer):
            return

        def drain(row: rows.Row, workers: work_queue.Workers, timed: int) -> None:
            self._add(*row, run(work_queue.drain(peer, workers, timed), DRAIN_S).rate)

        for row, workers, timed in (
            (rows.PREFETCHING, work_queue.PREFETCHING, backlog),
            (rows.ONE_AT_A_TIME, work_queue.ONE_AT_A_TIME, backlog // 4),
        ):
            self._case(row[0], partial(drain, row, workers, timed))

    def _start(self, directory: Path) -> Path:
        """Start the peer and return its directory. Retry once, in case a port was taken."""
        for attempt in range(STARTS_MAX):
            place = directory / f"start-{attempt}"
            place.mkdir()
            started = time.perf_counter()
            try:
                self._peer.start(place)
            except Exception as error:
                if attempt == STARTS_MAX - 1:
                    raise
                print_progress(f"{self._name}: starting again: {error}")
                self._peer.stop()
            else:
                break
        print_progress(f"{self._name}: up in {time.perf_counter() - started:.1f} s")
        return place

    def _case(self, what: str, measure: Callable[[], object]) -> None:
        try:
            measure()
        except Exception as error:
            self._failed(what, error)

    def _failed(self, what: str, error: Exception) -> None:
        traceback.print_exception(error)
        problem = f"{self._name}: {what}: failed: {type(error).__name__}: {str(error)[:300]}"
        self._results.problems.append(problem)
        print_progress(problem)

    def _add(self, name: str, figure: str, value: float) -> None:
        sample = Sample(self._name, name, figure, value)
        self._results.samples.append(sample)
        print_progress(json.dumps(sample._asdict()))

    def _processor_s(self) -> float:
        return machine.processor_s(*self._peer.nodes().values())

    def _idle(self) -> None:
        time.sleep(self._sizes.idle_s)
        self._memory(rows.IDLE, peak=False)

    def _peak(self) -> None:
        self._memory(rows.PEAK, peak=True)

    def _memory(self, row: rows.Row, *, peak: bool) -> None:
        pids = self._peer.nodes().values()
        self._add(*row, max(memory_mb(pid, peak=peak) for pid in pids))

    def _warm_up(self) -> None:
        """Send few large requests, then many small ones: JIT depends on call counts."""
        seconds = self._sizes.warm_up_s * self._peer.warm_up
        run(self._peer.create("latency"))
        self._send("warm-up", 128, seconds)

        async def send_small() -> None:
            await asyncio.gather(*(self._send_sequentially(seconds) for _ in range(SENDERS)))

        run(send_small(), CASE_S + seconds)

    def _send(self, topic: str, size: int, seconds: float) -> Throughput:
        peer = self._peer

        async def send() -> Throughput:
            await peer.create(topic)
            return await peer.publish(topic, b"x" * size, WINDOW, seconds)

        return run(send(), CASE_S + seconds)

    def _publish(self, size: int) -> None:
        name = "publish, window 1,000, " + ("1 KiB" if size == 1024 else f"{size} B")

        def publish() -> int:
            done = self._send(f"publish-{size}", size, self._sizes.load_s)
            self._add(name, "messages_per_s", done.rate)
            self._published = done.messages
            return done.messages

        self._with_processor_time(name, publish)

    def _with_processor_time(self, name: str, case: Callable[[], int]) -> None:
        """Run a case that returns its message count, and record CPU time per message."""
        servers, client = self._processor_s(), time.process_time()
        each = 1e6 / max(1, case())
        servers, client = self._processor_s() - servers, time.process_time() - client
        self._add(name, rows.SERVERS_TIME, servers * each)
        self._add(name, rows.CLIENT_TIME, client * each)

    async def _send_sequentially(self, seconds: float) -> list[float]:
        """Send more than ten messages sequentially and return their latencies."""
        found: list[float] = []
        async with self._peer.publisher("latency") as send:
            end = time.perf_counter() + seconds
            while (begun := time.perf_counter()) < end or len(found) <= 10:
                await send(b"x" * 1024)
                found.append(time.perf_counter() - begun)
        return found

    def _latency(self, name: str) -> int:
        found = run(self._send_sequentially(self._sizes.latency_s))
        self._add_latencies(name, found[10:])  # the first sends include route discovery
        return len(found)

    def _add_latencies(self, name: str, found: list[float]) -> None:
        found.sort()
        self._add(name, "p50_ms", percentile(found, 0.5) * 1000)
        self._add(name, "p99_ms", percentile(found, 0.99) * 1000)

    def _flow(self) -> None:
        """Measure latency from the send call to the handler of a running consumer."""
        peer, found = self._peer, list[float]()
        count = round(FLOW_PER_S * self._sizes.flow_s)
        load = Load(nameserver="", messages=count, rate_per_s=FLOW_PER_S)

        def handle(body: bytes) -> None:
            found.append(time.perf_counter() - float(body.rstrip(b"x")))

        async def arrived(expected: int) -> None:
            while len(found) < expected:  # noqa: ASYNC110 - the handler may be in another thread
                await asyncio.sleep(0.01)

        async def flow() -> None:
            async with peer.subscriber("flow", handle), peer.publisher("flow") as send:

                async def send_one(now: float) -> None:
                    await send((b"%.9f" % now).ljust(1024, b"x"))

                await send_one(time.perf_counter())
                await arrived(1)  # the consumer is ready
                async with asyncio.TaskGroup() as sending:
                    async for _ in ticks(load, time.perf_counter()):
                        sending.create_task(send_one(time.perf_counter()))
                await arrived(1 + count)

        run(peer.create("flow"))
        run(flow(), CASE_S + self._sizes.flow_s)
        # The first quarter warms up the read path.
        self._add_latencies(rows.END_TO_END, found[len(found) // 4 :])

    def _unbatched_sends(self, peer: RemotingPeer) -> None:
        # Limit the count so that a slow peer takes about as long as in other cases.
        count = max(SINGLE_MIN, min(self._sizes.single_messages, self._published))
        case = peer.unbatched_sends("single", 1024, count)
        rate = asyncio.run(asyncio.wait_for(case, CASE_S))  # this sender does not support uvloop
        self._add(*rows.UNBATCHED, rate)

    def _consume(self, each: int) -> None:
        # A queue deletes acked messages, so each ack mode gets part of the backlog.
        count = self._published * 2 // 5
        if count == 0:
            raise RuntimeError("there is no backlog")
        seconds = self._sizes.load_s * 2
        done = run(self._peer.consume("publish-1024", count, seconds, each), CASE_S + seconds)
        if done.messages < count and done.seconds < seconds:
            raise RuntimeError(f"received only {done.messages} of {count} messages")
        self._add(*(rows.CONSUME_SINGLY if each == 1 else rows.CONSUME_BATCHES), done.rate)

    def _java(self, peer: RemotingPeer, directory: Path) -> None:
        if reason := jvm.missing(JARS):
            problem = f"{self._name}: Apache's Java client: cannot run here: {reason}"
            self._results.problems.append(problem)
            return
        asyncio.run(peer.create("java"))
        rate = peer.java_client(directory, "java", 1024, self._sizes.java_s)
        self._add(*rows.JAVA, rate)

    def _kill(self, number: int) -> None:
        peer, topic, body = self._peer, f"kill-{number}", b"x" * 1024
        if number:  # restart lazily: the node killed last is not needed again
            peer.restart_killed()

        async def kill() -> float:
            await peer.create(topic)
            async with peer.publisher(topic, killing=True) as send:
                for _ in range(20):
                    await send_until_acked(send, body)
                killed_at = await peer.kill_leader(topic)
                await send_until_acked(send, body)
                return time.perf_counter() - killed_at

        self._add(*rows.FAILOVER, run(kill(), KILL_S))


def print_progress(text: str) -> None:
    """Print progress to stderr. Only the tables go to stdout."""
    print(text, file=sys.stderr, flush=True)
