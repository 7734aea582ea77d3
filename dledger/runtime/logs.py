"""Server logging: formats, rate limiting of repeated lines, and log file rotation.

The process that starts a server redirects its standard error to a file and names that file in
DLEDGER_LOG_FILE. The server checks the size after each line. When the file is too large, the server
rotates it and redirects standard output and error to a new file.

    DLEDGER_LOG_FORMAT    `text`, or `json` for one object per line
    DLEDGER_LOG_BYTES     size at which the file is rotated; default 16MiB
    DLEDGER_LOG_OLD       number of rotated files to keep; default 1
"""

from __future__ import annotations

import datetime
import json
import logging
import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from dledger.errors import ConfigError
from dledger.escaping import escape_json, escape_line
from dledger.runtime.private_files import open_private
from dledger.units import parse_quantity

LINES_MAX = 60
WINDOW_S = 60.0
_KINDS_MAX = 10_000


@dataclass(slots=True)
class _Window:
    begin_s: float
    count: int = 0


class RepeatedLines(logging.Filter):
    """Filter that limits similar lines per time window and reports the number suppressed.

    Lines are similar if they share logger, level and format string. The filter modifies some
    records.
    """

    def __init__(self, lines_max: int = LINES_MAX, window_s: float = WINDOW_S) -> None:
        super().__init__()
        self._lines_max = lines_max
        self._window_s = window_s
        self._windows: dict[tuple[str, int, str], _Window] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether to log a record."""
        key = (record.name, record.levelno, str(record.msg))
        window = self._windows.get(key)
        if window is None or not 0 <= record.created - window.begin_s < self._window_s:
            left_out = 0 if window is None else window.count - self._lines_max
            if left_out > 0:
                record.msg = f"{record.msg} [{left_out} similar lines were suppressed]"
            if len(self._windows) >= _KINDS_MAX:
                self._windows.clear()
            window = self._windows[key] = _Window(record.created)
        window.count += 1
        return window.count <= self._lines_max


def limited_logger(name: str) -> logging.Logger:
    """Return a logger that limits its own repeated lines. Clients do not own the handlers."""
    logger = logging.getLogger(name)
    logger.addFilter(RepeatedLines())
    return logger


def limit_repeated_lines() -> None:
    """Add rate limiting to the root logger's handlers. Call after configuring them."""
    for handler in logging.getLogger().handlers:
        handler.addFilter(RepeatedLines())


LOG_FILE_VARIABLE = "DLEDGER_LOG_FILE"  # relative to the server's working directory
FORMAT_VARIABLE, BYTES_VARIABLE, OLD_VARIABLE = (
    "DLEDGER_LOG_FORMAT",
    "DLEDGER_LOG_BYTES",
    "DLEDGER_LOG_OLD",
)
LOG_BYTES_MAX = 16 * 1024 * 1024

_OUTPUTS = (1, 2)
_TEXT: Final = "%(asctime)s %(levelname)s %(name)s %(message)s"
_BYTES_MIN, _OLD_MAX = 64 * 1024, 1000


def log_to_standard_error(level: str | int) -> None:
    """Configure logging to standard error at `level`, as set in the environment.

    Raises:
        ConfigError: An environment variable is invalid.
    """
    path = os.environ.get(LOG_FILE_VARIABLE)
    bytes_max()
    old_count()
    handler = logging.StreamHandler() if path is None else LogFileHandler(Path(path))
    handler.setFormatter(JsonFormatter() if wants_json() else TextFormatter(_TEXT))
    logging.basicConfig(level=level, handlers=[handler], force=True)


def wants_json() -> bool:
    """Return whether DLEDGER_LOG_FORMAT selects JSON.

    Raises:
        ConfigError: The value is neither `text` nor `json`.
    """
    wanted = os.environ.get(FORMAT_VARIABLE, "").strip().lower() or "text"
    if wanted not in ("text", "json"):
        raise ConfigError(FORMAT_VARIABLE, wanted, "must be text or json")
    return wanted == "json"


def bytes_max() -> int:
    """Return the size at which the log is rotated.

    Raises:
        ConfigError: DLEDGER_LOG_BYTES is invalid.
    """
    text = os.environ.get(BYTES_VARIABLE, "").strip()
    if not text:
        return LOG_BYTES_MAX
    size = int(text) if text.isdecimal() else parse_quantity("_bytes", text)
    if size is None or size < _BYTES_MIN:
        raise ConfigError(BYTES_VARIABLE, text, f"must be a size of at least {_BYTES_MIN} bytes")
    return int(size)


def old_count() -> int:
    """Return the number of rotated logs to keep.

    Raises:
        ConfigError: DLEDGER_LOG_OLD is invalid.
    """
    text = os.environ.get(OLD_VARIABLE, "").strip() or "1"
    if not text.isdecimal() or not 1 <= int(text) <= _OLD_MAX:
        raise ConfigError(OLD_VARIABLE, text, f"must be between 1 and {_OLD_MAX}")
    return int(text)


def rotate_if_full(path: Path) -> None:
    """Rotate a log file if it exceeds the size limit.

    Raises:
        OSError: A file cannot be renamed.
        ConfigError: See `bytes_max` and `old_count`.
    """
    if path.stat().st_size > bytes_max():
        for number in range(old_count(), 1, -1):
            with suppress(FileNotFoundError):
                path.with_suffix(f".log.{number - 1}").replace(path.with_suffix(f".log.{number}"))
        path.replace(path.with_suffix(".log.1"))


class TextFormatter(logging.Formatter):
    """Log formatter that writes one escaped line per record.

    Traceback lines are indented, so that they cannot be mistaken for records.
    """

    def formatMessage(self, record: logging.LogRecord) -> str:
        """Return the record's first line."""
        return escape_line(super().formatMessage(record))

    def format(self, record: logging.LogRecord) -> str:
        """Return the record with its traceback, if any."""
        first, *traceback = super().format(record).split("\n")
        return "\n  ".join([first, *map(escape_line, traceback)])


class JsonFormatter(logging.Formatter):
    """One JSON object per line: time (UTC), level, logger, message and any traceback."""

    def format(self, record: logging.LogRecord) -> str:
        """Return a record as a line."""
        at = datetime.datetime.fromtimestamp(record.created, datetime.UTC)
        content = {
            "time": at.isoformat(timespec="milliseconds"),
            "level": record.levelname,
            "logger": record.name,
            "message": record.getMessage(),
        }
        if record.exc_info:
            content["exception"] = self.formatException(record.exc_info)
        return escape_json(json.dumps(content, ensure_ascii=False))


class LogFileHandler(logging.StreamHandler):  # type: ignore[type-arg]
    """Log handler that writes to standard error and rotates the file behind that stream."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self._path = path
        self._bytes_max = bytes_max()

    def emit(self, record: logging.LogRecord) -> None:
        """Write a record, then rotate the file if it is too large."""
        super().emit(record)
        if os.fstat(_OUTPUTS[-1]).st_size > self._bytes_max:
            with suppress(OSError):  # keep logging to the oversized file
                self._rotate()

    def _rotate(self) -> None:
        if not os.path.samestat(self._path.stat(), os.fstat(_OUTPUTS[-1])):
            return  # an external tool has rotated the file
        rotate_if_full(self._path)
        with open_private(self._path, "ab") as fresh:
            for output in _OUTPUTS:
                os.dup2(fresh.fileno(), output)
