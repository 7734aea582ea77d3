"""The blocking pull consumer."""

from __future__ import annotations

from typing import Any

from dledger.arguments import checked_methods
from dledger.client.config import PullConsumerConfig
from dledger.client.consumer.pull_consumer import AsyncPullConsumer
from dledger.client.sync.background_loop import BlockingClient
from dledger.client.sync.wrappers import arguments_of, blocking, waiting
from dledger.model import MessageQueue


@checked_methods
class PullConsumer(BlockingClient[AsyncPullConsumer]):
    """A blocking consumer that reads any queue from any offset. See `AsyncPullConsumer`.

    Use it as `with PullConsumer(...) as consumer`, or call `start` and `close`.
    """

    @arguments_of(AsyncPullConsumer)
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        inner = AsyncPullConsumer(*args, **kwargs)
        super().__init__(f"consumer {inner.group}", inner)

    @property
    def group(self) -> str:
        """The consumer group."""
        return self._inner.group

    @property
    def config(self) -> PullConsumerConfig:
        """The consumer's timeouts and limits."""
        return self._inner.config

    queues = blocking(AsyncPullConsumer.queues)
    offset_min = blocking(AsyncPullConsumer.offset_min)
    offset_max = blocking(AsyncPullConsumer.offset_max)
    offset_at = blocking(AsyncPullConsumer.offset_at)

    def seek(self, queue: MessageQueue, offset: int) -> None:
        """Set the position of a queue. A `pull` that is waiting continues from the new position."""
        if self._loop.is_running:
            self._loop.call_soon(self._inner.seek, queue, offset)
        else:
            self._inner.seek(queue, offset)

    seek_to_time = blocking(AsyncPullConsumer.seek_to_time)
    seek_to_begin = blocking(AsyncPullConsumer.seek_to_begin)
    seek_to_end = blocking(AsyncPullConsumer.seek_to_end)
    position = blocking(AsyncPullConsumer.position)
    committed = blocking(AsyncPullConsumer.committed)
    commit = blocking(AsyncPullConsumer.commit)
    pull = waiting(AsyncPullConsumer.pull, list)
