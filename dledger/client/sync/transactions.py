"""The synchronous front of the transaction producer. See `sync`."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from dledger.client.config import ProducerConfig
from dledger.client.hooks import SendHook
from dledger.client.producer.accumulator import Target
from dledger.client.producer.producer import AsyncProducer
from dledger.client.producer.transactions import (
    AsyncTransactionProducer,
    TransactionResult,
    TransactionState,
)
from dledger.client.results import SendResult
from dledger.client.sync.background_loop import BackgroundLoop, SyncFront
from dledger.client.sync.producer import Producer
from dledger.client.sync.wrappers import blocking
from dledger.message import Message, ReceivedMessage
from dledger.model import SendStatus
from dledger.runtime.daemon_thread import in_thread
from dledger.tls.config import TlsConfig

LocalTransaction = Callable[[Message, SendResult], TransactionState]
Checker = Callable[[ReceivedMessage], TransactionState]


class TransactionProducer(SyncFront[AsyncTransactionProducer]):
    """Sends messages in transactions from a program without an event loop.

    Local transactions run in the thread that sends; the checker runs in threads of its own.
    Several threads may share one, and forked processes, as with `Producer`. See
    `AsyncTransactionProducer`.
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
        """Checks the arguments; connects to nothing. See `AsyncTransactionProducer`."""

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

        super().__init__(f"producer {group}", make(), again=make)
        self._plain: _Plain | None = None

    @property
    def group(self) -> str:
        """The producer group."""
        return self._inner.group

    @property
    def producer(self) -> Producer:
        """The producer below, for messages without a transaction. It lives as long as this one."""
        if self._plain is None or self._plain.below is not self._inner:
            self._plain = _Plain(self._inner.producer, self._loop, self._inner)
        return self._plain

    queues = blocking(AsyncTransactionProducer.queues)

    def close(self) -> None:
        """Waits for what is under way, callbacks included; then disconnects."""
        try:
            super().close()
        finally:
            if self._plain is not None:
                self._plain.end()

    def send(
        self,
        message: Message,
        local: LocalTransaction,
        *,
        queue: Target = None,
        shard_key: str | None = None,
        immunity_s: int | None = None,
    ) -> TransactionResult:
        """Sends a message that becomes visible if a local transaction succeeds.

        Arguments and errors as `AsyncTransactionProducer.send`.
        """
        half = self.prepare(message, queue=queue, shard_key=shard_key, immunity_s=immunity_s)
        if half.status is not SendStatus.SEND_OK:
            return self.finish(half, TransactionState.ROLLBACK)
        return self.finish(half, local(message, half))

    prepare = blocking(AsyncTransactionProducer.prepare)
    finish = blocking(AsyncTransactionProducer.finish)


class _Plain(Producer):
    """The producer below a transaction producer, which starts and closes it."""

    def __init__(
        self, inner: AsyncProducer, loop: BackgroundLoop, below: AsyncTransactionProducer
    ) -> None:
        SyncFront.__init__(self, f"producer {inner.group}", inner)
        self._loop = loop
        self.below = below
        self._begin()

    def start(self) -> None:
        """Does nothing: it lives as long as the transaction producer."""

    def close(self) -> None:
        """Waits for what is under way only."""
        if self._loop.is_running:
            self.wait_idle()

    def end(self) -> None:
        """Makes the callbacks that are left."""
        self._callbacks.stop()
