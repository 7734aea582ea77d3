"""One lock for each key, without a table that grows."""

from __future__ import annotations

import asyncio
from weakref import WeakValueDictionary


class KeyedLocks[K]:
    """Locks by key. A lock exists only while a task holds it or waits for it."""

    def __init__(self) -> None:
        self._locks = WeakValueDictionary[K, asyncio.Lock]()

    def __getitem__(self, key: K) -> asyncio.Lock:
        """Return the lock of a key."""
        return self._locks.setdefault(key, asyncio.Lock())
