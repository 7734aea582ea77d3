"""Loopback servers for the Celery tests: dledger, and Redis and RabbitMQ for comparison."""

from __future__ import annotations

import shutil
from abc import ABC, abstractmethod
from pathlib import Path
from typing import ClassVar, Self

from benchmarks.peers.conda import installed
from benchmarks.peers.rabbitmq_node import Nodes
from benchmarks.peers.servers import Servers
from cli.cluster import LocalCluster, check_port_free, free_port_base
from cli.cluster.layout import ClusterSpec


class Dledger(LocalCluster):
    """Context manager that runs a nameserver and three replicas."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, ClusterSpec(port_base=free_port_base(10)))

    @property
    def url(self) -> str:
        """The broker URL for Celery."""
        return f"dledger://{self.nameserver}"

    def restart(self) -> None:
        """Kill the leader with SIGKILL and restart it with its data."""
        leader = self.wait_serving().groups[0].leader
        assert leader is not None
        self.kill(leader)
        self.start_one(leader)


class Server(ABC):
    """Context manager that runs another broker."""

    name: ClassVar[str]
    ports: ClassVar[int] = 3

    def __init__(self, directory: Path) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.directory = directory
        self.port = free_port_base(self.ports)
        self._servers = Servers(directory)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._servers.stop()

    def restart(self) -> None:
        """Kill the server with SIGKILL and restart it with its data."""
        self._servers.kill(self.name)
        self.start()

    def _check_ports(self, *ports: int) -> None:
        """Fail if a port is in use, to avoid connecting to an unrelated server."""
        for port in ports:
            check_port_free(f"127.0.0.1:{port}", self.name)

    @property
    @abstractmethod
    def url(self) -> str:
        """The broker URL for Celery."""

    @abstractmethod
    def start(self) -> None:
        """Start the server and wait until it listens."""


class Redis(Server):
    """A Redis server, in memory or with an append-only file."""

    name = "redis"

    def __init__(self, directory: Path, *, synced: str | None = None) -> None:
        """Locate `redis-server`, installing it if necessary.

        Args:
            directory: Data directory.
            synced: The `appendfsync` policy, `always` or `everysec`. None disables persistence.

        Raises:
            MissingError: Redis is not installed and cannot be installed.
        """
        super().__init__(directory)
        program = "redis-server"
        self._program = shutil.which(program) or str(installed(program) / "bin" / program)
        self._synced = synced

    @property
    def url(self) -> str:
        """The URL of database 0."""
        return f"redis://127.0.0.1:{self.port}/0"

    def start(self) -> None:
        """Start the server and wait until it listens."""
        self._check_ports(self.port)
        command = [self._program, "--bind", "127.0.0.1", "--port", str(self.port), "--save", ""]
        if self._synced is not None:
            command += ["--appendonly", "yes", "--appendfsync", self._synced]
        self._servers.start(self.name, command, {})
        self._servers.wait_port(self.name, self.port)


class RabbitMQ(Server):
    """A RabbitMQ node, which uses three consecutive ports."""

    name = "rabbit1"
    size: ClassVar[int] = 1

    @property
    def url(self) -> str:
        """The URL of the virtual host `/`."""
        return f"amqp://guest:guest@127.0.0.1:{self._nodes.port(1)}//"

    def __enter__(self) -> Self:
        self._check_ports(*range(self.port, self.port + self.ports))
        self._nodes = Nodes(self._servers, self.port, self.size)
        self._nodes.start(*range(1, self.size + 1))
        return self

    def start(self) -> None:
        """Start the node and wait until it accepts connections."""
        self._nodes.start(1)


class RabbitMQCluster(RabbitMQ):
    """Three RabbitMQ nodes. Clients connect to the first, which leads the queues they declare."""

    size = 3
    ports = 7
