"""Compression of message bodies with RocketMQ's codecs: zlib, LZ4 and Zstandard.

The message's `sysFlag` identifies the codec. The decompressed size is always limited.
"""

from __future__ import annotations

import zlib

import lz4.frame
import zstandard

from dledger.codes import MessageFlag
from dledger.errors import RemoteProtocolError

DECOMPRESSED_BYTES_MAX = 32 * 1024 * 1024
_LEVEL = 5
_ZLIB_FLAGS = int(MessageFlag.COMPRESSED | MessageFlag.COMPRESSION_ZLIB)
_COMPRESSED = int(MessageFlag.COMPRESSED)
_TYPE_MASK = int(MessageFlag.COMPRESSION_MASK)
_LZ4 = int(MessageFlag.COMPRESSION_LZ4)
_ZSTD = int(MessageFlag.COMPRESSION_ZSTD)


class BodyTooLargeError(RemoteProtocolError):
    """A compressed body exceeds the limit. A client without that limit can read it."""

    def __init__(self, bytes_max: int) -> None:
        super().__init__(f"compressed message body exceeds {bytes_max} bytes when decompressed")


def compress_body(body: bytes) -> tuple[bytes, int]:
    """Compress a body with zlib, the only codec that every client supports.

    Returns:
        The bytes to store and the `sysFlag` bits to set. If compression does not reduce the size,
        the original body and 0.
    """
    compressed = zlib.compress(body, _LEVEL)
    if len(compressed) >= len(body):
        return body, 0
    return compressed, _ZLIB_FLAGS


def decompress_body(
    body: bytes | memoryview, sys_flag: int, *, bytes_max: int = DECOMPRESSED_BYTES_MAX
) -> bytes:
    """Decompress a stored body, or return it unchanged if `sys_flag` marks it as uncompressed.

    Raises:
        RemoteProtocolError: The body is corrupt, truncated, or decompresses to over `bytes_max`.
    """
    if not sys_flag & _COMPRESSED:
        return bytes(body)
    kind = sys_flag & _TYPE_MASK
    try:
        if kind == _LZ4:
            result = _from_lz4(body, bytes_max)
        elif kind == _ZSTD:
            result = _from_zstd(body, bytes_max)
        else:
            result = _from_zlib(body, bytes_max)
    except (zlib.error, RuntimeError, zstandard.ZstdError, EOFError) as exc:
        raise RemoteProtocolError(f"compressed message body is damaged: {exc}") from exc
    if len(result) > bytes_max:
        raise BodyTooLargeError(bytes_max)
    return result


def _from_zlib(body: bytes | memoryview, bytes_max: int) -> bytes:
    inflater = zlib.decompressobj()
    result = inflater.decompress(body, bytes_max + 1)
    if len(result) <= bytes_max and not inflater.eof:
        raise EOFError("it is truncated")
    return result


def _from_lz4(body: bytes | memoryview, bytes_max: int) -> bytes:
    inflater = lz4.frame.LZ4FrameDecompressor()  # type: ignore[no-untyped-call]
    result = bytes(inflater.decompress(body, bytes_max + 1))  # type: ignore[no-untyped-call]
    if len(result) <= bytes_max and not inflater.eof:
        raise EOFError("it is truncated")
    return result


def _from_zstd(body: bytes | memoryview, bytes_max: int) -> bytes:
    size = zstandard.frame_content_size(body)
    if size > bytes_max:
        raise BodyTooLargeError(bytes_max)
    inflater = zstandard.ZstdDecompressor()
    if size >= 0:
        return inflater.decompress(body)
    # The frame does not declare its size. `stream_reader` can stop at a limit but does not detect
    # truncation, and `decompressobj` detects truncation but has no limit. So measure the size
    # first.
    size = 0
    with inflater.stream_reader(bytes(body)) as reader:
        while size <= bytes_max and (piece := reader.read(1 << 18)):
            size += len(piece)
    if size > bytes_max:
        raise BodyTooLargeError(bytes_max)
    whole = inflater.decompressobj()
    result = whole.decompress(body)
    if not whole.eof:
        raise EOFError("it is truncated")
    return result
