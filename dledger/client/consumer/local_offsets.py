"""The local offset file of a broadcasting consumer.

A consumer holds its file by locking a `.lock` file next to it. Further consumers of the same group
on the same machine use numbered files. A `client_id` in the session settings gives the consumer a
file name of its own. Different names can lead to the same file, because unsafe characters are
replaced and a file system may ignore case. Each file therefore states its `owner`, and other names
skip that file. A file without an owner belongs to the first consumer that takes it.

Without a `client_id`, a restarted consumer cannot tell which file was its own. Consumers that ran
at the same time therefore all resume from the lowest of their offsets. Some may receive duplicates,
but none misses a message.

The file format is:

    {"version": 1, "owner": "g", "since_ms": 1000, "until_ms": 5000,
     "offsets": [{"topic": "t", "broker": "broker-a", "queue": 0, "offset": 42,
                  "saved_ms": 2000}, …]}

`since_ms` and `until_ms` give the lifetime of the last writer, to within about ten seconds.

A cluster gives offsets out again if it is created again, or restored by version 0.3 or older. A
resuming consumer therefore checks once per queue that no message before its offset is newer than
the offset, and otherwise starts at the first such message. `saved_ms` is the time of the offset;
without it, `until_ms` applies.

Durability: the file is replaced atomically and survives a crash of the process.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import IO, NamedTuple

import msgspec

from dledger.client.cluster.session import ClientSession
from dledger.client.config import PushConsumerConfig
from dledger.client.consumer.offset_requests import CommittedOffset, Offsets
from dledger.errors import ConfigError
from dledger.model import MessageQueue
from dledger.runtime.file_locks import try_lock, wait_for_lock
from dledger.runtime.private_files import make_folder, open_private, write_file

_FILES_MAX = 256
_TOUCH_INTERVAL_MS = 10_000
_LATENCY_MS = 1000  # the error with which a time is converted to the leader's clock
_UNSAFE = re.compile(r"[^A-Za-z0-9_%.@-]")


class _Entry(msgspec.Struct, omit_defaults=True):
    topic: str
    broker: str
    queue: int
    offset: int
    saved_ms: int = 0


class _Position(NamedTuple):
    """An offset, when the consumer reached it, and whether it is known to be from this cluster."""

    offset: int
    saved_ms: int
    is_checked: bool = False


class _File(msgspec.Struct):
    version: int
    offsets: list[_Entry]
    since_ms: int = 0
    until_ms: int = 0
    owner: str = ""

    def is_for(self, owner: str) -> bool:
        """Return whether a consumer with this name may use the offsets."""
        return self.owner in ("", owner)

    def overlaps(self, other: _File) -> bool:
        """Return whether the last writers of this offset file and `other` ran concurrently."""
        known = min(self.since_ms, other.since_ms) > 0
        return known and self.since_ms <= other.until_ms and other.since_ms <= self.until_ms


class LocalOffsets(Offsets):
    """An offset store in a local file. Only the bounds of queues come from the brokers."""

    are_shared = False

    def __init__(self, session: ClientSession, directory: Path, name: str) -> None:
        """Lock and read the first offset file for `name` that no other consumer has locked.

        Args:
            session: Provides the broker connections and the clock.
            directory: The directory of the files; created if missing.
            name: The consumer group, prefixed with the client id if there is one.

        Raises:
            ConfigError: The directory or file cannot be used, or all files are in use.
        """
        super().__init__(session)
        stem = _UNSAFE.sub("_", name)
        self._owner = name
        self._dirty = True
        self._wall_ms = session.wall_ms
        self._since_ms = self._until_ms = session.wall_ms()
        try:
            make_folder(directory)
            with open_private(directory / f"{stem}.turn", "ab") as lock_file:
                wait_for_lock(lock_file.fileno())  # consumers choose their files one at a time
                self._path, self._lock = _take(directory, stem, name)
                try:
                    self._offsets = _resume_offsets(directory, stem, self._path, name)
                    self._write()
                except BaseException:
                    self._lock.close()
                    raise
        except OSError as error:
            raise ConfigError("offset_directory", str(directory), str(error)) from error

    @property
    def path(self) -> Path:
        """The path of the offset file."""
        return self._path

    async def lookup(
        self, group: str, queue: MessageQueue, *, claims: bool = False
    ) -> CommittedOffset | None:
        """Return the committed offset of a queue, or `None` if there is none.

        Raises:
            DLedgerError: An offset from an earlier run could not be checked.
        """
        position = self._offsets.get(queue)
        if position is not None and not position.is_checked:
            first_newer = await self._first_after(queue, position.saved_ms)
            if self._offsets[queue] is position:
                await self.commit(group, queue, min(position.offset, first_newer))
            position = self._offsets[queue]
        return None if position is None else CommittedOffset(position.offset)

    async def _first_after(self, queue: MessageQueue, time_ms: int) -> int:
        """Return the offset of the first message that was stored after a time on our clock."""
        _, leader_ms = await self.end(queue)
        skew_ms = 0 if leader_ms is None else leader_ms - self._wall_ms()
        return await self.at_time(queue, max(0, time_ms + skew_ms + _LATENCY_MS))

    async def commit(
        self,
        group: str,
        queue: MessageQueue,
        offset: int,
        *,
        timeout_s: float | None = None,
        only: str = "",
        epoch: int | None = None,
    ) -> None:
        """Set the offset of a queue in memory; `flush` writes it."""
        known = self._offsets.get(queue)
        if known is None or known.offset != offset or not known.is_checked:
            self._offsets[queue] = _Position(offset, self._wall_ms(), is_checked=True)
            self._dirty = True

    async def flush(self) -> None:
        """Write the offset file if an offset has changed or its timestamp needs refreshing.

        Raises:
            ConfigError: The file cannot be written.
        """
        if self._dirty or self._wall_ms() - self._until_ms >= _TOUCH_INTERVAL_MS:
            try:
                self._write()
            except OSError as error:
                raise ConfigError("offset_directory", str(self._path), str(error)) from error

    def close(self) -> None:
        """Unlock the file."""
        self._lock.close()

    def _write(self) -> None:
        self._until_ms = self._wall_ms()
        _write(self._path, _file(self._offsets, self._since_ms, self._until_ms, self._owner))
        self._dirty = False


def open_local_offsets(
    session: ClientSession, group: str, config: PushConsumerConfig
) -> LocalOffsets:
    """Open the offset file of a broadcasting consumer.

    Raises:
        ConfigError: The directory or file cannot be used.
    """
    given = config.offset_directory
    directory = Path(given) if given else Path.home() / ".dledger" / "offsets"
    client_id = config.session.client_id
    return LocalOffsets(session, directory, f"{client_id}@{group}" if client_id else group)


def _files(directory: Path, name: str) -> Iterator[Path]:
    """Yield the candidate paths for `name`, whether or not they exist."""
    yield directory / f"{name}.json"
    for number in range(2, _FILES_MAX + 1):
        yield directory / f"{name}.{number}.json"


def _take(directory: Path, name: str, owner: str) -> tuple[Path, IO[bytes]]:
    """Lock a file that `owner` may use. Existing files come first, because they have offsets."""
    for path in sorted(_files(directory, name), key=lambda each: not each.exists()):
        if (lock := _lock(path)) is None:
            continue
        with contextlib.ExitStack() as ends:
            ends.enter_context(lock)
            if _read(path).is_for(owner):
                ends.pop_all()
                return path, lock
    raise ConfigError(
        "offset_directory", str(directory), (f"all {_FILES_MAX} offset files of {name} are in use")
    )


def _lock(path: Path) -> IO[bytes] | None:
    """Lock an offset file; return `None` if another consumer holds it."""
    with contextlib.ExitStack() as ends:
        lock = ends.enter_context(open_private(path.with_suffix(".lock"), "ab"))
        if not try_lock(lock.fileno()):
            return None
        ends.pop_all()
    return lock


def _resume_offsets(
    directory: Path, name: str, path: Path, owner: str
) -> dict[MessageQueue, _Position]:
    """Return the offsets at which a consumer resumes after locking the file at `path`.

    Each is the minimum over that file and all unlocked files that were in use at the same time as
    it. Those other files are rewritten with the same offsets.
    """
    mine = _read(path)
    offsets = _offsets(mine)
    left: list[tuple[Path, _File]] = []
    for other in _files(directory, name):
        if other == path or not other.exists() or (lock := _lock(other)) is None:
            continue
        lock.close()
        with contextlib.suppress(ConfigError):  # a corrupt file is reported to its next user
            content = _read(other)
            if content.is_for(owner) and content.overlaps(mine):
                left.append((other, content))
    for _, content in left:
        for queue, position in _offsets(content).items():
            offsets[queue] = min(position, offsets.get(queue, position))
    for other, content in left:
        _write(other, _file(offsets, content.since_ms, content.until_ms, content.owner))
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
        raise ConfigError(
            "offset_directory",
            str(path),
            (f"has unsupported format version {content.version}: expected 1"),
        )
    return content


def _write(path: Path, content: _File) -> None:
    partial = path.with_suffix(".partial")
    write_file(partial, msgspec.json.encode(content))
    os.replace(partial, path)


def _file(
    offsets: dict[MessageQueue, _Position], since_ms: int, until_ms: int, owner: str
) -> _File:
    entries = [_Entry(*queue, at.offset, at.saved_ms) for queue, at in sorted(offsets.items())]
    return _File(1, entries, since_ms, until_ms, owner)


def _offsets(content: _File) -> dict[MessageQueue, _Position]:
    return {
        MessageQueue(entry.topic, entry.broker, entry.queue): _Position(
            entry.offset, entry.saved_ms or content.until_ms
        )
        for entry in content.offsets
    }
