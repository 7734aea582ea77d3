"""How much of a replica's disk the log may use."""

from __future__ import annotations

import logging
from typing import Final

from broker.context import BrokerContext
from broker.disk.stores import Stores
from store.filesystem import FileSystem

logger = logging.getLogger(__name__)

# Sends to topics that are kept until consumed stop when their backlog has this share of the space.
# The rest keeps other topics running, and bounds how often the backlog is moved.
KEPT_SHARE_MAX: Final = 2 / 3


class DiskBudget:
    """The free space that retention maintains, and the space that is left for the log."""

    def __init__(self, context: BrokerContext, stores: Stores, fs: FileSystem) -> None:
        self._context = context
        self._stores = stores
        self._fs = fs

    def usable_bytes(self) -> int:
        """Return the size to which the log can grow."""
        return self._stores.log.size_bytes + self._free_bytes() - self._wanted_free_bytes()

    def bytes_short(self) -> int:
        """Return the number of bytes that retention must free on this replica's disk."""
        if not self._context.config.store.retention_free_bytes:
            return 0
        return max(0, self._wanted_free_bytes() - self._free_bytes())

    def must_free_for_followers(self) -> bool:
        """Return whether followers with full disks block writes, and retention may help."""
        context = self._context
        return bool(context.config.store.retention_free_bytes and context.raft.full_replicas)

    def is_too_low_for_followers(self) -> bool:
        """Return whether space is too low to keep extra segments for slow followers.

        The threshold is above the one at which the leader transfers leadership.
        """
        section = self._context.config.store
        least = max(section.retention_free_bytes, 4 * section.disk_free_min_bytes)
        return self._free_bytes() < least

    def reserve_for(self, kept_bytes: int) -> None:
        """Update the write gate for the size of the unconsumed messages that must be kept."""
        gate, sizes = self._context.gate, (s.end - s.base for s in self._stores.log.segments())
        # Deleting a segment first needs space for the messages that are moved out of it.
        gate.reserved_bytes = min(kept_bytes, max(sizes, default=0))
        is_short = kept_bytes > max(0, KEPT_SHARE_MAX * self.usable_bytes())
        if is_short and not gate.is_disk_short:
            logger.warning(
                "unconsumed messages fill the disk, sends to topics that are kept until consumed "
                "are refused: kept_bytes=%d",
                kept_bytes,
            )
        gate.is_disk_short = is_short

    def _free_bytes(self) -> int:
        return self._fs.free_bytes(self._context.config.data_directory)

    def _wanted_free_bytes(self) -> int:
        """Return the space to keep free, including that for a snapshot and for moving messages."""
        context = self._context
        needed_bytes = context.store.snapshot_bytes() + context.gate.reserved_bytes
        return context.config.store.retention_free_bytes + needed_bytes
