"""The outputs of ack-and-send that other broker groups have yet to store. No I/O.

A *destination* is one topic of one broker group. Its outputs wait in log order. Those of one input
form a set, which is split into pieces that fit an attached command.

Rows in `outputs`:

    "c"                                          -> the newest set number, the size of all: u64 each
    "f"                                          -> the latest `OutputsForwarded.wall_ms`: u64
    "o", destination, set number u64, piece u16  -> a piece of msgpack OutputSet

A destination is the broker group's name, 0x00, the topic and 0x00. Requires `Level.DATA_IN_LOG`.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby
from struct import Struct
from typing import Final, NamedTuple

import msgspec

from broker.replicated.attached_commands import AttachedCommand, DecodedAttachedCommand
from broker.replicated.pop_table import U62
from store.state.feature_tables import OUTPUTS, RowChanges, RowReader
from store.state.lmdb_env import ReadOnlyFile

ATTACHED_PIECE: Final = 0x90
PIECE_BYTES: Final = 60_000
_ROWS_PER_SCAN: Final = 32
_COUNTS_KEY: Final = b"c"
_COUNTS: Final = Struct(">QQ")
_FORWARDED_KEY: Final = b"f"
_TIME: Final = Struct(">Q")
_POSITION: Final = Struct(">QH")


class Destination(NamedTuple):
    """The destination of pending outputs."""

    broker_name: str
    topic: str

    @property
    def prefix(self) -> bytes:
        """The start of the keys of this destination's rows."""
        return f"o{self.broker_name}\0{self.topic}\0".encode()


class CompleteInput(msgspec.Struct, frozen=True, array_like=True):
    """Command that applies attached commands for which there is no message. Result: None.

    Attributes:
        now_ms: The leader's reading of the group clock. A restore writes 0 here and in `wall_ms`.
        wall_ms: The leader's wall clock, which dates the entry for a restore to a point in time.
    """

    now_ms: U62
    commands: list[AttachedCommand]
    wall_ms: U62 = 0

    def decoded(self) -> Iterator[DecodedAttachedCommand]:
        """Yield the commands in the form in which they are applied."""
        for kind, payload in self.commands:
            yield DecodedAttachedCommand(kind, 0, 0, 0, 0, self.now_ms, payload)


class OutputsForwarded(msgspec.Struct, frozen=True, array_like=True):
    """Command that deletes a destination's sets up to and including a number. Result: None.

    Attributes:
        wall_ms: The leader's wall clock after their broker group had stored them, or 0 if it has
            not. A restore needs it; see `broker.backup.forwarded_outputs`.
    """

    destination: Destination
    number: U62
    wall_ms: U62 = 0


class _Piece(msgspec.Struct, frozen=True, array_like=True):
    destination: Destination
    index: int
    data: bytes


_encode = msgspec.msgpack.Encoder().encode
decode_piece = msgspec.msgpack.Decoder(_Piece).decode


# --- reading --------------------------------------------------------------------------------------


def counts(rows: RowReader | RowChanges) -> tuple[int, int]:
    """Return the newest set number and the size in bytes of all pending outputs."""
    raw = rows.get(OUTPUTS, _COUNTS_KEY)
    return (0, 0) if raw is None else _COUNTS.unpack(raw)


def snapshot_forwarded_ms(file: ReadOnlyFile) -> int:
    """Return when the last outputs before a snapshot were forwarded, or 0 if there were none."""
    return _time_of(file.get(_FORWARDED_KEY, OUTPUTS))


def destinations(rows: RowReader) -> Iterator[Destination]:
    """Yield the destinations that have pending outputs."""
    start = b""
    while found := rows.scan(OUTPUTS, b"o", start=start, limit=1):
        destination = Destination(*found[0][0][1 : -_POSITION.size - 1].decode().split("\0"))
        yield destination
        start = destination.prefix[:-1] + b"\1"


def oldest(rows: RowReader, destination: Destination) -> int | None:
    """Return the number of a destination's oldest set, or None if the destination is empty."""
    found = rows.scan(OUTPUTS, destination.prefix, limit=1)
    return _number_of(found[0]) if found else None


def sets(rows: RowReader, destination: Destination) -> Iterator[tuple[int, bytes]]:
    """Yield a destination's encoded sets with their numbers, oldest first."""
    for number, pieces in groupby(_pieces(rows, destination), _number_of):
        yield number, b"".join(data for _, data in pieces)


# --- changing -------------------------------------------------------------------------------------


def attached_outputs(destination: Destination, data: bytes) -> list[AttachedCommand]:
    """Return the commands that add a pending set. They must be consecutive in one log entry."""
    return [
        AttachedCommand(
            ATTACHED_PIECE, _encode(_Piece(destination, index, data[at : at + PIECE_BYTES]))
        )
        for index, at in enumerate(range(0, len(data), PIECE_BYTES))
    ]


def apply_attached(rows: RowChanges, attached: DecodedAttachedCommand) -> None:
    """Store a piece of a set."""
    piece = decode_piece(attached.payload)
    number, size_bytes = counts(rows)
    if piece.index == 0:
        number += 1
    rows.put(OUTPUTS, piece.destination.prefix + _POSITION.pack(number, piece.index), piece.data)
    rows.put(OUTPUTS, _COUNTS_KEY, _COUNTS.pack(number, size_bytes + len(piece.data)))


def apply_forwarded(rows: RowChanges, command: OutputsForwarded) -> None:
    """Delete the sets that their broker group has stored, or that an operator has dropped."""
    newest, size_bytes = counts(rows)
    for row in _pieces(rows, command.destination):
        if _number_of(row) > command.number:
            break
        rows.delete(OUTPUTS, row[0])
        size_bytes -= len(row[1])
    rows.put(OUTPUTS, _COUNTS_KEY, _COUNTS.pack(newest, size_bytes))
    if command.wall_ms > _time_of(rows.get(OUTPUTS, _FORWARDED_KEY)):
        rows.put(OUTPUTS, _FORWARDED_KEY, _TIME.pack(command.wall_ms))


def _time_of(raw: bytes | None) -> int:
    return 0 if raw is None else int(_TIME.unpack(raw)[0])


def _pieces(
    rows: RowReader | RowChanges, destination: Destination
) -> Iterator[tuple[bytes, bytes]]:
    start = b""
    while found := rows.scan(OUTPUTS, destination.prefix, start=start, limit=_ROWS_PER_SCAN):
        yield from found
        start = found[-1][0] + b"\0"


def _number_of(row: tuple[bytes, bytes]) -> int:
    number: int = _POSITION.unpack(row[0][-_POSITION.size :])[0]
    return number
