"""Delivers the messages of a consumer group to an asyncio program.

Three forms: `async for message in consumer` and `await consumer.poll(timeout_s)`, where a message
counts as processed when its task asks for the next one; and `await consumer.run(handler)`, where it
does when the handler returns. Either way processing comes before committing, so each message is
delivered at least once.
"""

from __future__ import annotations

import asyncio
import datetime
import logging
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping, Sequence
from types import TracebackType
from typing import Any

from dledger.client.cluster.session import ClientSession
from dledger.client.config import PushConsumerConfig, nameserver_addresses, one_of
from dledger.client.consumer.auto_ack import AsyncMessageIterator, TaskAcks
from dledger.client.consumer.batches import Batches, OrderedBatches
from dledger.client.consumer.coordinator import GroupReader
from dledger.client.consumer.filters import Sql, subscribe_all
from dledger.client.consumer.handler_runner import Handling, Hooked
from dledger.client.consumer.loop_exit import loop_site
from dledger.client.consumer.manual_ack import AcknowledgedDeliveries
from dledger.client.credentials import client_credentials
from dledger.client.handler_validation import FailureLog, check_handler
from dledger.client.hooks import HandleHook
from dledger.client.tasks import hurry
from dledger.clock import Clock, SystemClock
from dledger.errors import ClientClosedError, ConfigError, LocalProtocolError
from dledger.message import ReceivedMessage, validate_group
from dledger.model import ConsumeFrom, MessageModel, MessageQueue
from dledger.runtime import forks
from dledger.runtime.lifecycle import AsyncLifetime, start_task
from dledger.tls.config import TlsConfig, client_tls

logger = logging.getLogger(__name__)

AsyncHandler = Callable[[ReceivedMessage], Awaitable[object] | None]
AsyncBatchHandler = Callable[[list[ReceivedMessage]], Awaitable[object] | None]


class AsyncPushConsumer(AsyncLifetime):
    """A member of a consumer group; its share of the queues follows who else is there.

    Use as `async with AsyncPushConsumer(...) as consumer`, or call `start` and `close`.

    Delivery guarantees: every message at least once, in the order of its queue except for those
    that come again after a failure; with `ordered` those too. After a fail-over of brokers nothing
    is skipped, and nothing that was committed comes again.

    Concurrency:
        Methods belong to the loop that `start` ran on.
    """

    def __init__(
        self,
        group: str,
        *,
        subscriptions: Mapping[str, str | Sql],
        nameserver: str | Sequence[str] | None = None,
        tls: TlsConfig | bool | None = None,
        access_key: str | None = None,
        secret_key: str | None = None,
        consume_from: ConsumeFrom | str = ConsumeFrom.LATEST,
        message_model: MessageModel | str = MessageModel.CLUSTERING,
        ordered: bool = False,
        manual_ack: bool = False,
        hooks: Sequence[HandleHook] = (),
        config: PushConsumerConfig | None = None,
        clock: Clock | None = None,
    ) -> None:
        """Checks the arguments; connects to nothing.

        Args:
            group: Consumer group; its members share the messages, and its offsets are kept.
            subscriptions: Topic to tag expression: `*`, or tags joined by `||`; or to a condition
                on properties, `Sql("a > 5")`. Members of a group that read a topic must filter it
                alike; each topic is shared out among those that subscribe to it.
            nameserver: `host:port`, several joined by `;`, or a sequence; by default the variable
                `DLEDGER_NAMESERVER`.
            tls: `True`, or a `TlsConfig` that names an authority; by default as the variables
                `DLEDGER_TLS`, `DLEDGER_TLS_CA`, … say, and else in plain text.
            access_key, secret_key: Name and secret of a user, if the cluster asks for one; by
                default the variables `DLEDGER_ACCESS_KEY` and `DLEDGER_SECRET_KEY`, or the file
                that `DLEDGER_CREDENTIALS` names.
            consume_from: Where the group begins in a queue of which it never committed an offset.
            message_model: `BROADCASTING`: every member gets every message, and each keeps its own
                offsets in a local file.
            ordered: Keep the order of every queue: one message of it in hand at a time, also across
                members; a message that fails holds up those behind it until it succeeds or, after
                its last failure, is a dead letter. The same for all members.
            manual_ack: No message counts as processed by itself: `ack` is to be called for each,
                from wherever and in whatever order. What is left open comes again when the consumer
                has closed, and with it what was processed behind it in its queue. No more than
                `queue_messages_max` of a queue are open at a time.
            hooks: Run around handlers, and for each message that is handed out without one; see
                `dledger.client.hooks`.
            config: Intervals and limits.
            clock: For tests.

        Raises:
            ConfigError, InvalidParameterError: An argument is wrong.
        """
        validate_group(group)
        consume_from = one_of(ConsumeFrom, consume_from, "consume_from")
        message_model = one_of(MessageModel, message_model, "message_model")
        if ordered and message_model is MessageModel.BROADCASTING:
            raise ConfigError("ordered", True, "is for groups that share queues, not broadcasting")
        clock = clock or SystemClock()
        wanted = subscribe_all(subscriptions, clock.wall_ms())
        self.group = group
        self.config = config or PushConsumerConfig()
        self._session = ClientSession(
            self.config.session,
            nameserver_addresses(nameserver),
            clock,
            tls=client_tls(tls),
            credentials=client_credentials(access_key, secret_key),
        )
        self._reader = GroupReader(
            self._session,
            group,
            wanted,
            consume_from,
            self.config,
            message_model,
            ordered=ordered,
            manual_ack=manual_ack,
        )
        self._ordered = ordered
        self._deliveries = self._reader.deliveries
        self.failures = FailureLog(group)
        self.hooked = Hooked(hooks, self._deliveries, self.failures, self._session, group)
        self._acks = TaskAcks(self._deliveries, self.hooked)
        self._handling = Handling(self._deliveries, self.failures, self.hooked)
        self._started = False
        self._closed = False
        self._closing: asyncio.Task[None] | None = None
        self._closes_after_run = False
        self.handlers_outside = 0  # that a synchronous front has in its own threads

    def __repr__(self) -> str:
        return f"<AsyncPushConsumer {self.group} {self._reader!r}>"

    # --- life ---------------------------------------------------------------------------------

    async def start(self) -> None:
        """Joins the group and begins to read. Needs no broker to be up yet.

        Raises:
            BrokerResponseError: A broker refuses a condition in SQL, or other members of the group
                filter a topic in another way. The consumer is closed then.
            NotAdmittedError, PermissionDeniedError: A broker does not know the user, or he lacks a
                right. As before. A right that is taken away later is only logged: the consumer
                waits, and goes on when it is there again.
            ConfigError: The file for the offsets of a broadcasting consumer cannot be used. As
                before.
        """
        if self._closed:
            raise ClientClosedError("a closed consumer cannot be started again; make a new one")
        if not self._started:
            self._started = True
            forks.tell_in_child(self)
            await self._session.start(self._loop_ends)
            try:
                await self._reader.start()
            except BaseException:
                self._closed = True
                self._deliveries.stop()
                self._reader.abandon()
                await self._session.close()
                raise

    def forked(self) -> None:
        """Leaves everything to the parent, in a child that was forked from it."""
        self._closed = True

    def stop(self) -> None:
        """Ends iteration and `run` after the message in hand; `close` is still to be called."""
        self._deliveries.stop()

    async def close(self) -> None:
        """Leaves the group: stops delivery, waits for handlers, commits what is finished.

        Handlers get `drain_timeout_s`; what they have not finished then comes again, to another
        member or later. A message in the hands of an iteration counts as unfinished. A second
        call waits for the first one to end. Called by a handler, it returns at once: `run` closes
        the consumer when the handlers have returned.

        Concurrency: cancelling it ends the waiting, not the closing.
        """
        if self._handling.is_here:
            self._closes_after_run = True
            self._deliveries.stop()
            return
        if not self._closed:
            self._closed = True
            if self._started:
                self._closing = start_task(self._close(), f"close {self.group}")
        if self._closing is not None:
            await asyncio.shield(self._closing)

    async def _close(self) -> None:
        self._deliveries.stop()
        try:
            async with asyncio.timeout(self.config.drain_timeout_s):
                await self._handling.wait_idle()
                await self._deliveries.wait_acknowledged()
        except TimeoutError:
            pass
        left = self._deliveries.unacknowledged
        if left:
            logger.warning(
                "messages that were not acknowledged will be delivered again group=%s count=%d",
                self.group,
                left,
            )
        is_idle = self._handling.is_idle and not self.handlers_outside and not left
        await self._reader.close(is_idle=is_idle)
        self._deliveries.forget_open()
        await self._session.close()
        self._acks.close()

    async def _loop_ends(self) -> None:
        self._deliveries.hurry()  # whoever could acknowledge something has ended
        if self._closing is None:
            await self.close()
        else:
            await hurry(self._closing, self._session.close)

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Closes; without an exception, a message left by `break` or `poll` is acknowledged."""
        if kind is None:
            self._acks.on_consumer_exit()
        await super().__aexit__(kind, error, trace)

    # --- delivery -----------------------------------------------------------------------------

    def __aiter__(self) -> AsyncIterator[ReceivedMessage]:
        """Iterates until `stop` or `close`; see `messages`."""
        self._check_started()
        return AsyncMessageIterator(self._acks, None, loop_site(sys._getframe(1)))

    def messages(self, *, idle_timeout_s: float | None = None) -> AsyncIterator[ReceivedMessage]:
        """Iterates over messages as they come.

        A message is acknowledged when the same iterator is asked for the next one, or when its task
        calls `commit`. After `break` or `return`, it is also acknowledged when the task requests
        another message or leaves `async with` without an exception.

        In every other case the message is redelivered: first to this consumer after
        `redelivery_min_s`, then like a message whose handler failed. This includes the last message
        from `next`, `islice` or `zip`; call `commit` to acknowledge it.

        Args:
            idle_timeout_s: End when no message came for so long; by default only `stop` ends it.

        Raises:
            ClientClosedError: Not started.
        """
        self._check_started()
        return AsyncMessageIterator(self._acks, idle_timeout_s)

    def poll(self, timeout_s: float) -> Coroutine[Any, Any, ReceivedMessage | None]:
        """Returns the next message or, after the timeout, `None`.

        The message that the calling task got before counts as processed; call its `nack` first if
        it could not be. A task that fails or is cancelled with a message in hand gives it back.
        """
        self._check_started()
        return self._acks.poll(timeout_s)

    def ack(self, message: ReceivedMessage) -> bool:
        """Says that a message is processed, if the consumer was made with `manual_ack`.

        Any thread or task, at any time, in any order. The group's offset moves past a message when
        all before it in its queue are processed, too.

        Returns:
            Whether this ended it. `False`: it was ended before, or the consumer has lost its queue
            or was closed; then it comes again.

        Raises:
            LocalProtocolError: (definite) The consumer's messages count as processed by themselves.
        """
        return self._acknowledged().acknowledge(message)

    def nack(
        self,
        message: ReceivedMessage,
        delay: float | datetime.timedelta | None = None,
        *,
        reason: str = "",
        dead_letter: bool = False,
    ) -> bool:
        """Says that a message could not be processed, where `ack` would say that it was.

        Arguments as `ReceivedMessage.nack`, which is for handlers; results and errors as `ack`.
        """
        deliveries = self._acknowledged()
        return deliveries.reject(message, delay, reason=reason, dead_letter=dead_letter)

    def pause(self) -> None:
        """Hands out no more messages until `resume`. Any thread, or a handler.

        Handlers under way go on, and whoever asks for a message waits. The consumer stays a member
        and keeps its queues: what waits in them waits for it. To leave them to others, close it.
        """
        self._deliveries.pause()

    def resume(self) -> None:
        """Hands out messages again."""
        self._deliveries.resume()

    @property
    def is_paused(self) -> bool:
        """Whether it was paused and not resumed."""
        return self._deliveries.is_paused

    def commit(self) -> Coroutine[Any, Any, None]:
        """Commits what is processed, and with it what the calling task has in hand.

        Raises:
            DLedgerError: Some queue's offset could not be committed; it is tried again with the
                next commit.

        Durability:
            On return the offsets are committed by a majority.
        """
        self._check_started()
        self._acks.on_commit()
        return self._reader.commit()

    # --- handlers -------------------------------------------------------------------------------

    async def run(self, handler: AsyncHandler, *, concurrency: int = 1) -> None:
        """Hands every message to `handler` until `stop` or `close`.

        A message is processed when the handler returns. If it raises, or has called `nack`, the
        message goes back to the broker and comes again later; others go on meanwhile. So it does
        with a `CancelledError` of the handler's own making. What ends programs, such as
        `SystemExit`, ends this as well, and the message comes again. Exceptions are logged.

        Args:
            handler: Called with each message; what it returns is awaited if that is possible. A
                plain function must be quick: nothing else happens on the loop meanwhile.
            concurrency: Calls at a time; with more than one, the order of a queue is kept only if
                the consumer is `ordered`.

        Raises:
            LocalProtocolError: (definite) The handler would not do anything, or has not: it is a
                generator, say. No message counts as processed.

        Concurrency: after a cancellation the messages in hand come again; it may be called anew.
        """
        self._check_started()
        check_handler(handler, "the handler", awaits=True)
        await self._run(lambda: self._handling.work(handler, self._deliveries), concurrency)

    async def run_batches(
        self,
        handler: AsyncBatchHandler,
        *,
        count_max: int = 100,
        wait_s: float = 1.0,
        concurrency: int = 1,
    ) -> None:
        """Hands messages to `handler` in lists, for bulk inserts, until `stop` or `close`.

        All of them are processed when the handler returns, but for those whose `nack` was called.
        If it raises, the messages are redelivered at once, each in a list of its own. Only a
        failure of such a list counts as a retry of its message. Otherwise as `run`.

        An `ordered` consumer hands over messages of one queue, as many as are there. After an
        exception or a `nack`, what is behind that message waits for it.

        Args:
            handler: Called with a list of messages.
            count_max: At most so many.
            wait_s: How long the first message of a batch waits for others.
            concurrency: Calls at a time.

        Raises:
            ConfigError: A limit makes no sense, or the consumer is `ordered` with `manual_ack`.
            LocalProtocolError: As `run`.
        """
        self._check_started()
        check_handler(handler, "the handler", awaits=True)
        self.batches(count_max, wait_s)  # which checks them
        self._reader.allow(count_max * (concurrency + 1))
        await self._run(
            lambda: self._handling.work(handler, self.batches(count_max, wait_s)), concurrency
        )

    def batches(self, count_max: int, wait_s: float) -> Batches | OrderedBatches:
        """Returns what gathers the batches of one worker. Errors as `run_batches`."""
        if not self._ordered:
            return Batches(self._deliveries, count_max, wait_s)
        if isinstance(self._deliveries, AcknowledgedDeliveries):
            raise ConfigError("manual_ack", True, "with `ordered` gives one message at a time")
        return OrderedBatches(self._deliveries, count_max, wait_s)

    async def _run(self, work: Callable[[], Coroutine[Any, Any, None]], concurrency: int) -> None:
        """Has some tasks call a handler, until there is no more to be done."""
        if concurrency < 1:
            raise ConfigError("concurrency", concurrency, "must be at least 1")
        async with asyncio.TaskGroup() as group:
            for number in range(concurrency):
                group.create_task(work(), name=f"handler {self.group} {number}")
        if self._closes_after_run:
            await self.close()
        if self._handling.misuse is not None:
            raise self._handling.misuse

    # --- looking ------------------------------------------------------------------------------

    @property
    def assignment(self) -> list[MessageQueue]:
        """The queues this member holds now, sorted."""
        return self._reader.assignment

    async def wait_assigned(self, timeout_s: float = 10.0) -> bool:
        """Waits until queues were shared out for the first time; `False` after the timeout."""
        self._check_started()
        return await self._reader.wait_assigned(timeout_s)

    # --- inside -------------------------------------------------------------------------------

    @property
    def reader(self) -> GroupReader:
        """The part below delivery, for the synchronous front."""
        return self._reader

    def _acknowledged(self) -> AcknowledgedDeliveries:
        if not isinstance(self._deliveries, AcknowledgedDeliveries):
            text = "messages of this consumer count as processed by themselves: see manual_ack"
            raise LocalProtocolError(text)
        return self._deliveries

    def _check_started(self) -> None:
        self._session.check_open()
        if not self._started or self._closed:
            raise ClientClosedError("the consumer is closed or was not started")
