"""HPACK header compression for HTTP/2 (RFC 7541).

Clients refer to repeated fields by their index in a dynamic table, so a request's header block is
about twenty bytes plus the values that change per call. The encoder never uses the dynamic table,
so an encoded block is independent of earlier ones and can be computed once.

Only the static table comes from the `hpack` package, because its codec is too slow. A whole unary
call takes about 69 µs of CPU time. Decoding the 16 request headers of a 5.x client takes 4.5 µs
here and 52 µs with `hpack` 4.2 (11 and 68 µs if Huffman-coded). Encoding a response's headers and
trailers with `hpack` would add about 8 µs.
"""

from __future__ import annotations

from functools import cache
from typing import Final

from dledger.grpc.http2_frames import ErrorCode, Http2Error
from dledger.grpc.huffman import decode_huffman

Field = tuple[str, str]

TABLE_BYTES: Final = 4096  # initial size of the dynamic table
_ENTRY_BYTES = 32  # per-entry overhead (RFC 7541, section 4.1)

_STATIC_COUNT: Final = 62  # including the unused index 0; also the newest dynamic entry's index
_INTEGER_MAX = 2**31

# First byte of a literal field without indexing and with a literal name (section 6.2.2).
_LITERAL = b"\0"
NO_TABLE: Final = b"\x20"  # dynamic table size update to 0; must start a block


@cache
def _static_table() -> tuple[Field, ...]:
    from hpack.table import HeaderTable  # 5 ms and 0.5 MiB, so not before the first connection

    fields = [(name.decode(), value.decode()) for name, value in HeaderTable.STATIC_TABLE]
    return (("", ""), *fields)


class HeaderDecoder:
    """HPACK decoder for one connection. It must see every header block, in order."""

    __slots__ = ("_capacity", "_size", "_table")

    def __init__(self) -> None:
        # The index address space: the static table, then the dynamic table, newest entry first.
        self._table: list[Field] = list(_static_table())
        self._size = 0  # size of the dynamic table, as defined in section 4.1
        self._capacity = TABLE_BYTES

    def decode(self, block: bytes) -> list[Field]:
        """Decode a complete header block.

        A block of n bytes yields at most n fields, which share their strings with the table.

        Raises:
            Http2Error: The block is malformed. The decoder is unusable afterwards.
        """
        try:
            return self._decode(block)
        except (IndexError, ValueError) as error:
            raise Http2Error(
                ErrorCode.COMPRESSION_ERROR, f"malformed header block: {error}"
            ) from error

    def _decode(self, block: bytes) -> list[Field]:
        fields: list[Field] = []
        table = self._table
        text = block.decode("latin-1")  # most values are slices of this string
        at, end = 0, len(block)
        while at < end:
            first = block[at]
            at += 1
            if first > 0x80:  # indexed field
                number = first & 0x7F
                if number == 0x7F:
                    number, at = _integer(block, at, 0x7F)
                fields.append(table[number])
                continue
            if first >= 0x40:
                if first == 0x80:
                    raise ValueError("field 0")
                number, most = first & 0x3F, 0x3F
            elif first >= 0x20:
                at = self._resize(block, at, first & 0x1F, is_first=not fields)
                continue
            else:
                number, most = first & 0x0F, 0x0F
            if number == most:
                number, at = _integer(block, at, most)
            if number:
                name = table[number][0]
            else:
                name, at = _text(block, at)
            size = block[at]
            if size < 0x7F and at + size < end:
                at += 1
                value = text[at : at + size]
                at += size
            else:
                value, at = _text(block, at)
            field = (name, value)
            fields.append(field)
            if most == 0x3F:
                self._keep(field)
        return fields

    def _keep(self, field: Field) -> None:
        size = len(field[0]) + len(field[1]) + _ENTRY_BYTES
        available = self._capacity - size
        if self._size > available:
            self._shrink(available)
        if available >= 0:  # an oversized entry empties the table and is not added
            self._table.insert(_STATIC_COUNT, field)
            self._size += size

    def _shrink(self, most: int) -> None:
        table = self._table
        while self._size > most and len(table) > _STATIC_COUNT:
            name, value = table.pop()
            self._size -= len(name) + len(value) + _ENTRY_BYTES

    def _resize(self, block: bytes, at: int, capacity: int, *, is_first: bool) -> int:
        if capacity == 0x1F:
            capacity, at = _integer(block, at, 0x1F)
        if not is_first:
            raise ValueError("a dynamic table size update must precede all header fields")
        if capacity > TABLE_BYTES:
            raise ValueError(f"dynamic table size {capacity} exceeds the limit of {TABLE_BYTES}")
        self._capacity = capacity
        self._shrink(capacity)
        return at


def _integer(block: bytes, at: int, start: int) -> tuple[int, int]:
    """Decode an integer that overflows its prefix. Return it and its end position."""
    if block[at] < 0x80:
        return start + block[at], at + 1
    number, shift = start, 0
    while True:
        byte = block[at]
        at += 1
        number += (byte & 0x7F) << shift
        if number > _INTEGER_MAX or shift > 28:
            raise ValueError("integer is too large")
        if byte < 0x80:
            return number, at
        shift += 7


def _text(block: bytes, at: int) -> tuple[str, int]:
    first = block[at]
    at += 1
    size = first & 0x7F
    if size == 0x7F:
        size, at = _integer(block, at, 0x7F)
    end = at + size
    if end > len(block):
        raise ValueError("string extends past the end of the block")
    if first >= 0x80:
        return decode_huffman(block[at:end]), end
    return block[at:end].decode("latin-1"), end


def encode_field(name: str, value: str) -> bytes:
    """Encode a literal field without indexing. `name` must be lowercase, `value` Latin-1."""
    return _LITERAL + _encode_text(name) + _encode_text(value)


def _encode_text(text: str) -> bytes:
    data = text.encode("latin-1")
    size = len(data)
    if size < 0x7F:
        return bytes((size,)) + data
    head, size = bytearray((0x7F,)), size - 0x7F
    while size >= 0x80:
        head.append(size & 0x7F | 0x80)
        size >>= 7
    head.append(size)
    return bytes(head) + data
