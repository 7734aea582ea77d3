"""`dledger consume`: one message body a line, committed once it has been written out."""

from __future__ import annotations

import asyncio
import math
import signal
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer

from cli.errors import CommandError, UsageError
from cli.options import JsonOption, NameserverOption, nameservers
from cli.output import is_output_terminal, note, terminal_bytes, write_out
from cli.runner import note_unreached
from cli.streams.json_output import json_line
from cli.streams.shutdown import Ending
from cli.streams.wait_notices import Waiting
from dledger.errors import DLedgerError, NotFoundError, OffsetOutOfRangeError
from dledger.model import ConsumeFrom, MessageQueue

if TYPE_CHECKING:
    from dledger.client.consumer.pull_consumer import AsyncPullConsumer
    from dledger.client.consumer.push_consumer import AsyncPushConsumer
    from dledger.message import ReceivedMessage

# Longer than any run: we commit ourselves, always after what is committed has been written out.
_NEVER_S = 1e8
_COMMIT_S = 1.0
_LAST_COMMIT_S = 30.0
_ASKED_COMMIT_S = 5.0  # whoever asks a command to end soon kills it
_ASSIGN_PATIENCE_S = 15.0
_POLL_S = 0.1
_PULL_COUNT = 1000
_OUT_BYTES = 64 * 1024
_OUT_MESSAGES = 500  # less than a queue's window holds, or reading would wait for the next commit


@dataclass(kw_only=True)
class ConsumeJob:
    """What to read.

    Attributes:
        queue: Only the queues of this id.
        count: Stop after so many messages; `None`: no limit.
        timeout_s: Stop when no message came for so long.
        as_json: One JSON object a line instead of the raw body.
    """

    topic: str
    group: str
    nameserver: str
    start: ConsumeFrom = ConsumeFrom.LATEST
    queue: int | None = None
    count: int | None = None
    timeout_s: float | None = None
    as_json: bool = False
    expression: str = "*"


@dataclass(kw_only=True)
class Output:
    """Messages on their way to standard output.

    Invariant: a message counts as processed only after its bytes have been written out, so that
    whatever is committed, by whomever, has been.

    Attributes:
        is_terminal: Escape control characters. Pipes and files get the exact bytes.
        written: Called for each message once it has been written out.
    """

    as_json: bool = False
    is_terminal: bool = field(default_factory=is_output_terminal)
    count: int = 0
    buffer: bytearray = field(default_factory=bytearray)
    written: list[Callable[[], object]] = field(default_factory=list)

    def write(self, message: ReceivedMessage, written: Callable[[], object] | None = None) -> None:
        """Takes a message.

        Args:
            message: The message.
            written: Called once it has been written out.
        """
        self.count += 1
        data = json_line(message) if self.as_json else message.body
        self.buffer += terminal_bytes(data, is_json=self.as_json) if self.is_terminal else data
        self.buffer += b"\n"
        if written is not None:
            self.written.append(written)
        if len(self.buffer) >= _OUT_BYTES or len(self.written) >= _OUT_MESSAGES:
            self.flush()

    def flush(self) -> None:
        """Hands everything to the operating system.

        Raises:
            OSError: Some of it may not have been written.
        """
        write_out(self.buffer)
        self.buffer.clear()
        for call in self.written:
            call()
        self.written.clear()


Start = Annotated[
    str,
    typer.Option("--from", help="Where a group without offsets begins: earliest or latest."),
]
Queue = Annotated[
    int | None, typer.Option("--queue", min=0, help="Read only the queue with this id.")
]
Count = Annotated[int | None, typer.Option("--count", min=1, help="Stop after this many messages.")]
Timeout = Annotated[
    float | None,
    typer.Option("--timeout", min=0.0, help="Stop after this many seconds without a message."),
]
Tags = Annotated[str, typer.Option("--tags", help="Only messages with these tags: a || b.")]
Format = Annotated[
    str, typer.Option("--format", help="raw: the body; json: an object with all fields.")
]


def consume(
    topic: Annotated[str, typer.Argument(metavar="TOPIC")],
    group: Annotated[str, typer.Option("--group", help="Consumer group, whose offsets are kept.")],
    start: Start = "latest",
    queue: Queue = None,
    count: Count = None,
    timeout: Timeout = None,
    tags: Tags = "*",
    format_: Format = "raw",
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Print messages, one per line, and commit the group's offsets.

    Members of a group share the queues; with --queue it reads one queue, even if another member has
    it. Ends after --count messages, after --timeout seconds without a message, or at Ctrl-C, and
    commits what it has printed.
    """
    starts = {"earliest": ConsumeFrom.EARLIEST, "latest": ConsumeFrom.LATEST}
    if start not in starts:
        raise UsageError(f"--from must be earliest or latest, not {start}")
    if format_ not in ("raw", "json"):
        raise UsageError(f"--format must be raw or json, not {format_}")
    job = ConsumeJob(
        topic=topic,
        group=group,
        nameserver=nameservers(nameserver),
        start=starts[start],
        queue=queue,
        count=count,
        timeout_s=timeout,
        as_json=format_ == "json" or json_output,
        expression=tags,
    )
    began = time.monotonic()
    output = Output(as_json=job.as_json)
    with Ending() as ending:
        if asyncio.run(run_consume(job, output, ending)):
            note_unreached(nameserver)  # what nothing more came of may be half of the topic
        if not json_output:
            note(f"{output.count:,} messages in {time.monotonic() - began:.1f} s")
        if ending.number not in (None, signal.SIGINT):
            ending.leave()


async def run_consume(job: ConsumeJob, output: Output, ending: Ending) -> bool:
    """Reads, writes out and commits until the job's end.

    Returns:
        Whether it ended because nothing more came.
    """
    stopping = ending.event()
    read = _consume_share if job.queue is None else _consume_queue
    await read(job, output, stopping)
    return not stopping.is_set() and (job.count is None or output.count < job.count)


async def _consume_share(job: ConsumeJob, output: Output, stopping: asyncio.Event) -> None:
    """As a member of the group."""
    from dledger.client.config import PushConsumerConfig
    from dledger.client.consumer.push_consumer import AsyncPushConsumer

    consumer = AsyncPushConsumer(
        job.group,
        subscriptions={job.topic: job.expression},
        nameserver=job.nameserver,
        consume_from=job.start,
        config=PushConsumerConfig(commit_interval_s=_NEVER_S),
    )
    async with consumer:
        deliveries = consumer.reader.deliveries
        began = committed = time.monotonic()
        silence, waiting = _Silence(consumer), Waiting()
        # At least one look at what is there already.
        patience_s = math.inf if job.timeout_s is None else max(job.timeout_s, _POLL_S)
        while not stopping.is_set() and (job.count is None or output.count < job.count):
            delivery = await deliveries.take(_POLL_S)
            now = time.monotonic()
            waiting.look(consumer.reader.hindrance)
            await silence.look(now, is_over=delivery is not None)
            if delivery is not None:
                output.write(delivery.message, partial(deliveries.finish, delivery))
            elif consumer.reader.refusal is not None:
                output.flush()
                raise consumer.reader.refusal
            elif silence.seconds >= patience_s:
                break
            elif not silence.says_something and now - began >= patience_s:
                await _explain_nothing_assigned(job, now - began, consumer.reader.hindrance)
            if now - committed >= _COMMIT_S:
                output.flush()
                await _commit(consumer.commit, 0.0)
                committed = now
        output.flush()
        await _commit(consumer.commit, _ASKED_COMMIT_S if stopping.is_set() else _LAST_COMMIT_S)


class _Silence:
    """For how long no message has come although one could have.

    Neither before this member has its queues, nor while this process did not run: what came then is
    yet to be read.
    """

    def __init__(self, consumer: AsyncPushConsumer) -> None:
        self.seconds = 0.0
        self.says_something = False
        self._consumer = consumer
        self._looked = time.monotonic()

    async def look(self, now: float, *, is_over: bool) -> None:
        """Counts on, after each `_POLL_S` at the latest."""
        if is_over:
            self.seconds = 0.0
        elif self.says_something:
            self.seconds += min(now - self._looked, 2 * _POLL_S)
        else:
            self.says_something = await self._consumer.wait_assigned(0.0)
        self._looked = now


async def _explain_nothing_assigned(
    job: ConsumeJob, waited_s: float, hindrance: DLedgerError | None
) -> None:
    """Tells a queue without messages from one that could not be read at all.

    Returns while there is hope: an election may be under way.

    Raises:
        DLedgerError: There is no such topic, nobody answers, or it has taken too long.
    """
    from dledger.client.consumer.pull_consumer import AsyncPullConsumer

    async with AsyncPullConsumer(job.group, nameserver=job.nameserver) as consumer:
        await consumer.queues(job.topic)
    if waited_s >= _ASSIGN_PATIENCE_S:
        text = f"no queue of {job.topic} could be taken within {waited_s:.0f} s"
        raise CommandError(f"{text}: {hindrance}" if hindrance else text)


async def _consume_queue(job: ConsumeJob, output: Output, stopping: asyncio.Event) -> None:
    """One queue id, by explicit pulls: of each broker group that has it."""
    from dledger.client.consumer.pull_consumer import AsyncPullConsumer

    consumer = AsyncPullConsumer(job.group, nameserver=job.nameserver, consume_from=job.start)
    async with consumer:
        known = await consumer.queues(job.topic)
        queues = [queue for queue in known if queue.queue_id == job.queue]
        if not queues:
            ids = sorted({queue.queue_id for queue in known})
            raise NotFoundError(f"{job.topic} has no queue {job.queue}; its queues: {ids}")
        last = committed = time.monotonic()
        while not stopping.is_set() and (job.count is None or output.count < job.count):
            found = False
            for queue in queues:
                left = _PULL_COUNT if job.count is None else job.count - output.count
                if left > 0:
                    found = (
                        await _pull(consumer, queue, min(left, _PULL_COUNT), job, output) or found
                    )
            now = time.monotonic()
            if found:
                last = now
            elif job.timeout_s is not None and now - last >= job.timeout_s:
                break
            if now - committed >= _COMMIT_S:
                output.flush()
                await _commit(consumer.commit, 0.0)
                committed = now
        output.flush()
        await _commit(consumer.commit, _ASKED_COMMIT_S if stopping.is_set() else _LAST_COMMIT_S)


async def _pull(
    consumer: AsyncPullConsumer,
    queue: MessageQueue,
    count_max: int,
    job: ConsumeJob,
    output: Output,
) -> bool:
    """Writes out the next messages of a queue; returns whether there were any."""
    try:
        messages = await consumer.pull(
            queue, count_max=count_max, timeout_s=_POLL_S, expression=job.expression
        )
    except OffsetOutOfRangeError as error:
        note(f"{queue.broker_name} queue {queue.queue_id}: {error}; continuing at its beginning")
        consumer.seek(queue, error.offset_min)
        return True
    for message in messages:
        output.write(message)
    return bool(messages)


async def _commit(commit: Callable[[], Awaitable[object]], patience_s: float) -> None:
    """Commits; an election may make it fail for a while, which only the last commit waits for.

    Raises:
        DLedgerError: The last commit did not succeed in time: what was printed may come again.
    """
    deadline = time.monotonic() + patience_s
    while True:
        try:
            await commit()
        except DLedgerError as error:
            if patience_s == 0.0 and error.retryable:
                return
            if not error.retryable or time.monotonic() >= deadline:
                raise
            await asyncio.sleep(_POLL_S)
        else:
            return
