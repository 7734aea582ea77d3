"""The processes of `dledger up`, and Redis and RabbitMQ to compare with, on loopback."""

from __future__ import annotations

import shutil
from abc import ABC, abstractmethod
from pathlib import Path
from typing import ClassVar, Final, Self

from benchmarks.peers.conda import installed
from benchmarks.peers.rabbitmq_node import Nodes
from benchmarks.peers.servers import Servers
from cli.cluster import LocalCluster, check_port_free, free_port_base
from cli.cluster.layout import ClusterSpec

_PORTS: Final = 3


class Dledger(LocalCluster):
    """A nameserver and three replicas. Ended when the block ends."""

    def __init__(self, directory: Path) -> None:
        """Starts nothing."""
        super().__init__(directory, ClusterSpec(port_base=free_port_base(10)))

    @property
    def url(self) -> str:
        """What Celery is given."""
        return f"dledger://{self.nameserver}"

    def restart(self) -> None:
        """Kills the leader as `kill -9` does, and starts it again on its data."""
        leader = self.wait_serving().groups[0].leader
        assert leader is not None
        self.kill(leader)
        self.start_one(leader)


class Server(ABC):
    """One node of another broker. Ended when the block ends."""

    name: ClassVar[str]

    def __init__(self, directory: Path) -> None:
        """Starts nothing."""
        directory.mkdir(parents=True, exist_ok=True)
        self.directory = directory
        self.port = free_port_base(_PORTS)
        self._servers = Servers(directory)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._servers.stop()

    def restart(self) -> None:
        """Kills it as `kill -9` does, and starts it again on its data."""
        self._servers.kill(self.name)
        self.start()

    def _check_ports(self, *ports: int) -> None:
        """Refuses to begin where we would speak to somebody else's server."""
        for port in ports:
            check_port_free(f"127.0.0.1:{port}", self.name)

    @property
    @abstractmethod
    def url(self) -> str:
        """What Celery is given."""

    @abstractmethod
    def start(self) -> None:
        """Starts it and waits until it listens."""


class Redis(Server):
    """Redis: in memory only, or with a file."""

    name = "redis"

    def __init__(self, directory: Path, *, synced: str | None = None) -> None:
        """Finds the program, or gets it.

        Args:
            directory: Of its files.
            synced: When they are, `always` or `everysec`; None: there are none.

        Raises:
            MissingError: There is no Redis, and it cannot be installed.
        """
        super().__init__(directory)
        program = "redis-server"
        self._program = shutil.which(program) or str(installed(program) / "bin" / program)
        self._synced = synced

    @property
    def url(self) -> str:
        """Names database 0."""
        return f"redis://127.0.0.1:{self.port}/0"

    def start(self) -> None:
        """Starts it and waits until it listens."""
        self._check_ports(self.port)
        command = [self._program, "--bind", "127.0.0.1", "--port", str(self.port), "--save", ""]
        if self._synced is not None:
            command += ["--appendonly", "yes", "--appendfsync", self._synced]
        self._servers.start(self.name, command, {})
        self._servers.wait_port(self.name, self.port)


class RabbitMQ(Server):
    """A node of RabbitMQ. Takes the next two ports as well."""

    name = "rabbit1"

    @property
    def url(self) -> str:
        """Names the virtual host `/`."""
        return f"amqp://guest:guest@127.0.0.1:{self._nodes.port(1)}//"

    def __enter__(self) -> Self:
        self._check_ports(*range(self.port, self.port + _PORTS))
        self._nodes = Nodes(self._servers, self.port)
        return super().__enter__()

    def start(self) -> None:
        """Starts it and waits until it takes connections."""
        self._nodes.start(1)
