"""Tests for the maintenance thread: results, errors and the periodic callback."""

from __future__ import annotations

import asyncio
import threading

import pytest

from broker.disk.maintenance_thread import MaintenanceThread
from tests.support.waiting import DEADLINE_S


def test_the_callback_runs_on_the_loop_while_the_thread_works() -> None:
    looks: list[str] = []
    enough = threading.Event()

    def look() -> None:
        looks.append(threading.current_thread().name)
        if len(looks) == 2:
            enough.set()

    async def scenario() -> bool:
        maintenance = MaintenanceThread()
        try:
            return await maintenance.run(lambda: enough.wait(timeout=DEADLINE_S), look)
        finally:
            maintenance.close()

    assert asyncio.run(scenario())
    assert set(looks) == {threading.current_thread().name}


def test_an_exception_in_the_job_reaches_the_caller() -> None:
    def fail() -> None:
        raise ZeroDivisionError

    async def scenario() -> None:
        maintenance = MaintenanceThread()
        try:
            with pytest.raises(ZeroDivisionError):
                await maintenance.run(fail, lambda: None)
        finally:
            maintenance.close()

    asyncio.run(scenario())
