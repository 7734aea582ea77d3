"""Descriptors kept back for the store, so that connections that take all others cannot stop it."""

from __future__ import annotations

import errno
import os
import threading
from collections.abc import Callable
from typing import Final, TypeVar

T = TypeVar("T")

# A new segment takes one for long, each mapped one and its index two.
COUNT: Final = 32
_TOO_MANY: Final = frozenset({errno.EMFILE, errno.ENFILE})


class SpareDescriptors:
    """Open files of no use but to be closed when another one is needed. Any thread."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._held: list[int] = []
        self._wanted = 0

    def keep(self, count: int = COUNT) -> None:
        """Begins to hold so many; fewer where there are not so many. 0 lets go of them."""
        with self._lock:
            self._wanted = count
            while len(self._held) > count:
                os.close(self._held.pop())
            self._refill()

    def use(self, operation: Callable[[], T]) -> T:
        """Runs what opens a file, again and again as long as there is a descriptor to give up."""
        while True:
            try:
                result = operation()
            except OSError as error:
                with self._lock:
                    if error.errno not in _TOO_MANY or not self._held:
                        raise
                    os.close(self._held.pop())
            else:
                if len(self._held) < self._wanted:
                    with self._lock:
                        self._refill()
                return result

    def _refill(self) -> None:
        while len(self._held) < self._wanted:
            try:
                self._held.append(os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC))
            except OSError:
                return  # the next time, then


SPARE: Final = SpareDescriptors()  # one, as the limit is the process's
