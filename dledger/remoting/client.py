"""Asyncio remoting client with one shared connection per address."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
from collections import deque
from collections.abc import Callable

import msgspec

from dledger.access.credentials import Credentials
from dledger.codes import FRAME_BYTES_MAX, CommandFlag, RequestCode, ResponseCode
from dledger.errors import (
    ClientClosedError,
    ConfigError,
    ConnectFailedError,
    ConnectionLostError,
    DLedgerError,
    FlowControlError,
    InvariantError,
    NotAdmittedError,
    RequestTimeoutError,
)
from dledger.net.addresses import split_address
from dledger.net.dns import dns_timeout_reason
from dledger.net.sockets import DIALED_SILENT_S, keep_alive
from dledger.remoting.authentication import CredentialsSource, log_in, signed
from dledger.remoting.commands import Command, Ext
from dledger.remoting.connection import Body, Link, LinkLimits, PendingRequest, ResponseCallback
from dledger.runtime import forks
from dledger.runtime.lifecycle import shielded, start_task
from dledger.tls.config import TlsConfig
from dledger.tls.diagnostics import NO_CERTIFICATE_YET, TRANSIENT_CAUSES, HandshakeError
from dledger.tls.dialer import Dialer

logger = logging.getLogger(__name__)

_CLOSE_TIMEOUT_S = 1.0  # so that an unresponsive server cannot block shutdown
# Long polls do not count towards `inflight_max`, so they never delay other requests.
LONG_POLLS = frozenset(
    {
        RequestCode.PULL_MESSAGE,
        RequestCode.LITE_PULL_MESSAGE,
        RequestCode.POP_MESSAGE,
        RequestCode.POP_LITE_MESSAGE,
        RequestCode.NOTIFICATION,
        RequestCode.FETCH_CATALOG,
    }
)


class ClientConfig(msgspec.Struct, frozen=True, kw_only=True):
    """Limits of a remoting client.

    Requests beyond `inflight_max` on one connection wait for a free slot. Long polls are counted
    separately and fail beyond `polls_max`. After a request times out, its connection is aborted if
    nothing was read for `silence_s`, because the connection may be half-open.
    """

    connect_timeout_s: float = 3.0
    request_timeout_s: float = 3.0
    silence_s: float = 3.0
    inflight_max: int = 4096
    polls_max: int = 32_768
    frame_bytes_max: int = FRAME_BYTES_MAX
    write_high_water_bytes: int = 4 * 1024 * 1024
    write_bytes_max: int = 128 * 1024 * 1024

    def __post_init__(self) -> None:
        for name in self.__struct_fields__:
            value = getattr(self, name)
            if value <= 0:
                raise ConfigError(name, value, "must be positive")


class ClientConnection(Link):
    """The client's end of a connection."""

    def __init__(self, client: RemotingClient, address: str, limits: LinkLimits) -> None:
        super().__init__(limits)
        self.address = address
        self._client = client
        self._inflight = 0
        self._inflight_max = client.config.inflight_max
        self._polls = 0
        self._reads_at_request = -1  # value of `_reads` at the first request after the last read
        self._requested_at = 0.0  # loop time of that request
        self._slot_waiters: deque[asyncio.Future[None]] = deque()

    def __repr__(self) -> str:
        return f"<ClientConnection {self.address} inflight={self._inflight}>"

    async def exchange(self, code: int, ext: Ext, body: Body, timeout_s: float) -> Command:
        """Wait until the in-flight limit allows it, send a request and return its response."""
        reads = self._reads
        try:
            if code in LONG_POLLS:
                return await self._poll(code, ext, body, timeout_s)
            return await self._exchange(code, ext, body, timeout_s)
        except RequestTimeoutError:
            if self._reads == reads:
                self._abort_if_silent(timeout_s if code in LONG_POLLS else self._silent_s)
            raise

    async def _poll(self, code: int, ext: Ext, body: Body, timeout_s: float) -> Command:
        if self._polls >= self._client.config.polls_max:
            raise FlowControlError(
                f"too many long polls in flight to {self.address}: {self._polls}"
            )
        self._polls += 1
        try:
            return await self.request(code, ext, body, timeout_s)
        finally:
            self._polls -= 1

    async def _exchange(self, code: int, ext: Ext, body: Body, timeout_s: float) -> Command:
        if self._inflight >= self._inflight_max or self._write_paused or self._slot_waiters:
            begin = self._loop.time()
            await self._wait_for_slot(timeout_s)
            timeout_s -= self._loop.time() - begin
        else:
            self._inflight += 1
        if self._reads_at_request != self._reads:
            self._reads_at_request, self._requested_at = self._reads, self._loop.time()
        try:
            if timeout_s <= 0:
                raise FlowControlError(
                    f"the request to {self.address} timed out before it could be sent"
                )
            return await self.request(code, ext, body, timeout_s)
        finally:
            self._inflight -= 1
            if self._slot_waiters:
                self._grant_slots()

    @property
    def _silent_s(self) -> float:
        """Seconds since the first request sent after data last arrived, or 0 if there is none.

        Long polls do not count, because the server may delay their responses.
        """
        return (
            self._loop.time() - self._requested_at if self._reads_at_request == self._reads else 0.0
        )

    def _abort_if_silent(self, silent_s: float) -> None:
        if silent_s >= self._client.config.silence_s:
            self.abort(f"nothing read for {silent_s:.1f} s")

    @property
    def has_free_slot(self) -> bool:
        """Whether the in-flight limit and flow control allow sending a request now."""
        return (
            not self._closing
            and self._inflight < self._inflight_max
            and not self._write_paused
            and not self._slot_waiters
        )

    def send_request(
        self, code: int, ext: Ext, body: Body, callback: ResponseCallback
    ) -> PendingRequest:
        """Send a request now, ignoring the in-flight limit. Check `has_free_slot` first."""
        pending = super().send_request(code, ext, body, callback)
        self._inflight += 1
        return pending

    def _on_request_done(self, opaque: int) -> None:
        super()._on_request_done(opaque)
        self._inflight -= 1
        if self._slot_waiters:
            self._grant_slots()

    async def exchange_oneway(self, code: int, ext: Ext, body: Body, timeout_s: float) -> None:
        """Send a one-way request, waiting first if writing is paused."""
        if self._write_paused or self._slot_waiters:
            await self._wait_for_slot(timeout_s)
            self._inflight -= 1
            self._grant_slots()
        if self._closing:
            raise self._closed_error()
        self.send_oneway(code, ext, body)

    async def _wait_for_slot(self, timeout_s: float) -> None:
        slot: asyncio.Future[None] = self._loop.create_future()
        self._slot_waiters.append(slot)
        try:
            async with asyncio.timeout(timeout_s):
                await slot
        except BaseException as exc:
            if slot.done() and not slot.cancelled() and slot.exception() is None:
                self._inflight -= 1  # the slot was granted too late
                self._grant_slots()
            if isinstance(exc, TimeoutError):
                raise FlowControlError(
                    f"{self._inflight} requests to {self.address} are in flight, and "
                    "the wait to send another timed out; nothing was sent"
                ) from exc
            raise

    async def identify(self, credentials: Credentials, timeout_s: float) -> bool:
        """Authenticate the connection. See `log_in` for the result and errors."""
        return await log_in(self, credentials, timeout_s)

    def forked(self) -> None:
        """Release the socket in a forked child. The parent keeps using it."""
        self._closing = True
        if self._transport is not None:
            descriptor = self._transport.get_extra_info("socket").fileno()
            if descriptor >= 0:
                forks.release_descriptor(descriptor)

    def _grant_slots(self) -> None:
        waiters = self._slot_waiters
        while waiters and self._inflight < self._inflight_max and not self._write_paused:
            slot = waiters.popleft()
            if not slot.done():
                self._inflight += 1
                slot.set_result(None)

    def _on_writable(self) -> None:
        self._grant_slots()

    def _on_request(self, command: Command) -> None:
        on_request = self._client.on_request
        if on_request is None:
            remark = f" request type {command.code} not supported"
            self.reply(command, ResponseCode.REQUEST_CODE_NOT_SUPPORTED, None, remark)
            return
        try:
            on_request(self, command)
        except InvariantError:
            raise
        except Exception as exc:
            logger.exception(
                "cannot handle a request from the server: code=%d peer=%s", command.code, self.peer
            )
            if not command.has_response:
                self.reply_error(command, exc)

    def _on_lost(self) -> None:
        self._client._left(self)
        waiters, self._slot_waiters = self._slot_waiters, deque()
        for slot in waiters:
            if not slot.done():
                slot.set_exception(self._closed_error())


class SigningConnection(ClientConnection):
    """Connection that signs each request, for servers without login support."""

    def __init__(
        self, client: RemotingClient, address: str, limits: LinkLimits, credentials: Credentials
    ) -> None:
        super().__init__(client, address, limits)
        self._credentials = credentials

    async def identify(self, credentials: Credentials, timeout_s: float) -> bool:
        """Sign all later requests with these credentials."""
        self._credentials = credentials
        return True

    def _send(
        self,
        code: int,
        opaque: int,
        flag: int,
        ext_json: bytes,
        body: Body,
        remark: str | None = None,
    ) -> None:
        if not flag & CommandFlag.RESPONSE:
            ext_json = signed(ext_json, body, self._credentials)
        super()._send(code, opaque, flag, ext_json, body, remark)


class RemotingClient:
    """Client for any number of remoting servers.

    Requests to one address are pipelined on a shared connection. Requests made in the same loop
    iteration are coalesced into one write. Connections are opened on demand and reopened after a
    loss. A failure to connect is raised without a retry. A request timeout alone does not close the
    connection.

    Concurrency:
        Use on one event loop. All coroutines are safe to cancel, but the request may have been
        sent.
    """

    def __init__(
        self,
        config: ClientConfig | None = None,
        on_request: Callable[[ClientConnection, Command], None] | None = None,
        on_connection_lost: Callable[[ClientConnection], None] | None = None,
        *,
        tls: TlsConfig | None = None,
        plain_too: bool = False,
        credentials: CredentialsSource | None = None,
    ) -> None:
        """Create a client. Connections are opened on demand.

        Args:
            config: Limits and timeouts.
            on_request: Handler for requests sent by servers.
            on_connection_lost: Called for each connection that closes.
            tls: TLS settings, or None for plaintext.
            plain_too: Fall back to plaintext with servers that are not ready for TLS.
            credentials: Source of the login credentials, or None for anonymous connections.

        Raises:
            ConfigError: A file named in `tls` cannot be used.
        """
        self.config = config or ClientConfig()
        plain_too = plain_too or (tls is not None and tls.plain_too)
        self._dialer = Dialer(tls, plain_after=NO_CERTIFICATE_YET if plain_too else ())
        self._credentials = credentials
        self.on_request = on_request
        self._on_connection_lost = on_connection_lost
        self._connections: dict[str, ClientConnection] = {}
        self._connecting: dict[str, asyncio.Task[ClientConnection]] = {}
        self._capabilities: dict[str, dict[int, bool]] = {}  # of the open connections
        self._logins: dict[str, Credentials] = {}  # credentials in use, by address
        self._closed = False
        self._limits = LinkLimits(
            frame_bytes_max=self.config.frame_bytes_max,
            write_high_water_bytes=self.config.write_high_water_bytes,
            write_bytes_max=self.config.write_bytes_max,
            waiters_max=self.config.inflight_max + self.config.polls_max,
            close_timeout_s=_CLOSE_TIMEOUT_S,
        )

    @property
    def connections(self) -> list[ClientConnection]:
        """The open connections."""
        return list(self._connections.values())

    def ready(self, address: str) -> ClientConnection | None:
        """Return the open connection to an address, or None if a request would have to wait."""
        connection = self._connections.get(address)
        return connection if connection is not None and connection.has_free_slot else None

    def capabilities(self, address: str) -> dict[int, bool]:
        """Return the record of the request codes that a server supports, which callers fill in.

        It ends with the connection, because the next one may be to another version.
        """
        return self._capabilities.get(address, {})

    def flush(self) -> None:
        """Write buffered requests now instead of at the end of the loop iteration."""
        for connection in self._connections.values():
            connection.flush()

    async def request(
        self,
        address: str,
        code: int,
        ext: Ext = None,
        body: Body = b"",
        timeout_s: float | None = None,
    ) -> Command:
        """Send a request and return its response, regardless of the response code.

        Args:
            address: `host:port`.
            code: A `RequestCode`.
            ext: Extension fields or a typed header.
            body: One or more buffers. They are referenced, not copied, until written.
            timeout_s: Total timeout, including connecting. Defaults to `request_timeout_s`.

        Raises:
            ConnectFailedError: Connecting failed, or the connection closed before the write.
            FlowControlError: No slot became free in time. Nothing was sent.
            ConnectionLostError: The connection closed after the write. The outcome is unknown.
            RequestTimeoutError: No response arrived in time. The outcome is unknown.
            LocalProtocolError: The request exceeds 16 MiB or cannot be encoded.
            ClientClosedError: The client is closed.
        """
        timeout_s = self.config.request_timeout_s if timeout_s is None else timeout_s
        connection = self._connections.get(address)
        if connection is None or connection.is_closing:
            begin = asyncio.get_running_loop().time()
            connection = await self.connect(address, timeout_s)
            timeout_s -= asyncio.get_running_loop().time() - begin
        return await connection.exchange(code, ext, body, timeout_s)

    async def send_oneway(self, address: str, code: int, ext: Ext = None, body: Body = b"") -> None:
        """Send a one-way request. On return it is buffered, but may not be written yet.

        Raises:
            ConnectFailedError: Connecting failed.
            FlowControlError: The peer is not reading. Nothing was sent.
            LocalProtocolError: The request exceeds 16 MiB or cannot be encoded.
            ClientClosedError: The client is closed.
        """
        connection = self._connections.get(address)
        if connection is None or connection.is_closing:
            connection = await self.connect(address)
        await connection.exchange_oneway(code, ext, body, self.config.request_timeout_s)

    async def connect(self, address: str, timeout_s: float | None = None) -> ClientConnection:
        """Return the connection to an address, opening it if necessary.

        Raises:
            ConnectFailedError: Connecting failed or timed out.
            ClientClosedError: The client is closed.
        """
        if self._closed:
            raise ClientClosedError("the remoting client is closed")
        connection = self._connections.get(address)
        if connection is not None and not connection.is_closing:
            return connection
        task = self._connecting.get(address)
        if task is None:
            task = start_task(self._connect(address), f"connect {address}")
            self._connecting[address] = task
            task.add_done_callback(lambda done: self._connected(address, done))
        try:
            # Shielded, because other callers may be waiting for the same connection.
            async with asyncio.timeout(timeout_s):
                return await shielded(task)
        except TimeoutError as exc:
            why = dns_timeout_reason(address) or "timed out"
            raise ConnectFailedError(f"cannot connect to {address}: {why}") from exc
        except asyncio.CancelledError:
            if task.cancelled() and self._closed:
                raise ClientClosedError("the remoting client was closed") from None
            raise

    async def renew_logins(self) -> None:
        """Reload the credentials and, if they changed, log in again on all open connections.

        Servers refuse a replaced secret after a grace period, even on open connections.
        """
        if self._credentials is None:
            return
        try:
            credentials = self._credentials()
        except ConfigError as exc:
            logger.warning("cannot reload the credentials, keeping the old ones: error=%s", exc)
            return
        for address, connection in list(self._connections.items()):
            held = self._logins[address]
            if held == credentials:
                continue
            try:
                await connection.identify(credentials, self.config.connect_timeout_s)
                self._logins[address] = credentials
            except NotAdmittedError as exc:
                logger.warning(
                    "the new credentials were refused, keeping the old ones: error=%s", exc
                )
                with contextlib.suppress(DLedgerError):
                    await connection.identify(held, self.config.connect_timeout_s)
            except DLedgerError as exc:
                logger.debug(
                    "cannot log in again with the new credentials: address=%s error=%s",
                    address,
                    exc,
                )

    def give_up(self, address: str, reason: str) -> None:
        """Abort the connection to an address, if there is one.

        Requests in flight on it fail with `ConnectionLostError`.
        """
        connection = self._connections.get(address)
        if connection is not None:
            connection.abort(reason)

    async def close(self) -> None:
        """Close all connections. Requests in flight fail with `ConnectionLostError`."""
        self._closed = True
        for task in self._connecting.values():
            task.cancel()
        connections = self.connections
        for connection in connections:
            connection.close()
        for connection in connections:
            await connection.wait_closed()

    def forked(self) -> None:
        """Release all connections in a forked child. The parent keeps using them."""
        self._closed = True
        for connection in self.connections:
            connection.forked()

    async def _connect(self, address: str) -> ClientConnection:
        host_port = split_address(address)
        if host_port is None:
            raise ConnectFailedError(f"{address!r} is not an address of the form host:port")
        credentials = None if self._credentials is None else self._credentials()  # may raise
        connection = await self._open(
            address, *host_port, lambda: ClientConnection(self, address, self._limits)
        )
        if credentials is not None:
            self._logins[address] = credentials
            connection = await self._identify(connection, *host_port, credentials)
        self._connections[address], self._capabilities[address] = connection, {}
        return connection

    async def _identify(
        self, connection: ClientConnection, host: str, port: int, credentials: Credentials
    ) -> ClientConnection:
        """Log in, or reconnect with a signing connection if the server has no login."""
        address = connection.address
        try:
            if await connection.identify(credentials, self.config.connect_timeout_s):
                return connection
        except (ConnectionLostError, RequestTimeoutError) as exc:
            connection.abort("login failed")
            raise ConnectFailedError(f"cannot log in at {address}: {exc}") from exc
        except BaseException:
            connection.abort("login failed")
            raise
        connection.close()
        return await self._open(
            address, host, port, lambda: SigningConnection(self, address, self._limits, credentials)
        )

    async def _open(
        self, address: str, host: str, port: int, make: Callable[[], ClientConnection]
    ) -> ClientConnection:
        try:
            async with asyncio.timeout(self.config.connect_timeout_s):
                transport, connection = await self._dialer.connect(make, host, port)
        except TimeoutError as exc:
            why = dns_timeout_reason(address) or "timed out"
            raise ConnectFailedError(f"cannot connect to {address}: {why}") from exc
        except HandshakeError as exc:
            kind = ConnectFailedError if exc.cause in TRANSIENT_CAUSES else NotAdmittedError
            raise kind(f"cannot connect to {address}: it {exc}") from exc
        except OSError as exc:
            # asyncio's message repeats the address. With several addresses, errno is not set.
            reason = os.strerror(exc.errno) if exc.errno and exc.errno > 0 else exc.strerror or exc
            raise ConnectFailedError(f"cannot connect to {address}: {reason}") from exc
        except (ValueError, OverflowError) as exc:
            raise ConnectFailedError(f"cannot connect to {address}: {exc}") from exc
        if connection.is_closing:
            raise ConnectFailedError(
                f"cannot connect to {address}: the peer closed the connection immediately"
            )
        keep_alive(transport.get_extra_info("socket"), DIALED_SILENT_S)
        return connection

    def _connected(self, address: str, task: asyncio.Task[ClientConnection]) -> None:
        self._connecting.pop(address, None)
        if task.cancelled():
            return
        if task.exception() is None and self._closed:
            task.result().close()

    def _left(self, connection: ClientConnection) -> None:
        if self._connections.get(connection.address) is connection:
            del self._connections[connection.address]
            self._capabilities.pop(connection.address, None)
        if self._on_connection_lost is not None:
            self._on_connection_lost(connection)
