"""Detection of this machine's addresses and selection of a listen address."""

from __future__ import annotations

import socket
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_address

from dledger.net.addresses import Address, numeric_address
from dledger.net.dns import NAMES, THREADS_MAX

ANY_HOST, ANY_HOST_6 = "0.0.0.0", "::"
RESOLVE_TIMEOUT_S = 30.0


def own_hosts(hosts: Sequence[str]) -> list[str]:
    """Return the hosts that refer to this machine.

    An IP address matches if a socket can bind it. A name matches if it is the machine's host name.
    DNS is used only if neither test finds a match.
    """
    literal = {host: numeric_address(host) for host in hosts}
    names = [host for host, address in literal.items() if address is None]
    found = {host for host, address in literal.items() if address and _is_own(address)}
    machine = socket.gethostname().lower()
    same = [name for name in names if name.lower() == machine]
    # Match host-1 with host-1.example.com. If several names match, only DNS can decide.
    similar = [name for name in names if _first_label(name) == _first_label(machine)]
    if same or len(similar) == 1:
        found.update(same or similar)
    if not found:
        # Each name of a lost site can take the resolver's whole timeout.
        with ThreadPoolExecutor(THREADS_MAX) as pool:
            resolved = zip(names, pool.map(addresses_of, names), strict=True)
            found = {name for name, addresses in resolved if any(map(_is_own, addresses))}
    return [host for host in hosts if host in found]


def wait_resolvable(host: str, timeout_s: float = RESOLVE_TIMEOUT_S) -> None:
    """Wait until a host name resolves. A new container's own name may not resolve yet."""
    deadline = time.monotonic() + timeout_s
    while not addresses_of(host) and time.monotonic() < deadline:
        time.sleep(0.5)


def listen_host(host: str) -> str:
    """Return the address to bind for a server that is advertised as `host`.

    This is `host` itself if it is an address of this machine, and otherwise the wildcard address.
    The wildcard is needed if the advertised address is behind NAT. It is also needed on the many
    systems that map their own name to a loopback address, which other machines cannot reach.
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


def is_unreachable(listening_at: str, advertised: str) -> bool:
    """Return whether a server does not listen on the address that it advertises.

    Args:
        listening_at: The host that the server binds.
        advertised: The advertised host.
    """
    bound, wanted = addresses_of(listening_at), addresses_of(advertised)
    if not bound or not wanted or any(address.is_unspecified for address in bound):
        return False
    return not set(bound) & set(wanted)


def addresses_of(host: str) -> list[Address]:
    """Resolve a host to its IP addresses. Return an empty list if the lookup fails."""
    try:
        found = NAMES.find_blocking(host)
    except OSError:
        return []
    return [ip_address(address.partition("%")[0]) for address in found]


def _first_label(name: str) -> str:
    return name.lower().partition(".")[0]


def _is_own(address: Address) -> bool:
    """Return whether a socket on this machine can bind an address. Nothing is sent."""
    family = socket.AF_INET if address.version == 4 else socket.AF_INET6
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as own:
            own.bind((str(address), 0))
    except OSError:
        return False
    return not address.is_unspecified
