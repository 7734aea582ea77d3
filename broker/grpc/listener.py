"""The port for 5.x clients. What serves them is loaded when the first one comes."""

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
from dledger.tls.acceptor import Entrance

if TYPE_CHECKING:
    from broker.grpc.service import GrpcService

logger = logging.getLogger(__name__)

SERVICE_NAME = "apache.rocketmq.v2.MessagingService"


class GrpcListener:
    """Serves 5.x clients for as long as the broker runs."""

    def __init__(
        self,
        services: Services,
        entrance: Entrance,
        *,
        handle: Callable[[Connection, Command], None],
        connection_lost: Callable[[Connection], None],
    ) -> None:
        """Listens to nothing yet.

        Args:
            services: What calls come down to.
            entrance: What connections go through first.
            handle: Takes requests of clients of any kind.
            connection_lost: Is told who of them has gone.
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
            entrance=entrance,
            remoting_port=services.context.port,
        )

    @property
    def port(self) -> int:
        """The port bound."""
        return self._server.port

    async def start(self, host: str, port: int) -> None:
        """Listens, and lets the rest of the broker know where.

        Raises:
            ConfigError: The address cannot be bound.
        """
        await self._server.start(host, port)
        context = self._services.context
        context.grpc_address = context.config.grpc_address(self.port)

    def leave(self) -> None:
        """Has clients connect elsewhere, while they are served still."""
        if self._service is not None:
            self._service.leave()

    async def stop(self, drain_s: float) -> None:
        """Lets open calls end, and closes all connections."""
        await self._server.stop(drain_s)

    async def _load(self) -> Service:
        # Beside the loop: this takes as long as followers wait for a sign of their leader.
        await asyncio.to_thread(_import_service)
        from broker.grpc.wiring import make_service

        self._service = make_service(
            self._services, handle=self._handle, connection_lost=self._connection_lost
        )
        logger.info("gRPC is served: address=%s", self._services.context.grpc_address)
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
