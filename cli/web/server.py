"""Serves the console until it is asked to end."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Final

import uvicorn

from cli.errors import CommandError
from cli.web.app import make_app
from cli.web.cluster_poller import Cluster
from cli.web.context import Console

_BACKLOG: Final = 128
_GRACE_S: Final = 2


class ConsoleServer:
    """Listens from the beginning, and answers from `run` on.

    Attributes:
        port: Where it listens.
    """

    def __init__(
        self,
        cluster: Cluster,
        *,
        place: tuple[str, int],
        hosts: Collection[str],
        certificate: Path | None = None,
        needs_users: bool = False,
    ) -> None:
        """Begins to listen.

        Args:
            cluster: Where the cluster is.
            place: Host and port; port 0: any.
            hosts: Names under which browsers may know the console.
            certificate: With its key; None: no TLS.
            needs_users: Show nothing of a cluster that asks for no users.

        Raises:
            CommandError: The port is taken.
        """
        self._listener = _listen(place)
        self.port: int = self._listener.getsockname()[1]
        console = Console(
            cluster,
            cookie=f"dledger-{self.port}",
            is_secure=certificate is not None,
            needs_users=needs_users,
        )
        scheme = "http" if certificate is None else "https"
        config = uvicorn.Config(
            make_app(console, hosts=hosts, scheme=scheme),
            log_config=None,  # log through the escaping handler of the process
            log_level="warning",
            access_log=False,
            server_header=False,
            proxy_headers=False,
            timeout_graceful_shutdown=_GRACE_S,
            ssl_certfile=certificate,
            ssl_keyfile=certificate,
        )
        self._server = _Server(config)

    def run(self, ready: Callable[[], None] = lambda: None) -> None:
        """Serves until SIGINT, SIGTERM or `stop`; `ready` is called when browsers can come."""
        self._server.ready = ready
        with self._listener:
            asyncio.run(self._server.serve([self._listener]))

    def stop(self) -> None:
        """Has `run` return soon. From any thread."""
        self._server.should_exit = True


class _Server(uvicorn.Server):
    """Says when it is ready."""

    ready: Callable[[], None]

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        await super().startup(sockets)
        if self.started:
            self.ready()


def _listen(place: tuple[str, int]) -> socket.socket:
    family = socket.AF_INET6 if ":" in place[0] else socket.AF_INET
    listener = socket.socket(family, socket.SOCK_STREAM)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(place)
        listener.listen(_BACKLOG)
    except OSError as error:
        listener.close()
        text = f"cannot listen at {place[0]} port {place[1]}: {error.strerror or error}"
        raise CommandError(text) from error
    return listener
