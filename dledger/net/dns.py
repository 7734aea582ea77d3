"""Names of hosts, looked up so that a DNS server that is silent stops nobody.

The system's resolver asks a second server only after 5 s: longer than an attempt to connect lasts.
So a look-up outlives the attempts that wait for it, and the next one finds its answer. Later a name
is looked up again, because it may point elsewhere by then; but when that takes long, the last
answer does.
"""

from __future__ import annotations

import asyncio
import errno
import socket
import threading
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future
from typing import Any, Final, NamedTuple, TypeVar

from dledger.clock import Clock, SystemClock
from dledger.net.addresses import numeric_address, plain_host, split_address
from dledger.runtime import forks
from dledger.runtime.daemon_thread import DaemonThread, for_this_thread

P = TypeVar("P", bound=asyncio.BaseProtocol)

FRESH_S: Final = 1.0
# For a new answer where there is an old one, and for all but the last address.
PATIENCE_S: Final = 0.3
MEET_S: Final = 12.0  # the system's resolver has asked two servers by then
THREADS_MAX: Final = 32  # a silent server may hold each for half a minute
NAMES_MAX: Final = 1024

# What says that a name has no address. Everything else is trouble on the way to the answer.
_NO_ADDRESS: Final = {socket.EAI_NONAME, getattr(socket, "EAI_NODATA", socket.EAI_NONAME)}


class _Answer(NamedTuple):
    addresses: Sequence[str]
    at: float


class Lookups:
    """Looks names up in threads of its own: none of them holds up the end of the process.

    Concurrency:
        For any number of threads and event loops; coroutines are safe to cancel.
    """

    def __init__(
        self, resolve: Callable[[str], Sequence[str]] | None = None, clock: Clock | None = None
    ) -> None:
        """Looks nothing up yet.

        Args:
            resolve: Returns the addresses of a name, or raises OSError; the system's by default.
            clock: For the age of answers.
        """
        self._resolve = resolve or system_addresses
        self._clock = clock or SystemClock()
        self._answers: dict[str, _Answer] = {}  # the oldest first
        self.forked()
        forks.tell_in_child(self)

    def forked(self) -> None:
        """Begins anew in a child: the threads are the parent's."""
        self._lock = threading.Lock()
        self._under_way: dict[str, Future[Sequence[str]]] = {}
        self._queue: deque[str] = deque()
        self._thread_count = 0

    async def find(self, host: str) -> Sequence[str]:
        """Returns the addresses of a host, at least one. One that is an address itself is it.

        Raises:
            OSError: It has none, or nobody knows.
        """
        known, asked = self._look(host)
        if asked is None:
            return known
        answer = asyncio.wrap_future(asked)  # which cannot be cancelled, as it has begun
        if not known:
            return await answer
        try:
            async with asyncio.timeout(PATIENCE_S):
                return await answer
        except TimeoutError:
            return known

    def find_blocking(self, host: str) -> Sequence[str]:
        """Does the same where there is no event loop, or nothing else for it to do."""
        known, asked = self._look(host)
        if asked is None:
            return known
        try:
            return asked.result(PATIENCE_S if known else None)
        except TimeoutError:
            return known

    async def meet(self, addresses: Iterable[str]) -> None:
        """Waits until the names in addresses have been looked up for the first time, not for long.

        Whatever came of it: that is for the one to see who connects.
        """
        places = {split_address(address) for address in addresses}
        hosts = {host for host, _ in filter(None, places) if numeric_address(host) is None}
        if hosts := hosts - self._answers.keys():
            finding = [asyncio.ensure_future(self.find(host)) for host in hosts]
            await asyncio.wait(finding, timeout=MEET_S)
            for each in finding:
                each.cancel()
            await asyncio.gather(*finding, return_exceptions=True)

    def is_awaited(self, host: str) -> bool:
        """Returns whether a name has been asked for, and has never been answered."""
        return host in self._under_way and host not in self._answers

    def _look(self, host: str) -> tuple[Sequence[str], Future[Sequence[str]] | None]:
        """Returns what is known, and what to wait for if that is not enough."""
        if numeric_address(host) is not None:
            return [plain_host(host)], None
        with self._lock:
            known = self._answers.get(host)
            if known is not None and self._clock.monotonic() - known.at < FRESH_S:
                return known.addresses, None
            asked, needs_thread = self._under_way.get(host), False
            if asked is None:
                asked = self._under_way[host] = Future()
                asked.set_running_or_notify_cancel()
                self._queue.append(host)
                needs_thread = self._thread_count < THREADS_MAX
                self._thread_count += needs_thread
        if needs_thread:
            self._start_thread()
        return () if known is None else known.addresses, asked

    def _start_thread(self) -> None:
        """Not under the lock: green threads switch here, and the lock may be older than they."""
        try:
            DaemonThread(self._work, "look-up").start()
        except RuntimeError as error:  # the system has none left
            failed = []
            with self._lock:
                self._thread_count -= 1
                while self._queue and not self._thread_count:
                    failed.append(self._under_way.pop(self._queue.pop()))
            for asked in failed:
                asked.set_exception(OSError(errno.EAGAIN, f"no thread to look a name up: {error}"))

    def _work(self) -> None:
        while True:
            with self._lock:
                if not self._queue:
                    self._thread_count -= 1
                    return
                host = self._queue.popleft()
            found: Sequence[str] = ()
            failure: Exception | None = None
            try:
                found = self._resolve(host)
            except Exception as error:
                failure = error
            with self._lock:
                asked = self._under_way.pop(host)
                known = self._answers.pop(host, None)
                if not found and known is not None and not _has_no_address(failure):
                    found = known.addresses
                if found:
                    self._answers[host] = _Answer(found, self._clock.monotonic())
                if len(self._answers) > NAMES_MAX:
                    del self._answers[next(iter(self._answers))]
            if found:
                asked.set_result(found)
            else:
                asked.set_exception(failure or OSError(f"{host} has no address"))


def system_addresses(host: str) -> list[str]:
    """Returns what the system's resolver says, in the order in which it advises to try them.

    Raises:
        OSError: The host has no address, or no DNS server answers.
    """
    try:
        found = for_this_thread("socket", "getaddrinfo")(host, None, type=socket.SOCK_STREAM)
    except UnicodeError as error:  # a part of the name is empty or too long
        raise socket.gaierror(socket.EAI_NONAME, f"no name of a host: {error}") from error
    return list(dict.fromkeys(_with_zone(place) for *_, place in found))


def _with_zone(place: tuple[Any, ...]) -> str:
    return f"{place[0]}%{place[3]}" if len(place) == 4 and place[3] else str(place[0])


def _has_no_address(failure: Exception | None) -> bool:
    return isinstance(failure, socket.gaierror) and failure.errno in _NO_ADDRESS


NAMES: Final = Lookups()


async def connect_to(
    make: Callable[[], P], host: str, port: int, **settings: Any
) -> tuple[asyncio.Transport, P]:
    """Connects to the first address of a host that takes connections.

    Args:
        make: Makes the protocol.
        host: A name or an address.
        port: Its port.
        settings: More of `loop.create_connection`.

    Raises:
        OSError: The host has no address, or nobody takes connections there.

    Concurrency:
        Safe to cancel. There is no timeout; a look-up that is not waited for goes on.
    """
    loop = asyncio.get_running_loop()
    *first, last = await NAMES.find(host)
    for address in first:
        try:
            async with asyncio.timeout(PATIENCE_S):  # one of a machine that is gone never answers
                return await loop.create_connection(make, address, port, **settings)
        except OSError:
            continue
    return await loop.create_connection(make, last, port, **settings)


def unanswered(address: str) -> str:
    """Returns, of an address not reached in time, that its name is why; "" if it is not."""
    place = split_address(address)
    if place is None or not NAMES.is_awaited(place[0]):
        return ""
    return f"no DNS server has said yet where {place[0]} is"
