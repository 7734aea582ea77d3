"""The MOVE_MESSAGES command, which copies messages that must stay out of old log segments. No I/O.

The copies are byte-identical, so they keep their queue offset, store time and original physical
offset, from which their message ID is made. Only the message index changes: it points to the copy,
and finds it by its keys and by its original physical offset. All integers are big-endian.

    offset  size  field
    0       1     type 0x44
    1       1     version 1
    2       8     physical offset of this command's first byte
    10            for each message: topic id u32, queue id u32, queue offset u64, tag hash i64,
                  then the message in stored format

Requires `Level.TOPIC_POLICIES`.
"""

from __future__ import annotations

from collections.abc import Iterator
from struct import Struct
from typing import Final, NamedTuple

from broker.replicated.command_types import CommandType
from broker.replicated.messages_command import KEYS_INDEXED_MAX
from dledger.errors import InvariantError, RemoteProtocolError, invariant
from dledger.message import (
    get_property,
    split_keys,
    stored_physical_offset,
    stored_properties,
    stored_size,
    stored_store_timestamp,
)
from store.state import keys
from store.state.index_buffer import IndexChanges

VERSION: Final = 1
HEAD: Final = Struct(">BBQ")
MESSAGE_HEAD: Final = Struct(">IIQq")

Buffer = bytes | bytearray | memoryview


class MovedMessage(NamedTuple):
    """A stored message and its place in a queue."""

    topic_id: int
    queue_id: int
    queue_offset: int
    tag_hash: int
    stored: Buffer


class MoveBuilder:
    """Builder of a MOVE_MESSAGES command. Implements `raft.interfaces.StampedCommand`."""

    def __init__(self) -> None:
        self.size_bytes = HEAD.size
        self.count = 0
        self._pieces: list[bytes] = []

    def add(self, message: MovedMessage) -> None:
        """Add a copy of a message. A queue's messages must be added in queue order."""
        self._pieces += (MESSAGE_HEAD.pack(*message[:4]), bytes(message.stored))
        self.size_bytes += MESSAGE_HEAD.size + len(message.stored)
        self.count += 1

    def encode(self, body_offset: int) -> bytes:
        """Encode the command for the physical offset of its first byte."""
        return b"".join([HEAD.pack(CommandType.MOVE_MESSAGES, VERSION, body_offset), *self._pieces])


def restamped(body: bytes, body_offset: int) -> bytes:
    """Return a MOVE_MESSAGES command for another physical offset."""
    return HEAD.pack(CommandType.MOVE_MESSAGES, VERSION, body_offset) + body[HEAD.size :]


def decode_move(body: Buffer) -> Iterator[tuple[int, MovedMessage]]:
    """Yield the messages of a MOVE_MESSAGES command, each after its new physical offset.

    Raises:
        InvariantError: The command is malformed or has an unknown version.
    """
    view = memoryview(body)
    invariant(len(view) > HEAD.size and view[1] == VERSION, "malformed MOVE_MESSAGES command")
    body_offset, at = HEAD.unpack_from(view)[2], HEAD.size
    while at < len(view):
        start = at + MESSAGE_HEAD.size
        try:
            stop = start + stored_size(view, start)
        except RemoteProtocolError as error:
            raise InvariantError(f"malformed MOVE_MESSAGES command: {error}") from error
        fields = (*MESSAGE_HEAD.unpack_from(view, at), view[start:stop])
        yield body_offset + start, MovedMessage._make(fields)
        at = stop


def index_move(changes: IndexChanges, body: Buffer) -> None:
    """Add the units and key records of a MOVE_MESSAGES command to `changes`."""
    units, expected = bytearray(), None
    for physical_offset, (topic_id, queue_id, offset, tag_hash, stored) in decode_move(body):
        if (topic_id, queue_id, offset) != expected:
            units = bytearray()
            changes.units.append(((topic_id, queue_id), offset, units))
        expected = (topic_id, queue_id, offset + 1)
        units += keys.UNIT.pack(physical_offset, len(stored), tag_hash)
        origin = stored_physical_offset(stored)
        changes.origins.append(origin)
        tail = keys.KEY_TAIL.pack(physical_offset, stored_store_timestamp(stored))
        for stem in (keys.moved_stem(origin), *_stems(topic_id, stored)):
            changes.keys[len(stem) + keys.PHYSICAL_OFFSET.size].append(stem + tail)


def _stems(topic_id: int, stored: Buffer) -> Iterator[bytes]:
    properties = stored_properties(stored)
    if unique_key := get_property(properties, b"UNIQ_KEY"):
        yield keys.key_stem(topic_id, unique_key, unique=True)
    words = split_keys(get_property(properties, b"KEYS") or b"")
    for word in dict.fromkeys(words[:KEYS_INDEXED_MAX]):
        yield keys.key_stem(topic_id, word, unique=False)
