"""Which hosts a certificate is for. Pure.

`ssl` checks that of servers; a server that wants to know it of who dials it has to look itself.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping
from typing import Any

from dledger.net.addresses import Address, numeric_address, plain_host


def is_for(certificate: Mapping[str, Any] | None, host: str) -> bool:
    """Whether a certificate names a host.

    Args:
        certificate: As `SSLObject.getpeercert` gives it, checked against an authority.
        host: A name or an address.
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
    """Compares names; `*` stands for the first part of one, as in RFC 6125."""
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
