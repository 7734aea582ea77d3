"""The limit on the number of deduplication ids."""

from __future__ import annotations

import math
from typing import Final, NamedTuple

from broker.config import DEDUP_IDS_MAX
from broker.context import BrokerContext
from broker.messages.fair_share import Shortage
from broker.replicated import dedup_table, id_ranges
from broker.replicated.feature_levels import Level
from broker.system_topics import POINTER_TOPIC
from dledger.errors import DiskFullError, FlowControlError

STATE_IDS_MAX: Final = 20_000_000  # the default while ids take memory and enlarge snapshots
# Ids do not wait for the share of kept messages, because draining those may need ids. The two
# shares together must therefore leave room for all other messages.
DISK_SHARE_MAX: Final = 0.2
IMPORT_SHARE_MAX: Final = 0.75  # of the limit; copied ids leave the rest to sends
POINTER_SHARE_MAX: Final = 0.5  # of the limit; from there on, ids get no pointers
RESERVE_UNITS: Final = 3  # of `disk_free_min_bytes`: for moves and merges on a small disk
TYPICAL_BYTES_PER_ID: Final = 100  # in the log
INDEX_BYTES_PER_ID: Final = 30  # including slots that have expired


class IdLimit(NamedTuple):
    """The number of ids beyond which new ones are refused, and whether the disk sets it."""

    id_count: int
    is_for_disk: bool = False

    def error(self, shortage: Shortage) -> FlowControlError:
        """Return the error for a refused id."""
        name, remedy = f"limits.dedup_ids_max = {self.id_count}", "raise the limit"
        if self.is_for_disk:
            name = f"the limit for deduplication ids, {DISK_SHARE_MAX:.0%} of the disk,"
            remedy = "add disk space"
        cause = f"{shortage.describe(name, 'ids')}; {remedy}"
        return FlowControlError(
            f"{cause}, or shorten the windows with `dledger topic update --dedup-window`"
        )


def id_limit(context: BrokerContext) -> IdLimit:
    """Return the configured limit or, if fewer ids of the current size fit on the disk, that."""
    configured = context.config.limits.dedup_ids_max
    if context.store.level < Level.DATA_IN_LOG:
        return IdLimit(STATE_IDS_MAX if configured == DEDUP_IDS_MAX else configured)
    _, id_count, size_bytes = id_ranges.totals(context.store.rows)
    if not id_count:
        return IdLimit(configured)
    usable_bytes = max(context.gate.usable_bytes, context.config.store.disk_free_min_bytes)
    fitting = _fitting_count(usable_bytes, size_bytes / id_count) + _state_id_count(context)
    return IdLimit(min(configured, fitting), is_for_disk=fitting < configured)


def has_room_for_pointers(context: BrokerContext, count: int) -> bool:
    """Return whether a home may store pointers. Raise `DLedgerError` if it should later."""
    try:
        context.gate.check_new_data()
    except DiskFullError:
        return False
    used = dedup_table.id_count(context.store.rows)
    return used + count <= POINTER_SHARE_MAX * id_limit(context).id_count


def export_count(context: BrokerContext) -> int:
    """Return how many ids this broker group would pass on if it retired. Pointers stay."""
    rows, keeper = context.store.rows, context.store.topic(POINTER_TOPIC)
    return dedup_table.id_count(rows) - (id_ranges.count_of(rows, keeper.topic_id) if keeper else 0)


def import_room(context: BrokerContext) -> int:
    """Return how many more ids this broker group takes from one that retires."""
    return _room(context, id_limit(context).id_count)


def expected_import_room(context: BrokerContext) -> int:
    """Return `import_room` as it will be once the copied ids have their reserves on the disk."""
    _, id_count, size_bytes = id_ranges.totals(context.store.rows)
    bytes_per_id = size_bytes / id_count if id_count else TYPICAL_BYTES_PER_ID
    reserve_bytes = RESERVE_UNITS * context.config.store.disk_free_min_bytes
    fitting = _fitting_count(context.gate.usable_bytes - reserve_bytes, bytes_per_id)
    return _room(context, min(id_limit(context).id_count, fitting + _state_id_count(context)))


def _room(context: BrokerContext, limit: int) -> int:
    return max(0, math.ceil(IMPORT_SHARE_MAX * limit) - dedup_table.id_count(context.store.rows))


def _state_id_count(context: BrokerContext) -> int:
    """Return the number of ids from before the upgrade. They take none of the share of the disk."""
    is_upgraded = context.store.level >= Level.DATA_IN_LOG
    return dedup_table.counts(context.store.rows)[1] if is_upgraded else 0


def _fitting_count(usable_bytes: int, bytes_per_id: float) -> int:
    return int(DISK_SHARE_MAX * usable_bytes / (bytes_per_id + INDEX_BYTES_PER_ID))
