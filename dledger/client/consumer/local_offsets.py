"""Offsets of a broadcasting consumer: in a file of its own, for nobody shares its messages.

The file belongs to one consumer at a time, which locks another file beside it. A second consumer
of the same group on the same machine takes the next number. A `client_id` in the session's settings
makes the name certain. Without one nobody can tell, after a restart, whose file was whose: so
consumers that lived at the same time all go on where the slowest of them was. What the others had
read since then comes to them again, and nobody misses anything.

    {"version": 1, "since_ms": 1000, "until_ms": 5000,
     "offsets": [{"topic": "t", "broker": "broker-a", "queue": 0, "offset": 42}, …]}

`since_ms` and `until_ms` say when the file's last owner lived, to a few seconds.

Durability: written to a new file which then takes the old one's place. Survives the process.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import json
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import IO

import msgspec

from dledger.client.cluster.session import ClientSession
from dledger.client.config import PushConsumerConfig
from dledger.client.consumer.offsets import Offsets
from dledger.errors import ConfigError
from dledger.model import MessageQueue
from dledger.runtime.private_files import make_folder, open_private, write_file

_FILES_MAX = 256
_SIGN_OF_LIFE_MS = 10_000
_UNSAFE = re.compile(r"[^A-Za-z0-9_%.@-]")


class _Entry(msgspec.Struct):
    topic: str
    broker: str
    queue: int
    offset: int


class _File(msgspec.Struct):
    version: int
    offsets: list[_Entry]
    since_ms: int = 0
    until_ms: int = 0

    def lived_with(self, other: _File) -> bool:
        """Whether the last owners of two files lived at the same time."""
        known = min(self.since_ms, other.since_ms) > 0
        return known and self.since_ms <= other.until_ms and other.since_ms <= self.until_ms


class LocalOffsets(Offsets):
    """Keeps a group's offsets in a local file; asks the brokers only for bounds."""

    are_shared = False

    def __init__(self, session: ClientSession, directory: Path, name: str) -> None:
        """Takes the first free file of that name.

        Args:
            session: For questions to brokers, and for the time.
            directory: Where the files are; created if missing.
            name: The group, and what tells this consumer from others on the machine.

        Raises:
            ConfigError: The directory or file cannot be used, or all files are taken.
        """
        super().__init__(session)
        stem = _UNSAFE.sub("_", name)
        self._dirty = True
        self._wall_ms = session.wall_ms
        self._since_ms = self._until_ms = session.wall_ms()
        try:
            make_folder(directory)
            with open_private(directory / f"{stem}.turn", "ab") as turn:
                fcntl.flock(turn, fcntl.LOCK_EX)  # one at a time looks for its file
                self._path, self._lock = _take(directory, stem)
                try:
                    self._offsets = _take_up(directory, stem, self._path)
                    self._write()
                except BaseException:
                    self._lock.close()
                    raise
        except OSError as error:
            raise ConfigError("offset_directory", str(directory), str(error)) from error

    @property
    def path(self) -> Path:
        """The file."""
        return self._path

    async def committed(self, group: str, queue: MessageQueue) -> int | None:
        """Returns the next offset this consumer will read; `None` if it never committed one."""
        return self._offsets.get(queue)

    async def commit(
        self,
        group: str,
        queue: MessageQueue,
        offset: int,
        *,
        timeout_s: float | None = None,
        only: str = "",
    ) -> None:
        """Sets the next offset this consumer will read; `flush` writes it."""
        if self._offsets.get(queue) != offset:
            self._offsets[queue] = offset
            self._dirty = True

    async def flush(self) -> None:
        """Writes what was committed, and now and then that its owner lives.

        Raises:
            ConfigError: The file cannot be written.
        """
        if self._dirty or self._wall_ms() - self._until_ms >= _SIGN_OF_LIFE_MS:
            try:
                self._write()
            except OSError as error:
                raise ConfigError("offset_directory", str(self._path), str(error)) from error

    def close(self) -> None:
        """Leaves the file to the next one."""
        self._lock.close()

    def _write(self) -> None:
        self._until_ms = self._wall_ms()
        _write(self._path, _file(self._offsets, self._since_ms, self._until_ms))
        self._dirty = False


def open_local_offsets(
    session: ClientSession, group: str, config: PushConsumerConfig
) -> LocalOffsets:
    """Returns the offsets of a broadcasting consumer as its settings say.

    Raises:
        ConfigError: The directory or file cannot be used.
    """
    given = config.offset_directory
    directory = Path(given) if given else Path.home() / ".dledger" / "offsets"
    client_id = config.session.client_id
    return LocalOffsets(session, directory, f"{client_id}@{group}" if client_id else group)


def _files(directory: Path, name: str) -> Iterator[Path]:
    """Yields the files of a name, whether or not they exist."""
    yield directory / f"{name}.json"
    for number in range(2, _FILES_MAX + 1):
        yield directory / f"{name}.{number}.json"


def _take(directory: Path, name: str) -> tuple[Path, IO[bytes]]:
    for path in _files(directory, name):
        lock = _lock(path)
        if lock is not None:
            return path, lock
    raise ConfigError("offset_directory", str(directory), f"{_FILES_MAX} files of {name} are taken")


def _lock(path: Path) -> IO[bytes] | None:
    """Locks a file by the one beside it; returns `None` if it belongs to somebody."""
    lock = open_private(path.with_suffix(".lock"), "ab")
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        lock.close()
        if error.errno not in (errno.EAGAIN, errno.EACCES):
            raise
        return None
    return lock


def _take_up(directory: Path, name: str, path: Path) -> dict[MessageQueue, int]:
    """Returns where the new owner of a file goes on.

    If its last owner did not live alone, the files of the others that nobody has now are set to the
    same offsets.
    """
    mine = _read(path)
    offsets = _offsets(mine)
    left: list[tuple[Path, _File]] = []
    for other in _files(directory, name):
        if other == path or not other.exists() or (lock := _lock(other)) is None:
            continue
        lock.close()
        with contextlib.suppress(ConfigError):  # whoever takes a damaged one is told
            content = _read(other)
            if content.lived_with(mine):
                left.append((other, content))
    for _, content in left:
        for queue, offset in _offsets(content).items():
            offsets[queue] = min(offset, offsets.get(queue, offset))
    for other, content in left:
        _write(other, _file(offsets, content.since_ms, content.until_ms))
    return offsets


def _read(path: Path) -> _File:
    try:
        data = path.read_bytes()
    except FileNotFoundError:
        return _File(1, [])
    try:
        content = msgspec.json.decode(data, type=_File)
    except (msgspec.DecodeError, json.JSONDecodeError) as error:
        rule = f"is not an offset file, move it away: {error}"
        raise ConfigError("offset_directory", str(path), rule) from error
    if content.version != 1:
        raise ConfigError("offset_directory", str(path), f"is of version {content.version}")
    return content


def _write(path: Path, content: _File) -> None:
    partial = path.with_suffix(".partial")
    write_file(partial, msgspec.json.encode(content))
    os.replace(partial, path)


def _file(offsets: dict[MessageQueue, int], since_ms: int, until_ms: int) -> _File:
    entries = [_Entry(*queue, offset) for queue, offset in sorted(offsets.items())]
    return _File(1, entries, since_ms, until_ms)


def _offsets(content: _File) -> dict[MessageQueue, int]:
    return {
        MessageQueue(entry.topic, entry.broker, entry.queue): entry.offset
        for entry in content.offsets
    }
