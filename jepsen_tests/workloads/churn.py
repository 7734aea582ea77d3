"""Disturbances that a worker causes itself. Each is recorded as a note in the history."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import socket
from collections.abc import Awaitable, Callable

from dledger.errors import DLedgerError
from jepsen_tests.history import Note
from jepsen_tests.workloads.recorder import Recorder, now_ns

DROPPED, JOINED = "connections dropped", "member joined"
_DROP_GAP_S = (2.0, 6.0)
_VISIT_S = (1.5, 4.0)


async def drop_connections(rng: random.Random, recorder: Recorder) -> None:
    """Break this process's TCP connections now and then, as a firewall does, until cancelled."""
    while True:
        await asyncio.sleep(rng.uniform(*_DROP_GAP_S))
        count = sum(_shut_down(int(name)) for name in os.listdir("/proc/self/fd"))
        if count:
            recorder.event(Note(name=DROPPED, t=now_ns(), details={"count": count}))


async def visit(
    run_member: Callable[[asyncio.Event], Awaitable[None]], rng: random.Random, recorder: Recorder
) -> None:
    """Let a further member join its group and leave again and again, until cancelled.

    `run_member` consumes until its event is set.
    """
    while True:
        await asyncio.sleep(rng.uniform(*_VISIT_S))
        leaving = asyncio.Event()
        asyncio.get_running_loop().call_later(rng.uniform(*_VISIT_S), leaving.set)
        with contextlib.suppress(DLedgerError):  # it could not join during a fault
            await run_member(leaving)
            recorder.event(Note(name=JOINED, t=now_ns()))


def _shut_down(descriptor: int) -> bool:
    try:
        copy = os.dup(descriptor)
    except OSError:  # closed since it was listed
        return False
    try:
        connection = socket.socket(fileno=copy)
    except OSError:
        os.close(copy)
        return False
    with connection, contextlib.suppress(OSError):
        if (connection.family, connection.type) == (socket.AF_INET, socket.SOCK_STREAM):
            connection.shutdown(socket.SHUT_RDWR)
            return True
    return False
