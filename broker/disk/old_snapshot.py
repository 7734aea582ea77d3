"""Conversion of a new snapshot to the format of releases before `Level.TOPIC_POLICIES`.

While a broker group has older replicas, its snapshots keep that format. An older follower can then
install them, and an upgraded replica can be downgraded.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from broker.disk.indexer import changes_of
from broker.disk.maintenance_thread import Maintenance
from broker.disk.stores import Stores
from store.state import keys
from store.state.index_buffer import Queue
from store.state.message_index import MessageIndex
from store.state.old_format import CHUNK_UNITS, OldFormatWriter
from store.state.snapshots import SnapshotInfo

_UNITS_PER_STEP: Final = 1024 * CHUNK_UNITS
_ENTRIES_PER_STEP: Final = 1000
_BYTES_PER_STEP: Final = 1 << 20


async def convert_prepared(
    stores: Stores, maintenance: Maintenance, info: SnapshotInfo
) -> SnapshotInfo:
    """Add the message index to the prepared snapshot, and return its new manifest.

    The log must contain the snapshot's last entry, and must not be replaced meanwhile.

    Raises:
        DiskFullError: There is no space. The prepared snapshot is unchanged.

    Cost: reads the whole log.
    """
    log, writer = stores.log, OldFormatWriter(stores.snapshots.prepared_file)
    try:
        for queue, (low, high) in (await maintenance.run(writer.copy_tables)).items():
            for first in range(low - low % CHUNK_UNITS, high, _UNITS_PER_STEP):
                units = _units(stores.store.index, queue, first, min(first + _UNITS_PER_STEP, high))
                await maintenance.run(partial(writer.put_units, queue, first, units))
        index = log.first_index
        while index <= info.applied_index:
            count = min(_ENTRIES_PER_STEP, info.applied_index + 1 - index)
            entries = log.read_entries(index, count, _BYTES_PER_STEP)
            await maintenance.run(partial(writer.put_keys, changes_of(entries)))
            index += len(entries)
        await maintenance.run(writer.finish)
    finally:
        await maintenance.run(writer.discard)
    return await maintenance.run(stores.snapshots.describe_prepared)


def _units(index: MessageIndex, queue: Queue, start: int, stop: int) -> bytes:
    """Return a queue's units, with zeros for the leading ones that are no longer indexed."""
    first = next((extent.first for extent in index.extents(queue, start, stop)), stop)
    return bytes((first - start) * keys.UNIT_BYTES) + index.read(queue, first, stop)
