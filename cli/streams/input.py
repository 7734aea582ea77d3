"""Interruptible reading from a file or standard input, and splitting into lines."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from typing import BinaryIO

from cli.errors import CommandError
from cli.streams.sources import Source
from dledger.config import expand_path
from dledger.runtime.daemon_thread import in_own_thread

_READ_BYTES = 256 * 1024
_BYTE_TIMEOUT_S = 1.0  # maximum wait for the next byte of a line
_LINE_S_MAX = 5.0


def open_input(file: str) -> BinaryIO:
    """Open a file, or standard input for `-`.

    Raises:
        CommandError: The file cannot be opened.
    """
    if file == "-":
        if sys.stdin is None:
            raise CommandError("standard input is closed")
        return sys.stdin.buffer
    try:
        return expand_path(file).open("rb", buffering=0)
    except OSError as error:
        raise CommandError(f"cannot read {file}: {error.strerror or error}") from error


class Input:
    """A reader that blocks in threads, so the event loop can process acknowledgements.

    Every byte read from a pipe is returned, even after `stop`, because it cannot be read again. The
    threads are daemons, so an idle terminal does not keep the process from exiting.
    """

    def __init__(self, source: BinaryIO) -> None:
        self._source = Source(source)
        self._is_stopped = False

    def close(self) -> None:
        """Stop reading. The source stays open."""
        self.stop()

    def stop(self) -> None:
        """Make a `read` that is in progress, and all later reads, return immediately."""
        if not self._is_stopped:
            self._is_stopped = True
            self._source.interrupt()

    async def read(self) -> bytes | None:
        """Return the next chunk, b"" at the end of the input, or None after `stop`.

        Raises:
            CommandError: The source cannot be read.
        """
        if self._is_stopped:
            return None
        return await _in_thread(self._read)

    async def rest_of_line(self, end: bytes) -> bytes | None:
        """Read the rest of the current line, up to and including the bytes `end`.

        Return None on timeout. The bytes read so far are then discarded.
        """
        return await _in_thread(lambda: self._read_line(end))

    def _read(self) -> bytes | None:
        return self._source.read(_READ_BYTES) if self._source.wait() else None

    def _read_line(self, end: bytes) -> bytes | None:
        line = bytearray()
        give_up = time.monotonic() + _LINE_S_MAX
        while not line.endswith(end):
            if time.monotonic() > give_up:
                return None
            if not self._source.poll(_BYTE_TIMEOUT_S):
                return None
            byte = self._source.read(1)
            if not byte:
                break
            line += byte
        return bytes(line)


async def _in_thread(work: Callable[[], bytes | None]) -> bytes | None:
    try:
        return await in_own_thread(work, "input")
    except OSError as error:
        raise CommandError(f"cannot read the input: {error.strerror}") from error


class LineSplitter:
    """A splitter of byte chunks into lines, without their LF or CRLF terminators.

    A line longer than `line_bytes_max` is returned as `None` and is never buffered in full.
    """

    def __init__(self, line_bytes_max: int, is_whole: bool = False) -> None:
        """Create a splitter. With `is_whole`, the entire input is one line, even if empty."""
        self._limit = line_bytes_max
        self._is_whole = is_whole
        self._carry = bytearray()
        self._too_long = False

    @property
    def is_within_line(self) -> bool:
        """Whether the last chunk ended in the middle of a line."""
        return bool(self._carry) or self._too_long

    def feed(self, data: bytes) -> list[bytes | None]:
        """Add a chunk and return the lines that it completes."""
        if self._is_whole or b"\n" not in data:
            self._keep(data)
            return []
        first, *middle = data.split(b"\n")
        rest = middle.pop()
        self._keep(first)
        lines: list[bytes | None] = [self._take(is_ended=True)]
        if b"\r\n" in data:
            middle = [line.removesuffix(b"\r") for line in middle]
        limit = self._limit
        lines.extend(line if len(line) <= limit else None for line in middle)
        self._keep(rest)
        return lines

    def finish(self) -> list[bytes | None]:
        """Return the last line if it has no newline."""
        return [self._take()] if self.is_within_line or self._is_whole else []

    def _keep(self, data: bytes) -> None:
        if len(self._carry) + len(data) > self._limit + 1:  # allow for a trailing CR
            self._too_long = True
            self._carry.clear()
        elif not self._too_long:
            self._carry += data

    def _take(self, *, is_ended: bool = False) -> bytes | None:
        line: bytes | None = bytes(self._carry)
        if is_ended and line is not None:
            line = line.removesuffix(b"\r")
        if self._too_long or (line is not None and len(line) > self._limit):
            line = None
        self._carry.clear()
        self._too_long = False
        return line


class LineSet:
    """A set of line numbers, stored as a bounded number of half-open ranges."""

    def __init__(self, ranges_max: int = 1000) -> None:
        self._ranges_max = ranges_max
        self._ranges: list[list[int]] = []
        self.count = 0
        self.is_complete = True

    def add(self, number: int) -> None:
        """Add a line number. Consecutive numbers share a range."""
        self.count += 1
        if self._ranges and self._ranges[-1][1] == number:
            self._ranges[-1][1] = number + 1
        elif len(self._ranges) < self._ranges_max:
            self._ranges.append([number, number + 1])
        else:
            self.is_complete = False

    def ranges(self) -> list[list[int]]:
        """Return the ranges as `[start, stop)`."""
        return [list(pair) for pair in self._ranges]
