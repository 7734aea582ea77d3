"""How far each standby is behind the leader, derived from the part of the log that it lacks."""

from __future__ import annotations

from typing import Final, NamedTuple

from broker.context import BrokerContext
from broker.replicated.entry_times import time_of
from broker.replicated.group_clock import complete_since
from dledger.errors import StoreError

_ENTRIES_MAX: Final = 64
_BYTES_MAX: Final = 256 * 1024


class StandbyLag(NamedTuple):
    """The lag of one standby. It is None if the standby has not responded to this leader.

    Attributes:
        is_connected: Whether the leader is connected to it.
        size_bytes: The size of the log entries that it has not confirmed.
        seconds: The age of the oldest of these entries.
    """

    is_connected: bool
    size_bytes: int | None = None
    seconds: float | None = None


def standby_lags(context: BrokerContext) -> dict[str, StandbyLag]:
    """Return the lag of each standby by replica ID. Empty unless this is the leader."""
    progress = context.raft.peer_progress()
    return {
        name: _lag(context, progress[name]["match_index"], bool(progress[name]["connected"]))
        for name in context.raft.configuration.standbys
        if name in progress
    }


def _lag(context: BrokerContext, match_index: int, is_connected: bool) -> StandbyLag:
    log = context.log
    if not match_index:
        return StandbyLag(is_connected)
    if match_index >= log.last_index:
        return StandbyLag(is_connected, 0, 0.0)
    first = max(match_index + 1, log.first_index)
    try:
        offset = log.offset_of(first)
        entries = log.peek_entries(first, _ENTRIES_MAX, _BYTES_MAX)
    except StoreError:
        return StandbyLag(is_connected)
    stored_ms = next(filter(None, (time_of(entry.body) for entry in entries)), None)
    if stored_ms is not None:
        age_ms = context.clock.wall_ms() - stored_ms
    else:
        now_ms = context.group_clock.now_ms()
        age_ms = now_ms - (complete_since(context.store.rows, offset + 1) or now_ms)
    return StandbyLag(is_connected, log.offset_end - offset, max(0, age_ms) / 1000)
