"""The blocking simple consumer."""

from __future__ import annotations

from typing import Any

from dledger.client.config import SimpleConsumerConfig
from dledger.client.consumer.simple_consumer import AsyncSimpleConsumer
from dledger.client.sync.background_loop import BlockingClient
from dledger.client.sync.wrappers import arguments_of, blocking
from dledger.errors import ClientClosedError
from dledger.message import ReceivedMessage


class SimpleConsumer(BlockingClient[AsyncSimpleConsumer]):
    """A blocking consumer that leases and acknowledges individual messages.

    Use it as `with SimpleConsumer(...) as consumer`, or call `start` and `close`. Several threads
    can share a consumer. See `AsyncSimpleConsumer` for the arguments, guarantees and errors.
    """

    @arguments_of(AsyncSimpleConsumer)
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        inner = AsyncSimpleConsumer(*args, **kwargs)
        super().__init__(f"consumer {inner.group}", inner)

    @property
    def group(self) -> str:
        """The consumer group."""
        return self._inner.group

    @property
    def config(self) -> SimpleConsumerConfig:
        """The consumer's timeouts and limits."""
        return self._inner.config

    subscribe = blocking(AsyncSimpleConsumer.subscribe)
    unsubscribe = blocking(AsyncSimpleConsumer.unsubscribe)

    def receive(
        self, max_messages: int = 16, *, invisible_s: float = 30.0, wait_s: float = 20.0
    ) -> list[ReceivedMessage]:
        """Wait for messages and lease them for `invisible_s` seconds.

        See `AsyncSimpleConsumer.receive` for the arguments and errors.
        """
        self._loop.check_running()
        receive = self._inner.receive(max_messages, invisible_s=invisible_s, wait_s=wait_s)
        try:
            return self._loop.run(receive)
        except ClientClosedError:  # closed by another thread during the call
            return []

    def wait_messages(self, wait_s: float = 20.0) -> bool:
        """Wait until messages are available. See `AsyncSimpleConsumer.wait_messages`."""
        self._loop.check_running()
        try:
            return self._loop.run(self._inner.wait_messages(wait_s))
        except ClientClosedError:  # closed by another thread during the call
            return False

    ack = blocking(AsyncSimpleConsumer.ack)
    ack_all = blocking(AsyncSimpleConsumer.ack_all)
    ack_and_send = blocking(AsyncSimpleConsumer.ack_and_send)
    change_invisible_duration = blocking(AsyncSimpleConsumer.change_invisible_duration)
    reject = blocking(AsyncSimpleConsumer.reject)
