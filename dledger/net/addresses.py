"""Parsing and formatting of `host:port` addresses, with IPv6 hosts in brackets."""

from __future__ import annotations

import re
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address

Address = IPv4Address | IPv6Address

# four or more parts: the system accepts 127.1
_LIKE_IPV4 = re.compile(r"[0-9]+(?:\.[0-9]+){3,}\.?")
_NOT_IN_HOSTS = frozenset(" \t\r\n;,/[]")


def split_address(text: str) -> tuple[str, int] | None:
    """Return the host, without brackets, and the port. Return None if the address is invalid."""
    host, colon, port = text.strip().rpartition(":")
    host = plain_host(host)
    if not colon or not host or not port.isascii() or not port.isdigit():
        return None
    if int(port) > 0xFFFF or not host.isprintable() or not _NOT_IN_HOSTS.isdisjoint(host):
        return None
    if is_invalid_ipv4(host):
        return None
    return host, int(port)


def is_invalid_ipv4(host: str) -> bool:
    """Return whether a host looks like an IPv4 address but is invalid, such as 10.0.0.256."""
    return _LIKE_IPV4.fullmatch(plain_host(host)) is not None and numeric_address(host) is None


def canonical_address(text: str) -> str:
    """Return the canonical form of an address, for comparison."""
    address = split_address(text)
    if address is None:
        return text
    host, port = address
    return join_address(str(numeric_address(host) or host.lower().rstrip(".")), port)


def join_address(host: str, port: int) -> str:
    """Format a host and port as an address. The inverse of `split_address`."""
    host = plain_host(host)
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def plain_host(host: str) -> str:
    """Remove the brackets from an IPv6 host."""
    return host[1:-1] if host.startswith("[") and host.endswith("]") else host


@lru_cache(maxsize=256)
def numeric_address(host: str) -> Address | None:
    """Parse a host as an IP address. Return None for a host name."""
    try:
        return ip_address(plain_host(host))
    except ValueError:
        return None


def is_loopback(host: str) -> bool:
    """Return whether a host is `localhost` or a loopback address. Names are not resolved."""
    address = numeric_address(host)
    return host == "localhost" if address is None else address.is_loopback


def split_list(text: str) -> list[str]:
    """Split a list of addresses separated by `;` or `,`."""
    return [part.strip() for part in text.replace(",", ";").split(";") if part.strip()]
