"""The producer of work queues, which sends outputs apart from other messages.

An output is a send that a task must make before its own message is acknowledged. Brokers accept it
beyond the usual limits. Outputs have their own buffer and requests, so that they wait behind no
ordinary send, and no other send passes a limit with them.
"""

from __future__ import annotations

from typing import Any

from dledger.client.cluster.session import ClientSession
from dledger.client.producer.deferring_producer import DeferringProducer
from dledger.client.producer.producer import AsyncProducer


class TaskProducer(DeferringProducer):
    """A producer that owns a second one for outputs. Both use the same connections and routes."""

    def __init__(self, group: str, **options: Any) -> None:
        """Take the arguments of `AsyncProducer`."""
        super().__init__(group, **options)
        self.outputs: AsyncProducer = _OutputProducer(self)

    def select(self, *, is_output: bool) -> AsyncProducer:
        """Return the producer for a send."""
        return self.outputs if is_output else self

    async def start(self) -> None:
        """Start both producers."""
        await super().start()
        await self.outputs.start()

    async def _close(self) -> None:
        await self.outputs.close()
        await super()._close()


class _OutputProducer(DeferringProducer):
    def __init__(self, owner: TaskProducer) -> None:
        self._owner = owner
        super().__init__(owner.group, config=owner.config)
        self._sender.sends_outputs = True

    def _create_session(self, *_: Any) -> ClientSession:
        return self._owner.session

    async def _close_session(self) -> None:
        """Leave the session to the owner."""
