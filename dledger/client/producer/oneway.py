"""One-way sends, whose caller waits for no response.

A broker cannot report that it has refused a one-way request. The messages are therefore sent as
ordinary requests, and a failure is logged. Once `WATCHED_MAX` of them wait for a response, further
ones are one-way requests, so that a burst needs no memory and takes no slots from other sends.
"""

from __future__ import annotations

import asyncio
from typing import Final

from dledger.client.producer.sender import STATUS
from dledger.codes import RequestCode
from dledger.errors import DLedgerError, RequestTimeoutError
from dledger.remoting.client import RemotingClient
from dledger.remoting.commands import Command
from dledger.remoting.error_responses import response_error
from dledger.runtime.logs import limited_logger

logger = limited_logger(__name__)

WATCHED_MAX: Final = 256
_CODE: Final = RequestCode.SEND_MESSAGE_V2


class OnewaySender:
    """Sender of one producer's one-way messages."""

    def __init__(self, remoting: RemotingClient) -> None:
        self._remoting = remoting
        self._watched = 0
        self._idle = asyncio.Event()
        self._idle.set()

    async def send(self, address: str, topic: str, header: dict[str, object], body: bytes) -> None:
        """Send a message once. The errors are those of `RemotingClient.send_oneway`."""
        connection = await self._remoting.connect(address)
        if self._watched >= WATCHED_MAX or not connection.has_free_slot:
            await self._remoting.send_oneway(address, _CODE, header, body)
            return

        def ended(response: Command | None, error: DLedgerError | None) -> None:
            timer.cancel()
            self._watched -= 1
            if not self._watched:
                self._idle.set()
            if response is not None and response.code not in STATUS:
                error = response_error(response, address)
            if error is not None:
                outcome = "is lost" if error.definite else "may be lost"
                text = "a one-way message %s; `send` would retry or raise: topic=%s error=%s"
                logger.warning(text, outcome, topic, error)

        request = connection.send_request(_CODE, header, body, ended)
        timeout_s = self._remoting.config.request_timeout_s
        timeout = RequestTimeoutError(f"no response from {address} within {timeout_s:g} s")
        timer = asyncio.get_running_loop().call_later(timeout_s, request.set_exception, timeout)
        self._watched += 1
        self._idle.clear()

    async def wait_idle(self) -> None:
        """Wait until each watched message has a response or has timed out."""
        await self._idle.wait()
