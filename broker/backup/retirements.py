"""The evidence in a backup that another broker group has left the cluster.

A broker group that the nameservers do not know may merely be down. `broker-group retire` and
`forget` also write an entry to the log of each remaining broker group.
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


def records_removal(backup: Path, manifest: Manifest, name: str, since_ms: int) -> bool:
    """Return whether a broker group's copy records that the broker group `name` has left.

    Only the segments that were written at or after `since_ms` are read.

    Raises:
        StoreError: The copy cannot be read.
    """
    body = encode_entry(RemovePeer(name))
    with store_errors(backup):
        records = RawRecords(OsFileSystem(), backup / "log", StoreConfig().record_bytes_max)
        for segment, source in sorted(manifest.segments.items(), reverse=True):
            if source.changed_ns < since_ms * 1_000_000:
                continue
            with (
                (backup / "log" / segment).open("rb") as file,
                mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data,
            ):
                at = HEADER_BYTES - 1
                while (at := data.find(body, at + 1)) >= 0:
                    record = records.record_at(int(segment) + at - HEADER_BYTES)
                    if record is not None and record[HEADER_BYTES:] == body:
                        return True
    return False
