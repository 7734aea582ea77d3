"""The kombu transport, which represents one connection of an application."""

from __future__ import annotations

import asyncio
import logging
import time
from typing import Any, Final

from kombu.transport import virtual
from kombu.utils.url import parse_url

from dledger.celery import follow_ups
from dledger.celery.channel import Channel
from dledger.celery.cluster_client import CLUSTER_CLIENTS, ClusterClient
from dledger.celery.inbox import Inbox
from dledger.celery.mailboxes import Mailbox, open_mailbox
from dledger.celery.options import PORT, Cluster, Options, nameservers, read_options, read_tls
from dledger.celery.routing import Binding, Names, is_for_replies, is_process_private
from dledger.errors import (
    ClientError,
    ConfigError,
    ConnectFailedError,
    DLedgerError,
    ReplicationError,
    RequestError,
)
from dledger.version import VERSION

logger = logging.getLogger(__name__)

_CONNECT_S: Final = 4.0


class Transport(virtual.Transport):
    """A connection to a dledger cluster."""

    Channel = Channel
    default_port = PORT
    driver_type = "dledger"
    driver_name = "dledger"
    polling_interval = None
    connection_errors = (ClientError, ReplicationError, OSError)
    channel_errors = (*virtual.Transport.channel_errors, RequestError)
    implements = virtual.Transport.implements.extend(
        asynchronous=True,
        batch_publish=True,
        exchange_type=frozenset({"direct", "topic", "fanout"}),
    )

    cluster_client: ClusterClient
    names: Names
    options: Options

    def __init__(self, client: Any, **kwargs: Any) -> None:
        super().__init__(client, **kwargs)
        self.inbox = Inbox()
        self.bindings: dict[str, dict[str, list[Binding]]] = {}  # by queue and topic
        self._is_open = False
        self._hub: Any = None

    # --- lifecycle ------------------------------------------------------------------------------

    def establish_connection(self) -> Transport:
        """Connect to the cluster; fail if no nameserver responds."""
        client = self.client
        self.options = read_options(client.transport_options)
        self.names = Names(client.virtual_host or "", self.options.queue_name_prefix)
        self.cluster_client = CLUSTER_CLIENTS.take(_cluster(client, self.options))
        self._is_open = True
        try:
            wait_s = client.connect_timeout or _CONNECT_S
            follow_ups.prepare_send(lambda: self.cluster_client.run(self._check_reachable(wait_s)))
            super().establish_connection()
        except BaseException:
            self.close_connection(self)
            raise
        return self

    async def _check_reachable(self, timeout_s: float) -> None:
        try:
            async with asyncio.timeout(timeout_s):
                await self.cluster_client.queues.admin.cluster()
        except TimeoutError:
            servers = ", ".join(self.cluster_client.cluster.nameservers)
            text = f"no response from a nameserver at {servers}"
            # The cause lets a worker tell this from the connection errors of other libraries.
            raise ConnectionError(text) from ConnectFailedError(text)

    def verify_connection(self, connection: Transport) -> bool:
        """Return whether the connection is usable."""
        return self._is_open and self.cluster_client.is_open

    def close_connection(self, connection: Transport) -> None:
        """Close the connection and all its channels."""
        if not self._is_open:
            return
        self._is_open = False
        hub, self._hub = self._hub, None
        if hub is not None:
            hub.remove(self.inbox.descriptor())
        try:
            super().close_connection(connection)
            self.cluster_client.run(self._close())
        except DLedgerError as error:  # for example in a forked child
            logger.debug("kombu connection not closed cleanly: error=%s", error)
            self.inbox.close()
        finally:
            CLUSTER_CLIENTS.release(self.cluster_client)

    async def _close(self) -> None:
        """Close the inbox's pipe on the thread that writes to it."""
        self.inbox.close()

    # --- mailboxes ------------------------------------------------------------------------------

    def mailbox(self, queue: str) -> Mailbox | None:
        """Return the process-private queue with the given name, or `None` if there is none."""
        return self.cluster_client.mailboxes.get(self.names.queue(queue))

    def declare_mailbox(self, queue: str, declared: dict[str, Any]) -> bool:
        """Create a `Mailbox` if the queue is private to this process; return whether it is."""
        is_for_one = declared.get("exclusive") or (
            is_process_private(queue) and declared.get("auto_delete")
        )
        if not is_for_one and not is_for_replies(queue):
            return self.mailbox(queue) is not None
        if not is_for_one and declared.get("durable") and not declared.get("auto_delete"):
            logger.warning(
                "a queue that is named by a UUID alone is a reply queue, and loses the messages "
                "that are sent while nobody consumes it; add a prefix such as 'worker-': queue=%s",
                queue,
            )
        expires_ms = (declared.get("arguments") or {}).get("x-expires")
        idle_max_s = None if expires_ms is None else expires_ms / 1000
        mailbox = open_mailbox(self.cluster_client, self.names, queue, idle_max_s)
        if is_for_replies(queue) or not is_process_private(queue):
            mailbox.bind(self.names.own(queue))  # also reachable by name, without an exchange
        return True

    # --- events ---------------------------------------------------------------------------------

    def drain_events(self, connection: Transport, timeout: float | None = None) -> None:
        """Wait for messages and deliver them to their callbacks.

        Raises:
            TimeoutError: No message arrived in time.
        """
        deadline = None if timeout is None else time.monotonic() + timeout
        made = 0
        while not made:
            if not self.inbox.wait(None if deadline is None else deadline - time.monotonic()):
                raise TimeoutError
            made = self.inbox.run_callbacks()

    def register_with_event_loop(self, connection: Transport, loop: Any) -> None:
        """Deliver messages from the worker's event loop."""
        self._hub = loop
        loop.add_reader(self.inbox.descriptor(), self._on_readable)

    def _on_readable(self) -> None:
        self.inbox.drain_pipe()
        self.inbox.run_callbacks()

    # --- metadata -------------------------------------------------------------------------------

    def driver_version(self) -> str:
        """Return the version of dledger."""
        return VERSION


def _cluster(client: Any, options: Options) -> Cluster:
    """Return the cluster that a connection's URLs and settings describe."""
    hosts = [(client.hostname, client.port)]
    for url in client.alt:
        if "://" in url:
            parts = parse_url(url)
            hosts.append((parts["hostname"], parts["port"]))
    tls = read_tls(client.ssl or client.transport_cls == "dledgers")
    if (client.userid is None) != (client.password is None):
        raise ConfigError("broker_url", "…", "needs both a user and a password, or neither")
    user, secret = client.userid or None, client.password or None
    return Cluster(nameservers(hosts), user, secret, tls, options.send_timeout_s)
