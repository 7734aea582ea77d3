"""The wall clock times in log entries.

An entry is *dated* if it has messages, belongs to ack-and-send or is a reading of the group clock.
"""

from __future__ import annotations

from typing import Final

from broker.interfaces import LogView
from broker.replicated.command_types import CommandType
from broker.replicated.commands import decode_entry
from broker.replicated.messages_command import HEAD
from broker.replicated.state_machine import Buffer, messages_of
from dledger.errors import StoreError

_SCANNED_MAX: Final = 10_000
_WITH_WALL_MS: Final = (
    CommandType.COMPLETE_INPUT,
    CommandType.OUTPUTS_FORWARDED,
    CommandType.TIME_SEEN,
)


def time_until(log: LogView, last_index: int) -> int | None:
    """Return the time of the last dated entry up to an index, or None if the log lacks it."""
    first = max(log.first_index, last_index - _SCANNED_MAX)
    indexes = range(last_index, first - 1, -1) if last_index <= log.last_index else ()
    times = (time_of(entry.body) for index in indexes for entry in log.peek_entries(index, 1, 1))
    try:
        return next(filter(None, times), None)
    except StoreError:
        return None


def time_of(body: Buffer) -> int | None:
    """Return the leader's time at which it appended an entry, or None if the entry is undated."""
    if (messages := messages_of(body)) is not None:
        return int(HEAD.unpack_from(messages)[6])
    return (decode_entry(body).wall_ms or None) if body[0] in _WITH_WALL_MS else None
