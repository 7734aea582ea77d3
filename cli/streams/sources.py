"""Blocking reads from a file, pipe or terminal, with a wait that another thread can end."""

from __future__ import annotations

import os
import select
import stat
import sys
import threading
import time
from typing import BinaryIO

if sys.platform == "win32":
    import _winapi
    import msvcrt

    _POLL_S = 0.005

    class Source:
        """An input on Windows, whose `select` takes only sockets.

        Pipes are polled. A console counts as always readable, because Ctrl-C ends its read.
        """

        def __init__(self, file: BinaryIO) -> None:
            # Unlike its descriptor, the raw stream of a console returns UTF-8.
            self._file: BinaryIO = getattr(file, "raw", file)
            self._is_pipe = stat.S_ISFIFO(os.fstat(file.fileno()).st_mode)
            self._interrupted = threading.Event()

        def interrupt(self) -> None:
            """End `wait`, now and from now on. Call at most once."""
            self._interrupted.set()

        def wait(self) -> bool:
            """Wait for data or the end of the input. Return False if interrupted first."""
            while not self._is_readable():
                if self._interrupted.wait(_POLL_S):
                    return False
            return True

        def poll(self, timeout_s: float) -> bool:
            """Wait like `wait`, but until a timeout instead of an interruption."""
            deadline = time.monotonic() + timeout_s
            while not self._is_readable():
                if time.monotonic() >= deadline:
                    return False
                time.sleep(_POLL_S)
            return True

        def read(self, size_bytes: int) -> bytes:
            """Return at most `size_bytes` bytes, or b"" at the end of the input."""
            return self._file.read(size_bytes)

        def _is_readable(self) -> bool:
            if not self._is_pipe:
                return True
            try:
                return bool(_winapi.PeekNamedPipe(msvcrt.get_osfhandle(self._file.fileno()))[0])
            except OSError:  # the read reports the end of the input, or the error
                return True

else:

    class Source:
        """An input on Linux or macOS."""

        def __init__(self, file: BinaryIO) -> None:
            self._descriptor = file.fileno()
            self._stop_read_fd, self._stop_write_fd = os.pipe()

        def interrupt(self) -> None:
            """End `wait`, now and from now on. Call at most once."""
            os.close(self._stop_write_fd)

        def wait(self) -> bool:
            """Wait for data or the end of the input. Return False if interrupted first."""
            ready, _, _ = select.select([self._descriptor, self._stop_read_fd], [], [])
            return self._descriptor in ready

        def poll(self, timeout_s: float) -> bool:
            """Wait like `wait`, but until a timeout instead of an interruption."""
            return bool(select.select([self._descriptor], [], [], timeout_s)[0])

        def read(self, size_bytes: int) -> bytes:
            """Return at most `size_bytes` bytes, or b"" at the end of the input."""
            return os.read(self._descriptor, size_bytes)
