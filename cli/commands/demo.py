"""`dledger demo`: kills the leader during sends and verifies that no message is lost."""

from __future__ import annotations

import asyncio
import functools
import shutil
import tempfile
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from cli.cluster import LocalCluster, free_port_base
from cli.cluster.layout import ClusterSpec
from cli.errors import CommandError, ExitCode
from cli.options import JsonOption
from cli.output import print_json, print_line, print_notice
from dledger.errors import DLedgerError

if TYPE_CHECKING:
    from dledger.client.producer.producer import AsyncProducer
    from dledger.client.results import SendResult


@dataclass(frozen=True, kw_only=True)
class Verdict:
    """The result of comparing acknowledged and consumed messages.

    Attributes:
        lost: Messages acknowledged but not consumed.
        duplicates: Copies beyond the first.
        out_of_order: Messages first consumed after a later message of the same queue.
        phantoms: Messages consumed from a queue that they were never sent to.
    """

    consumed: int
    lost: int
    duplicates: int
    out_of_order: int
    phantoms: int

    @property
    def is_violation(self) -> bool:
        """Whether a delivery guarantee was violated."""
        return bool(self.lost or self.duplicates or self.out_of_order or self.phantoms)


def compare(
    sent: Mapping[int, Iterable[int]],
    acknowledged: Mapping[int, Iterable[int]],
    consumed: Mapping[int, Iterable[int]],
) -> Verdict:
    """Compare the sequence numbers of messages. All mappings are keyed by queue ID.

    Args:
        sent: The numbers passed to the producer, ascending per queue.
        acknowledged: The subset that was acknowledged.
        consumed: The numbers read, in queue order.
    """
    total = lost = duplicates = out_of_order = phantoms = 0
    for queue_id in sorted({*sent, *consumed}):
        known = set(sent.get(queue_id, ()))
        seen: set[int] = set()
        newest = -1
        for number in consumed.get(queue_id, ()):
            total += 1
            if number not in known:
                phantoms += 1
            elif number in seen:
                duplicates += 1
            else:
                seen.add(number)
                out_of_order += number < newest
                newest = max(newest, number)
        lost += len(set(acknowledged.get(queue_id, ())) - seen)
    return Verdict(
        consumed=total,
        lost=lost,
        duplicates=duplicates,
        out_of_order=out_of_order,
        phantoms=phantoms,
    )


TOPIC = "demo"
QUEUES = 4
# Small enough that many messages are still unsent when the leader is killed.
IN_FLIGHT_MAX = 1000
_SEND_TIMEOUT_S = 60.0
_READ_IDLE_S = 2.0
_KILL_DELAY_S = 0.004


@dataclass(kw_only=True)
class Run:
    """The sent messages and timings of one execution of the demo.

    Attributes:
        resent: Messages acknowledged after an attempt with an unknown outcome.
        pause_from, pause_to: The longest interval without an acknowledgement after the leader
            was killed.
    """

    sent: dict[int, list[int]] = field(default_factory=lambda: {q: [] for q in range(QUEUES)})
    acknowledged: dict[int, list[int]] = field(
        default_factory=lambda: {q: [] for q in range(QUEUES)}
    )
    acknowledged_count: int = 0
    resent: int = 0
    failures: list[BaseException] = field(default_factory=list)
    killed_at: float | None = None
    last_at: float = 0.0
    pause_from: float = 0.0
    pause_to: float = 0.0
    half: int = 0
    half_done: asyncio.Event = field(default_factory=asyncio.Event)

    def record_outcome(
        self, queue_id: int, number: int, future: asyncio.Future[SendResult]
    ) -> None:
        """Record the outcome of one send."""
        error = future.exception()
        if error is not None:
            self.failures.append(error)
            self._check_halfway()
            return
        now = time.monotonic()
        if self.killed_at is not None and now - self.last_at > self.pause_to - self.pause_from:
            self.pause_from, self.pause_to = max(self.last_at, self.killed_at), now
        self.last_at = now
        self.acknowledged[queue_id].append(number)
        self.acknowledged_count += 1
        self.resent += future.result().outcome_unknown_attempts > 0
        self._check_halfway()

    def _check_halfway(self) -> None:
        if self.acknowledged_count + len(self.failures) >= self.half:
            self.half_done.set()

    @property
    def failover_ms(self) -> float | None:
        """The time from killing the leader to the end of the longest pause in acknowledgements."""
        if self.killed_at is None or not self.pause_to:
            return None
        return (self.pause_to - self.killed_at) * 1000


def demo(
    messages: Annotated[
        int,
        typer.Option("--messages", min=100, max=10_000_000, help=("Number of messages to send.")),
    ] = 20_000,
    json_output: JsonOption = False,
) -> None:
    """Start three replicas, kill the leader during sends, and verify the messages.

    Uses a temporary directory and free ports. The last line is JSON. Exit code 4 if an acknowledged
    message is lost, stored twice or out of order.
    """
    report: Callable[[str], None] = (lambda text: None) if json_output else print_line
    directory = Path(tempfile.mkdtemp(prefix="dledger-demo-"))
    keep = False
    try:
        began = time.monotonic()
        spec = ClusterSpec(port_base=free_port_base(ClusterSpec().port_count))
        report("starting a nameserver and three replicas ...")
        with LocalCluster(directory, spec) as cluster:
            report(f"  ready after {time.monotonic() - began:.2f} s")
            result, verdict = _run(cluster, messages, report)
        result["seconds"] = round(time.monotonic() - began, 2)
        if verdict.is_violation:
            keep = True
            print_notice(f"error: a guarantee was violated: {verdict}; the logs are in {directory}")
        print_json(result)
        if verdict.is_violation:
            raise typer.Exit(ExitCode.VIOLATION)
        if result["acknowledged"] < messages:
            raise typer.Exit(ExitCode.UNKNOWN)
    except CommandError:
        keep = True
        print_notice(f"the logs are in {directory}")
        raise
    finally:
        if not keep:
            shutil.rmtree(directory, ignore_errors=True)


def _run(
    cluster: LocalCluster, messages: int, report: Callable[[str], None]
) -> tuple[dict[str, Any], Verdict]:
    before = cluster.leader()
    if before is None:
        raise CommandError("the cluster has no leader")
    report(f"{before} leads; sending {messages:,} numbered messages to {QUEUES} queues ...")
    run = Run(half=messages // 2)
    asyncio.run(_produce(cluster, run, messages, before, report))
    after = cluster.wait(lambda status: status.is_serving).groups[0].leader
    failover_ms = run.failover_ms
    if failover_ms is None:
        report(f"{after} leads now; no message was acknowledged after the kill")
    else:
        report(f"{after} leads now; writes went on {failover_ms:,.0f} ms after the kill")
    for failure in run.failures[:3]:
        print_notice(f"not acknowledged: {failure}")
    report("reading everything back ...")
    consumed = asyncio.run(_consume(cluster))
    verdict = compare(run.sent, run.acknowledged, consumed)
    report(
        f"acknowledged {run.acknowledged_count:,}, read {verdict.consumed:,}, lost {verdict.lost}, "
        f"out of order {verdict.out_of_order}, twice {verdict.duplicates:,}"
        + (
            f" ({run.resent:,} were sent again: the leader died before it could answer)"
            if run.resent
            else ""
        )
    )
    result = {
        "acknowledged": run.acknowledged_count,
        "consumed": verdict.consumed,
        "lost": verdict.lost,
        "duplicates": verdict.duplicates,
        "out_of_order": verdict.out_of_order,
        "leader_before": before,
        "leader_after": after,
        "failover_ms": None if failover_ms is None else round(failover_ms, 1),
    }
    return result, verdict


async def _produce(
    cluster: LocalCluster, run: Run, messages: int, leader: str, report: Callable[[str], None]
) -> None:
    from dledger.client.admin.client import AsyncAdmin
    from dledger.client.config import ProducerConfig
    from dledger.client.producer.producer import AsyncProducer

    async with AsyncAdmin(nameserver=cluster.nameserver) as admin:
        await admin.create_topic(TOPIC, queue_count=QUEUES)
    config = ProducerConfig(send_timeout_s=_SEND_TIMEOUT_S, in_flight_max=IN_FLIGHT_MAX)
    async with AsyncProducer("demo", nameserver=cluster.nameserver, config=config) as producer:
        killer = asyncio.create_task(
            _kill_in_the_middle(cluster, run, leader, report), name="killer"
        )
        try:
            await _send_all(producer, run, messages)
            await producer.wait_idle()
            await killer
        finally:
            killer.cancel()


async def _send_all(producer: AsyncProducer, run: Run, messages: int) -> None:
    from dledger.message import Message

    for number in range(messages):
        queue_id = number % QUEUES
        await producer.wait_room()
        if number % IN_FLIGHT_MAX == 0:
            await asyncio.sleep(0)
        run.sent[queue_id].append(number)
        future = producer.send(Message(TOPIC, b"%d" % number), queue=queue_id)
        future.add_done_callback(functools.partial(run.record_outcome, queue_id, number))


async def _kill_in_the_middle(
    cluster: LocalCluster, run: Run, leader: str, report: Callable[[str], None]
) -> None:
    await run.half_done.wait()
    # Acknowledgements arrive in bursts. Wait until the next batches have reached the leader.
    await asyncio.sleep(_KILL_DELAY_S)
    count = run.acknowledged_count
    run.killed_at = time.monotonic()
    pid = await asyncio.to_thread(cluster.kill, leader)
    report(f"  {count:,} acknowledged: kill -9 {pid} ({leader})")


async def _consume(cluster: LocalCluster) -> dict[int, list[int]]:
    """Read every queue from beginning to end."""
    from dledger.client.consumer.pull_consumer import AsyncPullConsumer

    found: dict[int, list[int]] = {}
    async with AsyncPullConsumer("demo", nameserver=cluster.nameserver) as consumer:
        for queue in await consumer.queues(TOPIC):
            numbers = found.setdefault(queue.queue_id, [])
            end = await consumer.offset_max(queue)
            deadline = time.monotonic() + _SEND_TIMEOUT_S
            while await consumer.position(queue) < end:
                pulled = await consumer.pull(queue, timeout_s=_READ_IDLE_S, count_max=1000)
                numbers.extend(int(message.body) for message in pulled)
                if not pulled and time.monotonic() > deadline:
                    raise DLedgerError(f"cannot read {queue} up to its end offset {end}")
    return found
