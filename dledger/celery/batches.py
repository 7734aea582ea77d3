"""`with producer.batch():` sends many messages in the time of one."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any

from dledger.celery.names import Place
from dledger.errors import DLedgerError

if TYPE_CHECKING:
    from dledger.celery.channel import Channel


class PublishBatch:
    """Messages of one such block, as kombu asks for them."""

    def __init__(self, channel: Channel, max_size: int) -> None:
        """Sends when the block ends, and whenever it has so many messages."""
        self.channel = channel
        self._max_size = max_size
        self._waiting: list[tuple[dict[str, Any], Place]] = []

    def publish(self, message: dict[str, Any], **kwargs: Any) -> None:
        """Takes a message; it is sent later."""
        self._waiting.append((message, self.channel.route(message, **kwargs)))
        if len(self._waiting) >= self._max_size:
            self.flush()

    def flush(self) -> None:
        """Sends what was taken; on return it is committed.

        Raises:
            BatchPublishError: Some messages are not, or not certainly, stored; others are.
        """
        waiting, self._waiting = self._waiting, []
        if waiting:
            try:
                self.channel.link.run(self._send(waiting))
            except DLedgerError as error:
                from kombu.exceptions import BatchPublishError  # as new as batches

                text = f"some of {len(waiting)} messages may not have been sent: {error}"
                raise BatchPublishError(text) from error

    async def _send(self, waiting: list[tuple[dict[str, Any], Place]]) -> None:
        async def send(message: dict[str, Any], place: Place) -> None:
            await self.channel.sending(message, place)  # an invalid message fails only this task

        sending = [send(message, place) for message, place in waiting]
        results = await asyncio.gather(*sending, return_exceptions=True)
        for result in results:
            if isinstance(result, BaseException):
                raise result

    def discard(self) -> None:
        """Forgets what was not sent."""
        self._waiting.clear()

    def close(self) -> None:
        """Does nothing more."""
