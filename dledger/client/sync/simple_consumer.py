"""The blocking simple consumer."""

from __future__ import annotations

from typing import Any

from dledger.client.config import SimpleConsumerConfig
from dledger.client.consumer.simple_consumer import AsyncSimpleConsumer
from dledger.client.sync.background_loop import BlockingClient
from dledger.client.sync.wrappers import arguments_of, blocking, waiting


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
    receive = waiting(AsyncSimpleConsumer.receive, list)
    wait_messages = waiting(AsyncSimpleConsumer.wait_messages, bool)
    ack = blocking(AsyncSimpleConsumer.ack)
    ack_all = blocking(AsyncSimpleConsumer.ack_all)
    ack_and_send = blocking(AsyncSimpleConsumer.ack_and_send)
    change_invisible_duration = blocking(AsyncSimpleConsumer.change_invisible_duration)
    reject = blocking(AsyncSimpleConsumer.reject)
