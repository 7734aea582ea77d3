"""Availability checks for the ports of a local cluster."""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Collection, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

from cli.cluster.layout import HOST, LocalLayout, on_host
from cli.cluster.local_files import layout_path
from cli.cluster.processes import server_on
from cli.errors import CommandError, PortTakenError
from cli.shell_quoting import command_line

_OUTGOING_PORTS = Path("/proc/sys/net/ipv4/ip_local_port_range")


def check_ports(layout: LocalLayout, names: Collection[str], *, is_planned: bool) -> None:
    """Check that the ports of the processes in `names` are free.

    Args:
        layout: The cluster's layout.
        names: The processes about to be started.
        is_planned: Whether the cluster already exists, so that its ports are fixed.

    Raises:
        PortTakenError: A port is unavailable.
    """
    for address, what in _needed(layout, names):
        check_port_free(on_host(address, layout.listen_host), what, is_planned=is_planned)


def _needed(layout: LocalLayout, names: Collection[str]) -> Iterator[tuple[str, str]]:
    """Yield each address that the processes in `names` will bind, with its purpose."""
    for nameserver in layout.nameservers:
        if nameserver.id in names:
            yield nameserver.address, f"for {nameserver.id}"
    for _, replica in layout.replicas():
        if replica.id in names:
            yield replica.address, f"for clients of {replica.id}"
            yield replica.raft_address, f"for the peers of {replica.id}"
            if replica.grpc_port:
                yield f"{HOST}:{replica.grpc_port}", f"for gRPC clients of {replica.id}"


def check_port_free(address: str, what: str, *, is_planned: bool = False) -> None:
    """Check that an address can be bound.

    Args:
        address: `host:port`.
        what: The port's purpose, for the error message.
        is_planned: Whether the cluster already exists, so that its ports are fixed.

    Raises:
        PortTakenError: The port is unavailable.
    """
    host, _, port = address.rpartition(":")
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe_socket:
        # Bind as the servers do, so that connections in TIME_WAIT do not block the port.
        probe_socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe_socket.bind((host, int(port)))
        except OSError as error:
            why = _explain(error, int(port))
            if not is_planned:
                why += ", or choose other ports with --port-base"
            raise PortTakenError(address, what, why) from error


def _explain(error: OSError, port: int) -> str:
    """Return why a port cannot be bound, with the remedy."""
    if error.errno == errno.EACCES:
        return "is not permitted to this user; run as a user who may bind it"
    if error.errno != errno.EADDRINUSE:
        return f"cannot be used: {error.strerror}; check the network of this machine"
    if server := server_on(port):
        directory = server.folder.parent
        if not (server.is_orphaned or layout_path(directory).exists()):
            return f"is in use by a dledger {server.module} (pid {server.pid}); stop that process"
        stop = command_line("down", data=str(directory))
        return f"is in use by the cluster that runs in {directory}; stop it with `{stop}`"
    outgoing = _outgoing_ports()
    if port not in outgoing:
        return "is in use by another process; stop that process"
    return (
        "is in use by another process or by a connection: outgoing connections take ports from "
        f"{outgoing[0]} to {outgoing[-1]} and keep them for a minute after they end; try again then"
    )


def _outgoing_ports() -> range:
    """Return Linux's ephemeral port range, or an empty range on other systems."""
    try:
        first, last = map(int, _OUTGOING_PORTS.read_text().split())
    except OSError:
        return range(0)
    return range(first, last + 1)


def is_port_free(port: int) -> bool:
    """Return whether a loopback port can be bound."""
    with suppress(PortTakenError):
        check_port_free(f"{HOST}:{port}", "")
        return True
    return False


def free_port_base(count: int, start: int = 20_000, stop: int = 32_000) -> int:
    """Return the first of `count` consecutive ports that are currently free.

    Used by the demo and benchmarks. The search starts at an offset derived from the pid to separate
    concurrent callers. If a port is taken before it is used, the cluster's start reports that.
    """
    span = stop - start - count
    first = os.getpid() * 37 % span
    for attempt in range(0, span, count):
        base = start + (first + attempt) % span
        with ExitStack() as stack, suppress(OSError):
            for port in range(base, base + count):
                # No SO_REUSEADDR: a port that another process has reserved is not free.
                stack.enter_context(socket.socket()).bind((HOST, port))
            return base
    raise CommandError(f"cannot find {count} consecutive free ports between {start} and {stop}")
