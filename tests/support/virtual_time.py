"""Servers and clients on one event loop, with the simulation's clock and network.

Time passes only while every task waits, so a test takes no longer than its computation, and a busy
machine cannot change the order of events. Files are real. Threads, processes and real sockets are
refused.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Coroutine, Iterator
from random import Random
from typing import Any
from unittest import mock

from broker.server import Broker
from dledger.client.cluster import session
from jepsen_tests.sim.broker_server import SimulatedMaintenance
from jepsen_tests.sim.host import Disk, SimulatedSyncWorker
from jepsen_tests.sim.loop import START_S, Process, VirtualLoop, run_virtual
from jepsen_tests.sim.network import Network

JITTER_S = 0.0002
SYNC_S = 0.001
# The functions of these modules run in threads only so that they do not stall the event loop.
_RUN_INLINE = ("broker.grpc.listener", "broker.backup.", "broker.sites.", "dledger.tls.self_signed")


def run_simulated[T](main: Coroutine[Any, Any, T], seed: int = 0, jitter_s: float = JITTER_S) -> T:
    """Run a coroutine. The seed determines network delays, election timeouts and client ids.

    An exception that reaches the event loop ends the coroutine, and is raised.
    """

    async def run(loop: VirtualLoop) -> T:
        random = Random(seed)
        network = Network(loop, random, delay_s=0.0, jitter_s=0.0)
        network.add_machine("here", "127.0.0.1")
        network.links["here", "here"].jitter_s = jitter_s
        with (
            _virtual_clocks(loop),
            _brokers_without_threads(loop, random),
            _seeded_clients(random),
            _nothing_real(loop),
        ):
            test = Process(loop, "here", "test").spawn(main)

            def fail(_loop: VirtualLoop, context: dict[str, Any]) -> None:
                errors.append(context.get("exception") or AssertionError(context["message"]))
                test.cancel()

            errors: list[BaseException] = []
            loop.set_exception_handler(fail)
            await asyncio.wait([test])
            await _cancel_other_tasks(loop)
        if errors:
            raise errors[0]
        return test.result()

    return run_virtual(run)


async def _cancel_other_tasks(loop: VirtualLoop) -> None:
    """Clean up as `asyncio.run` does."""
    others = sorted(asyncio.all_tasks() - {asyncio.current_task()}, key=hash)
    for task in others:
        task.cancel()
    await asyncio.gather(*others, return_exceptions=True)
    await loop.shutdown_asyncgens()


@contextlib.contextmanager
def _virtual_clocks(loop: VirtualLoop) -> Iterator[None]:
    """Make the `time` module follow the loop in this thread, for the product and the test alike."""
    thread, epoch_s = threading.get_ident(), int(time.time()) - START_S
    virtual = {
        "monotonic": loop.time,
        "time": lambda: epoch_s + loop.time(),
        "time_ns": lambda: int(epoch_s) * 10**9 + round(loop.time() * 1e9),
    }

    def clock(name: str) -> Callable[[], float]:
        here, elsewhere = virtual[name], getattr(time, name)
        return lambda: here() if threading.get_ident() == thread else elsewhere()

    with mock.patch.multiple(time, **{name: clock(name) for name in virtual}):
        yield


def _brokers_without_threads(loop: VirtualLoop, random: Random) -> Any:
    disk, initialize = Disk(random, SYNC_S), Broker.__init__

    def without_threads(self: Broker, config: Any, **parts: Any) -> None:
        simulated = {
            "sync_worker": SimulatedSyncWorker(loop, disk),
            "maintenance": SimulatedMaintenance(disk),
            "random": Random(random.random()),
        }
        initialize(self, config, **{**simulated, **parts})

    return mock.patch.object(Broker, "__init__", without_threads)


def _seeded_clients(random: Random) -> Any:
    def make_client_id() -> str:
        return f"here@1#{random.getrandbits(48):012x}"

    return mock.patch.object(session, "make_client_id", make_client_id)


@contextlib.contextmanager
def _nothing_real(loop: VirtualLoop) -> Iterator[None]:
    """Fail a test that uses what virtual time does not wait for, even if it catches the error."""
    thread = threading.get_ident()

    def refuse(owner: Any, name: str) -> Any:
        original = getattr(owner, name)

        def refused(*arguments: Any, **options: Any) -> Any:
            if threading.get_ident() != thread:
                return original(*arguments, **options)
            text = f"{owner.__name__}.{name} cannot run on virtual time: mark the test steady_time"
            error = AssertionError(text)
            loop.call_exception_handler({"message": text, "exception": error})
            raise error

        return mock.patch.object(owner, name, refused)

    async def to_thread[T](work: Callable[..., T], *arguments: Any, **options: Any) -> T:
        call = functools.partial(work, *arguments, **options)
        is_inline = getattr(work, "__module__", "").startswith(_RUN_INLINE)
        return call() if is_inline else await loop.run_in_executor(None, call)

    with (
        refuse(threading.Thread, "start"),
        refuse(subprocess.Popen, "__init__"),
        refuse(socket.socket, "connect"),
        refuse(time, "sleep"),
        mock.patch.object(asyncio, "to_thread", to_thread),
    ):
        yield
