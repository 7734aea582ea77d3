"""The PROXY protocol, by which a load balancer reports the address of its client.

Versions 1 (text) and 2 (binary) are supported, as sent by HAProxy, nginx, Envoy and cloud load
balancers. Headers are accepted only from configured addresses, because any other peer could use one
to spoof its address.
"""

from __future__ import annotations

import asyncio
import ipaddress
import struct
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from dledger.errors import ConfigError, ProtocolError

_Address = ipaddress.IPv4Address | ipaddress.IPv6Address

HEADER_BYTES_MAX: Final = 4096  # version 2 may carry more than addresses
_TEXT, _TEXT_BYTES_MAX = b"PROXY ", 107
_KINDS: Final[dict[str, type[_Address]]] = {
    "TCP4": ipaddress.IPv4Address,
    "TCP6": ipaddress.IPv6Address,
}
_BINARY = b"\r\n\r\n\0\r\nQUIT\n"
_BINARY_HEAD = struct.Struct(">12sBBH")
_LOCAL, _PROXY = 0x20, 0x21  # version 2 with the LOCAL and PROXY commands
_UNKNOWN = 0x00
# Address layout and type, for TCP over IPv4 and IPv6.
_PACKED: Final[dict[int, tuple[struct.Struct, type[_Address]]]] = {
    0x11: (struct.Struct(">4s4sHH"), ipaddress.IPv4Address),
    0x21: (struct.Struct(">16s16sHH"), ipaddress.IPv6Address),
}
_FORWARDED: Final = [
    "write",
    "writelines",
    "write_eof",
    "can_write_eof",
    "close",
    "abort",
    "is_closing",
    "pause_reading",
    "resume_reading",
    "is_reading",
    "set_protocol",
    "get_protocol",
    "get_write_buffer_size",
    "get_write_buffer_limits",
    "set_write_buffer_limits",
]


class Header(NamedTuple):
    """A parsed PROXY header.

    Attributes:
        size: Length of the header in bytes. The client's data follows.
        client: The client's address and port. None if the client is unknown, or the connection is
            the load balancer's own, such as a health check.
    """

    size: int
    client: tuple[str, int] | None


class Balancers:
    """The addresses that are trusted to send PROXY headers."""

    def __init__(self, sources: Iterable[str] = ()) -> None:
        """Parse addresses and networks, such as `10.0.0.5` and `10.0.1.0/24`.

        Raises:
            ConfigError: An entry is invalid.
        """
        self._networks = []
        for source in sources:
            try:
                self._networks.append(ipaddress.ip_network(source.strip()))
            except ValueError as error:
                rule = "must be addresses or networks, such as 10.0.1.0/24"
                raise ConfigError("balancers", source, f"{rule}: {error}") from error

    def __contains__(self, host: str) -> bool:
        if not self._networks:
            return False
        try:
            address = ipaddress.ip_address(host.partition("%")[0])
        except ValueError:
            return False
        return any(address in network for network in self._networks)


def read_header(data: bytes) -> Header | None:
    """Parse the PROXY header at the start of a connection. Return None if it is incomplete.

    Raises:
        ProtocolError: The header is missing or malformed.
    """
    if data.startswith(_TEXT[: len(data)]):
        return _read_text(data)
    if data.startswith(_BINARY[: len(data)]):
        return _read_binary(data)
    raise ProtocolError("sends no PROXY header")


def _read_text(data: bytes) -> Header | None:
    line, end, _ = data[:_TEXT_BYTES_MAX].partition(b"\r\n")
    if not end:
        if len(data) < _TEXT_BYTES_MAX:
            return None
        raise ProtocolError("sends an unterminated PROXY header")
    size = len(line) + len(end)
    words = line.decode("latin-1").split(" ")
    if words[1] == "UNKNOWN":
        return Header(size, None)
    kind = _KINDS.get(words[1])
    try:
        if kind is None or len(words) != 6 or "%" in words[2]:
            raise ValueError
        client, port = kind(words[2]), int(words[4])
        if not 0 <= port <= 0xFFFF:
            raise ValueError
    except ValueError:
        raise ProtocolError(f"sends a malformed PROXY header: {line!r}") from None
    return Header(size, _client_address(client, port))


def _read_binary(data: bytes) -> Header | None:
    if len(data) < _BINARY_HEAD.size:
        return None
    _, command, family, length = _BINARY_HEAD.unpack_from(data)
    size = _BINARY_HEAD.size + length
    if command not in (_LOCAL, _PROXY) or size > HEADER_BYTES_MAX:
        raise ProtocolError(
            "sends a PROXY header with an unknown command or excessive size: command "
            f"{command:#x}, {size} bytes"
        )
    if len(data) < size:
        return None
    if command == _LOCAL or family == _UNKNOWN:
        return Header(size, None)
    if family not in _PACKED or length < _PACKED[family][0].size:
        raise ProtocolError(f"sends a PROXY header with an unsupported address family: {family:#x}")
    packed, kind = _PACKED[family]
    client, _, port, _ = packed.unpack_from(data, _BINARY_HEAD.size)
    return Header(size, _client_address(kind(client), port))


def _client_address(client: _Address, port: int) -> tuple[str, int]:
    # Unmap IPv4-mapped addresses, because ACL rules use the IPv4 form.
    mapped = getattr(client, "ipv4_mapped", None)
    return str(mapped or client), port


class ProxiedTransport(asyncio.Transport):
    """Transport wrapper that reports the proxied client as the peer.

    The other methods are bound directly to the wrapped transport, so they add no overhead.
    """

    def __init__(self, transport: asyncio.Transport, client: tuple[str, int]) -> None:
        super().__init__()
        self._transport = transport
        self._client = client
        for name in _FORWARDED:
            setattr(self, name, getattr(transport, name))

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return the client for `peername`, and delegate all other names."""
        if name == "peername":
            return self._client
        return self._transport.get_extra_info(name, default)
