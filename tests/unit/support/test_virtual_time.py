"""Tests of the clock and the guards of the `virtual_time` mark."""

import asyncio
import contextlib
import socket
import subprocess
import sys
import threading
import time

import pytest

from tests.support.virtual_time import run_simulated

DAY_S = 86_400


def test_a_day_passes_at_once_on_every_clock():
    async def wait():
        before = time.monotonic(), time.time(), time.time_ns() / 1e9
        await asyncio.sleep(DAY_S)
        after = time.monotonic(), time.time(), time.time_ns() / 1e9
        return [late - early for early, late in zip(before, after, strict=True)]

    assert run_simulated(wait()) == pytest.approx([DAY_S] * 3)


def test_the_seed_determines_the_network_delays():
    async def round_trip():
        async def echo(reader, writer):
            writer.write(await reader.readline())
            writer.close()

        server = await asyncio.start_server(echo, "127.0.0.1", 7)
        reader, writer = await asyncio.open_connection("127.0.0.1", 7)
        writer.write(b"ping\n")
        assert await reader.readline() == b"ping\n"
        writer.close()
        server.close()
        return time.monotonic()

    first, again, other = (run_simulated(round_trip(), seed) for seed in (1, 1, 2))
    assert first == again != other


def connect():
    with socket.socket() as client:
        client.connect(("127.0.0.1", 0))


@pytest.mark.parametrize(
    "use",
    [
        lambda: threading.Thread(target=int).start(),
        lambda: subprocess.run([sys.executable, "-c", ""], check=False),
        lambda: time.sleep(0),
        connect,
    ],
    ids=["thread", "process", "sleep", "socket"],
)
def test_what_virtual_time_cannot_wait_for_fails_the_test_even_if_it_is_caught(use):
    async def catch():
        with contextlib.suppress(AssertionError):
            use()

    with pytest.raises(AssertionError, match="mark the test steady_time"):
        run_simulated(catch())


def test_an_exception_in_a_callback_fails_the_test():
    async def ignore():
        asyncio.get_running_loop().call_soon(int, "no number")
        await asyncio.sleep(1)

    with pytest.raises(ValueError, match="no number"):
        run_simulated(ignore())
