"""Tests for error propagation from concurrent benchmark tasks."""

import asyncio

import pytest

from dledger.bench.load import run_all
from dledger.errors import DLedgerError


def test_the_first_failure_cancels_the_other_tasks_and_is_raised_unwrapped():
    ended = []

    async def fail():
        raise DLedgerError("the disk is full")

    async def work():
        try:
            await asyncio.Event().wait()
        finally:
            ended.append("work")

    with pytest.raises(DLedgerError, match="the disk is full"):
        asyncio.run(run_all([work(), fail(), work()]))
    assert ended == ["work", "work"]
