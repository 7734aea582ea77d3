"""The client side of ack-and-send, shared by push and simple consumers.

The input's broker group receives all outputs in one request, and forwards those for other broker
groups; see `broker.ack_and_send`. Every output gets a deduplication id that is derived from the
input, unless it has its own.

The `DeliveryState` of a received message records its call. From the call until its success, nothing
else can acknowledge the message.
"""

from __future__ import annotations

import asyncio
import datetime
import functools
import hashlib
import itertools
import logging
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

import msgspec

from dledger.arguments import check_types
from dledger.client.cluster.routes import RouteCache, TopicRoute
from dledger.client.cluster.session import ClientSession
from dledger.client.config import ProducerConfig
from dledger.client.consumer.busy_topics import BusyTopics
from dledger.client.consumer.shared_requests import SharedRequests
from dledger.client.hooks import SendHookRunner
from dledger.client.ignored_options import IgnoredOptions
from dledger.client.producer.accumulator import Pending, Priority, TopicAccumulator
from dledger.client.producer.encoding import (
    MessageEncoder,
    check_messages,
    delayed,
    prioritized,
    snapshot,
    split_dedup_id,
)
from dledger.client.producer.placement import placement, stored_shard_key
from dledger.client.producer.sender import BatchSender, result_of, unsupported_ids_error
from dledger.client.results import SendResult
from dledger.client.retry import Step, classify_error
from dledger.clock import Clock
from dledger.codes import DEAD_LETTER_PREFIX, RequestCode, ResponseCode
from dledger.errors import (
    BrokerResponseError,
    DLedgerError,
    InvalidParameterError,
    LocalProtocolError,
    MessageRejectedError,
    QueueLostError,
    RouteNotFoundError,
)
from dledger.message import Message, Property, ReceivedMessage, UniqueKeyGenerator, validate_topic
from dledger.message.dead_letter_ids import dead_letter_id, retry_properties
from dledger.message.delivery_state import DeliveryState, OutputPhase, OutputState, settler_of
from dledger.message.records import before_hooks
from dledger.model import MessageQueue
from dledger.remoting.bodies.dedup import OUTPUTS_MAX, AckAndSend, AckAndSendResult, Output
from dledger.remoting.bodies.migration import decode_body, encode_body

logger = logging.getLogger(__name__)

UNSENT_REASON: Final = "its ack_and_send did not succeed"
PLACEMENTS_MAX: Final = 3  # after the first
_ROUTE_PAUSES_S: Final = (0.0, 0.02, 0.08)  # the nameservers learn of a change after the broker
_FOREIGN_FAILURE: Final = (
    "ack_and_send has failed for a message of another process, which acknowledges it unless the "
    "error or the message is returned to it: id=%s error=%s"
)
_STALE_ROUTE_CODES: Final = frozenset(
    {ResponseCode.TOPIC_NOT_EXIST, ResponseCode.NO_PERMISSION, ResponseCode.INVALID_PARAMETER}
)

Outputs = Message | Sequence[Message]
Delay = float | datetime.timedelta | None


class Input(NamedTuple):
    """A received message, and what its broker needs to acknowledge it.

    Attributes:
        queue: The queue from which the message came, which may be in the retry topic.
        request: The request without outputs.
        lost: The class of the error that reports that the consumer no longer owns the message.
        is_repeated: The application repeats a failed call.
        left_s: What is left of a wait that the extension of a lease has interrupted, or 0.
    """

    queue: MessageQueue
    request: AckAndSend
    lost: type[DLedgerError]
    is_repeated: bool = False
    left_s: float = 0.0


class _Placed(NamedTuple):
    queue: MessageQueue
    item: Pending
    priority: Priority | None
    shard_key: str | None


def input_id(message: ReceivedMessage) -> str:
    """Return an id that a stored message shares only with its retries and recovered copies."""
    message = before_hooks(message)
    named, topic = retry_properties(message, message.source_topic), message.topic
    is_retry = named.get(Property.RETRY_TOPIC) == topic
    origin = named.get(Property.ORIGIN_MESSAGE_ID) if is_retry else None
    origin = named.get(Property.FORMER_ID, origin)
    if topic.startswith(DEAD_LETTER_PREFIX):  # under its first topic, it is the message that failed
        topic, origin = dead_letter_id(named)
    text = f"{topic} {origin or message.offset_message_id} {message.unique_key}"
    return hashlib.blake2b(text.encode(errors="replace"), digest_size=16).hexdigest()


class Call:
    """One call of `ack_and_send`. Creating it keeps the message from being acknowledged.

    That happens in the caller's thread, because a coroutine may be cancelled before it starts.
    """

    def __init__(
        self,
        message: ReceivedMessage,
        outputs: Outputs,
        shard_key: str | None,
        delay: Delay,
        priority: int | None,
    ) -> None:
        if type(message) is not ReceivedMessage:
            check_types(message=(message, ReceivedMessage))
        self.state = message.delivery_state = message.delivery_state or DeliveryState()
        self.is_repeated = self.state.awaits_outputs
        before = self.state.outputs or OutputState(OutputPhase.INTERRUPTED, 0)
        self._call_count = before.call_count + 1
        if before.phase in (OutputPhase.INTERRUPTED, OutputPhase.REJECTED):  # else `run` owns it
            self.state.outputs = OutputState(before.phase, self._call_count)
        self.has_started = False
        self.message = message
        self.shard_key = shard_key
        self._outputs = outputs
        self._delay = delay
        self._priority = priority

    async def run(
        self, send: Callable[[list[Message]], Awaitable[list[SendResult]]]
    ) -> list[SendResult]:
        """Pass the outputs to `send`, and record the outcome in `state`.

        Raises:
            LocalProtocolError: Another call for this delivery is running, or has stored others.
            InvalidParameterError, MessageRejectedError: An argument is invalid.
        """
        self.has_started = True
        message, before = self.message, self.state.outputs
        if self.state.is_sending:
            raise _second_call_error(message, "is still running")
        if before is not None and before.phase is OutputPhase.DONE:
            messages = self._messages()
            if self._snapshot(messages) != before.outputs:
                raise _second_call_error(message, "has stored other outputs")
            return await send(messages)
        state = functools.partial(OutputState, call_count=self._call_count)
        self.state.outputs, outcome = state(OutputPhase.RUNNING), state(OutputPhase.INTERRUPTED)
        try:
            messages = self._messages()
            done = state(OutputPhase.DONE, outputs=self._snapshot(messages))
            results = await send(messages)
            outcome = done
        except Exception as error:
            if not is_transient(error):
                outcome = state(OutputPhase.REJECTED)
            elif isinstance(error, DLedgerError) and error.definite:
                outcome = state(OutputPhase.INTERRUPTED, refusal=str(error))
            if self.state.number and settler_of(self.state) is None:
                logger.warning(_FOREIGN_FAILURE, message.message_id, error)
            raise
        finally:
            self.state.outputs = outcome
        return results

    def _messages(self) -> list[Message]:
        """Return the outputs as a list, with the delay and priority of the call."""
        outputs = self._outputs
        if self.is_repeated and isinstance(outputs, Iterator):
            raise InvalidParameterError(
                f"the outputs of a repeated call are a {type(outputs).__name__}, which the earlier "
                "call may have used up: pass a list"
            )
        if not isinstance(outputs, Message):
            check_types(outputs=(outputs, Outputs))
        check_messages(messages := [outputs] if isinstance(outputs, Message) else list(outputs))
        if len(messages) > OUTPUTS_MAX:
            raise InvalidParameterError(
                f"{len(messages)} outputs are too many: one input may have {OUTPUTS_MAX}"
            )
        return [
            prioritized(
                each if self._delay is None else delayed(each, self._delay, None),
                self._priority,
                self.shard_key,
            )
            for each in messages
        ]

    def _snapshot(self, messages: list[Message]) -> tuple[Message, ...]:
        """Return copies that show what was sent, whatever the application changes afterwards."""
        key = {} if self.shard_key is None else {Property.SHARDING_KEY: self.shard_key}
        return tuple(
            msgspec.structs.replace(snapshot(each), properties={**each.properties, **key})
            for each in messages
        )


def _second_call_error(message: ReceivedMessage, state: str) -> LocalProtocolError:
    return LocalProtocolError(
        f"an earlier ack_and_send for message {message.message_id} {state}, and an input has only "
        "one set of outputs: pass them all in one call, each with its own with_shard_key(), "
        "with_delay() or with_priority()"
    )


def is_transient(error: Exception) -> bool:
    """Return whether the same call can be expected to succeed later."""
    if not isinstance(error, DLedgerError) or isinstance(error, AlreadyAcknowledgedError):
        return False
    is_busy = classify_error(error).step in (Step.WAIT, Step.FIND_LEADER)
    return is_busy or not error.definite or isinstance(error, QueueLostError)


class AlreadyAcknowledgedError(QueueLostError):
    """This consumer has acknowledged the delivery without outputs."""


class _UnsupportedError(MessageRejectedError):
    """A broker group does not know a request."""


class OutputSender:
    """Sender of one consumer's outputs."""

    def __init__(
        self,
        session: ClientSession,
        group: str,
        clock: Clock,
        unique_keys: UniqueKeyGenerator | None = None,
    ) -> None:
        self._session = session
        session.creates_topics_cautiously = True
        self._group = group
        self._config = ProducerConfig(
            send_timeout_s=session.config.operation_timeout_s,
            attempt_timeout_s=session.config.request_timeout_s,
        )
        self._encoder = MessageEncoder(self._config, unique_keys or UniqueKeyGenerator(clock))
        self._sender = BatchSender(session, self._config, group, clock)
        self._hooks = SendHookRunner((), group)
        self._ignored = IgnoredOptions(group)
        self._turns: Counter[str] = Counter()  # by topic
        self._busy = BusyTopics(session.config.operation_timeout_s)
        self._shared = SharedRequests(session)
        self._has_warned = False

    async def send(
        self,
        source: Input,
        messages: Sequence[Message],
        shard_key: str | None,
        acknowledge: Callable[[], Awaitable[None]],
    ) -> list[SendResult]:
        """Store the outputs and acknowledge the input. See `AsyncPushConsumer.ack_and_send`.

        `acknowledge` is called if no log entry with outputs has acknowledged the input.
        """
        if not self._hooks or not messages:
            return await self._send(source, messages, shard_key, acknowledge)
        done: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        try:
            messages = self._hooks.begin(messages, self._session.client_id, done)
            done.set_result(await self._send(source, messages, shard_key, acknowledge))
        except Exception as error:
            done.set_exception(error)
        finally:
            done.cancel()  # no effect unless this task was cancelled
        results: list[SendResult] = done.result()
        return results

    def redelivery_delay_s(self, messages: Sequence[Message]) -> float:
        """Return how long an input should wait after these outputs were refused."""
        topics = {each.topic for each in messages}
        return self._busy.redelivery_delay_s(topics, asyncio.get_running_loop().time())

    async def _send(
        self,
        source: Input,
        messages: Sequence[Message],
        shard_key: str | None,
        acknowledge: Callable[[], Awaitable[None]],
    ) -> list[SendResult]:
        outputs = await self._place(source, messages, shard_key)
        for repeats in itertools.count():
            try:
                is_acknowledged = await self._store(source, outputs)
                break
            except BrokerResponseError as error:
                if repeats == PLACEMENTS_MAX or not await self._has_lost_queue(outputs, error):
                    raise
            outputs = [await self._place_again(source, each) for each in outputs]
        results = [result for each in outputs if (result := each.item.future.result()) is not None]
        if not is_acknowledged:
            try:
                await acknowledge()
            except DLedgerError as error:
                error.definite = error.definite and not results  # type: ignore[misc]
                raise
        return results

    async def _store(self, source: Input, outputs: list[_Placed]) -> bool:
        """Store the outputs in their queues. Returns as `_request` does."""
        try:
            try:
                return await self._request(source, outputs)
            except _UnsupportedError as error:
                return await self._send_in_parts(source, outputs, error)
        except DLedgerError as error:
            futures = (each.item.future for each in outputs)
            if any(future.done() and not future.exception() for future in futures):
                error.definite = False  # type: ignore[misc]
            raise

    async def _has_lost_queue(self, outputs: list[_Placed], error: BrokerResponseError) -> bool:
        """Return whether a refusal had no effect, and new routes replace a queue of `outputs`."""
        has_result = any(each.item.future.done() for each in outputs)
        if has_result or not error.definite or error.code not in _STALE_ROUTE_CODES:
            return False
        queues = dict.fromkeys(each.queue for each in outputs)
        for pause_s in _ROUTE_PAUSES_S if queues else ():
            await asyncio.sleep(pause_s)
            routes: dict[str, TopicRoute] = {}
            for topic in dict.fromkeys(queue.topic for queue in queues):
                try:
                    routes[topic] = await self._session.route(topic, refresh=True)
                except DLedgerError:
                    return False
            if any(queue not in routes[queue.topic].publish_queues for queue in queues):
                return all(route.publish_queues for route in routes.values())
        return False

    async def _send_in_parts(
        self, source: Input, outputs: list[_Placed], refusal: _UnsupportedError
    ) -> bool:
        """Send the outputs for other broker groups first, since the brokers cannot forward them.

        If the consumer dies in between, the input is redelivered, and the ids make the repeated
        outputs duplicates. Returns as `_request` does.
        """
        here = source.queue.broker_name
        local = [each for each in outputs if each.queue.broker_name == here]
        if len(local) == len(outputs):
            raise refusal
        await self._request(source, [], is_complete=False)  # a former owner must not publish
        if not self._has_warned:
            self._has_warned = True
            logger.warning(
                "until all broker groups are upgraded, a redelivered input must produce the same "
                "outputs for other broker groups: group=%s",
                self._group,
            )
        for each in outputs:  # one after another, which keeps their order
            if each.queue.broker_name != here:
                await self._send_directly(each.queue, each.item)
        return bool(local) and await self._request(source, local)

    async def _place(
        self, source: Input, messages: Sequence[Message], shard_key: str | None
    ) -> list[_Placed]:
        """Encode the outputs and select their queues."""
        loop = asyncio.get_running_loop()
        placed: list[_Placed] = []
        counts: Counter[str] = Counter()
        for given in messages:
            validate_topic(given.topic)
            message, dedup_id = split_dedup_id(given, None)
            target, key = placement((message,), None, shard_key, self._ignored)
            stored_key = "" if key is None else stored_shard_key(key, self._ignored)
            item = self._encoder.encode(message, loop.create_future(), stored_key)
            counts[message.topic] += 1
            derived = f"{self._group} {source.request.input_id} {counts[message.topic]}"
            item.dedup_ids = (dedup_id or derived,)
            priority = target if isinstance(target, Priority) else None
            queue = await self._queue(message.topic, priority, key, source.queue.broker_name)
            placed.append(_Placed(queue, item, priority, key))
        self._encoder.assign_keys([each.item for each in placed])
        return placed

    async def _place_again(self, source: Input, output: _Placed) -> _Placed:
        """Select an output's queue from the current route."""
        topic, preferred = output.queue.topic, source.queue.broker_name
        queue = await self._queue(topic, output.priority, output.shard_key, preferred)
        return output._replace(queue=queue)

    async def _queue(
        self, topic: str, priority: Priority | None, shard_key: str | None, preferred: str
    ) -> MessageQueue:
        """Select a queue as a producer would, in the broker group `preferred` if possible."""
        route = await self._route(topic)
        self._session.routes.record_use(topic)
        if len(self._turns) > RouteCache.TOPICS_MAX:
            self._turns.clear()
        turn = self._turns[topic] = self._turns[topic] + 1
        if route.guessed and priority is None and shard_key is None:
            priority = Priority(0)  # another output may create the topic with priorities
        nearby = [queue for queue in route.publish_queues if queue.broker_name == preferred]
        is_free = priority is None and shard_key is None and not route.has_priorities
        if nearby and is_free and preferred not in route.read_only:
            return nearby[turn % len(nearby)]
        is_preferred = functools.partial(str.__eq__, preferred)
        chooser = TopicAccumulator(topic, turn, (is_preferred,), self._ignored)
        chooser.use(route)
        return chooser.choose(priority, shard_key)

    async def _route(self, topic: str) -> TopicRoute:
        """Return a topic's route, or the one that it will have once an output has created it.

        Raises:
            ConnectFailedError: The topic may be in a broker group that is down.
        """
        now_s = asyncio.get_running_loop().time
        try:
            route = await self._look_up_route(topic)
        except DLedgerError as error:
            self._busy.record_route(topic, now_s(), is_missing=is_transient(error))
            raise
        self._busy.record_route(topic, now_s(), is_missing=False)
        return route

    async def _look_up_route(self, topic: str) -> TopicRoute:
        try:
            route = await self._session.route(topic)
            if not route.publish_queues:  # it may be writable again
                route = await self._session.route(topic, refresh=True)
        except RouteNotFoundError:
            count = self._config.default_topic_queue_count
            route = await self._session.route(topic, guess_queues=count)
        return route

    async def _send_directly(self, queue: MessageQueue, item: Pending) -> None:
        item.pinned = True
        item.deadline = asyncio.get_running_loop().time() + self._config.send_timeout_s
        while not item.future.done():  # `deliver` returns early if the queue no longer exists
            await self._sender.deliver(queue, [item], may_leave=False)
        item.future.result()

    async def _request(
        self, source: Input, outputs: list[_Placed], *, is_complete: bool = True
    ) -> bool:
        """Send outputs to the input's broker group, and give each its result.

        Returns:
            Whether the request has acknowledged the input.
        """
        name = source.queue.broker_name
        request = msgspec.structs.replace(
            source.request,
            born_timestamp_ms=self._session.wall_ms(),
            is_complete=is_complete,
            outputs=[
                Output(
                    queue.topic,
                    queue.queue_id,
                    item.dedup_ids[0],
                    item.flag,
                    item.sys_flag,
                    item.properties.decode(),
                    item.body,
                    "" if queue.broker_name == name else queue.broker_name,
                )
                for queue, item, *_ in outputs
            ],
        )
        is_local = not any(output.broker_name for output in request.outputs)
        code = RequestCode.ACK_AND_SEND if is_local else RequestCode.ACK_AND_FORWARD
        header = {"consumerGroup": self._group, "topic": source.queue.topic}
        topics = frozenset(output.topic for output in request.outputs)
        try:
            with self._waiting(source, [each.queue for each in outputs]) as patience_s:
                response = await self._session.call_leader(
                    name,
                    code,
                    header,
                    encode_body(request),
                    patience_s=patience_s,
                    first_attempt=functools.partial(self._shared.request, topics),
                )
        except BrokerResponseError as error:
            if error.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
                raise _UnsupportedError(str(unsupported_ids_error(name))) from error
            if error.code == ResponseCode.NO_MESSAGE:
                lost = source.lost(str(error))
                lost.definite = error.definite  # type: ignore[misc]
                raise lost from error
            for each in outputs:  # the topic may have shrunk or moved
                self._session.refresh_soon(each.queue.topic)
            raise
        result = decode_body(response.body, AckAndSendResult)
        for (queue, item, *_), stored in zip(outputs, result.outputs, strict=True):
            item.future.set_result(stored and result_of(queue.topic, stored, item))
        return result.is_acknowledged

    @contextmanager
    def _waiting(self, source: Input, queues: list[MessageQueue]) -> Iterator[float]:
        """Yield how long a request may wait for these queues, and record its outcome."""
        now_s = asyncio.get_running_loop().time
        began_s, is_leased = now_s(), bool(source.request.receipt)
        patience_s = source.left_s or self._busy.take_patience_s(
            queues, began_s, is_leased=is_leased, is_repeated=source.is_repeated
        )
        if source.left_s:
            began_s -= self._config.send_timeout_s - source.left_s
        try:
            yield patience_s
        except DLedgerError, asyncio.CancelledError:
            if patience_s == math.inf or source.left_s:
                self._busy.record_failure(queues, began_s, now_s())
            raise
        self._busy.record_success(queues)
