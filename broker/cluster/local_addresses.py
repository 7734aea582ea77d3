"""Which addresses belong to this machine, and on which of them a server listens."""

from __future__ import annotations

import socket
import time
from collections.abc import Sequence
from ipaddress import ip_address

from dledger.net.addresses import Address, numeric_address
from dledger.net.dns import NAMES

ANY_HOST, ANY_HOST_6 = "0.0.0.0", "::"
KNOWN_S = 30.0


def own_hosts(hosts: Sequence[str]) -> list[str]:
    """Returns those of a cluster's hosts that are this machine.

    An address is ours if a socket can have it, a name if the machine has it; only if neither finds
    one, names are looked up.
    """
    literal = {host: numeric_address(host) for host in hosts}
    names = [host for host, address in literal.items() if address is None]
    found = {host for host, address in literal.items() if address and _is_own(address)}
    machine = socket.gethostname().lower()
    same = [name for name in names if name.lower() == machine]
    # host-1 and host-1.example.com; where that fits several, only their addresses tell.
    similar = [name for name in names if _first_label(name) == _first_label(machine)]
    if same or len(similar) == 1:
        found.update(same or similar)
    if not found:
        found = {name for name in names if any(map(_is_own, addresses_of(name)))}
    return [host for host in hosts if host in found]


def wait_known(host: str, timeout_s: float = KNOWN_S) -> None:
    """Waits until a host has an address: in a new container, its own may not have one yet."""
    deadline = time.monotonic() + timeout_s
    while not addresses_of(host) and time.monotonic() < deadline:
        time.sleep(0.5)


def listen_host(host: str) -> str:
    """Returns where a server listens whose address has this host.

    On that address, and on no other. But everywhere if this machine has it only by name, or not at
    all: many systems give their own name to a loopback address, where nobody else would find the
    server; and an address may be translated on its way here.
    """
    address = numeric_address(host)
    if address is not None:
        if _is_own(address):
            return host
        return ANY_HOST if address.version == 4 else ANY_HOST_6
    if host == "localhost":
        return host
    found = [address for address in addresses_of(host) if not address.is_loopback]
    return host if any(map(_is_own, found)) else ANY_HOST


def is_hidden(listening_at: str, told: str) -> bool:
    """Returns whether others look for a server at an address on which it does not listen.

    Args:
        listening_at: The host that it binds.
        told: The host that others are told.
    """
    bound, wanted = addresses_of(listening_at), addresses_of(told)
    if not bound or not wanted or any(address.is_unspecified for address in bound):
        return False
    return not set(bound) & set(wanted)


def addresses_of(host: str) -> list[Address]:
    """Returns the addresses of a host; none if it has none, or nobody knows."""
    try:
        found = NAMES.find_blocking(host)
    except OSError:
        return []
    return [ip_address(address.partition("%")[0]) for address in found]


def _first_label(name: str) -> str:
    return name.lower().partition(".")[0]


def _is_own(address: Address) -> bool:
    """Whether a socket of this machine can have an address. Nothing is sent."""
    family = socket.AF_INET if address.version == 4 else socket.AF_INET6
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as own:
            own.bind((str(address), 0))
    except OSError:
        return False
    return not address.is_unspecified
