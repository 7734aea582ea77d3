"""How messages of gRPC lie in the data of a stream: each behind 5 bytes.

    0            1                  5
    +------------+------------------+---------+
    | compressed | length of message| message |
    +------------+------------------+---------+
      1 byte       uint32, big endian

Messages need not begin or end where a frame of HTTP/2 does. A compressed one is taken if the call's
`grpc-encoding` is gzip.
"""

from __future__ import annotations

import struct
import zlib
from typing import Final

from dledger.grpc.calls import GrpcError, GrpcStatus

PREFIX: Final = struct.Struct(">BL")
PREFIX_BYTES: Final = PREFIX.size
ENCODINGS: Final = "identity,gzip"  # what we take
_GZIP_BITS: Final = 31


class MessageDecoder:
    """Cuts what arrives on one stream into messages."""

    __slots__ = ("_encoding", "_head", "_is_compressed", "_message", "_missing", "_size_max")

    def __init__(self, size_max: int, encoding: str = "identity") -> None:
        """Takes a limit, also on what comes of a compressed message, and how that is written."""
        self._size_max = size_max
        self._encoding = encoding
        self._is_compressed = 0  # whether the one is that is not whole
        self._head = b""  # the beginning of a prefix
        self._message = bytearray()  # what has come of one whose prefix was read
        self._missing = 0  # of that message

    @property
    def held_bytes(self) -> int:
        """What has come of a message that is not whole."""
        return len(self._message)

    @property
    def is_between(self) -> bool:
        """Whether all that came were whole messages."""
        return not self._head and not self._missing

    def receive(self, data: bytes) -> list[bytes]:
        """Returns the messages that this completes.

        Raises:
            GrpcError: A message is compressed in a way that we do not offer to take, or larger
                than the limit; nothing was kept of it. The stream cannot go on.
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
                text = f"grpc-encoding {self._encoding[:40]} is not taken, only {ENCODINGS}"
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
            raise GrpcError(GrpcStatus.INTERNAL, f"a message is no gzip data: {error}") from error
        if len(plain) > self._size_max:
            text = f"an unpacked message exceeds the limit of {self._size_max} bytes"
            raise GrpcError(GrpcStatus.RESOURCE_EXHAUSTED, text)
        if not unpacker.eof:
            raise GrpcError(GrpcStatus.INTERNAL, "a message is no gzip data: its end is missing")
        return plain

    def _keep(self, part: bytes) -> None:
        self._message += part
        self._missing -= len(part)


def encode_message(message: bytes) -> bytes:
    """Returns a message with its prefix."""
    return PREFIX.pack(0, len(message)) + message


def encode_status_text(text: str) -> str:
    """Returns a text as `grpc-message` carries it: UTF-8, whose special bytes are %XX."""
    return "".join(
        chr(byte) if 0x20 <= byte <= 0x7E and byte != 0x25 else f"%{byte:02X}"
        for byte in text.encode(errors="replace")
    )


def decode_status_text(text: str) -> str:
    """Returns what `grpc-message` says; what is not well encoded stays as it is."""
    from urllib.parse import unquote  # only where a call has failed

    return unquote(text, errors="replace")
