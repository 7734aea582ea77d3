"""`dledger produce`: sends one message per line, in order per queue, across failovers."""

from __future__ import annotations

import asyncio
import math
import sys
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, BinaryIO

import typer

from cli.errors import CommandError, UsageError
from cli.options import JsonOption, NameserverOption, nameservers
from cli.output import is_interactive, print_json, print_line, print_notice
from cli.streams.input import Input, open_input
from cli.streams.message_parser import MessageParser, check_json_lines
from cli.streams.send_report import INTERRUPTED, ProduceCounts
from cli.streams.shutdown import ShutdownSignals
from cli.streams.text_lines import TextLines, check_encoding
from cli.streams.wait_notices import report_waits
from dledger.codes import FRAME_BYTES_MAX, MESSAGE_BODY_BYTES_MAX
from dledger.dedup import check_dedup_id
from dledger.errors import DLedgerError, InvalidParameterError, MessageRejectedError
from dledger.lite import check_lite_name
from dledger.units import parse_quantity

if TYPE_CHECKING:
    from dledger.client.producer.producer import AsyncProducer
    from dledger.model import MessageQueue

PRODUCER_GROUP = "dledger-cli"
_JSON_GROWTH = 7  # maximum bytes of JSON per byte of body
# A consumed or exported body is decompressed, while the brokers limit its compressed size.
_JSON_BODY_BYTES_MAX = FRAME_BYTES_MAX // 2  # the most that a producer allows
_PROGRESS_S = 0.2


@dataclass(kw_only=True)
class ProduceJob:
    """The parameters of `dledger produce`.

    Attributes:
        form: The parser that turns a line into a message.
        queue: Send all messages to the queue with this ID.
        priority: The priority of every message, in a topic with priorities.
        dedup_id: The deduplication id of the first line, from which those of the others derive.
        is_whole: Send the entire input as one message.
        encoding: The input's encoding, or None to detect it.
        batch: The maximum number of messages per request.
        timeout_s: The send timeout of a message, including retries.
        keep_going: Continue reading after a send has failed.
    """

    form: MessageParser
    nameserver: str
    queue: int | None = None
    priority: int | None = None
    dedup_id: str | None = None
    is_whole: bool = False
    encoding: str | None = None
    batch: int = 2000
    timeout_s: float = 60.0
    keep_going: bool = False


Queue = Annotated[
    int | None, typer.Option("--queue", min=0, help="Send all messages to this queue.")
]
ShardKey = Annotated[
    str | None,
    typer.Option(
        "--shard-key", help=("Send all messages to the queue that this shard key maps to.")
    ),
]
LiteTopic = Annotated[
    str | None,
    typer.Option(
        "--lite-topic", metavar="NAME", help="Send to this lite topic. TOPIC must be its parent."
    ),
]
ProduceKey = Annotated[
    list[str] | None,
    typer.Option("--key", metavar="KEY", help="Key of every message; may be repeated."),
]
ProduceProperty = Annotated[
    list[str] | None,
    typer.Option(
        "--property", metavar="NAME=VALUE", help="Property of every message; may be repeated."
    ),
]
Delay = Annotated[
    str | None,
    typer.Option(
        "--delay",
        metavar="DURATION",
        help="Deliver the messages this much later: seconds, or a duration such as 10min.",
    ),
]
ProducePriority = Annotated[
    int | None,
    typer.Option(
        "--priority", min=0, help="Priority of every message, in a topic with priorities."
    ),
]
DedupId = Annotated[
    str | None,
    typer.Option(
        "--dedup-id",
        metavar="ID",
        help=(
            "Deduplication id of the first line; line N gets ID#N. Running the command again "
            "with the same input then stores only the missing lines."
        ),
    ),
]
Format = Annotated[
    str,
    typer.Option(
        "--format",
        help=(
            "Input format: raw (each line is a body) or json (as printed by `consume "
            "--format json`)."
        ),
    ),
]
Whole = Annotated[
    bool, typer.Option("--whole", help="Send the whole input as one message, byte for byte.")
]
Encoding = Annotated[
    str | None,
    typer.Option(
        "--encoding",
        help=(
            "Encoding of the input, such as cp1252; text is sent as UTF-8. `binary` keeps the "
            "bytes of each line. Default: UTF-8, or what a byte-order mark names."
        ),
    ),
]
Batch = Annotated[
    int, typer.Option("--batch", min=1, max=10_000, help="Maximum messages per request.")
]
Timeout = Annotated[
    float, typer.Option("--timeout", min=0.1, help="Send timeout in seconds, including retries.")
]
KeepGoing = Annotated[
    bool, typer.Option("--keep-going", help="Continue after a message could not be sent.")
]


def produce(
    topic: Annotated[str, typer.Argument(metavar="TOPIC")],
    file: Annotated[
        str, typer.Argument(metavar="FILE|-", help=("Input file, or - for standard input."))
    ] = "-",
    queue: Queue = None,
    shard_key: ShardKey = None,
    lite_topic: LiteTopic = None,
    tag: Annotated[str, typer.Option("--tag", help="Tag of every message.")] = "",
    key: ProduceKey = None,
    property_: ProduceProperty = None,
    delay: Delay = None,
    priority: ProducePriority = None,
    dedup_id: DedupId = None,
    format_: Format = "raw",
    whole: Whole = False,
    encoding: Encoding = None,
    batch: Batch = 2000,
    timeout: Timeout = 60.0,
    keep_going: KeepGoing = False,
    nameserver: NameserverOption = None,
    json_output: JsonOption = False,
) -> None:
    """Send each line of a file or of standard input as a message.

    At the end it prints how many messages were acknowledged (stored by a majority), failed
    (definitely not stored) and unknown. Exit code 0: all acknowledged; 1: some failed; 3: some
    unknown. After Ctrl-C or SIGTERM it still sends the lines it has read; a second signal exits
    immediately.
    """
    if sum(option is not None for option in (queue, shard_key, priority)) > 1:
        raise UsageError("give one of --queue, --shard-key and --priority")
    if lite_topic is not None and priority is not None:
        raise UsageError("give --lite-topic or --priority, not both: a lite topic is ordered")
    if format_ not in ("raw", "json"):
        raise UsageError(f"--format must be raw or json, not {format_}")
    check_encoding(encoding)
    _check_names(topic, lite_topic, dedup_id)
    form = MessageParser(
        topic=topic,
        is_json=format_ == "json",
        tag=tag,
        keys=key or (),
        properties=dict(map(_property, property_ or ())),
        shard_key=shard_key,
        delay=None if delay is None else _delay_s(delay),
        lite_topic=lite_topic,
    )
    job = ProduceJob(
        form=form,
        nameserver=nameservers(nameserver),
        queue=queue,
        priority=priority,
        dedup_id=dedup_id,
        is_whole=whole,
        encoding=encoding,
        batch=batch,
        timeout_s=timeout,
        keep_going=keep_going,
    )
    counts = ProduceCounts()
    with open_input(file) as source, ShutdownSignals(counts.print_interim_summary) as shutdown:
        asyncio.run(run_produce(job, source, counts, shutdown))
        if json_output:
            print_json({"topic": topic, **counts.to_json()})
        else:
            print_line(counts.to_text())
        if counts.empty and not whole:
            print_notice(f"warning: {counts.empty:,} empty lines were sent as empty messages")
        if counts.obsolete:
            print_notice(
                f"warning: skipped {counts.obsolete:,} exported events or control commands of "
                "Celery, which workers would obey again"
            )
        if counts.first_error:
            print_notice(f"error: {counts.first_error}")
        if counts.exit_code == INTERRUPTED:
            shutdown.exit_by_signal()
    if counts.exit_code:
        raise typer.Exit(counts.exit_code)


def _check_names(topic: str, lite_topic: str | None, dedup_id: str | None) -> None:
    """Refuse an invalid topic, lite topic or deduplication id before any input is read."""
    from dledger.message import validate_topic

    try:
        validate_topic(topic)
        if lite_topic is not None:
            check_lite_name(lite_topic)
        if dedup_id is not None:
            check_dedup_id(dedup_id)
    except (InvalidParameterError, MessageRejectedError) as error:
        raise UsageError(str(error)) from error


def _delay_s(text: str) -> float:
    seconds = parse_quantity("delay_s", text)
    with suppress(ValueError):
        seconds = float(text)
    if seconds is None or not 0 <= seconds < math.inf:
        raise UsageError(f"--delay must be seconds or a duration such as 10min, not {text!r}")
    return seconds


def _property(text: str) -> tuple[str, str]:
    name, is_there, value = text.partition("=")
    if not is_there or not name:
        raise UsageError(f"--property must be NAME=VALUE, not {text!r}")
    return name, value


async def run_produce(
    job: ProduceJob, source: BinaryIO, counts: ProduceCounts, shutdown: ShutdownSignals
) -> None:
    """Send every line of a stream and wait for all outcomes.

    Raises:
        DLedgerError: The producer could not be started. Nothing was sent.
    """
    from dledger.client.config import ProducerConfig
    from dledger.client.producer.producer import AsyncProducer

    config = ProducerConfig(
        send_timeout_s=job.timeout_s,
        batch_messages_max=job.batch,
        message_bytes_max=_JSON_BODY_BYTES_MAX if job.form.is_json else MESSAGE_BODY_BYTES_MAX,
    )
    async with AsyncProducer(PRODUCER_GROUP, nameserver=job.nameserver, config=config) as producer:
        progress = asyncio.create_task(_show_progress(counts), name="progress")
        explaining = asyncio.create_task(
            report_waits(lambda: producer.statistics().hindrance), name="explaining"
        )
        try:
            await send_lines(job, producer, source, counts, shutdown.event())
            await producer.wait_idle()
        finally:
            progress.cancel()
            explaining.cancel()
    counts.interrupted = shutdown.number is not None
    counts.ended = time.monotonic()


async def send_lines(
    job: ProduceJob,
    producer: AsyncProducer,
    source: BinaryIO,
    counts: ProduceCounts,
    stopping: asyncio.Event,
) -> None:
    """Send lines until the input ends, a send fails, or `stopping` is set.

    When stopping, the lines already read are still sent and a partial line is completed, because
    data read from a pipe cannot be read again.
    """
    splitter = TextLines(
        _JSON_BODY_BYTES_MAX * _JSON_GROWTH if job.form.is_json else MESSAGE_BODY_BYTES_MAX,
        encoding=job.encoding,
        is_whole=job.is_whole,
        warn=print_notice,
    )
    reader = Input(source)
    stopped = asyncio.create_task(_stop(reader, stopping), name="stop")
    try:
        data: bytes | None = b" "
        while data:
            data = await reader.read()
            if data is None and splitter.is_within_line:
                data = await reader.rest_of_line(splitter.line_end) if not job.is_whole else None
                if data is None:
                    counts.lines += 1
                    counts.record_failure(
                        counts.lines, CommandError("the input ended in the middle of a line")
                    )
                    return
            if data is None:
                return
            if not await _send_all(job, producer, counts, splitter.feed(data)):
                return
    except CommandError as error:  # lines already read are still sent
        counts.first_error = counts.first_error or str(error)
        counts.input_left = True
    finally:
        stopped.cancel()
        reader.close()


async def _stop(reader: Input, stopping: asyncio.Event) -> None:
    await stopping.wait()
    reader.stop()


async def _send_all(
    job: ProduceJob, producer: AsyncProducer, counts: ProduceCounts, lines: list[bytes | None]
) -> bool:
    """Send lines and return whether to continue reading."""
    counts.taken = len(lines)
    for line in lines:
        if job.form.is_json and line is not None and not job.is_whole:
            if not line.strip():
                counts.lines += 1
                counts.blank += 1
                counts.taken -= 1
                continue
            if counts.lines == counts.blank:
                check_json_lines(line)
        await producer.wait_room()
        if counts.gave_up and not job.keep_going:
            counts.input_left = True
            return False
        counts.lines += 1
        counts.taken -= 1
        await _send(job, producer, counts, line)
    return True


async def _send(
    job: ProduceJob, producer: AsyncProducer, counts: ProduceCounts, line: bytes | None
) -> None:
    number = counts.lines
    try:
        if line is None:
            raise MessageRejectedError(
                f"the line is longer than {MESSAGE_BODY_BYTES_MAX} bytes and was not sent"
            )
        outgoing = job.form.read(line)
    except MessageRejectedError as error:
        counts.record_failure(number, error)
        return
    if outgoing.is_obsolete:
        counts.blank += 1
        counts.obsolete += 1
        return
    queue: MessageQueue | int | None = job.queue
    if outgoing.queue is not None and job.queue is job.priority is None:
        with suppress(DLedgerError):  # the send creates the topic, or reports the error
            queue = outgoing.queue_among(await producer.queues(job.form.topic))
    counts.empty += not line
    if outgoing.dedup_id is None and job.dedup_id is not None:
        outgoing.dedup_id = job.dedup_id if number == 1 else f"{job.dedup_id}#{number}"
    future = producer.send(
        outgoing.message,
        queue=queue,
        shard_key=outgoing.shard_key,
        delay=outgoing.delay,
        priority=job.priority,
        dedup_id=outgoing.dedup_id,
    )
    future.add_done_callback(lambda done: counts.record_outcome(number, done))


async def _show_progress(counts: ProduceCounts) -> None:
    if not is_interactive():
        return
    try:
        while True:
            await asyncio.sleep(_PROGRESS_S)
            still = time.monotonic() - (counts.last_acknowledged or counts.began)
            text = f"read {counts.lines:,}  acknowledged {counts.acknowledged:,}"
            if still > 1:
                text += f"  no answer for {still:.0f} s"
            sys.stderr.write(f"\r\x1b[K{text}")
            sys.stderr.flush()
    finally:
        sys.stderr.write("\r\x1b[K")
        sys.stderr.flush()
