"""Host name matching for peer certificates. No I/O.

`ssl` verifies the host name of servers only. A server must check a connecting peer itself.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping
from typing import Any

from dledger.net.addresses import Address, numeric_address, plain_host


def matches_host(certificate: Mapping[str, Any] | None, host: str) -> bool:
    """Return whether a certificate is valid for a host.

    Args:
        certificate: A verified certificate from `SSLObject.getpeercert`.
        host: A DNS name or an IP address.
    """
    if not certificate:
        return False
    host, address = plain_host(host), numeric_address(host)
    for kind, name in certificate.get("subjectAltName", ()):
        if address is None:
            if kind == "DNS" and _matches(name, host):
                return True
        elif kind == "IP Address" and _same_address(name, address):
            return True
    return False


def _matches(pattern: str, host: str) -> bool:
    """Match a DNS name. `*` matches the leftmost label, as in RFC 6125."""
    pattern, host = pattern.rstrip(".").lower(), host.rstrip(".").lower()
    if pattern.startswith("*."):
        first, dot, rest = host.partition(".")
        return bool(first and dot) and rest == pattern[2:]
    return pattern == host


def _same_address(text: str, address: Address) -> bool:
    try:
        return ipaddress.ip_address(text.strip()) == address
    except ValueError:
        return False
