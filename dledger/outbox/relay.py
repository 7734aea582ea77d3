"""The relays, which send the rows of an outbox and delete them.

Neither uniqueness nor order depends on locks. A row has a deduplication id, and is sent only with
or after the earlier rows of its key. Two relays that send the same rows thus store each once, in
order. Relays hold the rows that they are sending only to avoid repeating each other's work.
"""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any, Final

from dledger.arguments import checked_methods
from dledger.client.sync.background_loop import BlockingClient
from dledger.errors import ClientClosedError, ConfigError, InvariantError
from dledger.outbox.dispatcher import Dispatcher
from dledger.outbox.rounds import RETRY_MAX_S, RETRY_MIN_S, OnLoop, Rounds
from dledger.outbox.rows import HOLD_MAX_MS, AsyncOutboxStore, OutboxStore
from dledger.outbox.sending import RelayProducer, Sent, send_rows
from dledger.runtime.lifecycle import AsyncLifetime

if TYPE_CHECKING:
    from prometheus_client import CollectorRegistry

__all__ = ["COUNT_MAX", "RETRY_MAX_S", "RETRY_MIN_S", "AsyncRelay", "Relay", "Sent", "send_rows"]


COUNT_MAX: Final = 900  # below the 999 parameters that old versions of SQLite allow


class _Parts:
    """What both relays consist of, and its lifecycle on the event loop."""

    def __init__(
        self,
        store: OutboxStore | AsyncOutboxStore,
        on_loop: OnLoop,
        count_max: int,
        poll_s: float,
        hold_s: float,
        registry: CollectorRegistry | None,
        producer: RelayProducer,
    ) -> None:
        for name, value, limit in (
            ("count_max", count_max, COUNT_MAX),
            ("poll_s", poll_s, 3600),
            ("hold_s", hold_s, HOLD_MAX_MS // 1000),
        ):
            if not 0 < value <= limit:
                raise ConfigError(name, value, f"must be above 0 and at most {limit}")
        self.dispatcher = Dispatcher(producer, count_max)
        is_measured = registry is not None
        self.rounds = Rounds(
            store, self.dispatcher, on_loop, poll_s=poll_s, hold_s=hold_s, is_measured=is_measured
        )
        self.is_open = False
        self._registry = registry

    async def start(self) -> None:
        if self._registry is not None and not self.is_open:
            try:
                self._registry.register(self.rounds.metrics)
            except ValueError as error:
                rule = "already has the metrics of a relay: give each relay its own registry"
                raise ConfigError("registry", self._registry, rule) from error
        self.is_open = True
        await self.dispatcher.start()

    async def close(self) -> None:
        if self._registry is not None and self.is_open:
            self._registry.unregister(self.rounds.metrics)
        self.is_open = False
        await self.dispatcher.close()


@checked_methods
class Relay(BlockingClient[_Parts]):
    """A blocking client that sends the rows of an outbox. Any number of relays may run.

        with Relay(store) as relay:
            relay.run()

    A row that cannot be sent is retried for ever, and holds back the later rows of its key. Other
    keys and topics go on. The database is used in the caller's thread only.
    """

    def __init__(
        self,
        store: OutboxStore,
        *,
        count_max: int = 500,
        poll_s: float = 0.1,
        hold_s: float = 10.0,
        registry: CollectorRegistry | None = None,
        group: str = "outbox-relay",
        **producer: Any,
    ) -> None:
        """Validate the arguments without connecting.

        Args:
            store: The outbox table.
            count_max: The maximum number of rows in one round, and in flight per topic; up to 900.
            poll_s: The pause after a round that found no rows.
            hold_s: How long other relays leave the rows of a round alone, at most 600 s. The rows
                of a relay that dies wait this long.
            registry: A Prometheus registry, which has the relay's metrics while the relay is open.
            group, producer: The arguments of `AsyncProducer`, such as `nameserver`.

        Raises:
            ConfigError, InvalidParameterError: An argument is invalid.
        """
        if inspect.iscoroutinefunction(store.claim):
            raise ConfigError("store", store, "is for asyncio: use AsyncRelay")
        sender = RelayProducer(group, **producer)
        parts = _Parts(store, self._on_loop, count_max, poll_s, hold_s, registry, sender)
        super().__init__(f"relay {group}", parts)

    def __repr__(self) -> str:
        return f"<Relay {'open' if self._loop.is_running else 'closed'}>"

    def run(self) -> None:
        """Send rows until `stop`. Errors of the database are logged, and the relay tries again.

        The relay does not wait for slow sends before it claims the rows of other topics and keys.
        """
        _complete(self._inner.rounds.run())

    def run_once(self) -> int:
        """Send one round of rows, and return the number that were sent and deleted.

        The call waits for all sends of the round. Other rows may be left even if it returns 0.

        Raises:
            Exception: An error of the database. No message is lost.
        """
        self._loop.check_running()
        return _complete(self._inner.rounds.run_once())

    def drain(self) -> int:
        """Send rows until none is left that can be sent now, and return their number.

        Each row gets one attempt. After a send has timed out, the remaining rows for its topic and
        broker group are left.

        Raises:
            Exception: An error of the database. No message is lost.
        """
        self._loop.check_running()
        return _complete(self._inner.rounds.drain())

    def stop(self) -> None:
        """Make `run` and `drain` return once the sends in flight have ended. Thread-safe."""
        self._inner.rounds.is_stopping = True
        with contextlib.suppress(ClientClosedError, RuntimeError):  # the loop is not running
            self._loop.call_soon(self._inner.dispatcher.wake)

    def close(self) -> None:
        """Stop and disconnect. Further calls do nothing."""
        self.stop()
        super().close()

    async def _on_loop[T](self, work: Coroutine[Any, Any, T]) -> T:
        return self._loop.run(work)


@checked_methods
class AsyncRelay(AsyncLifetime):
    """The asyncio form of `Relay`, for the store of an `AsyncEngine`.

        async with AsyncRelay(outbox.store(engine)) as relay:
            await relay.run()

    Cancelling a call loses no message: another round repeats its rows.
    """

    def __init__(
        self,
        store: AsyncOutboxStore,
        *,
        count_max: int = 500,
        poll_s: float = 0.1,
        hold_s: float = 10.0,
        registry: CollectorRegistry | None = None,
        group: str = "outbox-relay",
        **producer: Any,
    ) -> None:
        """Validate the arguments, which are those of `Relay`, without connecting.

        Raises:
            ConfigError, InvalidParameterError: An argument is invalid.
        """
        if not inspect.iscoroutinefunction(store.claim):
            raise ConfigError("store", store, "would block the event loop: use Relay")
        sender = RelayProducer(group, **producer)
        self._parts = _Parts(store, self._on_loop, count_max, poll_s, hold_s, registry, sender)

    async def start(self) -> None:
        """Start the relay. Neither the database nor the brokers need to be running yet."""
        await self._parts.start()

    async def run(self) -> None:
        """Send rows until `stop`. See `Relay.run`."""
        await self._parts.rounds.run()

    async def run_once(self) -> int:
        """Send one round of rows. See `Relay.run_once`."""
        return await self._parts.rounds.run_once()

    async def drain(self) -> int:
        """Send rows until none is left that can be sent now. See `Relay.drain`."""
        return await self._parts.rounds.drain()

    def stop(self) -> None:
        """Make `run` and `drain` return once the sends in flight have ended."""
        self._parts.rounds.is_stopping = True
        self._parts.dispatcher.wake()

    async def close(self) -> None:
        """Stop and disconnect. Further calls do nothing."""
        self.stop()
        await self._parts.close()

    async def _on_loop[T](self, work: Coroutine[Any, Any, T]) -> T:
        if not self._parts.is_open:
            work.close()
            raise ClientClosedError("the relay is closed or was not started")
        return await work


def _complete[T](work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that blocks instead of suspending, and return its result."""
    try:
        work.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    work.close()
    raise InvariantError("a round of a blocking relay was suspended")
