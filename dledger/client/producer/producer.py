"""The asyncio producer, with automatic batching, ordering per queue and failover.

`send` encodes a message and, within the in-flight limits, adds it to its queue's buffer or to the
topic's shared buffer. At the end of the loop iteration, each idle queue takes a batch and makes its
first attempt immediately. If that attempt fails, a task retries until the batch is acknowledged,
permanently refused or timed out. Only then does the queue send its next batch, so retries cannot
reorder messages.

`send` is a plain function, so the message has its position in the order when the call returns.
Applications nevertheless write `create_task(producer.send(...))`, and `asyncio.create_task` accepts
only objects with the coroutine methods. The returned future therefore implements these methods too.
"""

from __future__ import annotations

import asyncio
import atexit
import datetime
import functools
import inspect
import math
import weakref
from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any, NoReturn

from dledger.arguments import check_types, checked_methods
from dledger.client.cluster.routes import TopicRoute
from dledger.client.cluster.session import ClientSession
from dledger.client.config import ProducerConfig, nameserver_addresses
from dledger.client.credentials import client_credentials
from dledger.client.hooks import SendHook, SendHookRunner
from dledger.client.ignored_options import IgnoredOptions
from dledger.client.producer.accumulator import (
    Pending,
    Priority,
    QueueBuffer,
    Target,
    TopicAccumulator,
    extend_deadlines,
    is_stream,
    share_count,
    take_batch,
    total_messages,
)
from dledger.client.producer.batch_retries import fail
from dledger.client.producer.encoding import (
    MessageEncoder,
    check_messages,
    delayed,
    prioritized,
    refuse_dedup_id,
    snapshot,
    split_dedup_id,
)
from dledger.client.producer.oneway import OnewaySender
from dledger.client.producer.placement import placement, stored_shard_key
from dledger.client.producer.recall import recall_message
from dledger.client.producer.request_reply import RequestExchange, send_reply
from dledger.client.producer.sender import (
    Attempt,
    BatchSender,
    Outcome,
    producer_id_of,
    send_header,
)
from dledger.client.results import ProducerStatistics, SendResult
from dledger.client.retry import backoff_s, with_reason
from dledger.client.tasks import TaskSet, finish_closing
from dledger.client.tracing import Tracer
from dledger.clock import Clock, SystemClock
from dledger.codes import MessageFlag
from dledger.dedup import check_dedup_id
from dledger.errors import (
    ClientClosedError,
    ConnectFailedError,
    ConnectionLostError,
    DLedgerError,
    FlowControlError,
    InvalidParameterError,
    NotAdmittedError,
    RequestTimeoutError,
    RouteNotFoundError,
    SendFailedError,
)
from dledger.message import (
    Message,
    ReceivedMessage,
    UniqueKeyGenerator,
    decode_handle,
    encode_properties,
    validate_group,
    validate_topic,
)
from dledger.message.payload_types import Body
from dledger.message.payloads import encode_body
from dledger.model import MessageQueue
from dledger.runtime import forks
from dledger.runtime.lifecycle import AsyncLifetime, start_task
from dledger.runtime.logs import limited_logger
from dledger.tls.config import TlsConfig, client_tls

logger = limited_logger(__name__)


class SendFuture(asyncio.Future[SendResult]):
    """Future for the result of a send."""

    __slots__ = ()


class CoroutineSendFuture(SendFuture):
    """A `SendFuture` that also acts as a coroutine, until it is first hashed.

    `asyncio.wait` and similar functions refuse coroutines, but put their arguments into a set
    first. Hashing therefore turns this object into a plain future. No fixed class can do: both
    `asyncio.wait` and `asyncio.create_task` ask `asyncio.iscoroutine`, which decides by the class,
    and they need opposite answers.
    """

    __slots__ = ()

    def __hash__(self) -> int:
        """Convert this object to a plain `SendFuture` and return its hash."""
        self.__class__ = SendFuture  # type: ignore[assignment]
        return hash(self)

    def send(self, _value: None) -> CoroutineSendFuture:
        """Resume as a coroutine: yield this future if pending, otherwise finish with its result."""
        if self.done():
            raise StopIteration(self.result())
        self._asyncio_future_blocking = True
        return self

    def throw(self, error: Any, value: Any = None, _trace: Any = None) -> NoReturn:
        """Raise an exception in the coroutine, as on cancellation of its task."""
        raise error if value is None else value

    def close(self) -> None:
        """Close the coroutine. The message is still sent."""


def _follow(watched: asyncio.Future[SendResult], follower: SendFuture) -> SendFuture:
    """Pass the outcome of a send on to a second future, and return that."""

    def follow(_watched: object) -> None:
        if follower.cancelled():
            return
        if (error := watched.exception()) is None:
            follower.set_result(watched.result())
        else:
            follower.set_exception(error)

    watched.add_done_callback(follow)
    follower.add_done_callback(lambda done: done.cancelled() and watched.cancel())
    return follower


_NAMESERVER_RETRY_S = 3.0
_LEAK_COUNT = 20


@checked_methods
class AsyncProducer(AsyncLifetime):
    """Asyncio client that sends messages.

        async with AsyncProducer("shop") as producer:
            result = await producer.send(Message("orders", b"..."))

    The producer batches messages automatically, preserves their order within each queue and retries
    across leader changes. Use it as an async context manager, or call `start` and `close`. Call its
    methods on the event loop that ran `start`.
    """

    def __init__(
        self,
        group: str = "DEFAULT_PRODUCER",
        *,
        nameserver: str | Sequence[str] | None = None,
        tls: TlsConfig | bool | None = None,
        access_key: str | None = None,
        secret_key: str | None = None,
        hooks: Sequence[SendHook] = (),
        config: ProducerConfig | None = None,
        clock: Clock | None = None,
        unique_keys: UniqueKeyGenerator | None = None,
    ) -> None:
        """Validate the arguments without connecting.

        Args:
            group: The producer group, which identifies the application to operators.
            nameserver: One `host:port`, several joined by `;`, or a sequence. Defaults to the
                environment variable `DLEDGER_NAMESERVER`.
            tls: True to use TLS, or a `TlsConfig`, for example with a private CA. Defaults to
                `DLEDGER_TLS`, `DLEDGER_TLS_CA` and related variables; if none is set, TLS is off.
            access_key, secret_key: The user's name and secret, if the cluster requires
                authentication. Default to `DLEDGER_ACCESS_KEY` and `DLEDGER_SECRET_KEY`, or to the
                file named by `DLEDGER_CREDENTIALS`.
            hooks: Hooks that run around each send. See `dledger.client.hooks`.
            config: Timeouts and limits.
            clock: Replaces the system clock, for tests.
            unique_keys: Replaces the generator of unique keys, for tests.

        Raises:
            ConfigError, InvalidParameterError: An argument is invalid.
        """
        validate_group(group)
        self.group = group
        self.config = config or ProducerConfig()
        clock = clock or SystemClock()
        self._session = self._create_session(nameserver, tls, access_key, secret_key, clock)
        self._sends = sends if (sends := SendHookRunner(hooks, group)) else None
        self._clock = clock
        self._unique_keys = unique_keys or UniqueKeyGenerator(clock)
        self._encoder = MessageEncoder(self.config, self._unique_keys, clock)
        self._ignored = IgnoredOptions(group)
        self._sender = BatchSender(self._session, self.config, group, clock)
        self._oneway = OnewaySender(self._session.remoting)
        self._tracer = Tracer(self._session, group) if self.config.trace else None
        self._topics: dict[str, TopicAccumulator] = {}
        self._start_index = 0  # first round-robin index of each topic; set by `start`
        self._dirty: dict[str, None] = {}  # topics to dispatch, in order of first message
        self._held_back: dict[str, None] = {}  # topics whose shared buffer found no idle queue
        self._overflow: deque[tuple[TopicAccumulator, Pending, Target, str | None]] = deque()
        self._in_flight = 0
        self._in_flight_bytes = 0
        self._admitted = 0
        self._sent = 0
        self._failed = 0
        self._tasks = TaskSet()
        self._idle = asyncio.Event()
        self._has_capacity = asyncio.Event()
        self._full = False  # true while `_has_capacity` is cleared
        self._idle.set()
        self._has_capacity.set()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._now = clock.monotonic  # replaced by the loop's clock in `start`
        self._closing = False
        self._closed_at = self._stored_at = 0.0  # on the loop's clock
        self._end: asyncio.Task[None] | None = None
        self._closed_reason = (
            "the producer is closed or was not started: use it inside its `async with` block"
        )

    def __repr__(self) -> str:
        return (
            f"<AsyncProducer {self.group} in_flight={self._in_flight} "
            f"waiting={len(self._overflow)} {'closed' if self._closing else 'open'}>"
        )

    # --- lifecycle ----------------------------------------------------------------------------

    async def start(self) -> None:
        """Start the producer. No broker or nameserver needs to be reachable yet.

        Raises:
            ClientClosedError: The producer has been closed. Nothing took effect.
        """
        if self._closing:
            raise ClientClosedError("a closed producer cannot be started again; make a new one")
        if self._loop is None:
            self._loop = asyncio.get_running_loop()
            self._now = self._loop.time
            self._sender.producer_id = producer_id_of(self._unique_keys())
            # Start at a random queue, so that short-lived producers do not all use the first.
            self._start_index = int(self._sender.producer_id, 16)
            forks.register_fork_handler(self)
            _started.add(self)
            self._warn_of_leak()
            self._session.on_routes_polled(self._forget_topics)
            await self._session.start(self._loop_ends)
            if self._tracer is not None:
                self._tracer.start()

    def _warn_of_leak(self) -> None:
        """Detect dropped producers by their number, because their tasks keep them alive."""
        alike = [it for it in _started.copy() if it._loop is self._loop and it.group == self.group]
        if sum(not each._closing for each in alike) == _LEAK_COUNT:
            text = "%d producers of one group are open; share one, or close() each: group=%s"
            logger.warning(text, _LEAK_COUNT, self.group)

    async def close(self) -> None:
        """Wait until every accepted message has a result, then disconnect.

        New sends are refused immediately. The wait ends at most `send_timeout_s` after this call
        or after the last successful send, whichever is later. A second call waits for the first to
        finish. Cancelling this call stops the wait, but the producer still closes.
        """
        self._session.check_loop()
        if not self._closing:
            self._closing = True
            if self._loop is not None:
                self._closed_at = self._now()
                self._end = start_task(self._close(), f"close {self.group}")
        if self._end is not None:
            await asyncio.shield(self._end)

    async def _close(self) -> None:
        await self.wait_idle()
        if self._tracer is not None:
            await self._tracer.close()
        await self._close_session()

    def _create_session(
        self,
        nameserver: str | Sequence[str] | None,
        tls: TlsConfig | bool | None,
        access_key: str | None,
        secret_key: str | None,
        clock: Clock,
        /,
    ) -> ClientSession:
        return ClientSession(
            self.config.session,
            nameserver_addresses(nameserver),
            clock,
            tls=client_tls(tls),
            credentials=client_credentials(access_key, secret_key),
            producer_group=self.group,
        )

    async def _close_session(self) -> None:
        await self._session.close()

    async def _loop_ends(self) -> None:
        """Close the producer at loop shutdown. If it is already closing, wait only briefly."""
        if self._end is None:
            await self.close()
        else:  # disconnecting resolves every remaining future
            await finish_closing(self._end, self._session.close)

    def interpreter_ends(self) -> None:
        """Warn at interpreter exit if the event loop was closed with messages in flight."""
        left = self._in_flight + len(self._overflow)
        if left and self._loop is not None and self._loop.is_closed():
            text = (
                "the event loop closed with messages in flight, which may or may not be "
                "stored: messages=%d group=%s"
            )
            logger.warning(text, left, self.group)

    def forked(self) -> None:
        """Disable the producer in a forked child, leaving its messages to the parent."""
        self._loop, self._closing = None, True
        self._closed_reason = f"the producer is not usable here: {forks.USED_AFTER_FORK}"

    # --- sending ------------------------------------------------------------------------------

    @inspect.markcoroutinefunction
    def send(
        self,
        message: Message,
        *,
        queue: Target = None,
        shard_key: str | None = None,
        delay: float | datetime.timedelta | None = None,
        deliver_at: float | datetime.datetime | None = None,
        priority: int | None = None,
        dedup_id: str | None = None,
    ) -> asyncio.Future[SendResult]:
        """Send one message, and return a future for its result.

        The send starts even if the future is never awaited. At most `in_flight_max` messages are in
        flight; further messages wait in order. Messages for the same queue are stored in the order
        of the calls.

        Pass at most one of `queue`, `shard_key` and `priority`. Without them the producer chooses a
        queue.

        Args:
            message: The message to send.
            queue: The queue to send to, or its id.
            shard_key: A string that selects the queue. Equal keys go to the same queue. RocketMQ's
                5.x consumers see it as the message group.
            delay: Seconds or a timedelta until consumers receive the message, counted from when the
                broker receives it. The cluster limits the delay, by default to 45 days.
            deliver_at: The delivery time, as seconds since the epoch or a timezone-aware datetime.
                A time in the past means immediately. Cannot be combined with `delay`.
            priority: The message's priority, 0 or more, in a topic with priorities. Consumers that
                pop receive higher priorities first. The default is 0. If this send creates the
                topic, the topic has priorities.
            dedup_id: A deduplication id of 1 to 256 printable characters. Within the topic's window
                (24 hours by default), a second send with this id stores nothing, whichever producer
                makes it. It returns the first send's result with `deduplicated` set.

        Returns:
            A future that can be awaited or passed to `asyncio.create_task`. Awaiting it raises the
            errors below. Cancelling it does not cancel the send.

        Raises:
            ClientClosedError: The producer is closed or was not started. Nothing took effect.
            MessageRejectedError, InvalidParameterError: The message or an argument is invalid, or
                the queue does not exist. Nothing took effect.
            LocalProtocolError: The caller is on another event loop. Nothing took effect.
            FlowControlError: `waiting_max` messages are already waiting. Nothing took effect.
            RouteNotFoundError: No nameserver knows a broker for the topic. Nothing took effect.
            BrokerResponseError: The broker refused the message permanently; see `definite`.
            SendFailedError: All attempts failed. Unless the error is `definite`, the message may
                have been stored.

        Durability:
            A result means that the message is committed, on the disks of a majority of replicas.
        """
        if (
            self._loop is None
            or self._closing
            or (asyncio._get_running_loop() is not self._loop and self._session.is_elsewhere)
        ):
            return self._send_from_outside(  # type: ignore[no-any-return]
                message,
                queue=queue,
                shard_key=shard_key,
                delay=delay,
                deliver_at=deliver_at,
                priority=priority,
                dedup_id=dedup_id,
            )
        future = CoroutineSendFuture(loop=self._loop)
        try:
            if delay is not None or deliver_at is not None:
                message = delayed(message, delay, deliver_at)
            if priority is not None:
                message = prioritized(message, priority, queue, shard_key)
            if self._sends is not None:
                [message] = self._hooked([message], future)
            if message.properties:
                message, dedup_id = split_dedup_id(message, dedup_id)
                queue, shard_key = placement((message,), queue, shard_key, self._ignored)
            stored_key = "" if shard_key is None else stored_shard_key(shard_key, self._ignored)
            pending = self._encoder.encode(message, future, stored_key)
            if dedup_id is not None:
                pending.dedup_ids = (check_dedup_id(dedup_id),)
            self._accept(message.topic, pending, queue, shard_key)
            if self._tracer is not None:
                self._encoder.assign_keys((pending,))
                self._tracer.sending((message,), (pending.key,), future)
        except DLedgerError as error:
            future.set_exception(error)
        except AttributeError, TypeError, ValueError:
            check_messages([message])  # only after a failure, to keep this path cheap
            raise
        if self._sends is None and self._tracer is None:
            return future
        # They read the error, after which asyncio would not log one that the application ignores.
        return _follow(future, CoroutineSendFuture(loop=self._loop))

    def _send_from_outside(self, message: Message, **options: Any) -> Any:
        """Send from another thread, as in `run_coroutine_threadsafe(producer.send(...), loop)`.

        If that thread has an event loop, only the producer's loop can await the result.
        """
        caller = asyncio._get_running_loop()
        if self._loop is None or self._closing:
            if caller is None:
                raise ClientClosedError(self._closed_reason)
            refused = CoroutineSendFuture(loop=caller)
            refused.set_exception(ClientClosedError(self._closed_reason))
            return refused
        if caller is not None:
            return self._send_when_awaited(message, options)
        check_messages([message])
        future, message = CoroutineSendFuture(loop=self._loop), snapshot(message)
        self._loop.call_soon_threadsafe(lambda: _follow(self.send(message, **options), future))
        return future

    async def _send_when_awaited(self, message: Message, options: dict[str, Any]) -> SendResult:
        self._session.check_loop()
        return await self.send(message, **options)

    @inspect.markcoroutinefunction
    def send_half(
        self,
        message: Message,
        extra: Mapping[str, str],
        *,
        queue: Target = None,
        shard_key: str | None = None,
    ) -> asyncio.Future[SendResult]:
        """Send a transactional ("half") message, which is invisible until it is committed.

        Used by `AsyncTransactionProducer`. The errors are those of `send`.

        Args:
            message: The message, without reserved properties.
            extra: The reserved properties that mark it as a half message.
            queue, shard_key: As for `send`.
        """
        loop = self._check_open()
        future: asyncio.Future[SendResult] = loop.create_future()
        try:
            if self._sends is not None:
                [message] = self._hooked([message], future, is_half=True)
            refuse_dedup_id(message, "transactional")
            queue, shard_key = placement((message,), queue, shard_key, self._ignored)
            stored_key = stored_shard_key(shard_key, self._ignored)
            pending = self._encoder.encode(message, future, stored_key)
            self._encoder.assign_keys((pending,))
            pending.properties += encode_properties(extra)
            pending.sys_flag |= int(MessageFlag.TRANSACTION_PREPARED)
            pending.alone = True
            self._accept(message.topic, pending, queue, shard_key)
            if self._tracer is not None:
                self._tracer.sending((message,), (pending.key,), future)
        except DLedgerError as error:
            future.set_exception(error)
        return future

    async def send_batch(
        self,
        messages: Sequence[Message],
        *,
        queue: Target = None,
        shard_key: str | None = None,
        priority: int | None = None,
    ) -> list[SendResult]:
        """Send messages of one topic to one queue, where they are stored all or none.

        The messages get consecutive offsets. This method is not needed for throughput, because
        `send` batches automatically. `queue`, `shard_key` or `priority` selects the queue, as for
        `send`; without them the producer chooses one.

        Either all messages have a deduplication id (`Message.with_dedup_id`) or none has.
        Duplicates are left out, and the other messages are stored all or none.

        Returns:
            One result per message, in order.

        Raises:
            MessageRejectedError: The batch is empty or too large, mixes topics, or contains a
                delayed or transactional message. Nothing took effect.
            BrokerResponseError: The batch needs more than two seconds of the topic's quota.
            DLedgerError: As for `send`.
        """
        loop = self._check_open()
        check_messages(messages := list(messages))
        future: asyncio.Future[list[SendResult]] = loop.create_future()
        if priority is not None:
            messages = [prioritized(message, priority, queue, shard_key) for message in messages]
        messages = self._hooked(messages, future)
        try:
            queue, shard_key = placement(messages, queue, shard_key, self._ignored)
            stored_key = stored_shard_key(shard_key, self._ignored)
            pending = self._encoder.encode_batch(messages, future, stored_key)
            self._accept(messages[0].topic, pending, queue, shard_key)
            if self._tracer is not None:
                self._tracer.sending(tuple(messages), pending.keys, future)
        except DLedgerError as error:
            future.set_exception(error)
        return await future

    async def send_oneway(
        self,
        message: Message,
        *,
        queue: Target = None,
        shard_key: str | None = None,
        delay: float | datetime.timedelta | None = None,
        deliver_at: float | datetime.datetime | None = None,
        priority: int | None = None,
    ) -> None:
        """Send one message without waiting for an acknowledgement or retrying.

        The message may be lost without an exception. A failure is logged, except in a burst of more
        than 256 messages. The arguments are as for `send`.

        Raises:
            ClientClosedError, MessageRejectedError, RouteNotFoundError, ConnectFailedError: The
                message was not sent.
        """
        loop = self._check_open()
        check_messages([message])
        future: asyncio.Future[SendResult] = loop.create_future()
        message = prioritized(delayed(message, delay, deliver_at), priority, queue, shard_key)
        unknown: asyncio.Future[list[SendResult]] = loop.create_future()
        [message] = self._hooked([message], unknown)
        unknown.set_result([])
        refuse_dedup_id(message, "one-way")
        if queue is not None and shard_key is not None:
            self._ignored.warn("shard_key", "`queue` selects the queue; pass only one of them")
        queue, shard_key = placement((message,), queue, shard_key, self._ignored)
        pending = self._encoder.encode(message, future, stored_shard_key(shard_key, self._ignored))
        self._encoder.assign_keys((pending,))
        future.cancel()
        topic = self._topic(message.topic)
        route = await self._session.route(
            message.topic, guess_queues=self.config.default_topic_queue_count
        )
        if route is not topic.route:
            topic.use(route)
        target = topic.choose(queue, shard_key)
        deadline = loop.time() + self.config.send_timeout_s
        address = await self._session.leader(target.broker_name, deadline)
        # Omit EXT_NO_FORWARD: nothing would retry after a "not leader" response.
        header = send_header(self.config, self.group, target, [pending], self._clock.wall_ms())
        await self._oneway.send(address, message.topic, header, pending.body)
        if self._tracer is not None:
            self._tracer.sending((message,), (pending.key,), unknown)

    async def request(
        self,
        message: Message,
        *,
        timeout_s: float = 3.0,
        queue: Target = None,
        shard_key: str | None = None,
        priority: int | None = None,
    ) -> ReceivedMessage:
        """Send a request message and wait for a consumer's reply.

        Args:
            message: The request message.
            timeout_s: Total time for the send, the processing and the reply.
            queue, shard_key, priority: As for `send`.

        Returns:
            The reply, with the body and properties that the consumer passed to `reply`.

        Raises:
            RequestTimeoutError: No reply arrived in time. The request may have been processed.
            DLedgerError: As for `send`.

        Durability:
            The request is stored like any other message. The reply is not stored.
        """
        self._check_open()
        check_messages([message])
        refuse_dedup_id(message, "request")  # a duplicate would get no reply
        exchange = RequestExchange(self._session, message, timeout_s)
        send = functools.partial(self.send, queue=queue, shard_key=shard_key, priority=priority)
        return await exchange.run(
            send,
            guess_queues=self.config.default_topic_queue_count,
            last_failure=self._sender.last_failure,
        )

    async def reply(
        self, request: ReceivedMessage, body: Body, *, properties: dict[str, str] | None = None
    ) -> bool:
        """Reply to a message that was sent with `request`.

        Args:
            request: The request message, as the consumer received it.
            body: The reply's body, as for a `Message`.
            properties: The reply's properties.

        Returns:
            Whether the reply reached the requester's client. `False` is not an error, because
            processing the request again would not bring back a requester that has gone.

        Raises:
            InvalidParameterError: The message is not a request. Nothing took effect.
            BrokerResponseError: The broker refused the reply. Nothing took effect.
            ConnectFailedError, ConnectionLostError, RequestTimeoutError: The broker did not respond
                in time.
        """
        self._check_open()
        body = encode_body(body)
        return await send_reply(
            self._session, self.group, request, body, properties or {}, self._clock.wall_ms()
        )

    async def recall(self, handle: str) -> None:
        """Cancel a delayed message before it is delivered.

        Args:
            handle: The `recall_handle` of the message's `SendResult`.

        Raises:
            InvalidParameterError: The handle is malformed. Nothing took effect.
            TooLateToRecallError: The message was already delivered or recalled. The error is not
                `definite` if an earlier attempt timed out and may have recalled the message.
            BrokerResponseError: Recalling is not allowed. Nothing took effect.
            ConnectFailedError, ConnectionLostError, RequestTimeoutError: The broker did not respond
                in time. The message may have been recalled.

        Durability:
            On return, the recall is committed and the message will never be delivered.
        """
        self._check_open()
        await recall_message(self._session, self.group, decode_handle(handle))

    async def wait_room(self) -> None:
        """Wait until the producer is below its in-flight limits. Safe to cancel.

        Call this before `send` to apply backpressure when you do not await each result.
        """
        while not self._has_capacity.is_set() and not self._closing:
            self._session.check_loop()
            await self._has_capacity.wait()

    def flush(self) -> None:
        """Dispatch buffered messages now, without waiting for larger batches.

        This does not wait for the results; `wait_idle` does.
        """
        self._session.check_loop()
        self._dirty |= self._held_back
        self._held_back.clear()
        for name in self._dirty:
            self._topics[name].streams.clear()
        self._flush()

    async def wait_idle(self) -> None:
        """Wait until every accepted message has a result, including messages sent meanwhile."""
        self._session.check_loop()
        await self._oneway.wait_idle()
        await self._idle.wait()

    def statistics(self) -> ProducerStatistics:
        """Return the cumulative counters and the current load."""
        return ProducerStatistics(
            sent=self._sent,
            failed=self._failed,
            requests=self._sender.requests,
            retries=self._sender.retries,
            in_flight=self._in_flight,
            waiting=len(self._overflow),
            hindrance=self._sender.hindrance,
        )

    async def queues(self, topic: str) -> list[MessageQueue]:
        """Return the topic's writable queues, sorted.

        Raises:
            RouteNotFoundError: No nameserver knows the topic. Nothing took effect.
        """
        route = await self._session.route(topic)
        return list(route.publish_queues)

    # --- internals ----------------------------------------------------------------------------

    @property
    def session(self) -> ClientSession:
        """The cluster session, which the transaction producer shares."""
        return self._session

    @property
    def _running_loop(self) -> asyncio.AbstractEventLoop:
        loop = self._loop
        if loop is None:
            raise ClientClosedError("the producer was not started")
        return loop

    def _check_open(self) -> asyncio.AbstractEventLoop:
        if self._loop is None or self._closing:
            raise ClientClosedError(self._closed_reason)
        self._session.check_loop()
        return self._loop

    def _hooked(
        self, messages: Sequence[Message], future: asyncio.Future[Any], *, is_half: bool = False
    ) -> Sequence[Message]:
        """Start the send hooks and return the messages to send, which hooks may have replaced.

        The hooks finish when `future` completes.
        """
        if self._sends is None:
            return messages
        return self._sends.begin(messages, self._session.client_id, future, is_half=is_half)

    def _topic(self, name: str) -> TopicAccumulator:
        topic = self._topics.get(name)
        if topic is None:
            validate_topic(name)
            has_room = functools.partial(self._sender.has_room, name)
            conditions = (has_room, self._sender.is_healthy, self._session.has_leader)
            topic = TopicAccumulator(name, self._start_index, conditions, self._ignored)
            self._topics[name] = topic
        return topic

    def _forget_topics(self) -> None:
        """Drop the state of idle topics that have no route, such as deleted topics."""
        waiting = {*self._dirty, *(topic.name for topic, *_ in self._overflow)}
        unused = {
            name
            for name, topic in self._topics.items()
            if self._session.routes.route(name) is None and name not in waiting and topic.is_idle
        }
        for name in unused:
            del self._topics[name]
            self._held_back.pop(name, None)
        self._sender.forget(unused)

    def _accept(self, name: str, pending: Pending, queue: Target, shard_key: str | None) -> None:
        topic = self._topics.get(name) or self._topic(name)
        if queue is not None:
            if type(queue) not in (MessageQueue, int, Priority, float):
                check_types(queue=(queue, MessageQueue | int))
            if shard_key is not None:
                raise InvalidParameterError("give a queue or a shard key, not both")
        if not self._full:
            self._admit(topic, pending, queue, shard_key)
            return
        if len(self._overflow) >= self.config.waiting_max:
            full = FlowControlError(
                f"the send buffer is full: waiting_max = {self.config.waiting_max} "
                "messages already wait to be sent"
            )
            raise with_reason(full, self._sender.hindrance)
        self._overflow.append((topic, pending, queue, shard_key))

    def _admit(
        self, topic: TopicAccumulator, pending: Pending, queue: Target, shard_key: str | None
    ) -> None:
        config = self.config
        since = max(self._closed_at, self._stored_at) if self._closing else self._now()
        pending.deadline = since + config.send_timeout_s
        pending.number = self._admitted = self._admitted + 1
        if queue is None and shard_key is None and not pending.keys:
            topic.shared.append(pending)  # inlined fast path of `assign`
        else:
            topic.assign(pending, queue, shard_key)
        count = self._in_flight = self._in_flight + 1
        size = self._in_flight_bytes = self._in_flight_bytes + len(pending.body)
        if count >= config.in_flight_max or size >= config.in_flight_bytes_max:
            self._full = True
            self._has_capacity.clear()
        dirty = self._dirty
        if not dirty:
            self._idle.clear()
            self._running_loop.call_soon(self._flush)
        dirty[topic.name] = None

    def _flush(self) -> None:
        """Dispatch the topics that received messages during this loop iteration."""
        dirty, self._dirty = self._dirty, {}
        for name in dirty:
            self._dispatch(self._topics[name])
        if dirty:
            self._session.remoting.flush()

    def _use_latest_route(self, topic: TopicAccumulator) -> None:
        routes = self._session.routes
        routes.record_use(topic.name)
        route = routes.route(topic.name)
        if route is not None and route is not topic.route:
            topic.use(route)

    def _dispatch(self, topic: TopicAccumulator) -> None:
        """Start a batch on every idle queue of the topic for which messages are waiting."""
        self._use_latest_route(topic)
        if topic.needs_route and not topic.resolving:
            topic.resolving = True
            self._tasks.spawn(self._resolve(topic), f"route of {topic.name}")
        config = self.config
        count_max = min(config.batch_messages_max, topic.count_max)
        for buffer in topic.take_ready():
            batch = take_batch(
                buffer.waiting, count_max=count_max, bytes_max=config.batch_bytes_max
            )
            self._start(topic, buffer, batch)
        count_min = topic.count_min(config.batch_messages_min)
        while topic.shared:
            # The waiting messages cannot fill batches for more queues than this.
            useful = -(-topic.waiting // count_min)
            buffers = topic.idle_buffers(useful)
            if not buffers:
                self._held_back[topic.name] = None
                return
            share = share_count(
                topic.waiting, len(buffers), count_min=count_min, count_max=count_max
            )
            topic.advance_past(buffers[0])
            batch = topic.take_batch(count_max=share, bytes_max=config.batch_bytes_max)
            if is_stream(batch, self._sender.latency_s.get(buffers[0].queue.broker_name, math.inf)):
                topic.streams.add(buffers[0])
            self._start(topic, buffers[0], batch)

    async def _resolve(self, topic: TopicAccumulator) -> None:
        """Refresh the route, and fail the messages for which it still has no queue."""
        try:
            route = await self._request_route(topic)
        except DLedgerError as error:
            self._fail_unsent(topic.take_unroutable(), error)
            return
        finally:
            topic.resolving = False
        topic.use(route)
        for pending, refusal in topic.assign_unplaced():
            self._fail_unsent([pending], refusal)
        if topic.shared and not route.publish_queues:
            refusal = RouteNotFoundError(f"topic {topic.name} has no writable queue")
            self._fail_unsent(topic.take_unroutable(), refusal)
        self._dispatch(topic)

    async def _request_route(self, topic: TopicAccumulator) -> TopicRoute:
        """Fetch a topic's route, retrying briefly while the nameservers are unreachable."""
        loop = self._running_loop
        give_up = loop.time() + min(self.config.send_timeout_s, _NAMESERVER_RETRY_S)
        failures = 0
        while True:
            try:
                return await self._session.route(
                    topic.name,
                    guess_queues=self.config.default_topic_queue_count,
                    refresh=topic.route is not None,
                )
            except NotAdmittedError:
                raise
            except ConnectFailedError, ConnectionLostError, RequestTimeoutError:
                failures += 1
                if loop.time() >= give_up:
                    raise
            await asyncio.sleep(backoff_s(failures, 0.05, 0.5))

    def _start(self, topic: TopicAccumulator, buffer: QueueBuffer, batch: list[Pending]) -> None:
        buffer.busy = True
        self._encoder.assign_keys(batch)
        stored_at = topic.stored_at(buffer, batch)
        extend_deadlines(batch, stored_at, self._now(), self.config.send_timeout_s)

        def ended(found: Attempt | Outcome | None) -> None:
            if buffer in topic.streams:  # run after the woken callers, which often send again
                self._running_loop.call_soon(self._resume_stream, topic, buffer)
            if isinstance(found, Outcome):
                self._complete_batch(topic, buffer, found)
                return
            name = f"send {topic.name}/{buffer.queue.queue_id}"
            self._tasks.spawn(self._run(topic, buffer, batch, found), name)

        if not self._sender.begin(buffer.queue, batch, ended):
            ended(None)

    def _resume_stream(self, topic: TopicAccumulator, buffer: QueueBuffer) -> None:
        """Send the messages that accumulated while the batch of `buffer` was in flight.

        They wait only for the batch's first attempt, not for its retries.
        """
        topic.streams.discard(buffer)
        if topic.shared:
            self._dispatch(topic)

    async def _run(
        self,
        topic: TopicAccumulator,
        buffer: QueueBuffer,
        batch: list[Pending],
        attempt: Attempt | None,
    ) -> None:
        try:
            outcome = await self._sender.deliver(
                buffer.queue, batch, may_leave=topic.has_other_broker_group(buffer), attempt=attempt
            )
        except (Exception, asyncio.CancelledError) as error:
            # A bug or an external cancellation must not leave the callers waiting forever.
            logger.exception("send failed unexpectedly: queue=%s", buffer.queue)
            if not isinstance(error, Exception):
                error = SendFailedError("cancelled", attempts=1, outcome_unknown_attempts=1)
            outcome = Outcome(done=batch)
            for item in batch:
                if not item.future.done():
                    item.future.set_exception(error)
        self._complete_batch(topic, buffer, outcome)

    def _complete_batch(
        self, topic: TopicAccumulator, buffer: QueueBuffer, outcome: Outcome
    ) -> None:
        """Process the outcome of a batch and dispatch the next messages."""
        if outcome.again:
            self._use_latest_route(topic)
            topic.count_max = outcome.count_max or topic.count_max
            if outcome.again[0].pinned:
                topic.put_back(buffer, outcome.again)
                if outcome.moves:
                    topic.reassign(buffer)
            else:
                topic.return_batch(outcome.again)
        for item in outcome.set_aside:
            pause_s = min(backoff_s(item.attempts), item.deadline - self._now())
            self._running_loop.call_later(pause_s, self._send_alone, topic.name, item)
        topic.settled(buffer)
        if outcome.sent:
            self._stored_at = self._now()
            topic.stored(buffer, self._stored_at)
        self._sent += outcome.sent
        self._failed += total_messages(outcome.done) - outcome.sent
        self._release(outcome.done)
        if topic.has_more:
            self._dispatch(topic)

    def _send_alone(self, name: str, item: Pending) -> None:
        """Send a refused message again, without the others that its refusal would hold up."""
        item.alone, topic = True, self._topic(name)
        topic.return_batch([item])
        self._dispatch(topic)

    def _fail_unsent(self, items: list[Pending], error: DLedgerError) -> None:
        """Fail messages that were never sent."""
        for item in items:
            fail(item, error)
        self._failed += total_messages(items)
        self._release(items)

    def _release(self, items: list[Pending]) -> None:
        config = self.config
        self._in_flight -= len(items)
        self._in_flight_bytes -= sum([len(item.body) for item in items])
        if (
            self._in_flight < config.in_flight_max
            and self._in_flight_bytes < config.in_flight_bytes_max
        ):
            self._full = False
            self._has_capacity.set()
        overflow = self._overflow
        while overflow and not self._full:
            self._admit(*overflow.popleft())
        if not self._in_flight:
            self._idle.set()


_started: weakref.WeakSet[AsyncProducer] = weakref.WeakSet()


def _interpreter_ends() -> None:
    for producer in list(_started):
        producer.interpreter_ends()


atexit.register(_interpreter_ends)
