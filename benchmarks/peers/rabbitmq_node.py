"""A RabbitMQ node or cluster on loopback, installed from conda-forge."""

from __future__ import annotations

import os
import socket
from functools import partial

from benchmarks.peers.conda import installed
from benchmarks.peers.servers import Servers

PACKAGE = ("rabbitmq-server", "4.2")
READY_S = 300.0  # startup is slow on a busy machine
CONFIG = """listeners.tcp.default = 127.0.0.1:{port}
log.file.level = warning
disk_free_limit.absolute = 100MB
cluster_formation.peer_discovery_backend = classic_config
"""


class Nodes:
    """Nodes 1 to `count`, which discover each other through a private `epmd`."""

    def __init__(self, servers: Servers, base: int, count: int = 1) -> None:
        """Start `epmd`, but no nodes.

        Args:
            servers: Owner of the processes and files.
            base: The first of the `1 + 2 * count` ports to use.
            count: Cluster size.

        Raises:
            MissingError: RabbitMQ is missing and cannot be installed.
        """
        self._servers, self._base, self._count = servers, base, count
        self._prefix = installed(*PACKAGE)
        self._path = {"PATH": f"{self._prefix}/bin:{os.environ['PATH']}"}
        (servers.directory / ".erlang.cookie").touch(0o600)
        epmd = ["epmd", "-port", str(base), "-address", "127.0.0.1"]
        servers.start("epmd", epmd, self._path)
        servers.wait_port("epmd", base)

    def port(self, number: int) -> int:
        """Return the client port of a node."""
        return self._base + 2 * number - 1

    def start(self, *numbers: int) -> None:
        """Start nodes in parallel and wait until they have joined and accept clients."""
        script = f"{self._prefix}/lib/rabbitmq/sbin/rabbitmq-server"
        for number in numbers:
            self._servers.start(f"rabbit{number}", [script], self._prepare(number))
        for number in numbers:
            self._servers.wait(f"rabbit{number}", partial(_speaks_amqp, self.port(number)), READY_S)

    def _prepare(self, number: int) -> dict[str, str]:
        """Write a node's configuration and return its environment."""
        directory = self._servers.directory / f"rabbit{number}"
        directory.mkdir(exist_ok=True)
        config = CONFIG.format(port=self.port(number))
        for other in range(1, self._count + 1):
            config += f"cluster_formation.classic_config.nodes.{other} = rabbit{other}@localhost\n"
        (directory / "rabbitmq.conf").write_text(config)
        (directory / "plugins").write_text("[].\n")
        arguments = "-noinput -setcookie dledger -kernel inet_dist_use_interface {127,0,0,1}"
        if self._count > 1:  # unbind the schedulers, or all nodes would use the same few CPUs
            arguments = f"+sbt u {arguments}"
        return {
            **self._path,
            "HOME": str(self._servers.directory),  # location of the Erlang cookie
            "ERL_EPMD_PORT": str(self._base),
            "RABBITMQ_ALLOW_INPUT": "1",  # makes the script exec the server: one process
            "RABBITMQ_NODENAME": f"rabbit{number}@localhost",
            "RABBITMQ_DIST_PORT": str(self.port(number) + 1),
            "RABBITMQ_CONFIG_FILE": str(directory / "rabbitmq.conf"),
            "RABBITMQ_CONF_ENV_FILE": str(directory / "none"),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(directory / "plugins"),
            "RABBITMQ_MNESIA_BASE": str(directory / "data"),
            "RABBITMQ_LOG_BASE": str(directory / "log"),
            "RABBITMQ_PID_FILE": str(directory / "pid"),
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": arguments,
        }


def _speaks_amqp(port: int) -> bool:
    """Return whether a node speaks AMQP. A starting node accepts and then disconnects."""
    try:
        with socket.create_connection(("127.0.0.1", port), timeout=5) as probe:
            probe.sendall(b"AMQP\x00\x00\x09\x01")
            return probe.recv(1) == b"\x01"  # method frame: the server's greeting
    except OSError:
        return False
