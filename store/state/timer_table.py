"""The timer tables, which store delayed messages in order of delivery time.

    timers       delivery time ms u64 | physical offset u64  -> the message in stored format
    timer_keys   hash of the unique key, 16 bytes | the 16 bytes above  -> empty

The table contains the whole message, not a log offset, because a delay can exceed the log's
retention and must not pin old segments. The physical offset makes the key unique, and keeps
messages with the same delivery time in store order. `timer_keys` finds a timer by the message's
unique key, for recalls.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection
from struct import Struct
from typing import Final, NamedTuple

from store.state.lmdb_env import LmdbEnvironment, WriteTransaction

TIMERS: Final = "timers"
TIMER_KEYS: Final = "timer_keys"
DATABASE_NAMES: Final = (TIMERS, TIMER_KEYS)

TIMER_KEY: Final = Struct(">QQ")
TIMER_KEY_BYTES: Final = TIMER_KEY.size
_HASH_BYTES: Final = 16
_FOUND_MAX: Final = 64  # maximum timers returned for one unique key

Buffer = bytes | bytearray | memoryview


class Timer(NamedTuple):
    """A delayed message that has not been delivered yet.

    Attributes:
        key: The packed delivery time and physical offset, which identify the timer in commands.
        stored: The message in stored format.
    """

    key: bytes
    stored: bytes

    @property
    def deliver_ms(self) -> int:
        """The delivery time in ms since the epoch."""
        return int(TIMER_KEY.unpack(self.key)[0])


def timer_key(deliver_ms: int, physical_offset: int) -> bytes:
    """Return the key that identifies a timer."""
    return TIMER_KEY.pack(deliver_ms, physical_offset)


def _unique_stem(unique_key: bytes) -> bytes:
    return hashlib.blake2b(unique_key, digest_size=_HASH_BYTES).digest()


class TimerChanges:
    """A write batch's pending changes to the timer tables."""

    def __init__(self, environment: LmdbEnvironment) -> None:
        self._environment = environment
        self._added: dict[bytes, tuple[Buffer, bytes]] = {}
        self._removed: dict[bytes, bytes] = {}  # key -> unique key of the message
        self.bytes_estimate = 0

    def add(self, key: bytes, stored: Buffer, unique_key: bytes) -> None:
        """Add a timer.

        Args:
            key: The timer's key, from `timer_key`.
            stored: The message. It is not copied and must not change before the commit.
            unique_key: The message's unique key, for recalls.
        """
        self._added[key] = (stored, unique_key)
        # A message larger than half a page needs overflow pages, and both tables dirty pages.
        self.bytes_estimate += 2 * len(stored) + 16_384

    def exists(self, key: bytes) -> bool:
        """Return whether a timer exists, including pending changes."""
        return key in self._added or (
            key not in self._removed and _get(self._environment, key) is not None
        )

    def remove(self, key: bytes, unique_key: bytes) -> None:
        """Remove an existing timer."""
        if self._added.pop(key, None) is None:
            self._removed[key] = unique_key
            self.bytes_estimate += 16_384

    def stored(self, key: bytes) -> Buffer | None:
        """Return a timer's message, including pending changes, or None."""
        added = self._added.get(key)
        if added is not None:
            return added[0]
        return None if key in self._removed else _get(self._environment, key)

    def execute(self, transaction: WriteTransaction) -> None:
        """Write the changes. May be called again with a new transaction."""
        databases = self._environment.databases
        timers, unique = databases[TIMERS], databases[TIMER_KEYS]
        for key, unique_key in self._removed.items():
            transaction.delete(key, db=timers)
            transaction.delete(_unique_stem(unique_key) + key, db=unique)
        for key, (stored, unique_key) in sorted(self._added.items()):
            transaction.put(key, bytes(stored), db=timers)
            transaction.put(_unique_stem(unique_key) + key, b"", db=unique)


class TimerReader:
    """A reader of the committed timers, available as `StateStore.timers`."""

    def __init__(self, environment: LmdbEnvironment) -> None:
        self._environment = environment

    def count(self) -> int:
        """Return the number of undelivered delayed messages, in constant time."""
        with self._environment.read() as transaction:
            return int(transaction.stat(self._environment.databases[TIMERS])["entries"])

    def used_bytes(self) -> int:
        """Return the disk space that undelivered delayed messages use, in constant time."""
        with self._environment.read() as transaction:
            total = 0
            for name in DATABASE_NAMES:
                stat = transaction.stat(self._environment.databases[name])
                pages = stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"]
                total += pages * stat["psize"]
        return total

    def exists(self, key: bytes) -> bool:
        """Return whether the delayed message with the given timer key is still undelivered."""
        return _get(self._environment, key) is not None

    def next_due_ms(self, skip: Collection[bytes] = ()) -> int | None:
        """Return the earliest delivery time of the timers not in `skip`, or None."""
        with self._environment.read() as transaction:
            cursor = transaction.cursor(self._environment.databases[TIMERS])
            found = cursor.first()
            while found:
                key = cursor.key()
                if key not in skip:
                    return int(TIMER_KEY.unpack(key)[0])
                found = cursor.next()
        return None

    def due(
        self, now_ms: int, *, count_max: int, bytes_max: int, skip: Collection[bytes] = ()
    ) -> list[Timer]:
        """Return the timers that are due, in order of delivery time.

        Args:
            now_ms: The current time.
            count_max: Maximum number of timers.
            bytes_max: Limit on the total message size. The first message may exceed it.
            skip: Keys of timers to omit.

        Cost: proportional to the number of timers returned or skipped.
        """
        timers: list[Timer] = []
        size = 0
        with self._environment.read() as transaction:
            cursor = transaction.cursor(self._environment.databases[TIMERS])
            found = cursor.first()
            while found and len(timers) < count_max:
                key = cursor.key()
                if TIMER_KEY.unpack(key)[0] > now_ms:
                    break
                if key not in skip:
                    stored = bytes(cursor.value())
                    size += len(stored)
                    if timers and size > bytes_max:
                        break
                    timers.append(Timer(bytes(key), stored))
                found = cursor.next()
        return timers

    def find(self, unique_key: bytes) -> list[Timer]:
        """Return up to 64 undelivered delayed messages with the given unique key.

        The key is matched by hash, so the caller must check the messages.
        """
        stem = _unique_stem(unique_key)
        keys: list[bytes] = []
        with self._environment.read() as transaction:
            cursor = transaction.cursor(self._environment.databases[TIMER_KEYS])
            found = cursor.set_range(stem)
            while found and len(keys) < _FOUND_MAX and cursor.key().startswith(stem):
                keys.append(bytes(cursor.key()[_HASH_BYTES:]))
                found = cursor.next()
            database = self._environment.databases[TIMERS]
            held = [(key, transaction.get(key, db=database)) for key in keys]
        return [Timer(key, bytes(stored)) for key, stored in held if stored is not None]


def _get(environment: LmdbEnvironment, key: bytes) -> bytes | None:
    with environment.read() as transaction:
        value = transaction.get(key, db=environment.databases[TIMERS])
    return None if value is None else bytes(value)
