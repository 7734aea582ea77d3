"""Wire format of Raft messages: a length prefix, a msgpack header and raw log records.

    0        4        6                6 + n
    +--------+--------+----------------+---------------------+
    | total  | n      | msgpack header | records, as stored  |
    +--------+--------+----------------+---------------------+
      uint32   uint16   n bytes          total - 2 - n bytes

`total` counts the bytes that follow it. Both lengths are validated before the frame is read. The
header is a map whose `type` names the message. Names follow pysyncobj: `next_node_idx` is the
AppendEntries response and `response_vote` is a granted vote. Nothing is pickled.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Any

import msgspec

from dledger.errors import FrameTooLargeError, RemoteProtocolError
from dledger.raft.interfaces import Buffer

PREFIX = struct.Struct(">IH")
RAFT_FRAME_BYTES_MAX = 32 * 1024 * 1024

# Required fields of each message type, validated before the engine sees the message.
_FIELDS: dict[str, dict[str, type | tuple[type, ...]]] = {
    "append_entries": {
        "term": int,
        "commit_index": int,
        "prevLogIdx": int,
        "prevLogTerm": int,
        "session": int,
        "round": int,
    },
    "next_node_idx": {
        "term": int,
        "next_node_idx": int,
        "success": bool,
        "reset": bool,
        "session": int,
        "round": int,
    },
    "request_vote": {"term": int, "last_log_index": int, "last_log_term": int},
    "response_vote": {"term": int},
    "pre_vote": {"term": int, "round": int, "last_log_index": int, "last_log_term": int},
    "pre_vote_response": {"term": int, "round": int, "current_term": int, "granted": bool},
    "timeout_now": {"term": int},
    "snapshot_piece": {
        "term": int,
        "round": int,
        "applied_index": int,
        "size": int,
        "crc": int,
        "position": int,
        "piece_crc": int,
    },
    "snapshot_end": {
        "term": int,
        "round": int,
        "applied_index": int,
        "crc": int,
        "configuration": bytes,
    },
    "snapshot_reply": {
        "term": int,
        "round": int,
        "applied_index": int,
        "position": int,
        "first_index": int,
    },
    "repair_request": {"damage": list},
    "repair_response": {
        "damage": list,
        "has_before": bool,
        "has_after": bool,
        "commit_index": int,
        "leader_term": int,
    },
}

# Messages that bypass the engine. See `RepairLink`.
REPAIR_TYPES = frozenset({"repair_request", "repair_response"})

# Optional fields. Older releases neither send nor read some of them.
_LATER_FIELDS: dict[str, dict[str, type]] = {
    "append_entries": {"unapplied": int, "awaited": int},
    "next_node_idx": {"full": bool, "applied": int, "blocked": bool, "copying": bool},
}

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(dict[str, Any]).decode


def encode_message(message: dict[str, Any]) -> list[Buffer]:
    """Encode a message as a list of buffers to write in order. Records are not copied."""
    records: Sequence[Buffer] = ()
    if "records" in message:
        message = message.copy()
        records = message.pop("records")
    header = _encode(message)
    size = 2 + len(header) + sum(map(len, records))
    if size > RAFT_FRAME_BYTES_MAX:
        raise FrameTooLargeError(size, RAFT_FRAME_BYTES_MAX)
    return [PREFIX.pack(size, len(header)) + header, *records]


def decode_message(header: Buffer, payload: bytes) -> dict[str, Any]:
    """Decode and validate a message from a frame's header and payload.

    Raises:
        RemoteProtocolError: The message is malformed or of an unknown type.
    """
    try:
        message = _decode(header)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise RemoteProtocolError(f"undecodable Raft message: {error}") from error
    fields = _FIELDS.get(str(message.get("type")))
    if fields is None:
        raise RemoteProtocolError(f"unknown Raft message type {message.get('type')!r}")
    for name, type_ in fields.items():
        if type(message.get(name)) is not type_:  # exact type: a bool is not an int
            raise RemoteProtocolError(
                f"Raft message {message['type']}: field {name} is missing or has the wrong type"
            )
    for name, type_ in _LATER_FIELDS.get(message["type"], {}).items():
        if name in message and type(message[name]) is not type_:
            raise RemoteProtocolError(
                f"Raft message {message['type']}: field {name} has the wrong type"
            )
    message["payload"] = payload
    return message


class MessageDecoder:
    """Incremental frame decoder. Validates lengths first and buffers at most one frame."""

    def __init__(self, frame_bytes_max: int = RAFT_FRAME_BYTES_MAX) -> None:
        self._buffer = bytearray()
        self._frame_bytes_max = frame_bytes_max

    def receive_data(self, data: Buffer) -> list[tuple[bytes, bytes]]:
        """Consume bytes and return the header and payload of each complete frame.

        Raises:
            RemoteProtocolError: A length is invalid. The stream cannot be used further.
        """
        if not self._buffer and len(data) >= PREFIX.size:
            total, header_size = PREFIX.unpack_from(data)
            if len(data) == 4 + total and 2 + header_size <= total <= self._frame_bytes_max:
                body = PREFIX.size + header_size  # fast path: exactly one whole frame
                return [(bytes(data[PREFIX.size : body]), bytes(data[body:]))]
        self._buffer += data
        frames: list[tuple[bytes, bytes]] = []
        position = 0
        with memoryview(self._buffer) as view:
            while len(view) - position >= PREFIX.size:
                total, header_size = PREFIX.unpack_from(view, position)
                if total > self._frame_bytes_max:
                    raise FrameTooLargeError(total, self._frame_bytes_max)
                if total < 2 + header_size:
                    raise RemoteProtocolError("Raft frame: header longer than the frame")
                end = position + 4 + total
                if end > len(view):
                    break
                body = position + PREFIX.size + header_size
                frames.append((bytes(view[position + PREFIX.size : body]), bytes(view[body:end])))
                position = end
        if position:
            del self._buffer[:position]
        return frames
