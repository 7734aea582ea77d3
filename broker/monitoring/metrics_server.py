"""A minimal HTTP server for metrics and health checks, on the broker's event loop.

    GET /metrics           Prometheus metrics; may require a token and a client certificate
    GET /metrics/rocketmq  metrics under RocketMQ 5 names
    GET /live              200 while the event loop runs
    GET /ready             200 if the replica is ready, otherwise 503 and the reason

An HTTP library would add threads or a framework for very little. Requests are limited in size,
duration and number, and each connection closes after one response. Metrics are rendered in chunks,
so the broker keeps serving during a scrape.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from typing import Any, Final

from broker.config import BrokerConfig
from dledger.access.token_file import TokenFile
from dledger.errors import ConfigError
from dledger.net.addresses import plain_host
from dledger.net.sockets import close_listener
from dledger.tls.acceptor import Acceptor
from dledger.tls.stream import MakeProtocol

logger = logging.getLogger(__name__)

HEAD_BYTES_MAX = 8 * 1024
REQUEST_S = 5.0
CONNECTIONS_MAX = 16
CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"


async def always_ready() -> str:
    """Report readiness unconditionally."""
    return ""


class MetricsAccess:
    """Access control for metrics, which reveal topic and consumer group names.

    The health checks need no credentials.
    """

    def __init__(self, token_file: Path | None = None, *, needs_certificate: bool = False) -> None:
        """Set the required credentials.

        Args:
            token_file: The file with the token for `Authorization: Bearer TOKEN`.
            needs_certificate: Whether TLS clients must present a certificate.

        Raises:
            ConfigError: The token file cannot be used.
        """
        self._token = None if token_file is None else TokenFile(token_file)
        self._needs_certificate = needs_certificate

    def missing_credential(self, head: bytes, writer: asyncio.StreamWriter) -> str:
        """Return the name of a required credential that a request lacks, or "".

        Args:
            head: The request line and headers.
            writer: The request's connection.
        """
        is_tls = writer.get_extra_info("ssl_object") is not None
        if self._needs_certificate and is_tls and not writer.get_extra_info("peercert"):
            return "a client certificate"
        if self._token is not None and not self._token.accepts(_header(head, b"authorization")):
            return "a valid bearer token"
        return ""


OPEN_ACCESS: Final = MetricsAccess()


def metrics_access_of(config: BrokerConfig) -> MetricsAccess:
    """Return the access control for a replica's metrics.

    Raises:
        ConfigError: The token file cannot be used.
    """
    needs_certificate = config.tls.client_certificates == "required"
    if config.metrics_token_file is None and not needs_certificate:
        return OPEN_ACCESS
    return MetricsAccess(config.metrics_token_file, needs_certificate=needs_certificate)


class MetricsServer:
    """The HTTP server for metrics and health checks."""

    def __init__(
        self,
        pieces: Callable[[], Iterable[bytes]],
        why_not_ready: Callable[[], Awaitable[str]] = always_ready,
        access: MetricsAccess = OPEN_ACCESS,
        rocketmq_pieces: Callable[[], Iterable[bytes]] = tuple,
        in_turns: Callable[[Any], Awaitable[bytes]] = lambda coroutine: coroutine,
    ) -> None:
        """Create the server without binding the port.

        Args:
            pieces: Renders the metrics in chunks; called for each scrape.
            why_not_ready: Returns "" if the replica is ready, otherwise the reason.
            access: Access control for the metrics.
            rocketmq_pieces: Like `pieces`, for `/metrics/rocketmq`.
            in_turns: `Scheduler.in_turns`.
        """
        self._in_turns = in_turns
        self._pages = {b"/metrics": pieces, b"/metrics/rocketmq": rocketmq_pieces}
        self._access = access
        self._why_not_ready = why_not_ready
        self._server: asyncio.Server | None = None
        self._acceptor: Acceptor | None = None
        self._open: dict[asyncio.Task[None], asyncio.StreamWriter] = {}

    @property
    def port(self) -> int:
        """The bound port; 0 if the server is not listening."""
        return self._server.sockets[0].getsockname()[1] if self._server else 0

    async def start(self, host: str, port: int, acceptor: Acceptor | None = None) -> None:
        """Start listening.

        Args:
            host: The address to bind.
            port: The port to bind; 0 selects a free port.
            acceptor: The acceptor for new connections; None for plain text only.

        Raises:
            ConfigError: The address cannot be bound, or a certificate cannot be used.
        """

        def make() -> asyncio.StreamReaderProtocol:
            reader = asyncio.StreamReader(limit=HEAD_BYTES_MAX)
            return asyncio.StreamReaderProtocol(reader, self._on_connected)

        self._acceptor = acceptor
        made: MakeProtocol = make
        if acceptor is not None:
            made = acceptor.protect(
                make,
                "metrics",
                protocols=("http/1.1",),
                is_balanced=False,
                checks_certificates=True,
            )
        try:
            self._server = await asyncio.get_running_loop().create_server(
                made, plain_host(host), port
            )
        except OSError as error:
            raise ConfigError("metrics_port", port, f"cannot listen: {error}") from error

    async def stop(self) -> None:
        """Stop listening and abort the requests in flight."""
        if self._server is not None:
            await close_listener(self._server)
            self._server = None
        if self._acceptor is not None:
            await self._acceptor.close_pending("metrics")
        if self._open:
            for writer in self._open.values():
                writer.transport.abort()
            await asyncio.wait(list(self._open))

    def _on_connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if len(self._open) >= CONNECTIONS_MAX:
            writer.close()
            return
        # Create the task here: `stop` must wait for it, and asyncio does not expose its own.
        task = asyncio.get_running_loop().create_task(self._serve(reader, writer))
        self._open[task] = writer
        task.add_done_callback(self._open.pop)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            async with asyncio.timeout(REQUEST_S):
                await self._respond(reader, writer)
        except (OSError, TimeoutError, EOFError, asyncio.LimitOverrunError) as error:
            logger.debug("cannot serve an HTTP request on the metrics port: reason=%s", error)
            writer.transport.abort()  # close() would wait for a peer that is not reading
        finally:
            writer.close()

    async def _respond(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = await reader.readuntil(b"\r\n\r\n")
        method, _, rest = head.partition(b" ")
        path = rest.partition(b" ")[0].partition(b"?")[0]
        if method not in (b"GET", b"HEAD"):
            status, body = "405 Method Not Allowed", b"only GET\n"
        elif path in self._pages and (lacking := self._access.missing_credential(head, writer)):
            status, body = "401 Unauthorized", f"metrics require {lacking}\n".encode()
        elif path in self._pages:
            status, body = "200 OK", await self._in_turns(self._text(self._pages[path]))
        elif path == b"/live":
            status, body = "200 OK", b"alive\n"
        elif path == b"/ready":
            reason = await self._why_not_ready()
            status = "503 Service Unavailable" if reason else "200 OK"
            body = f"{reason or 'ready'}\n".encode()
        else:
            status, body = "404 Not Found", b"see /metrics, /live and /ready\n"
        lines = (
            f"HTTP/1.1 {status}",
            f"Content-Type: {CONTENT_TYPE}",
            f"Content-Length: {len(body)}",
            "Connection: close",
            *(["WWW-Authenticate: Bearer"] if status.startswith("401") else []),
        )
        writer.write("\r\n".join((*lines, "", "")).encode())
        if method != b"HEAD":
            writer.write(body)
        writer.transport.set_write_buffer_limits(high=0)  # drain() waits for an empty buffer
        await writer.drain()

    async def _text(self, make: Callable[[], Iterable[bytes]]) -> bytes:
        pieces = []
        for piece in make():
            pieces.append(piece)
            await asyncio.sleep(0)
        return b"".join(pieces)


def _header(head: bytes, name: bytes) -> str:
    """Return the value of a request header, or "" if it is missing or repeated."""
    lines = [line.partition(b":") for line in head.split(b"\r\n")[1:]]
    found = [value for key, _, value in lines if key.strip().lower() == name]
    return found[0].decode("latin-1").strip() if len(found) == 1 else ""
