"""Syncing files without a thread of ours: Linux does it and says when it is done.

Where one message comes after the other, a sync thread costs more than the sync: it has to be woken,
and then waits for the interpreter twice. The kernel's interface for asynchronous I/O knows
`fdatasync`, and tells of its end through a descriptor that the event loop watches.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import platform
import sys
from collections.abc import Callable
from itertools import islice
from struct import Struct
from typing import Any, Final, NamedTuple


class _Calls(NamedTuple):
    """Numbers of system calls."""

    setup: int
    destroy: int
    events: int
    submit: int


_long = ctypes.c_long
_Call = Callable[..., int]
_CALLS: Final = {"x86_64": _Calls(206, 207, 208, 209), "aarch64": _Calls(0, 1, 4, 2)}
_UNDER_WAY_MAX: Final = 8
_FDSYNC: Final = 3
_TELLS: Final = 1  # through the descriptor of the last field

# struct iocb: data, key, rw_flags, opcode, priority, file, buffer, size, offset, reserved, flags,
# descriptor; struct io_event: data, object, result, result 2. See linux/aio_abi.h.
_REQUEST: Final = Struct("<QIiHhIQQqQII")
_EVENT: Final = Struct("<QQqq")


class KernelSync:
    """Syncs under way. Belongs to one thread."""

    def __init__(self, file: int) -> None:
        """Asks the kernel for its interface, and tries it.

        Args:
            file: Any file of the file system in question; it is synced.

        Raises:
            OSError: There is none here, or it cannot do that.
        """
        calls = _CALLS.get(platform.machine())
        if calls is None or sys.platform != "linux" or sys.byteorder != "little":
            raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
        # One holds the interpreter, which is quicker; the other is for what may block.
        self._quick, self._slow = _syscall(ctypes.PyDLL), _syscall(ctypes.CDLL)
        context = ctypes.c_ulong(0)
        self._request = ctypes.create_string_buffer(_REQUEST.size)
        self._events = ctypes.create_string_buffer(_EVENT.size * _UNDER_WAY_MAX)
        most, requests = (
            _long(_UNDER_WAY_MAX),
            (ctypes.c_void_p * 1)(ctypes.addressof(self._request)),
        )
        self._submit = (_long(calls.submit), context, _long(1), requests)
        self._look = (_long(calls.events), context, _long(0), most, self._events, None)
        self._wait = (_long(calls.events), context, _long(1), most, self._events, None)
        self._destroy = (_long(calls.destroy), context)
        self.descriptor = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        try:
            _check(self._quick(_long(calls.setup), _long(_UNDER_WAY_MAX), ctypes.byref(context)))
            self.begin(file, 0)
            [(_, error)] = self.wait()
            if error:
                raise OSError(error, os.strerror(error))
        except OSError:
            self.close()
            raise

    def begin(self, file: int, number: int) -> None:
        """Begins to sync a file.

        Args:
            file: Its descriptor, which may be closed meanwhile.
            number: What `ended` calls it.

        Raises:
            OSError: Nothing was begun.
        """
        fields = (number, 0, 0, _FDSYNC, 0, file, 0, 0, 0, 0, _TELLS, self.descriptor)
        _REQUEST.pack_into(self._request, 0, *fields)
        _check(self._quick(*self._submit))

    def ended(self) -> list[tuple[int, int]]:
        """Returns what has ended since the last call: its number, and an error's or 0."""
        try:  # noqa: SIM105 - after every sync, and much quicker
            os.eventfd_read(self.descriptor)
        except BlockingIOError:  # `wait` has taken it
            pass
        return self._taken(_check(self._quick(*self._look)))

    def wait(self) -> list[tuple[int, int]]:
        """Blocks until something has ended, and returns it in the same way."""
        while True:
            with contextlib.suppress(InterruptedError):  # by a signal
                return self._taken(_check(self._slow(*self._wait)))

    def close(self) -> None:
        """Waits for all that is under way, and gives everything back."""
        self._slow(*self._destroy)
        os.close(self.descriptor)

    def _taken(self, count: int) -> list[tuple[int, int]]:
        found = islice(_EVENT.iter_unpack(self._events), count)
        return [(number, -result) for number, _, result, _ in found]


def _syscall(library: Callable[..., Any]) -> _Call:
    call: Any = library(None, use_errno=True).syscall
    call.restype = ctypes.c_long
    return call  # type: ignore[no-any-return]


def _check(result: int) -> int:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result
