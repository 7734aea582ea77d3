"""The nameserver's settings and its server, which also expires silent brokers."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from dledger.access.credentials import read_credentials
from dledger.clock import Clock, SystemClock
from dledger.codes import RequestCode
from dledger.errors import ConfigError
from dledger.remoting.server import Connection, RemotingServer, ServerConfig
from dledger.runtime.private_files import make_folder
from dledger.tls.acceptor import Acceptor
from dledger.tls.config import TlsSection
from dledger.tls.expiry import days_left
from dledger.tls.exposure_warning import warn_if_open
from nameserver.authorizer import Authorizer
from nameserver.handlers import NameserverHandlers
from nameserver.kv_store import KeyValueFile
from nameserver.route_records import RouteLimits
from nameserver.route_table import RouteTable

_EXPIRY_CHECK_S = 5.0


@dataclass(frozen=True, kw_only=True)
class NameserverConfig:
    """Settings of a nameserver.

    Attributes:
        host: Address to bind. Defaults to loopback.
        port: Port to bind. 0 picks a free port.
        expiry_seconds: A broker that has been silent for this long is removed.
        data_directory: Directory for the key-value configuration. `None` keeps it in memory only.
        tls: Same as the `[tls]` section of a broker.
        credentials: File with the credentials of the cluster's internal user, which is then
            required for changes. `None` allows anyone to make changes.
        access: The requests that require a user when `credentials` is set. `changes`: only changes.
            `reads`: also reads of routes, topics and key-value entries, filtered by the user's
            permissions. `report`: like `changes`, but audit-logs requests that `reads` would deny.
        balancers: Addresses and networks whose connections begin with a PROXY header.
        connections_max: Connections of clients and brokers. Further clients are refused.
    """

    host: str = "127.0.0.1"
    port: int = 9876
    expiry_seconds: float = 120.0
    data_directory: Path | None = None
    tls: TlsSection = field(default_factory=TlsSection)
    credentials: Path | None = None
    access: Literal["changes", "report", "reads"] = "changes"
    balancers: list[str] = field(default_factory=list)
    connections_max: int = 4096

    def __post_init__(self) -> None:
        if self.connections_max < 1:
            raise ConfigError("connections_max", self.connections_max, "must be at least 1")
        if not 0 <= self.port <= 65_535:
            raise ConfigError("port", self.port, "must be from 0 to 65535")
        if not 1 <= self.expiry_seconds <= 3600:
            raise ConfigError("expiry_seconds", self.expiry_seconds, "must be from 1 to 3600")
        if self.access != "changes" and self.credentials is None:
            raise ConfigError(
                "access",
                self.access,
                ("needs credentials: set `credentials` to the file of the cluster's internal user"),
            )


def _authorizer(config: NameserverConfig, clock: Clock) -> Authorizer | None:
    if config.credentials is None:
        return None
    credentials = read_credentials(config.credentials)
    if config.access != "changes" and not credentials.seal_key:
        rule = "has no seal_key: it is a user's file, not that of the cluster's servers"
        raise ConfigError("credentials", str(config.credentials), rule)
    return Authorizer(credentials, clock, config.access)


class NameserverServer:
    """A nameserver that runs on the current event loop."""

    def __init__(self, config: NameserverConfig, clock: Clock | None = None) -> None:
        """Load the credentials and the key-value file, if configured.

        Raises:
            ConfigError: The data directory or the credentials are unusable.
        """
        self._config = config
        key_values = None
        if config.data_directory is not None:
            try:
                make_folder(config.data_directory)
            except OSError as error:
                rule = f"cannot be written: {error.strerror or error}"
                value = str(config.data_directory)
                raise ConfigError("data_directory", value, rule) from error
            key_values = KeyValueFile(config.data_directory / "key-values.json")
        clock = clock or SystemClock()
        self._authorizer = _authorizer(config, clock)
        self.handlers = NameserverHandlers(
            RouteTable(RouteLimits(expiry_ms=int(config.expiry_seconds * 1000))),
            clock,
            key_values=key_values,
            settings={
                "listenHost": config.host,
                "listenPort": str(config.port),
                "brokerExpirySeconds": f"{config.expiry_seconds:g}",
            },
            authorizer=self._authorizer,
            certificate_days=lambda: days_left(config.tls),
        )
        acceptor = Acceptor(
            config.tls,
            directory=config.data_directory,
            names=[config.host],
            balancers=config.balancers,
        )
        limits = ServerConfig(connections_max=config.connections_max)
        self._server = RemotingServer(self.handlers, limits, acceptor)
        self._server.is_reserved = lambda command: command.code == RequestCode.REGISTER_BROKER
        self._expiry: asyncio.Task[None] | None = None

    @property
    def port(self) -> int:
        """The bound port."""
        return self._server.port

    @property
    def connections(self) -> list[Connection]:
        """The open connections."""
        return self._server.connections

    async def start(self) -> None:
        """Bind the address and start serving.

        Raises:
            ConfigError: The address cannot be bound.
        """
        config = self._config
        await self._server.start(config.host, config.port)
        warn_if_open(
            config.host,
            config.tls,
            requires_login=config.credentials is not None,
            missing_for_names="" if config.access == "reads" else "--access reads",
        )
        self._expiry = asyncio.create_task(self._expire(), name="nameserver expiry")

    async def stop(self, drain_s: float = 1.0) -> None:
        """Finish the requests in flight and close the server. Idempotent."""
        if self._expiry is not None:
            self._expiry.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._expiry
            self._expiry = None
        await self._server.stop(drain_s)
        if self._authorizer is not None:
            self._authorizer.audit.flush()

    async def _expire(self) -> None:
        interval = min(_EXPIRY_CHECK_S, self._config.expiry_seconds / 4)
        while True:
            await asyncio.sleep(interval)
            self.handlers.expire()
