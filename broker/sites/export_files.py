"""The finished exports in a data directory, and the record of their settled lines.

A line is *settled* once its message was sent again or discarded. The record lies in the export
itself, so that neither a further forced switch nor a restore can undo it.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec

from dledger.errors import NotFoundError
from dledger.message.task_envelopes import is_celery_signal
from dledger.remoting.bodies.exports import ExportFile, LostChange, Span
from store.durable_io import replace_file
from store.state.lmdb_env import store_errors

PREPARED: Final = "prepared"
FAILED: Final = "failed"
INCOMPLETE: Final = "INCOMPLETE"
CHANGES: Final = "CHANGES"
_SETTLED: Final = "SETTLED"  # the spans that are left of each file with settled lines
_NAME: Final = re.compile(rf"exported-[\w.-]+/({PREPARED}/|{FAILED}/)?[\w%|.-]+\.jsonl")
_PAGE_BYTES: Final = 1 << 20


class Line(msgspec.Struct):
    """The fields of an exported line that identify its message in the log."""

    topic: str = ""
    message_id: str = ""
    physical_offset: int = 0
    store_timestamp_ms: int = 0


def parse_line(text: bytes) -> Line:
    """Return the fields of a line, which are empty if it is damaged."""
    return _decoded(text, Line, Line())


class ExportFiles:
    """The exports of one replica. Methods block, and raise `StoreError`."""

    def __init__(self, data_directory: Path) -> None:
        self._root = data_directory

    def all(self) -> list[ExportFile]:
        """Return the files with lost messages."""
        with store_errors(self._root):
            return [self._file(*each) for each in self._sizes()]

    def unsettled_text(self) -> str:
        """Return the size of the unsettled lines as a decimal number, or why it is unknown."""
        try:
            return str(sum(stop - start for _, _, left in self._sizes() for start, stop in left))
        except OSError as error:
            return f"unknown: {error}"

    def changes(self) -> dict[str, list[LostChange]]:
        """Return each export's lost administrative changes. Those of version 0.3 have none."""
        with store_errors(self._root):
            paths = sorted(self._root.glob(f"exported-*/{CHANGES}"))
            return {it.parent.name: _decoded(it.read_bytes(), list[LostChange], []) for it in paths}

    def read(self, name: str, start: int, stop: int) -> list[bytes]:
        """Return the first lines of a range of bytes, about 1 MiB of them."""
        with store_errors(self._root), self._path(name).open("rb") as file:
            file.seek(start)
            data = file.read(max(0, min(stop - start, _PAGE_BYTES)))
            return (data if data.endswith(b"\n") else data + file.readline()).splitlines(True)

    def settle(self, name: str, start: int, stop: int) -> None:
        """Record that a range of a file is settled. Durability: synced on return."""
        with store_errors(self._root):
            size, (directory, _, file) = self._path(name).stat().st_size, name.partition("/")
            left = self._left(self._root / directory)
            left[file] = [
                span
                for low, high in left.get(file, [(0, size)])
                for span in ((low, min(high, start)), (max(low, start, stop), high))
                if span[0] < span[1]
            ]
            replace_file(self._root / directory / _SETTLED, msgspec.json.encode(left))

    def _sizes(self) -> Iterator[tuple[str, int, list[Span]]]:
        """Yield the name, size and unsettled lines of each file, except Celery's signals."""
        for directory in sorted(self._root.glob("exported-*/")):
            left = self._left(directory)
            for path in sorted(_files_in(directory)):
                if not is_celery_signal(path.stem) and (size := path.stat().st_size):
                    file = path.relative_to(directory).as_posix()
                    yield f"{directory.name}/{file}", size, left.get(file, [(0, size)])

    def _path(self, name: str) -> Path:
        if not (_NAME.fullmatch(name) and (self._root / name).is_file()):
            raise NotFoundError(f"this replica has no exported file {name!r:.300}")
        return self._root / name

    def _left(self, directory: Path) -> dict[str, list[Span]]:
        path = directory / _SETTLED
        return _decoded(path.read_bytes(), dict[str, list[Span]], {}) if path.exists() else {}

    def _file(self, name: str, size: int, left: list[Span]) -> ExportFile:
        is_complete = not (self._root / name.partition("/")[0] / INCOMPLETE).exists()
        with (self._root / name).open("rb") as file:
            first_ms = parse_line(file.readline()).store_timestamp_ms
        return ExportFile(name, size, left, first_ms, is_complete)


def _files_in(directory: Path) -> Iterator[Path]:
    """Yield the files of lines. Unlike `Path.rglob`, this raises if a folder is unreadable."""
    for path in directory.iterdir():
        if path.name in (PREPARED, FAILED):
            yield from _files_in(path)
        elif path.suffix == ".jsonl":
            yield path


def _decoded[T](data: bytes, type_: type[T], if_damaged: T) -> T:
    try:
        return msgspec.json.decode(data, type=type_)
    except msgspec.DecodeError, UnicodeDecodeError:
        return if_damaged
