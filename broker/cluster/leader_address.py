"""The shared address of a broker group, on which the current leader listens.

Official clients know one address per broker and refresh it at most every 30 s. When the leader
dies, all their retries go to the dead process. A broker group may therefore have an address that
moves with leadership. The leader listens on it in addition to its own address and includes it in
its registration. Nameservers give it to clients other than dledger's, whose next connection then
reaches the new leader.

The address must be able to move: between processes on one machine, or as a virtual IP between
machines. If the leader cannot bind it, the leader registers without it and clients get the leader's
own address.

Two alternatives need no such address. A second name for each broker group would make tools count
everything twice. Pulling from followers would pause a client for 30 s whenever its follower died.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from broker.config import parse_address
from broker.service import Service
from broker.tasks import Tasks
from dledger.errors import ConfigError, InvalidParameterError
from dledger.message import pack_host
from dledger.net.sockets import close_listener
from dledger.remoting.server import RemotingServer

logger = logging.getLogger(__name__)

# The previous leader may still hold the address until it notices that it was deposed.
RETRY_S = 0.05
RETRY_MAX_S = 2.0


class SharedAddress(Service):
    """Listener on the broker group's shared address, which moves with leadership.

    It listens only while this replica is the leader.
    """

    def __init__(self, address: str | None, server: RemotingServer, tasks: Tasks) -> None:
        """Create the listener without binding the address.

        Args:
            address: `host:port`, or None to disable the shared address.
            server: Serves the accepted connections.
            tasks: Owner of the task that binds the address.
        """
        self._address = address or ""
        self._server = server
        self._tasks = tasks
        self._on_changed: Callable[[], None] = lambda: None
        self._listener: asyncio.Server | None = None
        # Not `raft.is_serving`, which is false during a leadership transfer that may fail.
        self._is_wanted = False
        self._is_trying = False

    def on_changed(self, callback: Callable[[], None]) -> None:
        """Set the callback to run when this replica starts or stops listening."""
        self._on_changed = callback

    @property
    def bound_address(self) -> str:
        """The address while this replica listens on it, otherwise ""."""
        return self._address if self._listener is not None else ""

    @property
    def bound_address_packed(self) -> bytes:
        """The bound address in the binary form used in message ids.

        Empty if the address is not bound or is a host name.
        """
        if self._listener is None:
            return b""
        host, port = parse_address(self._address, "shared_address")
        try:
            return pack_host(host, port)
        except InvalidParameterError:
            return b""

    # --- events -----------------------------------------------------------------------------

    def on_serving(self, term: int) -> None:
        """Start listening on the shared address as soon as the previous leader has released it."""
        self._is_wanted = True
        if self._address and self._listener is None and not self._is_trying:
            self._is_trying = True
            self._tasks.spawn(self._bind(), "shared-address")

    def on_stopped_serving(self) -> None:
        """Release the shared address, since this replica is no longer the leader.

        Open connections stay open, and their requests are forwarded to the new leader.
        """
        self._is_wanted = False
        if self._listener is not None:
            close_listener(self._listener)
            self._listener = None
            logger.info(
                "stopped listening on the address that only the leader serves: shared_address=%s",
                self._address,
            )
            self._on_changed()

    # --- internals --------------------------------------------------------------------------

    async def _bind(self) -> None:
        host, port = parse_address(self._address, "shared_address")
        pause_s = RETRY_S
        has_warned = False
        try:
            while self._is_wanted:
                try:
                    listener = await self._server.listen(host, port)
                except ConfigError as error:
                    if not has_warned:
                        has_warned = True
                        logger.warning(
                            "the leader cannot listen on shared_address yet, will retry: reason=%s",
                            error,
                        )
                    await asyncio.sleep(pause_s)
                    pause_s = min(2 * pause_s, RETRY_MAX_S)
                    continue
                if not self._is_wanted:
                    close_listener(listener)
                    return
                self._listener = listener
                logger.info(
                    "listening on the address that only the leader serves: shared_address=%s",
                    self._address,
                )
                self._on_changed()
                return
        finally:
            self._is_trying = False
