"""gRPC's length-prefixed message framing.

    0            1                  5
    +------------+------------------+---------+
    | compressed | length of message| message |
    +------------+------------------+---------+
      1 byte       uint32, big endian

Message boundaries are independent of HTTP/2 frame boundaries. Compressed messages are accepted if
the call's `grpc-encoding` is gzip.
"""

from __future__ import annotations

import struct
import zlib
from typing import Final

from dledger.grpc.calls import GrpcError, GrpcStatus

PREFIX: Final = struct.Struct(">BL")
PREFIX_BYTES: Final = PREFIX.size
ENCODINGS: Final = "identity,gzip"  # value of grpc-accept-encoding
_GZIP_BITS: Final = 31


class MessageDecoder:
    """Incremental decoder that splits the data of one stream into messages."""

    __slots__ = ("_encoding", "_head", "_is_compressed", "_message", "_missing", "_size_max")

    def __init__(self, size_max: int, encoding: str = "identity") -> None:
        """Create a decoder. `size_max` applies both before and after decompression."""
        self._size_max = size_max
        self._encoding = encoding
        self._is_compressed = 0  # flag of the partial message
        self._head = b""  # partial prefix
        self._message = bytearray()  # partial message
        self._missing = 0  # bytes that the partial message still needs

    @property
    def held_bytes(self) -> int:
        """Buffered bytes of a partial message."""
        return len(self._message)

    @property
    def is_at_boundary(self) -> bool:
        """Whether the data received so far ends at a message boundary."""
        return not self._head and not self._missing

    def receive(self, data: bytes) -> list[bytes]:
        """Consume data and return the messages that it completes.

        Raises:
            GrpcError: A message uses an unsupported encoding or exceeds the size limit. The message
                is not buffered, and the stream cannot continue.
        """
        messages: list[bytes] = []
        at = 0
        if self._missing:
            if len(data) < self._missing:
                self._keep(data)
                return messages
            at = self._missing
            self._message += data[:at]
            messages.append(self._plain(bytes(self._message), self._is_compressed))
            self._message = bytearray()
            self._missing = 0
        elif self._head:
            data, self._head = self._head + data, b""
        while len(data) - at >= PREFIX_BYTES:
            is_compressed, size = PREFIX.unpack_from(data, at)
            if is_compressed and self._encoding != "gzip":
                text = (
                    f"unsupported grpc-encoding {self._encoding[:40]}: expected one of {ENCODINGS}"
                )
                raise GrpcError(GrpcStatus.UNIMPLEMENTED, text)
            if size > self._size_max:
                text = f"a message of {size} bytes exceeds the limit of {self._size_max}"
                raise GrpcError(GrpcStatus.RESOURCE_EXHAUSTED, text)
            at += PREFIX_BYTES
            end = at + size
            if end > len(data):
                self._missing, self._is_compressed = size, is_compressed
                self._keep(data[at:])
                return messages
            messages.append(self._plain(data[at:end], is_compressed))
            at = end
        self._head = data[at:]
        return messages

    def _plain(self, message: bytes, is_compressed: int) -> bytes:
        if not is_compressed:
            return message
        try:
            unpacker = zlib.decompressobj(_GZIP_BITS)
            plain = unpacker.decompress(message, self._size_max + 1)
        except zlib.error as error:
            raise GrpcError(
                GrpcStatus.INTERNAL, f"invalid gzip data in a message: {error}"
            ) from error
        if len(plain) > self._size_max:
            text = f"a decompressed message exceeds the limit of {self._size_max} bytes"
            raise GrpcError(GrpcStatus.RESOURCE_EXHAUSTED, text)
        if not unpacker.eof:
            raise GrpcError(GrpcStatus.INTERNAL, "invalid gzip data in a message: it is truncated")
        return plain

    def _keep(self, part: bytes) -> None:
        self._message += part
        self._missing -= len(part)


def encode_message(message: bytes) -> bytes:
    """Return a message with its prefix."""
    return PREFIX.pack(0, len(message)) + message


def encode_status_text(text: str) -> str:
    """Percent-encode text for the `grpc-message` trailer."""
    return "".join(
        chr(byte) if 0x20 <= byte <= 0x7E and byte != 0x25 else f"%{byte:02X}"
        for byte in text.encode(errors="replace")
    )
