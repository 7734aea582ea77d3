"""ReceiveMessage and QueryAssignment: what the consumers of 5.x clients get.

They pop. Whatever queue a client names, it gets messages of all of the topic's queues here: clients
ask for one queue after the other, and a message would wait for its turn. A group's retry topic
holds what its remoting members have handed back; who pops gets that first.

Source: RocketMQ `ReceiveMessageActivity`, `RouteActivity`. We differ: an election does not end a
long poll, and a group's messages are popped in order if the group says so, not the client.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterator, Mapping
from typing import Final, cast

from broker import names
from broker.context import BrokerContext
from broker.filters.tags import SQL, TAG
from broker.grpc.authorization import MEMBERSHIP, as_request
from broker.grpc.encoding import encode_message, milliseconds, set_time
from broker.grpc.lease_renewal import Renewal
from broker.grpc.remoting_requests import Answer, Request
from broker.grpc.routes import Routes
from broker.grpc.service import ServiceCall, rpc
from broker.grpc.statuses import CallRefusedError
from broker.pop.handler import COUNT_MAX, INVISIBLE_MAX_MS, PopProcessor
from broker.pop.request_state import ANY_QUEUE
from broker.pull.latest_offset import came_ms
from broker.replicated.pop_leases import HeldRun
from broker.replicated.pop_table import RunKey, queue_key, queue_row, runs_by_time, valid_cursor
from dledger.codes import EXT_OUTCOME, OUTCOME_UNKNOWN, RequestCode, ResponseCode
from dledger.grpc import definitions_pb2 as pb
from dledger.grpc.codes import Code, FilterType, QueuePermission
from dledger.message import (
    NORMAL_MARK,
    Property,
    ReceiptHandle,
    decode_start_offsets,
    iter_stored,
    retry_mark,
)
from dledger.remoting.pop_headers import PopMessageHeader
from dledger.remoting.server import Connection

# For how long a push consumer's messages are out at first: within seconds the broker keeps them for
# it. If a leader dies before that, whether they arrived is unknown, and they come again then.
FIRST_INVISIBLE_MS: Final = 30_000
POLL_MAX_S: Final = 20.0
# Of a client's time, what is left for the answer's way; clients themselves reckon with as much.
ANSWER_S: Final = 3.0
_NO_LEADER_PAUSE_S: Final = 0.1
_FROM_NEWEST: Final = 1
_LANGUAGES: Final[Mapping[int, str]] = {
    FilterType.UNSPECIFIED: TAG,
    FilterType.TAG: TAG,
    FilterType.SQL: SQL,
}


class Receiving:
    """Gives messages out."""

    def __init__(
        self, context: BrokerContext, pops: PopProcessor, renewal: Renewal, routes: Routes
    ) -> None:
        """Prepares the family.

        Args:
            context: The broker's parts.
            pops: Where pops wait.
            renewal: Keeps messages for push consumers.
            routes: Knows the queues of topics.
        """
        self._context = context
        self._pops = pops
        self._renewal = renewal
        self._routes = routes

    @rpc(
        "QueryAssignment", pb.QueryAssignmentRequest, pb.QueryAssignmentResponse, needs=[MEMBERSHIP]
    )
    async def assign(self, call: ServiceCall, request: pb.QueryAssignmentRequest) -> None:
        """Says which queues a push consumer polls: not a division, all members get the same."""
        queues = await self._routes.queues(call, request.topic, request.endpoints)
        readable = [
            queue
            for queue in queues
            if queue.permission in (QueuePermission.READ, QueuePermission.READ_WRITE)
        ]
        if not readable:
            raise CallRefusedError(Code.FORBIDDEN, f"topic {request.topic.name} is not readable")
        if not self._is_ordered(request.group.name):
            # One poll for each broker group; in order, as many as may be under way at once.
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
        needs=[as_request(RequestCode.POP_MESSAGE)],
    )
    async def receive(self, call: ServiceCall, request: pb.ReceiveMessageRequest) -> None:
        """Gives messages out, or waits for some.

        The answer is a status, then the messages, then the time.
        """
        header = self._header(request)
        # Whoever does not say who he is cannot show that he lives.
        is_kept = request.auto_renew and bool(call.client.client_id)
        self._renewal.seen(call.client.client_id, call.call.connection, is_push=is_kept)
        reception = _Reception(call, self._context, self._pops, self._renewal, is_kept=is_kept)
        if self._may_have_retries(header.consumer_group):
            retries = PopMessageHeader(
                consumer_group=header.consumer_group,
                topic=names.retry_topic(header.consumer_group),
                queue_id=ANY_QUEUE,
                message_count_max=header.message_count_max,
                invisible_ms=header.invisible_ms,
            )
            answer = await reception.pop(retries)
            if answer is not None and answer.code == ResponseCode.SUCCESS:
                reception.answer(answer, request.message_queue.topic, retries)
                return
        await self._poll(call, request, reception, header)

    # --- inside ---------------------------------------------------------------------------------

    async def _poll(
        self,
        call: ServiceCall,
        request: pb.ReceiveMessageRequest,
        reception: _Reception,
        header: PopMessageHeader,
    ) -> None:
        """Pops until there is something or the time is over, whoever leads meanwhile."""
        loop = asyncio.get_running_loop()
        asked = request.long_polling_timeout if request.HasField("long_polling_timeout") else None
        deadline = loop.time() + poll_time_s(asked, call.call.deadline - loop.time())
        while not reception.is_closed:
            header.poll_ms = max(0, int((deadline - loop.time()) * 1000))
            was_here = self._context.raft.is_serving
            answer = await reception.pop(header)
            if answer is None:
                return
            if answer.code == ResponseCode.SUCCESS:
                reception.answer(answer, request.message_queue.topic, header)
                return
            is_over = loop.time() >= deadline
            if answer.code == ResponseCode.POLLING_TIMEOUT:
                # Another replica holds a pop for a shorter time.
                if is_over or was_here:
                    call.refuse(Code.MESSAGE_NOT_FOUND, "no new message")
                    return
            elif not _is_interrupted(answer):
                call.fail(answer.error)
                return
            elif is_over:
                call.refuse(Code.MESSAGE_NOT_FOUND, answer.remark)
                return
            else:
                # What an interrupted pop has taken comes again when its time is over; in order, the
                # same attempt gets it at once.
                await asyncio.sleep(_NO_LEADER_PAUSE_S)

    def _header(self, request: pb.ReceiveMessageRequest) -> PopMessageHeader:
        invisible_ms = FIRST_INVISIBLE_MS
        if not request.auto_renew:
            invisible_ms = milliseconds(request.invisible_duration)
            if not 0 < invisible_ms <= INVISIBLE_MAX_MS:
                text = f"invisible_duration must lie in 1..{INVISIBLE_MAX_MS} ms"
                raise CallRefusedError(Code.ILLEGAL_INVISIBLE_TIME, text)
        group = request.group.name
        is_ordered = self._is_ordered(group)
        topic = request.message_queue.topic.name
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
            came_ms=came_ms(self._context, group, topic) or 0,
        )

    def _is_ordered(self, name: str) -> bool:
        group = self._context.store.group(name)
        return group is not None and group.consume_message_orderly

    def _may_have_retries(self, group: str) -> bool:
        """Returns whether a pop of the group's retry topic may find a message."""
        store, raft = self._context.store, self._context.raft
        topic = store.topic(names.retry_topic(group))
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


class _Reception:
    """One ReceiveMessage until its client has the answer, or has given up."""

    def __init__(
        self,
        call: ServiceCall,
        context: BrokerContext,
        pops: PopProcessor,
        renewal: Renewal,
        *,
        is_kept: bool,
    ) -> None:
        self.is_closed = False
        self._context = context
        self._call = call
        self._pops = pops
        self._renewal = renewal
        self._is_kept = is_kept
        self._request: Request | None = None
        self._answered: asyncio.Future[Answer | None] | None = None
        self._given: list[HeldRun] = []
        call.call.on_closed = self._closed

    async def pop(self, header: PopMessageHeader) -> Answer | None:
        """Pops; None if the client has given up."""
        if self.is_closed:
            return None
        answered = self._answered = asyncio.get_running_loop().create_future()

        def done(answer: Answer) -> None:
            if not answered.done():
                answered.set_result(answer)
            elif answer.code == ResponseCode.SUCCESS:
                self._renewal.not_given(_runs_of(answer, header))

        self._request = self._call.ask(RequestCode.POP_MESSAGE, header, done=done)
        result: Answer | None = await answered
        return result

    def answer(self, answer: Answer, topic: pb.Resource, header: PopMessageHeader) -> None:
        """Sends what was popped."""
        runs = _runs_of(answer, header)
        if self.is_closed:
            self._renewal.not_given(runs)
            return
        call = self._call
        self._given = runs
        call.write(pb.ReceiveMessageResponse(status=pb.Status(code=Code.OK)))
        for response in _messages_of(answer, topic, self._context.config.broker_name):
            call.write(response)
        last = pb.ReceiveMessageResponse()
        set_time(last.delivery_timestamp, self._context.clock.wall_ms())
        call.write(last)
        call.end()
        if self._is_kept and self._given:
            self._renewal.given(call.client.client_id, call.call, runs)

    def _closed(self) -> None:
        self.is_closed = True
        if self._given:  # and the client has not got all of it
            self._renewal.not_given(self._given, self._call.client.client_id)
            self._given = []
        if self._answered is not None and not self._answered.done():
            self._answered.set_result(None)
            if self._request is not None:
                self._pops.withdraw(cast("Connection", self._call.client), self._request)


def filter_language(expression: pb.FilterExpression) -> str:
    """Returns the language of a filter as remoting clients name it.

    Raises:
        CallRefusedError: It is unknown.
    """
    language = _LANGUAGES.get(expression.type)
    if language is None:
        text = f"filters of type {expression.type} are unknown"
        raise CallRefusedError(Code.ILLEGAL_FILTER_EXPRESSION, text)
    return language


def poll_time_s(asked: pb.Duration | None, remaining_s: float) -> float:
    """Returns for how long a client may wait for messages, so that it still gets an answer.

    Args:
        asked: What it asks for, if it does.
        remaining_s: When it gives up.
    """
    asked_s = math.inf if asked is None else milliseconds(asked) / 1000
    return max(0.0, min(asked_s, POLL_MAX_S, remaining_s - min(ANSWER_S, remaining_s / 2)))


def _is_interrupted(answer: Answer) -> bool:
    """Whether a pop failed because the group was between two leaders."""
    is_unknown = answer.ext.get(EXT_OUTCOME) == OUTCOME_UNKNOWN
    return answer.code == ResponseCode.SERVICE_NOT_AVAILABLE or is_unknown


def _runs_of(answer: Answer, header: PopMessageHeader) -> list[HeldRun]:
    """Returns what was given out by an answer."""
    pop_ms = int(answer.ext["popTime"])
    starts = decode_start_offsets(answer.ext["startOffsetInfo"])
    return [
        HeldRun(header.consumer_group, header.topic, queue_id, RunKey(start, pop_ms))
        for (_, queue_id), start in starts.items()
    ]


def _messages_of(
    answer: Answer, topic: pb.Resource, broker_name: str
) -> Iterator[pb.ReceiveMessageResponse]:
    """Yields the messages of an answer, each with its handle."""
    fields = answer.ext
    pop_ms, invisible_ms = int(fields["popTime"]), int(fields["invisibleTime"])
    revive_queue = int(fields["reviveQid"])
    starts = decode_start_offsets(fields["startOffsetInfo"])
    for piece in answer.pieces:
        for message in iter_stored(piece, decompress=False):
            mark = retry_mark(message.topic)
            place = message.queue_id, message.queue_offset
            handle = ReceiptHandle(
                starts[mark, place[0]],
                pop_ms,
                invisible_ms,
                revive_queue,
                mark,
                broker_name,
                *place,
            )
            origin = topic
            if mark != NORMAL_MARK:
                name = message.properties.get(Property.RETRY_TOPIC, topic.name)
                origin = pb.Resource(resource_namespace=topic.resource_namespace, name=name)
            response = pb.ReceiveMessageResponse()
            encode_message(message, origin, receipt_handle=handle.encode(), into=response.message)
            yield response
