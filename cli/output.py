"""Command output: results go to standard output, everything else to standard error."""

from __future__ import annotations

import errno
import io
import json
import os
import sys
from collections.abc import Iterable, Sequence
from typing import Any

from dledger.escaping import escape_json, escape_line, escape_text
from dledger.units import format_duration

_is_closed = False  # standard output was closed at startup
_WRAPPED_ROWS_MAX = 200  # rich takes half a millisecond per row


def print_line(text: str) -> None:
    """Print a line to standard output, with control characters escaped."""
    _print(escape_text(text))


def print_body(body: bytes) -> None:
    """Print a message body. Control characters are escaped only on a terminal."""
    text = body.decode("utf-8", "backslashreplace")
    _print(escape_text(text) if sys.stdout.isatty() else text)


def is_output_terminal() -> bool:
    """Return whether standard output is a terminal."""
    return sys.stdout.isatty()


def terminal_bytes(data: bytes, *, is_json: bool) -> bytes:
    """Escape control characters and invalid UTF-8 in a message body or JSON line."""
    text = data.decode("utf-8", "backslashreplace")
    return (escape_json(text) if is_json else escape_text(text)).encode()


def clear_screen() -> None:
    """Clear the screen in an interactive session; otherwise print an empty line."""
    _print("\x1b[2J\x1b[H" if is_interactive() else "")


def open_outputs() -> None:
    """Reopen closed standard streams on /dev/null and escape unencodable output.

    If standard output was closed, printed text is discarded and `write_out` raises.
    """
    global _is_closed
    while (handle := os.open(os.devnull, os.O_RDWR)) <= 2:
        os.set_inheritable(handle, True)
    os.close(handle)
    if sys.stdout is None:
        _is_closed = True
        sys.stdout = open(1, "w", encoding="utf-8")  # noqa: SIM115 - open until the process exits
    if sys.stderr is None:
        sys.stderr = open(2, "w", encoding="utf-8")  # noqa: SIM115
    if isinstance(sys.stdout, io.TextIOWrapper):
        if sys.platform == "win32":  # redirected output would be in the local code page
            sys.stdout.reconfigure(encoding="utf-8", newline="\n")
        sys.stdout.reconfigure(errors="backslashreplace")


def write_out(data: bytes | bytearray) -> None:
    """Write bytes to standard output and flush them.

    Raises:
        OSError: Not all bytes were written.
    """
    if _is_closed:
        raise OSError(errno.EBADF, "standard output is closed")
    out = sys.stdout.buffer
    rest = memoryview(data)
    try:
        while rest:
            # An unbuffered stream (PYTHONUNBUFFERED) may do a partial write.
            rest = rest[out.write(rest) :]
        out.flush()
    except OSError as error:
        _raise_if_pipe_closed(error)
        raise


def print_notice(text: str) -> None:
    """Print a progress or error line to standard error."""
    sys.stderr.write(escape_text(text) + "\n")
    sys.stderr.flush()


def print_json(content: Any) -> None:
    """Print a result as one line of JSON."""
    text = json.dumps(content, ensure_ascii=False, separators=(",", ":"))
    _print(escape_json(text))


def print_table(columns: Sequence[str], rows: Iterable[Sequence[object]], title: str = "") -> None:
    """Print a table with numbers right-aligned and `None` as a dash. Markup is not parsed."""
    columns = [escape_line(name) for name in columns]
    cells = [list(row) for row in rows]
    numbers = [
        bool(cells) and all(row[n] is None or isinstance(row[n], (int, float)) for row in cells)
        for n in range(len(columns))
    ]
    texts = [[_cell(value) for value in row] for row in cells]
    if sys.stdout.isatty() and len(texts) <= _WRAPPED_ROWS_MAX:
        _print_wrapped(columns, texts, numbers, title)
        return
    # Do not wrap cells: a program may parse the output, or wrapping would be too slow.
    widths = [max(map(_width, column)) for column in zip(columns, *texts, strict=True)]
    lines = [_line(row, widths, numbers) for row in (columns, *texts)]
    lines.insert(1, " " + "─" * (sum(widths) + 3 * len(widths) - 1))
    _print("\n".join(["", *([escape_text(title)] if title else []), *lines, ""]))


def duration(seconds: float | None) -> str | None:
    """Format a duration in its two largest units, such as `2 d 5 h`."""
    return None if seconds is None else format_duration(seconds)


def confirm(prompt: str, *, needs_answer: bool = False) -> bool:
    """Prompt for confirmation and return whether it was given.

    If standard input is closed, or is not a terminal and is at its end (as in a scheduled job), the
    command counts as confirmed unless `needs_answer` is set. Set it in every new command.
    """
    sys.stderr.write(f"{escape_text(prompt)} [y/N]: ")
    sys.stderr.flush()
    answer = sys.stdin.readline() if sys.stdin is not None else ""
    if not answer.endswith("\n"):
        print_notice("")
    if not answer and (sys.stdin is None or not sys.stdin.isatty()):
        outcome = "pass --yes" if needs_answer else "proceeding as with --yes"
        print_notice(f"no input to read a confirmation from: {outcome}")
        return not needs_answer
    return answer.strip().lower() in ("y", "yes")


def is_interactive() -> bool:
    """Return whether standard error is a terminal."""
    return sys.stderr.isatty()


def _print(text: str) -> None:
    try:
        sys.stdout.write(text + "\n")
        sys.stdout.flush()
    except OSError as error:
        _raise_if_pipe_closed(error)
        raise


def _raise_if_pipe_closed(error: OSError) -> None:
    """Raise `BrokenPipeError` for the EINVAL with which Windows reports a pipe without a reader."""
    if sys.platform == "win32" and error.errno == errno.EINVAL:
        raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE)) from error


def _print_wrapped(
    columns: Sequence[str], rows: list[list[str]], numbers: list[bool], title: str
) -> None:
    """Print a table with its cells wrapped to the width of the terminal."""
    from rich import box
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    shown = Text(escape_text(title)) if title else None
    table = Table(title=shown, title_justify="left", box=box.SIMPLE_HEAD)
    for name, is_number in zip(columns, numbers, strict=True):
        table.add_column(Text(name), justify="right" if is_number else "left", overflow="fold")
    for row in rows:
        table.add_row(*map(Text, row))
    Console().print(table)


def _width(text: str) -> int:
    """Return the display width of text. Wide characters take two columns."""
    if text.isascii():
        return len(text)
    from rich.cells import cell_len

    return cell_len(text)


def _line(row: Sequence[str], widths: list[int], numbers: list[bool]) -> str:
    parts = []
    for text, width, is_number in zip(row, widths, numbers, strict=True):
        blanks = " " * (width - _width(text))
        parts.append(blanks + text if is_number else text + blanks)
    return f"  {'   '.join(parts)}".rstrip()


def _cell(value: object) -> str:
    if value is None or value == "":
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, float):
        return f"{value:,.1f}"
    if isinstance(value, int):
        return f"{value:,}"
    return escape_line(str(value))
