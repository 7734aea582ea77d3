"""Connections to servers, private or in plain text."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection
from functools import partial
from typing import Any, TypeVar, cast

from dledger.net.addresses import plain_host
from dledger.net.dns import connect_to
from dledger.tls.config import TlsConfig
from dledger.tls.contexts import Renewed, client_context
from dledger.tls.diagnostics import NO_TLS_YET, Cause, HandshakeError
from dledger.tls.stream import TlsLayer

P = TypeVar("P", bound=asyncio.BaseProtocol)

logger = logging.getLogger(__name__)


class Dialer:
    """Connects protocols that know nothing of TLS."""

    def __init__(
        self, tls: TlsConfig | None = None, *, plain_after: Collection[Cause] = ()
    ) -> None:
        """Reads the files.

        Args:
            tls: How to speak TLS; None: in plain text.
            plain_after: Go on in plain text where TLS fails for these: while a cluster moves.
                Whoever stands between the two can bring that about.

        Raises:
            ConfigError: A file cannot be used.
        """
        self._plain_after = plain_after
        self._renewed: Renewed | None = None
        if tls is not None:
            files = [tls.ca, tls.certificate, tls.key]
            self._renewed = Renewed(partial(client_context, tls), files)

    @property
    def speaks_tls(self) -> bool:
        """Whether TLS is tried."""
        return self._renewed is not None

    async def connect(
        self, make: Callable[[], P], host: str, port: int
    ) -> tuple[asyncio.Transport, P]:
        """Connects, and returns transport and protocol once both ends agree.

        Args:
            make: Makes the protocol, which hears of the connection when it is private.
            host: Where to connect, and whom the certificate has to name.
            port: Its port.

        Raises:
            OSError: Nobody takes connections there.
            HandshakeError: Somebody does, but TLS does not come about.

        Concurrency:
            Safe to cancel. There is no timeout but the handshake's own.
        """
        if self._renewed is not None:
            try:
                return await self._connect(self._renewed, make, host, port)
            except HandshakeError as error:
                if error.cause not in self._plain_after:
                    raise
                if error.cause not in NO_TLS_YET:
                    logger.warning("plain text with %s:%d, as it %s", host, port, error)
        return await connect_to(make, host, port)

    async def _connect(
        self, renewed: Renewed, make: Callable[[], P], host: str, port: int
    ) -> tuple[asyncio.Transport, P]:
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        def on_handshake(error: HandshakeError | None) -> None:
            if done.done():
                return
            if error is None:
                done.set_result(None)
            else:
                done.set_exception(error)

        layer = TlsLayer(renewed.context(), make, on_handshake, host=plain_host(host))
        try:
            await connect_to(lambda: layer, host, port)
            await done
        except BaseException:
            layer.abort()
            if done.done() and not done.cancelled():
                done.exception()  # mark as retrieved
            raise
        return layer, cast("Any", layer.get_protocol())
