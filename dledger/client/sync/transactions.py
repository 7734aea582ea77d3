"""The blocking transaction producer."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from dledger.arguments import checked_methods
from dledger.client.config import ProducerConfig
from dledger.client.handler_validation import check_handler
from dledger.client.hooks import SendHook
from dledger.client.producer.accumulator import Target
from dledger.client.producer.producer import AsyncProducer
from dledger.client.producer.transactions import (
    AsyncTransactionProducer,
    TransactionResult,
    TransactionState,
    validate_checker,
)
from dledger.client.results import SendResult
from dledger.client.sync.background_loop import BackgroundLoop, BlockingClient
from dledger.client.sync.producer import Producer
from dledger.client.sync.wrappers import blocking
from dledger.message import Message, ReceivedMessage
from dledger.model import SendStatus
from dledger.runtime.daemon_thread import in_thread
from dledger.tls.config import TlsConfig

LocalTransaction = Callable[[Message, SendResult], TransactionState]
Checker = Callable[[ReceivedMessage], TransactionState]


@checked_methods
class TransactionProducer(BlockingClient[AsyncTransactionProducer]):
    """A blocking producer of transactional messages. See `AsyncTransactionProducer`.

    A local transaction runs in the thread that calls `send`, and the checker runs in separate
    threads. Like `Producer`, the client can be shared by threads and restarts in a forked child.
    """

    def __init__(
        self,
        group: str,
        *,
        checker: Checker,
        nameserver: str | Sequence[str] | None = None,
        tls: TlsConfig | bool | None = None,
        access_key: str | None = None,
        secret_key: str | None = None,
        hooks: Sequence[SendHook] = (),
        config: ProducerConfig | None = None,
    ) -> None:
        """Validate the arguments without connecting. See `AsyncTransactionProducer`."""
        validate_checker(checker)

        async def check(message: ReceivedMessage) -> TransactionState:
            return await in_thread(lambda: checker(message), f"check {group}")

        def make() -> AsyncTransactionProducer:
            return AsyncTransactionProducer(
                group,
                checker=check,
                nameserver=nameserver,
                tls=tls,
                access_key=access_key,
                secret_key=secret_key,
                hooks=hooks,
                config=config,
            )

        super().__init__(f"producer {group}", make(), factory=make)
        self._plain: _InnerProducer | None = None

    def __del__(self) -> None:
        """Keep running: the checker works without a caller."""

    @property
    def group(self) -> str:
        """The producer group."""
        return self._inner.group

    @property
    def producer(self) -> Producer:
        """The underlying producer, for ordinary messages. It starts and closes with this client."""
        if self._plain is None or self._plain.below is not self._inner:
            self._plain = _InnerProducer(self._inner.producer, self._loop, self._inner)
        return self._plain

    queues = blocking(AsyncTransactionProducer.queues)

    def close(self) -> None:
        """Wait for the messages in flight and their callbacks, then disconnect."""
        try:
            super().close()
        finally:
            if self._plain is not None:
                self._plain.end()

    def interpreter_ends(self) -> None:
        """Close the client at interpreter exit, with a timeout. Called automatically."""
        super().interpreter_ends()
        self._process_ends()

    def _process_ends(self) -> None:
        """Wait for the messages in flight of `producer`."""
        if self._plain is not None and self._plain.below is self._inner:
            self._plain._process_ends()

    def send(
        self,
        message: Message,
        local: LocalTransaction,
        *,
        queue: Target = None,
        shard_key: str | None = None,
        priority: int | None = None,
        immunity_s: int | None = None,
    ) -> TransactionResult:
        """Store a message invisibly, run `local`, and commit or roll back as it decides.

        See `AsyncTransactionProducer.send` for the arguments and errors.
        """
        check_handler(local, "the local transaction", awaits=False)
        half = self.prepare(
            message, queue=queue, shard_key=shard_key, priority=priority, immunity_s=immunity_s
        )
        if half.status is not SendStatus.SEND_OK:
            return self.finish(half, TransactionState.ROLLBACK)
        return self.finish(half, local(message, half))

    prepare = blocking(AsyncTransactionProducer.prepare)
    finish = blocking(AsyncTransactionProducer.finish)


class _InnerProducer(Producer):
    """The ordinary producer inside a `TransactionProducer`, which starts and closes it."""

    def __init__(
        self, inner: AsyncProducer, loop: BackgroundLoop, below: AsyncTransactionProducer
    ) -> None:
        BlockingClient.__init__(self, f"producer {inner.group}", inner)
        self._loop = loop
        self.below = below
        self._begin()

    def __del__(self) -> None:
        """Do nothing: the transaction producer closes this producer."""

    def start(self) -> None:
        """Do nothing: the transaction producer starts this producer."""

    def close(self) -> None:
        """Wait for the messages in flight without disconnecting."""
        if self._loop.is_running:
            self.wait_idle()

    def end(self) -> None:
        """Run the remaining callbacks and stop their thread."""
        self._callbacks.stop()
        self._report_unread()
