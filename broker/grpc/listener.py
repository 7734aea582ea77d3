"""The gRPC port for 5.x clients. The service is loaded on the first connection."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import TYPE_CHECKING

from broker.config import BrokerConfig
from broker.wiring import Services
from dledger.grpc.calls import Service
from dledger.grpc.server import GrpcLimits, GrpcServer
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection
from dledger.tls.acceptor import Acceptor

if TYPE_CHECKING:
    from broker.grpc.service import GrpcService

logger = logging.getLogger(__name__)

SERVICE_NAME = "apache.rocketmq.v2.MessagingService"


class GrpcListener:
    """The broker's gRPC listener."""

    def __init__(
        self,
        services: Services,
        acceptor: Acceptor,
        *,
        handle: Callable[[Connection, Command], None],
        connection_lost: Callable[[Connection], None],
    ) -> None:
        """Create the listener without binding the port.

        Args:
            services: The broker components that the handlers use.
            acceptor: The acceptor for new connections.
            handle: The dispatcher's entry point for remoting requests.
            connection_lost: Called for each client that disconnects.
        """
        self._services = services
        self._handle = handle
        self._connection_lost = connection_lost
        self._service: GrpcService | None = None
        config = services.context.config
        self._server = GrpcServer(
            SERVICE_NAME,
            self._load,
            _limits(config),
            acceptor=acceptor,
            remoting_port=services.context.port,
        )

    @property
    def port(self) -> int:
        """The bound port."""
        return self._server.port

    @property
    def client_addresses(self) -> list[str]:
        """The `host:port` of each open connection."""
        return [each.peer for each in self._server.connections]

    async def start(self, host: str, port: int) -> None:
        """Start listening and publish the address in the broker context.

        Raises:
            ConfigError: The address cannot be bound.
        """
        await self._server.start(host, port)
        context = self._services.context
        context.grpc_address = context.config.grpc_address(self.port)

    def leave(self) -> None:
        """Tell clients to connect to another replica, but keep serving their calls."""
        if self._service is not None:
            self._service.leave()

    async def stop(self, drain_s: float) -> None:
        """Wait up to `drain_s` for open calls, then close all connections."""
        await self._server.stop(drain_s)

    async def _load(self) -> Service:
        # Import in a thread: the import takes about as long as an election timeout.
        await asyncio.to_thread(_import_service)
        from broker.grpc.wiring import make_service

        self._service = make_service(
            self._services, handle=self._handle, connection_lost=self._connection_lost
        )
        logger.info(
            "gRPC service loaded and ready for clients: address=%s",
            self._services.context.grpc_address,
        )
        return self._service


def _import_service() -> None:
    import broker.grpc.wiring  # noqa: F401


def _limits(config: BrokerConfig) -> GrpcLimits:
    return GrpcLimits(
        request_bytes_max=config.limits.grpc_request_bytes_max,
        calls_per_connection_max=config.limits.inflight_per_connection_max,
        connections_max=config.limits.connections_max,
        idle_timeout_s=config.timing.idle_timeout_s,
    )
