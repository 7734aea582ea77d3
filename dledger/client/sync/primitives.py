"""Waiting, so that neither signals nor green threads bring it to a stop.

Between a program's thread and the client's own nothing is shared that is locked for longer than one
instruction. A signal's handler interrupts the program's thread anywhere and may close the client,
which waits for the client's thread: were that to need a lock of the interrupted one, both would
wait for ever.
"""

from __future__ import annotations

import contextlib
import threading
from collections import deque
from collections.abc import Iterable
from importlib import import_module
from typing import Generic, TypeVar

from dledger.runtime.daemon_thread import has_gevent

T = TypeVar("T")


class Gate:
    """Opens once. The thread that made it waits there, and any other opens it."""

    __slots__ = ("_bell", "_lock")

    def __init__(self) -> None:
        """Is shut."""
        self._bell = _Bell() if has_gevent() else None
        self._lock = threading.Lock()
        if self._bell is None:
            self._lock.acquire()

    def open(self) -> None:
        """Lets the waiting thread go on; once only."""
        if self._bell is not None:
            self._bell.ring()
        else:
            self._lock.release()

    def wait(self, timeout_s: float | None = None) -> bool:
        """Waits until it is open; `False` after the timeout. Once only."""
        if self._bell is not None:
            return self._bell.wait(timeout_s)
        return self._lock.acquire(timeout=-1 if timeout_s is None else max(0.0, timeout_s))


class _Bell:
    """Wakes a green thread from another thread of the system.

    gevent's own locks do so too, but it takes a program in which all wait for one for dead.
    """

    def __init__(self) -> None:
        gevent = import_module("gevent")
        self._rung = import_module("gevent.event").Event()
        self._watcher = gevent.get_hub().loop.async_()
        self._watcher.start(self._rung.set)

    def ring(self) -> None:
        """Wakes it. Any thread."""
        self._watcher.send()

    def wait(self, timeout_s: float | None) -> bool:
        """Waits for that; `False` after the timeout."""
        try:
            return bool(self._rung.wait(timeout_s))
        finally:
            self._watcher.stop()


class Line(Generic[T]):
    """A queue for threads of any kind, which none of the library's is. Any thread."""

    def __init__(self, items: Iterable[T] = ()) -> None:
        """Holds these."""
        self._items = deque(items)
        self._gates: deque[Gate] = deque()

    def take(self) -> T:
        """Takes the first item, waiting for it."""
        while True:
            with contextlib.suppress(IndexError):
                return self._items.popleft()
            gate = Gate()
            self._gates.append(gate)
            try:
                if self._items:  # it came before our gate was there to be seen
                    self._wake_one()
                gate.wait()
            except BaseException:  # Ctrl-C: the item that was meant for us is for another
                try:
                    self._gates.remove(gate)
                except ValueError:
                    self._wake_one()
                raise

    def put(self, item: T) -> None:
        """Adds an item."""
        self._items.append(item)
        if self._gates:
            self._wake_one()

    def _wake_one(self) -> None:
        try:
            gate = self._gates.popleft()
        except IndexError:
            return
        gate.open()


class Room(Line[None]):
    """Counts places: whoever takes one while there is none waits. Any thread."""

    def __init__(self, places: int) -> None:
        """All are free."""
        super().__init__((None,) * places)

    def take_nowait(self) -> bool:
        """Takes a place if one is free."""
        try:
            self._items.pop()
        except IndexError:
            return False
        return True

    def give_back(self) -> None:
        """Gives a place back."""
        self.put(None)


class Busy:
    """Knows which threads are at work, and waits until none is. Any thread."""

    def __init__(self) -> None:
        self._at_work: dict[object, None] = {}
        self._gates: list[Gate] = []

    def __len__(self) -> int:
        """Returns how many are at work."""
        return len(self._at_work)

    def begin(self) -> object:
        """Notes that work begins; returns what `end` wants."""
        work = object()
        self._at_work[work] = None
        return work

    def end(self, work: object) -> None:
        """Notes that some work has ended."""
        del self._at_work[work]
        while not self._at_work and self._gates:
            try:
                gate = self._gates.pop()
            except IndexError:
                return
            gate.open()

    def wait_idle(self, timeout_s: float) -> None:
        """Waits until nobody is at work, at most so long."""
        gate = Gate()
        self._gates.append(gate)
        if self._at_work:
            gate.wait(timeout_s)
        with contextlib.suppress(ValueError):  # it has been opened
            self._gates.remove(gate)
