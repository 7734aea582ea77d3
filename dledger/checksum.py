"""CRC-32 of log records and message bodies, using the fastest available implementation.

zlib-ng uses the processor's carry-less multiplication and is about six times as fast as most
systems' zlib. The results are identical. If zlib-ng is not installed, zlib is used.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable


def fastest_crc32() -> Callable[..., int]:
    """Return the fastest installed equivalent of `zlib.crc32`."""
    try:
        from zlib_ng import zlib_ng
    except ImportError:
        return zlib.crc32
    return zlib_ng.crc32


crc32 = fastest_crc32()
