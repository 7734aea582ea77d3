"""The request mode (pull or pop) of each consumer group and topic. No I/O.

An operator sets the mode with SET_MESSAGE_REQUEST_MODE. Consumers that use broker-side assignment
receive it with QUERY_ASSIGNMENT. The default is pull.

Row in `pop`: "m", topic id u32, group name preceded by its length (u8) -> msgpack ModeRow.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated, Final, Literal

import msgspec

from store.state.feature_tables import POP, RowChanges, RowReader
from store.state.keys import TOPIC_ID, group_prefix
from store.state.write_batch import WriteBatch

_MODES_MAX: Final = 1 << 30

_Name = Annotated[str, msgspec.Meta(min_length=1, max_length=255)]
Mode = Literal["PULL", "POP"]
PULL: Final[Mode] = "PULL"
MODES: Final[dict[str, Mode]] = {"PULL": "PULL", "POP": "POP"}


class SetRequestMode(msgspec.Struct, frozen=True, array_like=True):
    """Command that sets whether a consumer group pulls or pops from a topic.

    Result: whether the topic exists.
    """

    group: _Name
    topic: _Name
    mode: Mode
    share_queue_count: Annotated[int, msgspec.Meta(ge=-1, le=0x7FFF_FFFF)]


class ModeRow(msgspec.Struct, frozen=True, array_like=True):
    """A stored request mode.

    Attributes:
        mode: PULL or POP.
        share_queue_count: For POP, the number of following members with which a member shares its
            queues. If 0 or less, all members pop from all queues.
    """

    mode: Mode = "PULL"
    share_queue_count: int = 0


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(ModeRow).decode


def apply(batch: WriteBatch, command: SetRequestMode) -> bool:
    """Store a mode, unless the topic does not exist."""
    topic = batch.topic(command.topic)
    if topic is None:
        return False
    row = ModeRow(command.mode, command.share_queue_count)
    batch.rows.put(POP, _key(command.group, topic.topic_id), _encode(row))
    return True


def request_mode(rows: RowReader, group: str, topic_id: int) -> ModeRow:
    """Return a consumer group's mode for a topic."""
    raw = rows.get(POP, _key(group, topic_id))
    return ModeRow() if raw is None else _decode(raw)


def request_modes(rows: RowReader) -> Iterator[tuple[str, int, ModeRow]]:
    """Yield every stored mode with its consumer group and topic ID."""
    for key, raw in rows.scan(POP, b"m"):
        (topic_id,) = TOPIC_ID.unpack_from(key, 1)
        yield key[2 + TOPIC_ID.size :].decode(), topic_id, _decode(raw)


def drop_topic(rows: RowChanges, topic_id: int) -> None:
    """Delete the modes of a deleted topic."""
    for key, _ in rows.scan(POP, b"m" + TOPIC_ID.pack(topic_id), limit=_MODES_MAX):
        rows.delete(POP, key)


def drop_group(rows: RowChanges, group: str) -> None:
    """Delete the modes of a consumer group that is deleted with its offsets.

    Cost: a scan of all stored modes.
    """
    name = group_prefix(group.encode())
    for key, _ in rows.scan(POP, b"m", limit=_MODES_MAX):
        if key[1 + TOPIC_ID.size :] == name:
            rows.delete(POP, key)


def _key(group: str, topic_id: int) -> bytes:
    return b"m" + TOPIC_ID.pack(topic_id) + group_prefix(group.encode())
