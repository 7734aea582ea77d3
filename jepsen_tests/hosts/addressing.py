"""Address assignment for test clusters: direct in namespaces, otherwise through proxies."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Any, Protocol

from jepsen_tests.hosts.network import Network
from jepsen_tests.hosts.proxies import LOOPBACK, ProxyNetwork, free_ports

NAMESERVER_PORT = 9876
CLIENT_PORT = 10911
RAFT_PORT = 10912


class Addressing(Protocol):
    """The addresses of a cluster as seen from each host."""

    def listen(self, host: str) -> str:
        """Return the listen address of the nameserver on `host`."""
        ...

    def nameserver(self, host: str) -> str:
        """Return the nameserver address that processes on `host` use."""
        ...

    def control(self, host: str) -> str:
        """Return the address at which the harness reaches `host`, bypassing network faults."""
        ...

    def broker_settings(self, replica: str, group: Sequence[str]) -> dict[str, Any]:
        """Return the address settings (`listen_host`, `replicas`) of one replica."""
        ...

    def dial(self, host: str) -> dict[str, str]:
        """Return the map from real addresses to proxy addresses for `host`."""
        ...


class HostAddressing:
    """Addressing with one IP address per host and RocketMQ's default ports."""

    def __init__(self, network: Network, nameserver_host: str = "ns0") -> None:
        self._network = network
        self._nameserver_host = nameserver_host

    def listen(self, host: str) -> str:
        """Return the listen address of the nameserver on `host`."""
        return f"{self._network.address(host)}:{NAMESERVER_PORT}"

    def nameserver(self, host: str) -> str:
        """Return the nameserver address, which is the same for all hosts."""
        return self.listen(self._nameserver_host)

    def control(self, host: str) -> str:
        """Return the ordinary address of `host`; the control host is never partitioned."""
        port = NAMESERVER_PORT if host == self._nameserver_host else CLIENT_PORT
        return f"{self._network.address(host)}:{port}"

    def broker_settings(self, replica: str, group: Sequence[str]) -> dict[str, Any]:
        """Return the address settings of one replica."""
        return {
            "listen_host": self._network.address(replica),
            "replicas": [
                {
                    "id": member,
                    "address": f"{self._network.address(member)}:{CLIENT_PORT}",
                    "raft_address": f"{self._network.address(member)}:{RAFT_PORT}",
                }
                for member in group
            ],
        }

    def dial(self, host: str) -> dict[str, str]:
        """Return an empty map: no proxies are used."""
        return {}


class ProxyAddressing:
    """Addressing with distinct loopback ports, reached through per-host proxies."""

    def __init__(
        self,
        network: ProxyNetwork,
        replicas: Sequence[str],
        rng: random.Random,
        nameserver_host: str = "ns0",
    ) -> None:
        """Choose the ports and start all proxies.

        Raises:
            HarnessError: There are not enough free ports.
        """
        self._nameserver_host = nameserver_host
        ports = iter(free_ports(2 * len(replicas) + 1, rng))
        self._nameserver_port = next(ports)
        self._client_ports = {replica: next(ports) for replica in replicas}
        self._raft_ports = {replica: next(ports) for replica in replicas}
        self._dial = {host: self._open(network, host) for host in network.hosts}

    def _open(self, network: ProxyNetwork, host: str) -> dict[str, str]:
        targets = [(self._nameserver_host, self._nameserver_port), *self._client_ports.items()]
        if host in self._raft_ports:
            targets += self._raft_ports.items()
        return {
            f"{LOOPBACK}:{port}": network.open((host, other), port)
            for other, port in targets
            if other != host
        }

    def listen(self, host: str) -> str:
        """Return the listen address of the nameserver on `host`."""
        return f"{LOOPBACK}:{self._nameserver_port}"

    def nameserver(self, host: str) -> str:
        """Return the nameserver's real address, which is the same for all hosts."""
        return self.listen(self._nameserver_host)

    def control(self, host: str) -> str:
        """Return the real address of `host`; the harness uses no proxy."""
        if host == self._nameserver_host:
            return self.listen(host)
        return f"{LOOPBACK}:{self._client_ports[host]}"

    def broker_settings(self, replica: str, group: Sequence[str]) -> dict[str, Any]:
        """Return the address settings of one replica, with real addresses."""
        return {
            "listen_host": LOOPBACK,
            "replicas": [
                {
                    "id": member,
                    "address": self.control(member),
                    "raft_address": f"{LOOPBACK}:{self._raft_ports[member]}",
                }
                for member in group
            ],
        }

    def dial(self, host: str) -> dict[str, str]:
        """Return the map from real addresses to proxy addresses for `host`."""
        return self._dial[host]
