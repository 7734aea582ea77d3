"""Tests of the report of `dledger produce` when it stops before the end of its input."""

from __future__ import annotations

import asyncio
import os
from dataclasses import replace
from types import SimpleNamespace
from typing import BinaryIO, cast

import pytest

from cli.commands.produce import ProduceJob, send_lines
from cli.errors import ExitCode
from cli.streams.message_parser import MessageParser
from cli.streams.send_report import ProduceCounts
from dledger.client.producer.producer import AsyncProducer
from dledger.client.results import SendResult
from dledger.errors import SendFailedError
from dledger.message import Message

JOB = ProduceJob(form=MessageParser(topic="t"), nameserver="")


class FailingProducer:
    """A fake producer that fails every send immediately."""

    async def wait_room(self) -> None:
        await asyncio.sleep(0)

    def send(self, message: Message, **_where: object) -> asyncio.Future[SendResult]:
        future: asyncio.Future[SendResult] = asyncio.get_running_loop().create_future()
        future.set_exception(SendFailedError("no", attempts=1, outcome_unknown_attempts=0))
        return future


def produce(data: bytes, *, keep_going: bool = False) -> ProduceCounts:
    async def main() -> ProduceCounts:
        counts = ProduceCounts()
        producer = cast("AsyncProducer", FailingProducer())
        job = replace(JOB, keep_going=keep_going)
        reading, writing = os.pipe()
        os.write(writing, data)
        os.close(writing)
        with os.fdopen(reading, "rb") as source:
            await send_lines(job, producer, source, counts, asyncio.Event())
        await asyncio.sleep(0)
        return counts

    return asyncio.run(main())


def test_unsent_input_is_reported() -> None:
    counts = produce(b"a\nb\nc\n")
    assert (counts.lines, counts.failed.count, counts.input_left) == (1, 1, True)
    assert "stopped after line 1; what follows in the input was not sent" in counts.to_text()
    assert counts.to_json()["input_left"]


@pytest.mark.parametrize(("data", "keep_going"), [(b"a\n", False), (b"a\nb\n", True)])
def test_fully_read_input_is_not_reported_as_unsent(data: bytes, keep_going: bool) -> None:
    counts = produce(data, keep_going=keep_going)
    assert not counts.input_left
    assert "not sent" not in counts.to_text()
    assert counts.exit_code == ExitCode.FAILED


def test_a_read_error_is_not_treated_as_end_of_input() -> None:
    async def main() -> ProduceCounts:
        counts = ProduceCounts()
        directory = os.open("/", os.O_RDONLY)
        try:
            source = cast("BinaryIO", SimpleNamespace(fileno=lambda: directory))
            producer = cast("AsyncProducer", FailingProducer())
            await send_lines(JOB, producer, source, counts, asyncio.Event())
        finally:
            os.close(directory)
        return counts

    counts = asyncio.run(main())
    assert (counts.lines, counts.exit_code) == (0, ExitCode.FAILED)
    assert counts.first_error == "cannot read the input: Is a directory"
