"""Addresses as people write them: `host:port`, an IPv6 host in brackets."""

from __future__ import annotations

import re
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address

Address = IPv4Address | IPv6Address

_LIKE_IPV4 = re.compile(r"[0-9]+(?:\.[0-9]+){3,}\.?")  # 127.1 is one, for the system
_NOT_IN_HOSTS = frozenset(" \t\r\n;,/[]")


def split_address(text: str) -> tuple[str, int] | None:
    """Returns host, without its brackets, and port; None if it is no address."""
    host, colon, port = text.strip().rpartition(":")
    host = plain_host(host)
    if not colon or not host or not port.isascii() or not port.isdigit():
        return None
    if int(port) > 0xFFFF or not host.isprintable() or not _NOT_IN_HOSTS.isdisjoint(host):
        return None
    if is_misspelt_ipv4(host):
        return None
    return host, int(port)


def is_misspelt_ipv4(host: str) -> bool:
    """Whether a host is meant to be an IPv4 address and is none: 10.0.0.256."""
    return _LIKE_IPV4.fullmatch(plain_host(host)) is not None and numeric_address(host) is None


def same_address(text: str) -> str:
    """Returns an address in the spelling that all its spellings share."""
    address = split_address(text)
    if address is None:
        return text
    host, port = address
    return join_address(str(numeric_address(host) or host.lower().rstrip(".")), port)


def join_address(host: str, port: int) -> str:
    """Returns the address that `split_address` takes apart again."""
    host = plain_host(host)
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def plain_host(host: str) -> str:
    """Returns a host as the system takes it: an IPv6 one without brackets."""
    return host[1:-1] if host.startswith("[") and host.endswith("]") else host


@lru_cache(maxsize=256)
def numeric_address(host: str) -> Address | None:
    """Returns the address that a host is itself; None for a name, which has to be looked up."""
    try:
        return ip_address(plain_host(host))
    except ValueError:
        return None


def split_list(text: str) -> list[str]:
    """Returns the addresses of a text in which they are joined by `;` or `,`."""
    return [part.strip() for part in text.replace(",", ";").split(";") if part.strip()]
