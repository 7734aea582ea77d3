"""Settings of the CommitLog."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from dledger.errors import ConfigError

KIB: Final = 1024
MIB: Final = 1024 * 1024
FLUSH_MODES: Final = ("sync", "async")


@dataclass(frozen=True, kw_only=True)
class StoreConfig:
    """Settings of the CommitLog. They are local to the process and may differ between replicas.

    Attributes:
        segment_bytes: Preallocated size of a segment file. Larger segments mean fewer files and
            coarser retention. Crash recovery reads about one segment.
        record_bytes_max: Maximum size of a record, including its header. Also limits every length
            read from disk or from a peer.
        tail_cache_bytes: Size of the cache of the newest records, which serves replication, apply
            and tail reads without disk access. 0 disables the cache.
        flush: "sync" confirms an entry once it is on disk. "async" confirms it once it is in the
            page cache, so a machine that loses power loses up to `flush_interval_ms` of writes.
        flush_interval_ms: Interval between syncs when `flush` is "async".
        segments_mapped_max: Maximum number of sealed segments that are open for reading at once.
        disk_free_bytes_min: Free space that a new segment must leave for other files on the file
            system (LMDB, votes, logs).
    """

    segment_bytes: int = 256 * MIB
    record_bytes_max: int = 16 * MIB
    tail_cache_bytes: int = 16 * MIB
    flush: str = "sync"
    flush_interval_ms: int = 200
    segments_mapped_max: int = 8
    disk_free_bytes_min: int = 16 * MIB

    def __post_init__(self) -> None:
        self._check_range("segment_bytes", 64 * KIB, 2048 * MIB)
        self._check_range("record_bytes_max", 1 * KIB, 1024 * MIB)
        self._check_range("tail_cache_bytes", 0, 16384 * MIB)
        self._check_range("flush_interval_ms", 1, 60_000)
        self._check_range("segments_mapped_max", 1, 4096)
        self._check_range("disk_free_bytes_min", 0, 1 << 60)
        if self.flush not in FLUSH_MODES:
            raise ConfigError("store.flush", self.flush, "must be one of " + ", ".join(FLUSH_MODES))

    def _check_range(self, name: str, low: int, high: int) -> None:
        value = getattr(self, name)
        if not isinstance(value, int) or isinstance(value, bool) or not low <= value <= high:
            raise ConfigError(f"store.{name}", value, f"must be an integer from {low} to {high}")
