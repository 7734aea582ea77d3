"""The evidence in a backup that another broker group has left the cluster without any message.

A broker group that the nameservers do not know may merely be down, or lost. `broker-group forget`
writes an entry to the log of each remaining broker group, which says whether it had been retired.
"""

from __future__ import annotations

import mmap
from pathlib import Path

from broker.backup.manifest import Manifest
from broker.replicated.commands import encode_entry
from broker.replicated.dedup_table import RemovePeer
from store.filesystem import OsFileSystem
from store.log.config import StoreConfig
from store.log.raw_records import RawRecords
from store.log.record import HEADER_BYTES
from store.state.lmdb_env import store_errors


def was_retired(backup: Path, manifest: Manifest, name: str, since_ms: int) -> bool | None:
    """Return what a copy's latest removal of the broker group `name` says, or None without one.

    Only the segments that were written at or after `since_ms` are read.

    Raises:
        StoreError: The copy cannot be read.
    """
    with store_errors(backup):
        records = RawRecords(OsFileSystem(), backup / "log", StoreConfig().record_bytes_max)
        for segment, source in sorted(manifest.segments.items(), reverse=True):
            if source.changed_ns < since_ms * 1_000_000:
                continue
            with (
                (backup / "log" / segment).open("rb") as file,
                mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data,
            ):
                retired, other = (
                    _find_last(records, int(segment), data, RemovePeer(name, is_retired))
                    for is_retired in (True, False)
                )
            if retired != other:
                return retired > other
    return None


def _find_last(records: RawRecords, start: int, data: mmap.mmap, command: RemovePeer) -> int:
    """Return the last position of a command in the segment at offset `start`, or -1."""
    body, end = encode_entry(command), len(data)
    while (end := data.rfind(body, HEADER_BYTES, end)) >= 0:
        record = records.record_at(start + end - HEADER_BYTES)
        if record is not None and record[HEADER_BYTES:] == body:
            break
    return end
