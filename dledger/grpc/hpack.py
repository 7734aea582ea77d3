"""Header fields of HTTP/2 (RFC 7541).

Clients name the fields that they repeat by their place in a table that both ends keep; so a call's
header block is some twenty bytes, of which only what is new in this call is text. We send few
fields, and none by that table: what we send does not depend on what was sent before.
"""

from __future__ import annotations

from typing import Final

from dledger.grpc.http2_frames import ErrorCode, Http2Error
from dledger.grpc.huffman import decode_huffman

Field = tuple[str, str]

TABLE_BYTES: Final = 4096  # of the table; what both ends begin with
_ENTRY_BYTES = 32  # what an entry counts beside its text

_STATIC: Final[tuple[Field, ...]] = (
    ("", ""),  # there is no field 0
    (":authority", ""),
    (":method", "GET"),
    (":method", "POST"),
    (":path", "/"),
    (":path", "/index.html"),
    (":scheme", "http"),
    (":scheme", "https"),
    (":status", "200"),
    (":status", "204"),
    (":status", "206"),
    (":status", "304"),
    (":status", "400"),
    (":status", "404"),
    (":status", "500"),
    ("accept-charset", ""),
    ("accept-encoding", "gzip, deflate"),
    ("accept-language", ""),
    ("accept-ranges", ""),
    ("accept", ""),
    ("access-control-allow-origin", ""),
    ("age", ""),
    ("allow", ""),
    ("authorization", ""),
    ("cache-control", ""),
    ("content-disposition", ""),
    ("content-encoding", ""),
    ("content-language", ""),
    ("content-length", ""),
    ("content-location", ""),
    ("content-range", ""),
    ("content-type", ""),
    ("cookie", ""),
    ("date", ""),
    ("etag", ""),
    ("expect", ""),
    ("expires", ""),
    ("from", ""),
    ("host", ""),
    ("if-match", ""),
    ("if-modified-since", ""),
    ("if-none-match", ""),
    ("if-range", ""),
    ("if-unmodified-since", ""),
    ("last-modified", ""),
    ("link", ""),
    ("location", ""),
    ("max-forwards", ""),
    ("proxy-authenticate", ""),
    ("proxy-authorization", ""),
    ("range", ""),
    ("referer", ""),
    ("refresh", ""),
    ("retry-after", ""),
    ("server", ""),
    ("set-cookie", ""),
    ("strict-transport-security", ""),
    ("transfer-encoding", ""),
    ("user-agent", ""),
    ("vary", ""),
    ("via", ""),
    ("www-authenticate", ""),
)
_STATIC_COUNT: Final = len(_STATIC)  # the number of the newest field of a connection
_INTEGER_MAX = 2**31

# A field that the table does not get: a text for its name, then one for its value. This first byte
# says so; with a number above it, the name is that of a field in the table.
_LITERAL = b"\0"
NO_TABLE: Final = b"\x20"  # at the start of a block: the sender uses no table from now on


class HeaderDecoder:
    """The fields that the peer sends on one connection. Every block must pass through here."""

    __slots__ = ("_capacity", "_size", "_table")

    def __init__(self) -> None:
        # Fields by their numbers: those of the standard, then those of this connection, the newest
        # first.
        self._table: list[Field] = list(_STATIC)
        self._size = 0  # of the connection's own, as the protocol counts it
        self._capacity = TABLE_BYTES

    def decode(self, block: bytes) -> list[Field]:
        """Returns the fields of a whole block, in order.

        A block of n bytes makes n fields at most, which share their texts with the table.

        Raises:
            Http2Error: The block is malformed. The table is of no use any more.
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
        text = block.decode("latin-1")  # of which most texts are slices
        at, end = 0, len(block)
        while at < end:
            first = block[at]
            at += 1
            if first > 0x80:  # a whole field by its number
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
        room = self._capacity - size
        if self._size > room:
            self._shrink(room)
        if room >= 0:  # a larger one empties the table and is not kept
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
            raise ValueError("the table's size changes behind a field")
        if capacity > TABLE_BYTES:
            raise ValueError(f"a table of {capacity} bytes, where {TABLE_BYTES} were allowed")
        self._capacity = capacity
        self._shrink(capacity)
        return at


def _integer(block: bytes, at: int, start: int) -> tuple[int, int]:
    """Returns a number that did not fit its first byte, and the position after it."""
    if block[at] < 0x80:
        return start + block[at], at + 1
    number, shift = start, 0
    while True:
        byte = block[at]
        at += 1
        number += (byte & 0x7F) << shift
        if number > _INTEGER_MAX or shift > 28:
            raise ValueError("a number without end")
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
        raise ValueError("a text longer than its block")
    if first >= 0x80:
        return decode_huffman(block[at:end]), end
    return block[at:end].decode("latin-1"), end


def encode_field(name: str, value: str) -> bytes:
    """Returns a field that leaves the table of the peer as it is.

    Args:
        name: In lower case.
        value: Without characters beyond Latin-1.
    """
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
