"""The client side of ack-and-send, shared by push and simple consumers.

Every output gets a deduplication id that is derived from the input, unless it has its own. Outputs
for the input's broker group go with the acknowledgement, in one request. Outputs for other broker
groups are sent first: if the consumer dies in between, the input is redelivered, and the ids make
the repeated outputs duplicates.
"""

from __future__ import annotations

import asyncio
import datetime
import functools
import hashlib
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, NamedTuple

import msgspec

from dledger.client.cluster.session import ClientSession
from dledger.client.config import ProducerConfig
from dledger.client.hooks import SendHookRunner
from dledger.client.ignored_options import IgnoredOptions
from dledger.client.producer.accumulator import Pending, Priority, TopicAccumulator
from dledger.client.producer.encoding import MessageEncoder, delayed, prioritized, split_dedup_id
from dledger.client.producer.placement import placement, stored_shard_key
from dledger.client.producer.sender import BatchSender, result_of, unsupported_ids_error
from dledger.client.results import SendResult
from dledger.clock import Clock
from dledger.codes import RequestCode, ResponseCode
from dledger.errors import BrokerResponseError, DLedgerError, InvalidParameterError
from dledger.message import Message, Property, ReceivedMessage, UniqueKeyGenerator, validate_topic
from dledger.model import MessageQueue
from dledger.remoting.bodies.dedup import OUTPUTS_MAX, AckAndSend, AckAndSendResult, Output
from dledger.remoting.bodies.migration import decode_body, encode_body

Outputs = Message | Sequence[Message]
Delay = float | datetime.timedelta | None


class Input(NamedTuple):
    """A received message, and what its broker needs to acknowledge it.

    Attributes:
        queue: The queue from which the message came, which may be in the retry topic.
        request: The request without outputs.
        lost: The class of the error that reports that the consumer no longer owns the message.
    """

    queue: MessageQueue
    request: AckAndSend
    lost: type[DLedgerError]


class _Placed(NamedTuple):
    queue: MessageQueue
    item: Pending


def input_id(message: ReceivedMessage) -> str:
    """Return an id that a stored message shares with its retries, and with no other message."""
    named = message.properties
    is_retry = named.get(Property.RETRY_TOPIC) == message.topic
    origin = named.get(Property.ORIGIN_MESSAGE_ID) if is_retry else None
    text = f"{message.topic} {origin or message.offset_message_id} {message.unique_key}"
    return hashlib.blake2b(text.encode(errors="replace"), digest_size=16).hexdigest()


def with_options(
    outputs: Outputs, shard_key: str | None, delay: Delay, priority: int | None
) -> list[Message]:
    """Return the outputs as a list, with the delay and priority of the call.

    Raises:
        InvalidParameterError, MessageRejectedError: An argument is invalid.
    """
    messages = [outputs] if isinstance(outputs, Message) else list(outputs)
    if len(messages) > OUTPUTS_MAX:
        raise InvalidParameterError(
            f"{len(messages)} outputs are too many: one input may have {OUTPUTS_MAX}"
        )
    return [prioritized(delayed(each, delay, None), priority, shard_key) for each in messages]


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
        self._group = group
        self._config = ProducerConfig(
            send_timeout_s=session.config.operation_timeout_s,
            attempt_timeout_s=session.config.request_timeout_s,
        )
        self._encoder = MessageEncoder(self._config, unique_keys or UniqueKeyGenerator(clock))
        self._sender = BatchSender(session, self._config, group, clock)
        self._hooks = SendHookRunner((), group)
        self._ignored = IgnoredOptions(group)
        self._turn = 0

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

    async def _send(
        self,
        source: Input,
        messages: Sequence[Message],
        shard_key: str | None,
        acknowledge: Callable[[], Awaitable[None]],
    ) -> list[SendResult]:
        outputs = await self._place(source, messages, shard_key)
        here = source.queue.broker_name
        local = [each for each in outputs if each.queue.broker_name == here]
        remote = [each for each in outputs if each.queue.broker_name != here]
        is_acknowledged = False
        try:
            if remote or not local:
                await self._request(source, [])  # a consumer that lost the input must not publish
                await self._send_remote(remote)
            if local:
                response = await self._request(source, local)
                is_acknowledged = response.is_acknowledged
                for (queue, item), stored in zip(local, response.outputs, strict=True):
                    item.future.set_result(stored and result_of(queue.topic, stored, item))
            if not is_acknowledged:
                await acknowledge()
        except DLedgerError as error:
            if any(item.future.done() and not item.future.exception() for _, item in remote):
                error.definite = False  # type: ignore[misc]
            raise
        return [result for _, item in outputs if (result := item.future.result()) is not None]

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
            placed.append(_Placed(queue, item))
        self._encoder.assign_keys([item for _, item in placed])
        return placed

    async def _queue(
        self, topic: str, priority: Priority | None, shard_key: str | None, preferred: str
    ) -> MessageQueue:
        """Select a queue as a producer would, in the broker group `preferred` if possible."""
        route = await self._session.route(
            topic, guess_queues=self._config.default_topic_queue_count
        )
        self._session.routes.record_use(topic)
        self._turn += 1
        nearby = [queue for queue in route.publish_queues if queue.broker_name == preferred]
        if nearby and priority is None and shard_key is None and not route.has_priorities:
            return nearby[self._turn % len(nearby)]
        is_preferred = functools.partial(str.__eq__, preferred)
        chooser = TopicAccumulator(topic, self._turn, (is_preferred,), self._ignored)
        chooser.use(route)
        return chooser.choose(priority, shard_key)

    async def _send_remote(self, outputs: list[_Placed]) -> None:
        """Send outputs one after another, which keeps their order."""
        for queue, item in outputs:
            item.pinned = True
            item.deadline = asyncio.get_running_loop().time() + self._config.send_timeout_s
            while not item.future.done():  # `deliver` returns early if the queue no longer exists
                await self._sender.deliver(queue, [item], may_leave=False)
            item.future.result()

    async def _request(self, source: Input, outputs: list[_Placed]) -> AckAndSendResult:
        request = msgspec.structs.replace(
            source.request,
            born_timestamp_ms=self._session.wall_ms(),
            outputs=[
                Output(
                    queue.topic,
                    queue.queue_id,
                    item.dedup_ids[0],
                    item.flag,
                    item.sys_flag,
                    item.properties.decode(),
                    item.body,
                )
                for queue, item in outputs
            ],
        )
        name, header = source.queue.broker_name, {"consumerGroup": self._group}
        header["topic"] = source.queue.topic
        try:
            response = await self._session.call_leader(
                name, RequestCode.ACK_AND_SEND, header, encode_body(request)
            )
        except BrokerResponseError as error:
            if error.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
                raise unsupported_ids_error(name) from error
            if error.code == ResponseCode.NO_MESSAGE:
                lost = source.lost(str(error))
                lost.definite = error.definite  # type: ignore[misc]
                raise lost from error
            for queue, _ in outputs:  # the topic may have shrunk or moved
                self._session.refresh_soon(queue.topic)
            raise
        return decode_body(response.body, AckAndSendResult)
