"""The record that this broker group was retired or forgotten, and not added again. No I/O.

A *retired* broker group stores no new message of any kind, so one that is found empty stays empty.

The cluster has continued without a forgotten broker group, so its topics, bindings and
deduplication ids may be outdated. It is *fenced*: it serves consumers, but stores no sends.

The ids of its earlier sends never count again, because they may belong to a topic that was deleted
meanwhile. The marks of ack-and-send do, because their inputs are still here.

Neither a retired nor a fenced broker group owns the catalog.

Row in `dedup_ids`: "f" -> msgpack `FenceState`. Requires `Level.DATA_IN_LOG`.
"""

from __future__ import annotations

from typing import Final

import msgspec

from broker.replicated import catalog_table, dedup_table
from broker.replicated.applied_effects import AppliedEffects
from store.state.feature_tables import DEDUP_IDS, RowChanges, RowReader
from store.state.write_batch import WriteBatch

_KEY: Final = b"f"


class SetFenced(msgspec.Struct, frozen=True, array_like=True):
    """Command that fences or unfences this broker group. Result: None.

    Attributes:
        fence_id: Tells a new fence from those of other copies of the broker group's data.
        forgotten_ms: When the broker group was forgotten, or 0 if unknown. Only restores read it.
    """

    is_fenced: bool
    fence_id: int = 0
    forgotten_ms: int = 0


class SetRetired(msgspec.Struct, frozen=True, array_like=True):
    """Command that marks this broker group as retired, or removes the mark. Result: None."""

    is_retired: bool


class FenceState(msgspec.Struct, frozen=True, array_like=True):
    """The latest `SetFenced` that had an effect, its log index, and the latest `SetRetired`."""

    is_fenced: bool = False
    fence_id: int = 0
    index: int = 0
    is_retired: bool = False


_decode = msgspec.msgpack.Decoder(FenceState).decode


def state_of(rows: RowReader | RowChanges) -> FenceState:
    """Return the stored state."""
    raw = rows.get(DEDUP_IDS, _KEY)
    return FenceState() if raw is None else _decode(raw)


def apply(batch: WriteBatch, command: SetFenced, effects: AppliedEffects) -> None:
    """Change the state. The broker group leaves its peers, and joins them before its next id."""
    before = state_of(batch.rows)
    if command.is_fenced or before.is_fenced:
        fence_id = command.fence_id or before.fence_id
        state = FenceState(command.is_fenced, fence_id, effects.entry_index, before.is_retired)
        batch.rows.put(DEDUP_IDS, _KEY, msgspec.msgpack.encode(state))
        dedup_table.apply_remove_peer(batch, dedup_table.RemovePeer(""))
        catalog_table.end_ownership(batch.rows)
        effects.fence = True


def apply_retired(batch: WriteBatch, command: SetRetired, effects: AppliedEffects) -> None:
    """Set or remove the mark."""
    state = msgspec.structs.replace(state_of(batch.rows), is_retired=command.is_retired)
    batch.rows.put(DEDUP_IDS, _KEY, msgspec.msgpack.encode(state))
    if command.is_retired:
        catalog_table.end_ownership(batch.rows)
    effects.fence = True
