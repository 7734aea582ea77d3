"""Handlers for ReceiveMessage and QueryAssignment.

5.x consumers use pop consumption: a received message is invisible to other consumers until it is
acked or its lease expires. A receive returns messages from all of the topic's queues in
this broker group, regardless of the queue that the client names: clients poll queues round robin,
which would delay messages. The consumer group's retry topic is popped first. It holds the messages
that the consumer group's remoting clients sent back for redelivery.

Source: RocketMQ `ReceiveMessageActivity`, `RouteActivity`. Two differences: a long poll survives an
election, and the consumer group's configuration, not the client, decides whether pops are ordered.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final, cast

from broker import system_topics
from broker.context import BrokerContext
from broker.filters.tags import SQL, TAG
from broker.grpc.authorization import MEMBERSHIP, as_request
from broker.grpc.lease_renewal import LeaseReporter
from broker.grpc.lite import notify_evicted
from broker.grpc.message_conversion import (
    INFLATED_BYTES_MAX,
    encode_message,
    milliseconds,
    set_time,
)
from broker.grpc.remote_retries import RemoteRetries
from broker.grpc.remoting_requests import RemotingResponse, Request
from broker.grpc.routes import GrpcRouteHandlers
from broker.grpc.service import ServiceCall, rpc
from broker.grpc.statuses import CallRefusedError
from broker.messages.lite_rules import group_rules
from broker.pop.handler import COUNT_MAX, INVISIBLE_MAX_MS
from broker.pop.request_state import ANY_QUEUE
from broker.pull.latest_offset import BEFORE_ALL_MS, first_seen_ms, is_kept
from broker.pull.long_polls import LongPolls
from broker.reading.numbering import Numbering
from broker.replicated.lite_table import LiteTable
from broker.replicated.pop_leases import LeasedRun
from broker.replicated.pop_table import RunKey, queue_key, queue_row, runs_by_time, valid_cursor
from dledger.codes import EXT_OUTCOME, OUTCOME_UNKNOWN, RequestCode, ResponseCode
from dledger.grpc import definitions_pb2 as pb
from dledger.grpc.codes import Code, FilterType, QueuePermission
from dledger.message import (
    NORMAL_MARK,
    Property,
    ReceiptHandle,
    ReceivedMessage,
    decode_start_offsets,
    iter_stored,
    retry_mark,
)
from dledger.message.dead_letter_ids import is_retry_for
from dledger.remoting.bodies.lite import EXT_EVICTED, PopLiteHeader
from dledger.remoting.pop_headers import ChangeInvisibleTimeHeader, PopMessageHeader
from dledger.remoting.server import Connection

# Initial lease of a push consumer's messages. Lease renewal takes over within seconds. If
# the leader dies before that, arrival is unknown and the messages are redelivered after this time.
FIRST_INVISIBLE_MS: Final = 30_000
POLL_MAX_S: Final = 20.0
# Part of the client's deadline reserved for the response. Clients allow the same margin.
RESPONSE_MARGIN_S: Final = 3.0
_NO_LEADER_PAUSE_S: Final = 0.1
_FROM_NEWEST: Final = 1
_SERVED: Final = (ResponseCode.SUCCESS, ResponseCode.POLLING_TIMEOUT)
_Leased = tuple[ReceivedMessage, ReceiptHandle]
_Header = PopMessageHeader | PopLiteHeader
_LANGUAGES: Final[Mapping[int, str]] = {
    FilterType.UNSPECIFIED: TAG,
    FilterType.TAG: TAG,
    FilterType.SQL: SQL,
}


class GrpcReceiveHandlers:
    """Handlers that deliver messages to 5.x consumers."""

    def __init__(
        self,
        context: BrokerContext,
        pops: LongPolls[Any],
        lite: LongPolls[Any],
        renewal: LeaseReporter,
        routes: GrpcRouteHandlers,
        retries: RemoteRetries,
    ) -> None:
        self._context = context
        self._pops = pops
        self._lite = lite
        self._renewal = renewal
        self._routes = routes
        self._retries = retries

    @rpc(
        "QueryAssignment",
        pb.QueryAssignmentRequest,
        pb.QueryAssignmentResponse,
        requires=[MEMBERSHIP],
    )
    async def assign(self, call: ServiceCall, request: pb.QueryAssignmentRequest) -> None:
        """Respond with the queues that a push consumer polls. All members get the same list."""
        queues = await self._routes.queues(call, request.topic, request.endpoints)
        readable = [
            queue
            for queue in queues
            if queue.permission in (QueuePermission.READ, QueuePermission.READ_WRITE)
        ]
        if not readable:
            raise CallRefusedError(Code.FORBIDDEN, f"topic {request.topic.name} is not readable")
        if not self._is_ordered(request.group.name):
            # One poll per broker group is enough. Ordered groups keep one poll per queue.
            readable = list({queue.broker.name: queue for queue in readable}.values())
            for queue in readable:
                queue.id = ANY_QUEUE
        call.reply(
            pb.QueryAssignmentResponse(
                status=pb.Status(code=Code.OK),
                assignments=[pb.Assignment(message_queue=queue) for queue in readable],
            )
        )

    @rpc(
        "ReceiveMessage",
        pb.ReceiveMessageRequest,
        pb.ReceiveMessageResponse,
        requires=[as_request(RequestCode.POP_MESSAGE)],
    )
    async def receive(self, call: ServiceCall, request: pb.ReceiveMessageRequest) -> None:
        """Pop messages, waiting for them if necessary.

        The response stream is a status, the messages, and the delivery timestamp.
        """
        is_lite = self._is_lite(call, request)
        header = (
            self._lite_header(call, request)
            if is_lite
            else self._header(request, call.client.client_id)
        )
        # Leases cannot be renewed for a client without an id.
        auto_renew = request.auto_renew and bool(call.client.client_id)
        self._renewal.seen(call.client.client_id, call.call.connection, is_push=auto_renew)
        pops = self._lite if is_lite else self._pops
        receive_call = _ReceiveCall(call, self._context, pops, self._renewal, auto_renew=auto_renew)
        if not is_lite and self._may_have_retries(header.consumer_group):
            retries = PopMessageHeader(
                consumer_group=header.consumer_group,
                topic=system_topics.retry_topic(header.consumer_group),
                queue_id=ANY_QUEUE,
                message_count_max=header.message_count_max,
                invisible_ms=header.invisible_ms,
            )
            popped = await receive_call.pop(retries)
            if popped is not None and popped.code == ResponseCode.SUCCESS:
                own = self._own_retries(call, popped, retries, header.topic)
                if own:
                    receive_call.respond(popped, own, request.message_queue.topic, retries)
                    return
        await self._poll(call, request, receive_call, header)

    # --- internals ------------------------------------------------------------------------------

    def _own_retries(
        self, call: ServiceCall, popped: RemotingResponse, header: PopMessageHeader, topic: str
    ) -> list[_Leased]:
        """Return the retries of the client's topics. The others reappear for another member."""
        own, topics = [], _topics_of(call, topic)
        for message, handle in _messages_of(popped, self._context.config.broker_name):
            if is_retry_for(message, topics):
                own.append((message, handle))
                continue
            # A lease of its own is not renewed with those of the delivered messages.
            change = _lease_change(header, handle, min(header.invisible_ms, FIRST_INVISIBLE_MS))
            call.submit(RequestCode.CHANGE_MESSAGE_INVISIBLETIME, change, done=lambda _: None)
        return own

    async def _poll(
        self,
        call: ServiceCall,
        request: pb.ReceiveMessageRequest,
        receive_call: _ReceiveCall,
        header: _Header,
    ) -> None:
        """Pop until messages arrive or the poll times out, across leader changes."""
        loop = asyncio.get_running_loop()
        requested = (
            request.long_polling_timeout if request.HasField("long_polling_timeout") else None
        )
        deadline = loop.time() + poll_time_s(requested, call.call.deadline - loop.time())
        while not receive_call.is_closed:
            header.poll_ms = max(0, int((deadline - loop.time()) * 1000))
            was_here = self._context.raft.is_serving
            popped = await receive_call.pop(header)
            if popped is None:
                return
            if isinstance(header, PopMessageHeader) and popped.code in _SERVED:
                self._retries.received(header.consumer_group, _topics_of(call, header.topic))
            if popped.code == ResponseCode.SUCCESS:
                messages = _messages_of(popped, self._context.config.broker_name)
                receive_call.respond(popped, messages, request.message_queue.topic, header)
                return
            is_over = loop.time() >= deadline
            if popped.code == ResponseCode.POLLING_TIMEOUT:
                # A forwarded pop has a shorter timeout, so poll again until the deadline.
                if is_over or (was_here and EXT_EVICTED not in popped.ext):
                    call.refuse(Code.MESSAGE_NOT_FOUND, "no new message")
                    return
            elif not _is_interrupted(popped):
                call.fail(popped.error)
                return
            elif is_over:
                call.refuse(Code.MESSAGE_NOT_FOUND, popped.remark)
                return
            else:
                # Messages taken by an interrupted pop are redelivered when their lease
                # expires. An ordered pop with the same attempt id gets them immediately.
                await asyncio.sleep(_NO_LEADER_PAUSE_S)

    def _header(self, request: pb.ReceiveMessageRequest, client_id: str) -> PopMessageHeader:
        invisible_ms = FIRST_INVISIBLE_MS
        if not request.auto_renew:
            invisible_ms = milliseconds(request.invisible_duration)
            if not 0 < invisible_ms <= INVISIBLE_MAX_MS:
                text = (
                    f"invalid invisible_duration {invisible_ms} ms: expected 1 to "
                    f"{INVISIBLE_MAX_MS} ms"
                )
                raise CallRefusedError(Code.ILLEGAL_INVISIBLE_TIME, text)
        group = request.group.name
        is_ordered = self._is_ordered(group)
        topic = request.message_queue.topic.name
        since_ms = first_seen_ms(self._context, group, topic) or 0
        if is_kept(self._context, topic):  # these clients have no setting to ask for the backlog
            since_ms = BEFORE_ALL_MS
        return PopMessageHeader(
            consumer_group=group,
            topic=topic,
            queue_id=ANY_QUEUE,
            message_count_max=max(1, min(request.batch_size, COUNT_MAX)),
            invisible_ms=invisible_ms,
            init_mode=_FROM_NEWEST,
            expression_type=filter_language(request.filter_expression),
            expression=request.filter_expression.expression,
            order=is_ordered,
            attempt_id=request.attempt_id if is_ordered else "",
            first_seen_ms=since_ms,
            client_id=client_id,
        )

    def _is_lite(self, call: ServiceCall, request: pb.ReceiveMessageRequest) -> bool:
        """Return whether a receive is for lite topics. The client's settings may not be here."""
        store, group = self._context.store, request.group.name
        topic = store.topic(request.message_queue.topic.name)
        if call.client.is_lite or topic is None or not topic.is_lite:
            return call.client.is_lite
        is_known = LiteTable(store.rows, topic.topic_id).group(group) is not None
        return is_known or group_rules(store.group(group)).parent == topic.name

    def _lite_header(self, call: ServiceCall, request: pb.ReceiveMessageRequest) -> PopLiteHeader:
        pop = self._header(request, call.client.client_id)
        if pop.expression.strip() not in ("", "*"):
            text = "lite topics cannot be filtered: subscribe to fewer of them instead"
            raise CallRefusedError(Code.ILLEGAL_FILTER_EXPRESSION, text)
        # Only the clients of an ordered group process the messages of a response in order. The Go
        # client does not: it continues with the next message while a failed one awaits its retry.
        keeps_order = pop.order and call.client.language != "GO"
        return PopLiteHeader(
            client_id=call.client.client_id,
            consumer_group=pop.consumer_group,
            topic=pop.topic,
            message_count_max=pop.message_count_max,
            invisible_ms=pop.invisible_ms,
            per_topic_max=pop.message_count_max if keeps_order else 1,
        )

    def _is_ordered(self, name: str) -> bool:
        group = self._context.store.group(name)
        return group is not None and group.consume_message_orderly

    def _may_have_retries(self, group: str) -> bool:
        """Return whether a pop of the consumer group's retry topic may find a message."""
        store, raft = self._context.store, self._context.raft
        topic = store.topic(system_topics.retry_topic(group))
        if topic is None:
            return False
        if not raft.is_serving and raft.leader_id is not None:
            return True  # a follower's state lags, so only the leader can rule it out
        now_ms = self._context.group_clock.now_ms()
        for queue_id in range(topic.read_queue_count):
            key = queue_key(group, topic.topic_id, queue_id)
            low, high = store.queue_bounds(topic.topic_id, queue_id)
            stored = store.consumer_offset(group, topic.name, queue_id)
            cursor = valid_cursor(queue_row(store.rows, key), -1 if stored is None else stored)
            if cursor < 0:
                cursor = low if stored is None else stored
            if cursor < high:
                return True
            if any(until_ms <= now_ms for until_ms, _ in runs_by_time(store.rows, key, 1)):
                return True
        return False


class _ReceiveCall:
    """The state of one ReceiveMessage call until it completes or the client cancels it."""

    def __init__(
        self,
        call: ServiceCall,
        context: BrokerContext,
        polls: LongPolls[Any],
        renewal: LeaseReporter,
        *,
        auto_renew: bool,
    ) -> None:
        self.is_closed = False
        self._context = context
        self._call = call
        self._polls = polls
        self._renewal = renewal
        self._auto_renew = auto_renew
        self._request: Request | None = None
        self._response: asyncio.Future[RemotingResponse | None] | None = None
        self._delivered: list[LeasedRun] = []
        call.call.on_closed = self._closed

    async def pop(self, header: _Header) -> RemotingResponse | None:
        """Issue one pop request. Return its response, or None if the client cancelled the call."""
        if self.is_closed:
            return None
        future = self._response = asyncio.get_running_loop().create_future()

        def done(popped: RemotingResponse) -> None:
            notify_evicted(self._call.client, popped.ext)
            if not future.done():
                future.set_result(popped)
            elif popped.code == ResponseCode.SUCCESS:
                messages = _messages_of(popped, self._context.config.broker_name)
                self._release_all(popped, messages, header)

        is_lite = isinstance(header, PopLiteHeader)
        code = RequestCode.POP_LITE_MESSAGE if is_lite else RequestCode.POP_MESSAGE
        self._request = self._call.submit(code, header, done=done)
        result: RemotingResponse | None = await future
        return result

    def respond(
        self,
        popped: RemotingResponse,
        messages: Iterable[_Leased],
        topic: pb.Resource,
        header: _Header,
    ) -> None:
        """Send the popped messages to the client, and release those that do not fit."""
        if self.is_closed:
            self._release_all(popped, messages, header)
            return
        call = self._call
        runs = self._delivered = _runs_of(popped, header, self._context.numbering)
        call.write(pb.ReceiveMessageResponse(status=pb.Status(code=Code.OK)))
        size_bytes = 0
        for message, handle in messages:
            if size_bytes > INFLATED_BYTES_MAX or call.call.is_congested():
                self._release(header, handle)
            else:
                call.write(_response_of(message, handle, topic))
                size_bytes += len(message.body)
        last = pb.ReceiveMessageResponse()
        set_time(last.delivery_timestamp, self._context.clock.wall_ms())
        call.write(last)
        call.end()
        if self._auto_renew and self._delivered:
            self._renewal.record_delivered(call.client.client_id, call.call, runs)

    def _release_all(
        self, popped: RemotingResponse, messages: Iterable[_Leased], header: _Header
    ) -> None:
        """Return the messages of a closed call. If possible, their delivery does not count."""
        unreported = _runs_of(popped, header, self._context.numbering)

        def done(response: RemotingResponse) -> None:
            nonlocal unreported
            if response.code != ResponseCode.SUCCESS and unreported:
                self._renewal.record_undelivered(unreported)
                unreported = []

        if isinstance(header, PopMessageHeader) and header.attempt_id:
            self._renewal.record_undelivered(unreported)  # the repeated attempt is not counted
        else:
            for _, handle in messages:
                self._release(header, handle, done)

    def _release(
        self,
        header: _Header,
        handle: ReceiptHandle,
        done: Callable[[RemotingResponse], None] = lambda _: None,
    ) -> None:
        """Return a message that was not sent, without counting its delivery."""
        self._call.submit(RequestCode.RELEASE_POPPED, _lease_change(header, handle, 0), done=done)

    def _closed(self) -> None:
        self.is_closed = True
        if self._delivered:  # the call closed before the whole response was sent
            self._renewal.record_undelivered(self._delivered, self._call.client.client_id)
            self._delivered = []
        if self._response is not None and not self._response.done():
            self._response.set_result(None)
            if self._request is not None:
                self._polls.withdraw(cast("Connection", self._call.client), self._request)


def filter_language(expression: pb.FilterExpression) -> str:
    """Return the remoting name of a filter's expression type.

    Raises:
        CallRefusedError: The type is unknown.
    """
    language = _LANGUAGES.get(expression.type)
    if language is None:
        text = f"unknown filter type {expression.type}: expected TAG or SQL"
        raise CallRefusedError(Code.ILLEGAL_FILTER_EXPRESSION, text)
    return language


def poll_time_s(requested: pb.Duration | None, remaining_s: float) -> float:
    """Return the longest poll time that lets the response arrive before the deadline.

    Args:
        requested: The poll time that the client requested, if any.
        remaining_s: Time until the call's deadline.
    """
    requested_s = math.inf if requested is None else milliseconds(requested) / 1000
    return max(
        0.0, min(requested_s, POLL_MAX_S, remaining_s - min(RESPONSE_MARGIN_S, remaining_s / 2))
    )


def _is_interrupted(popped: RemotingResponse) -> bool:
    """Return whether a pop failed because of a leader change."""
    is_unknown = popped.ext.get(EXT_OUTCOME) == OUTCOME_UNKNOWN
    return popped.code == ResponseCode.SERVICE_NOT_AVAILABLE or is_unknown


def _runs_of(popped: RemotingResponse, header: _Header, numbering: Numbering) -> list[LeasedRun]:
    """Return the range of messages (the "run") that a pop response took from each queue."""
    pop_ms = int(popped.ext["popTime"])
    if isinstance(header, PopLiteHeader):  # each message is a run
        return [
            LeasedRun(
                header.consumer_group,
                header.topic,
                each.queue_id,
                RunKey(numbering.without_base(each.queue_offset), pop_ms),
            )
            for piece in popped.pieces
            for each in iter_stored(piece, decompress=False)
        ]
    starts = decode_start_offsets(popped.ext["startOffsetInfo"])
    return [
        LeasedRun(
            header.consumer_group,
            header.topic,
            queue_id,
            RunKey(numbering.without_base(start), pop_ms),
        )
        for (_, queue_id), start in starts.items()
    ]


def _lease_change(
    header: _Header, handle: ReceiptHandle, invisible_ms: int
) -> ChangeInvisibleTimeHeader:
    return ChangeInvisibleTimeHeader(
        consumer_group=header.consumer_group,
        topic=header.topic,
        queue_id=handle.queue_id,
        handle=handle.encode(),
        queue_offset=handle.offset,
        invisible_ms=invisible_ms,
    )


def _topics_of(call: ServiceCall, requested: str) -> set[str]:
    """Return the topics to which the caller subscribes."""
    consumers = call.client.groups.consumers if call.client.groups else ()
    return {requested, *(each.topic for data in consumers for each in data.subscriptions)}


def _messages_of(popped: RemotingResponse, broker_name: str) -> Iterator[_Leased]:
    """Yield the messages of a pop response, each with its receipt handle."""
    fields = popped.ext
    pop_ms, invisible_ms = int(fields["popTime"]), int(fields["invisibleTime"])
    revive_queue = int(fields["reviveQid"])
    starts = decode_start_offsets(fields.get("startOffsetInfo", ""))
    for piece in popped.pieces:
        for message in iter_stored(piece, decompress=False):
            mark = retry_mark(message.topic)
            position = message.queue_id, message.queue_offset
            handle = ReceiptHandle(
                starts[mark, position[0]] if starts else message.queue_offset,
                pop_ms,
                invisible_ms,
                revive_queue,
                mark,
                broker_name,
                *position,
            )
            yield message, handle


def _response_of(
    message: ReceivedMessage, handle: ReceiptHandle, topic: pb.Resource
) -> pb.ReceiveMessageResponse:
    if handle.retry_mark != NORMAL_MARK:
        name = message.properties.get(Property.RETRY_TOPIC, topic.name)
        topic = pb.Resource(resource_namespace=topic.resource_namespace, name=name)
    response = pb.ReceiveMessageResponse()
    encode_message(message, topic, receipt_handle=handle.encode(), into=response.message)
    return response
