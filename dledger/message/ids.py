"""Hashes, checksums, host addresses and the two kinds of message id."""

from __future__ import annotations

import functools
import os
import re
import socket
import struct
import threading
import time
from collections.abc import Callable, Sequence
from itertools import repeat
from typing import TYPE_CHECKING

from dledger.checksum import crc32
from dledger.clock import SystemClock
from dledger.errors import InvalidParameterError

if TYPE_CHECKING:
    from dledger.clock import Clock

_PORT = struct.Struct(">i")
_OFFSET = struct.Struct(">q")
_IPV4_IN_IPV6 = bytes(10) + b"\xff\xff"
_BLANKS = "".join(map(chr, range(0x21)))
_HEX = re.compile(r"[0-9A-Fa-f]+")


def java_hash(text: str) -> int:
    """Return Java's `String.hashCode`: over UTF-16 units, as a signed 32-bit number."""
    value = 0
    for unit in memoryview(text.encode("utf-16-le", "surrogatepass")).cast("H"):
        value = (value * 31 + unit) & 0xFFFFFFFF
    return value - 0x100000000 if value & 0x80000000 else value


def trim(text: str) -> str:
    """Strip leading and trailing spaces and control characters, like Java's `String.trim`."""
    return text.strip(_BLANKS)


@functools.lru_cache(maxsize=4096)
def tag_hash(tag: str) -> int:
    """Return the tag hash used by ConsumeQueue entries and subscriptions, or 0 for no tag.

    The tag is trimmed first, because a subscription cannot express surrounding whitespace.
    """
    return java_hash(trim(tag))


def crc31(data: bytes | bytearray | memoryview) -> int:
    """Return the CRC-32 of zlib without its top bit, as stored records carry it."""
    return crc32(data) & 0x7FFFFFFF


def pack_host(ip: str, port: int) -> bytes:
    """Return the address and port as stored: 8 bytes for IPv4, 20 for IPv6.

    An IPv4 address mapped into IPv6 is packed as IPv4, which every client can read.

    Raises:
        InvalidParameterError: The address is not numeric or the port out of range.
    """
    if not 0 <= port <= 0xFFFF:
        raise InvalidParameterError(f"invalid port {port}: expected 0 to 65535")
    try:
        if ":" in ip:
            address = socket.inet_pton(socket.AF_INET6, ip.partition("%")[0])
            address = address.removeprefix(_IPV4_IN_IPV6)
        else:
            address = socket.inet_pton(socket.AF_INET, ip)
        return address + _PORT.pack(port)
    except (OSError, ValueError) as exc:
        raise InvalidParameterError(f"{ip!r} is not a numeric IP address") from exc


def unpack_host(host: bytes) -> tuple[str, int]:
    """Return the address and port of a packed host.

    Raises:
        InvalidParameterError: The length is neither 8 (IPv4) nor 20 (IPv6).
    """
    if len(host) not in (8, 20):
        raise InvalidParameterError(
            f"an encoded host address must have 8 or 20 bytes, not {len(host)}"
        )
    family = socket.AF_INET if len(host) == 8 else socket.AF_INET6
    return socket.inet_ntop(family, host[:-4]), _PORT.unpack_from(host, len(host) - 4)[0]


@functools.lru_cache(maxsize=4096)
def format_host(host: bytes) -> str:
    """Format a host from `pack_host` as `ip:port`, with brackets around an IPv6 address."""
    ip, port = unpack_host(host)
    return f"[{ip}]:{port}" if ":" in ip else f"{ip}:{port}"


def offset_message_id(host: bytes, physical_offset: int) -> str:
    """Return a message id that encodes the broker's address and the CommitLog offset.

    `host` comes from `pack_host`. The id is uppercase hexadecimal.
    """
    return (host + _OFFSET.pack(physical_offset)).hex().upper()


def offset_message_ids(host: bytes, physical_offsets: Sequence[int]) -> str:
    """Return the comma-separated offset message ids for one or more physical offsets."""
    pack = struct.Struct(f">{len(host)}sq").pack
    packed = b"".join(map(pack, repeat(host), physical_offsets))
    return packed.hex(",", len(host) + _OFFSET.size).upper()


def parse_offset_message_id(text: str) -> tuple[str, int, int]:
    """Return the broker's IP address, its port and the CommitLog offset in a message id.

    A producer-generated id (unique key) has the same format, so success does not prove that the
    text is an offset message id.

    Raises:
        InvalidParameterError: The text is not 32 or 56 hexadecimal digits.
    """
    if len(text) not in (32, 56) or _HEX.fullmatch(text) is None:
        raise InvalidParameterError(f"{text!r} is not a message id of 32 or 56 hexadecimal digits")
    raw = bytes.fromhex(text)
    ip, port = unpack_host(raw[:-8])
    return ip, port, _OFFSET.unpack_from(raw, len(raw) - 8)[0]


class UniqueKeyGenerator:
    """Generator of the 32-digit uppercase hexadecimal ids that clients assign to messages.

    The layout is RocketMQ's: IPv4 address, low 16 bits of the process id, 32 random bits,
    milliseconds since the start of the local month, and a 16-bit counter. The milliseconds are
    exact, because tools derive their search window from them. A generator never repeats a key: time
    and counter are monotonic even if the clock goes back, and the random bits change every month.

    Concurrency:
        Thread-safe. The prefix is chosen with the first key, so a forked process needs a generator
        that was unused before the fork.
    """

    def __init__(
        self,
        clock: Clock | None = None,
        *,
        pid: int | None = None,
        ip: str | None = None,
        random_bytes: Callable[[int], bytes] = os.urandom,
    ) -> None:
        self._now_ms = (clock or SystemClock()).wall_ms
        self._random_bytes = random_bytes
        self._address = pack_host(ip, 0)[:4] if ip is not None else b""
        self._pid = pid
        self._lock = threading.Lock()
        self._last = 0  # milliseconds << 16 | counter of the newest key
        self._prefix = ""
        self._month_start_ms = 0
        self._month_stop_ms = 0

    def __call__(self) -> str:
        """Return the next key."""
        now_ms = self._now_ms()
        with self._lock:
            value = self._last + 1
            if now_ms << 16 > value:
                value = now_ms << 16
            self._last = value
            if value >> 16 >= self._month_stop_ms:
                self._begin_month(value >> 16)
            value -= self._month_start_ms << 16
            return f"{self._prefix}{value & 0xFFFFFFFFFFFF:012X}"

    def take(self, count: int) -> list[str]:
        """Return the next `count` keys, as that many calls would. `count` may be 0."""
        if count == 1:
            return [self()]
        now_ms = self._now_ms()
        with self._lock:
            first = max(self._last + 1, now_ms << 16)
            last = first + count - 1
            if last >> 16 == first >> 16 and last >> 16 < self._month_stop_ms:
                # All keys fall in one millisecond, so only the counter differs.
                self._last = last
                first -= self._month_start_ms << 16
                head = f"{self._prefix}{first >> 16 & 0xFFFFFFFF:08X}"
                first &= 0xFFFF
                counters = struct.pack(f">{count}H", *range(first, first + count)).hex().upper()
                return [head + counters[at : at + 4] for at in range(0, 4 * count, 4)]
        return [self() for _ in range(count)]

    def _begin_month(self, now_ms: int) -> None:
        now = time.localtime(now_ms // 1000)
        year, month = now.tm_year, now.tm_mon
        following = (year + month // 12, month % 12 + 1)
        self._month_start_ms = int(time.mktime((year, month, 1, 0, 0, 0, 0, 1, -1))) * 1000
        self._month_stop_ms = int(time.mktime((*following, 1, 0, 0, 0, 0, 1, -1))) * 1000
        address = self._address or self._random_bytes(4)
        process = (os.getpid() if self._pid is None else self._pid) & 0xFFFF
        identity = address + process.to_bytes(2, "big") + self._random_bytes(4)
        self._prefix = identity.hex().upper()
