"""The commands that change `catalog_table`. No I/O.

Each checks its own conditions when it is applied, so a leader may act on an outdated state. Their
entries are synced before they count toward a majority, whatever `store.flush` says.
"""

from __future__ import annotations

from typing import Final

import msgspec

from broker.replicated import catalog_table as table
from broker.replicated import catalog_topics, fence, missed_deletions, users
from broker.replicated.applied_effects import AppliedEffects
from broker.replicated.catalog_table import Local, Slot
from dledger.catalog import NO_EPOCH, Change, Count, Epoch, Outcome, Page, Row, Version
from dledger.topic_facts import Facts
from store.state.feature_tables import RowChanges
from store.state.write_batch import WriteBatch

SIZE_BYTES_MAX: Final = 64 << 20
TOMBSTONES_MAX: Final = 10_000
SWEEP_KEYS_MAX: Final = 2000


class Promise(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Record a higher epoch, and the catalog's id if that is new. Result: whether it is ours."""

    catalog_id: Epoch
    epoch: Epoch
    wall_ms: Count = 0


class BeginEpoch(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Become the owner in the promised epoch, and write rows. Result: whether that happened."""

    epoch: Epoch
    change: Change


class WriteRows(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Change rows as the owner of an epoch. Result: an `Outcome`."""

    epoch: Epoch
    change: Change


class StorePage(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Store a page from a member with this catalog and promise. Result: whether it was stored."""

    catalog_id: Epoch
    promise: Epoch
    page: Page


class SweepSpare(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Delete some of the spare's rows. Result: True."""


class LeaveCatalog(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """Drop the copy, and belong to another catalog. Result: whether the spare allowed that."""

    catalog_id: Epoch
    epoch: Epoch


class FollowAccess(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """Take users and teams from the copy from now on; with `NO_VERSION`, stop. Result: True."""

    publication: Version


class StoreStated(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """Store or delete another member's unreported facts, by topic. Result: True."""

    member: str
    changes: dict[str, Facts | None]


class StoreTrusted(msgspec.Struct, frozen=True, array_like=True, tag=9):
    """Store the members that the leader does not doubt. Result: True."""

    trusted: catalog_topics.Trusted


class StoreMissed(msgspec.Struct, frozen=True, array_like=True, tag=10):
    """Store or delete the row of a missed deletion. Result: whether that happened."""

    missed: missed_deletions.Missed
    is_done: bool = False


Step = (
    Promise
    | BeginEpoch
    | WriteRows
    | StorePage
    | SweepSpare
    | LeaveCatalog
    | FollowAccess
    | StoreStated
    | StoreTrusted
    | StoreMissed
)


class UpdateCatalog(msgspec.Struct, frozen=True, array_like=True):
    """Command that applies one step. Result: that of the step."""

    step: Step


def apply(batch: WriteBatch, command: UpdateCatalog, effects: AppliedEffects) -> int:
    """Apply a step, and return its result."""
    local, before = table.read_local(batch.rows), users.versions(batch.rows)
    result = _apply_step(batch.rows, local, command.step)
    table.put_local(batch.rows, local)
    if users.versions(batch.rows) != before:
        effects.settings |= users.mirror(batch.rows) > 0
    effects.catalog = True
    return int(result)


def _apply_step(rows: RowChanges, local: Local, step: Step) -> int:
    match step:
        case Promise():
            return _promise(local, step)
        case BeginEpoch():
            return _begin_epoch(rows, local, step)
        case WriteRows(epoch, change):
            is_owner = local.is_owner and local.promise == epoch
            return _write(rows, local.copy, epoch, change) if is_owner else Outcome.NOT_OWNER
        case StorePage():
            return _store_page(rows, local, step)
        case SweepSpare():
            table.clear_slot(rows, local.spare, SWEEP_KEYS_MAX)
            local.spare = Slot(local.spare.number)
            return True
        case LeaveCatalog():
            return _leave(rows, local, step)
        case FollowAccess():
            users.follow(rows, step.publication)
            return True
        case StoreStated():
            catalog_topics.put_stated(rows, step.member, step.changes)
            return True
        case StoreTrusted():
            catalog_topics.put_trusted(rows, step.trusted)
            return True
        case StoreMissed(missed, is_done):
            return (missed_deletions.remove if is_done else missed_deletions.put)(rows, missed)


def _promise(local: Local, step: Promise) -> bool:
    local.joined_ms = local.joined_ms or step.wall_ms
    if local.catalog_id == NO_EPOCH:
        local.catalog_id = step.catalog_id
    elif step.catalog_id not in (NO_EPOCH, local.catalog_id):
        return False
    if step.epoch > local.promise:
        local.promise, local.is_owner = step.epoch, False
    return True


def _begin_epoch(rows: RowChanges, local: Local, step: BeginEpoch) -> bool:
    fenced = fence.state_of(rows)
    is_unused = local.copy.version.epoch < step.epoch == local.promise
    if not is_unused or fenced.is_fenced or fenced.is_retired:
        return False
    if local.catalog_id == NO_EPOCH:
        local.catalog_id = step.epoch
    local.is_owner = True
    local.copy.version = Version(step.epoch, local.copy.version.sequence)
    _write(rows, local.copy, step.epoch, step.change)  # a full catalog needs an owner too
    return True


def _write(rows: RowChanges, copy: Slot, epoch: Epoch, change: Change) -> Outcome:
    if any(len(key.encode()) > table.KEY_BYTES_MAX for key in (*change.values, *change.expected)):
        return Outcome.TOO_LARGE
    if any(table.read_row(rows, key).version != it for key, it in change.expected.items()):
        return Outcome.CONFLICT
    version = Version(epoch, copy.version.sequence + 1)
    values = change.values
    written = [Row(key, value, version) for key, value in values.items()]
    size_bytes = table.size_of(written)
    added_bytes = size_bytes - table.size_of(table.read_row(rows, key) for key in values)
    is_addition = added_bytes > 0 and any(row.value is not None for row in written)
    if size_bytes > table.PAGE_BYTES_MAX or (
        is_addition and copy.size_bytes + added_bytes > SIZE_BYTES_MAX
    ):
        return Outcome.TOO_LARGE
    copy.version = version
    rows.changed_topics |= catalog_topics.topics_in(values)
    for row in written:
        table.put_row(rows, copy, row)
    while copy.tombstone_count > TOMBSTONES_MAX and (oldest := table.oldest_tombstone(rows, copy)):
        table.drop_tombstones(rows, copy, oldest.version.sequence)
    return Outcome.WRITTEN


def _store_page(rows: RowChanges, local: Local, step: StorePage) -> bool:
    page, slot = step.page, local.copy if step.page.cursor is None else local.spare
    is_current = (step.catalog_id, step.promise) == (local.catalog_id, local.promise)
    if not is_current or local.is_owner or page.version <= local.copy.version:
        return False
    if page.cursor is None:
        follows = page.since <= slot.version and page.since.epoch == page.version.epoch
    elif page.cursor == 0:
        follows = not table.has_spare_rows(rows)
    else:  # a sender that has lost entries since the former page would leave out rows
        is_next = (page.since, page.cursor) == (slot.since, slot.cursor)
        follows = is_next and page.version >= slot.version
    if not follows:
        return False
    for row in page.rows:
        table.put_row(rows, slot, row)
    rows.changed_topics |= catalog_topics.topics_in(row.key for row in page.rows)
    table.drop_tombstones(rows, slot, page.dropped)
    slot.version, slot.since = page.version, page.since
    if page.is_last and slot is local.spare:
        local.copy, local.spare = slot, Slot(local.copy.number)
        rows.changed_topics.add(catalog_topics.EVERY_TOPIC)
    return True


def _leave(rows: RowChanges, local: Local, step: LeaveCatalog) -> bool:
    if table.has_spare_rows(rows):
        return False
    local.catalog_id, local.promise, local.is_owner = step.catalog_id, step.epoch, False
    local.copy, local.spare = Slot(local.spare.number), Slot(local.copy.number)
    rows.changed_topics.add(catalog_topics.EVERY_TOPIC)
    return True
