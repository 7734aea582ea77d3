"""The wall clock times in log entries.

An entry is *dated* if it has messages, belongs to ack-and-send or is a reading of the group clock.
"""

from __future__ import annotations

from typing import Final

from broker.replicated.command_types import CommandType
from broker.replicated.commands import decode_entry
from broker.replicated.messages_command import HEAD
from broker.replicated.state_machine import Buffer, messages_of

_WITH_WALL_MS: Final = (
    CommandType.COMPLETE_INPUT,
    CommandType.OUTPUTS_FORWARDED,
    CommandType.TIME_SEEN,
)


def time_of(body: Buffer) -> int | None:
    """Return the leader's time at which it appended an entry, or None if the entry is undated."""
    if (messages := messages_of(body)) is not None:
        return int(HEAD.unpack_from(messages)[6])
    return (decode_entry(body).wall_ms or None) if body[0] in _WITH_WALL_MS else None
