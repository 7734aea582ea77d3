"""The requests that begin, change and end leases: pop, long poll, acknowledge and dead-letter."""

from __future__ import annotations

import asyncio
import logging
import math
import re
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import NamedTuple
from weakref import WeakValueDictionary

from msgspec.json import encode

from dledger.client.cluster.session import ClientSession
from dledger.client.consumer.decompression import decode_messages
from dledger.client.consumer.filters import Subscription
from dledger.client.consumer.redelivery import BrokerRedelivery
from dledger.client.consumer.subscription_check import to_subscription_data
from dledger.client.leasing.acks import Acks, error_of
from dledger.client.leasing.lease_changes import Change, LeaseChanges
from dledger.client.leasing.retry_limits import RetryLimits
from dledger.codes import (
    DEAD_LETTER_PREFIX,
    EXT_ACKS,
    EXT_CAPABILITIES,
    EXT_CRASHES,
    EXT_EXTEND_IF_BLOCKED,
    EXT_GIVEN_BACK,
    EXT_NO_FORWARD,
    EXT_POP_ID,
    EXT_RENEWAL,
    EXT_STOCK,
    EXT_WITHHELD,
    RETRY_PREFIX,
    STOCK_AHEAD,
    STOCK_SHARED,
    RequestCode,
    ResponseCode,
)
from dledger.errors import (
    BrokerResponseError,
    ConnectFailedError,
    ConnectionLostError,
    DLedgerError,
    InvalidParameterError,
    NotAdmittedError,
    ReceiptHandleError,
    RemoteProtocolError,
    RequestTimeoutError,
)
from dledger.message import (
    NORMAL_MARK,
    STOCK_REVIVE_QUEUE,
    Property,
    ReceiptHandle,
    ReceivedMessage,
    Rejection,
    decode_receipt,
    decode_start_offsets,
    retry_mark,
)
from dledger.message.delivery_state import DeliveryState
from dledger.model import ConsumeFrom, MessageQueue
from dledger.remoting.bodies.clients import ConsumerData
from dledger.remoting.bodies.lite import EXT_EVICTED, PopLiteHeader
from dledger.remoting.bodies.pop import Outcome
from dledger.remoting.commands import Command
from dledger.remoting.error_responses import response_error
from dledger.remoting.headers import to_ext
from dledger.remoting.pop_headers import (
    ChangeLeasesHeader,
    NotificationHeader,
    NotificationResponse,
    PollingInfoHeader,
    PopMessageHeader,
    PopMessageResponse,
)

logger = logging.getLogger(__name__)

ANY_QUEUE = -1
_GRACE_S = 5.0  # added to the broker's long-poll timeout
_WARNING_INTERVAL_MS = 60_000
_REPORTS_MAX = 64  # in flight
_TURN_S = 1.0  # the longest wait for a message's earlier requests
_NOTHING = frozenset(
    {ResponseCode.POLLING_TIMEOUT, ResponseCode.POLLING_FULL, ResponseCode.PULL_NOT_FOUND}
)
_MAY_BLOCK = {EXT_EXTEND_IF_BLOCKED: "1"}
_FROM_STOCK = [str(STOCK_REVIVE_QUEUE)]
_CRASHES = re.compile(r"(\d+:\d+):(\d{1,3}):(\d)")

# The fields of a pop, by who gets its messages. Only leases that are renewed can come from a stock.
FOR_CALLERS = {EXT_STOCK: STOCK_SHARED}
FOR_WORKERS = {EXT_STOCK: STOCK_AHEAD, EXT_CRASHES: "1", EXT_GIVEN_BACK: "1"}
FOR_HANDLERS = {**FOR_WORKERS, **_MAY_BLOCK}


class Terms(NamedTuple):
    """A pop's lease, its further fields, and the most messages that it takes from a lite topic."""

    lease_s: float
    fields: Mapping[str, str] = {}
    per_topic: int = 1


class PopSource(NamedTuple):
    """A topic in one broker group, from which messages are popped."""

    topic: str
    broker_name: str
    queue_id: int = ANY_QUEUE  # for pops that do not wait


class Wait(NamedTuple):
    """How long a pop waits in the broker, and the ID by which it can be withdrawn."""

    duration_s: float
    pop_id: str


class PopRequest(NamedTuple):
    """A pop of up to `count_max` messages. `timeout_s` limits the search for the leader."""

    source: PopSource
    count_max: int
    terms: Terms
    timeout_s: float
    wait: Wait | None = None


class _Turns(asyncio.Lock):
    """The order of one message's requests, which are numbered from 1."""

    started = 0
    last_change = 0  # the latest that has set the end of the lease


class Popper:
    """The sender of one consumer group's pop requests.

    With `may_block`, brokers extend its leases while this process is connected but silent. A pop
    `FOR_HANDLERS` asks for that too, and so do the renewals of a consumer that `has_handlers`.
    """

    def __init__(
        self,
        session: ClientSession,
        group: str,
        *,
        may_block: bool = False,
        has_handlers: bool = False,
    ) -> None:
        self._lease_fields = _MAY_BLOCK if may_block else {}
        self.session = session
        self.group = group
        self._warned_ms, self._pop_count, self._report_count = -math.inf, 0, 0
        self.limits = RetryLimits(session, group)
        self._acks = Acks(session, group)
        self.hurry = self._acks.hurry
        self._changes = LeaseChanges(session, group, {})
        renewal_fields = _MAY_BLOCK if has_handlers else self._lease_fields
        self._renewals = LeaseChanges(session, group, {EXT_RENEWAL: "1", **renewal_fields})
        self._changing: WeakValueDictionary[int, _Turns] = WeakValueDictionary()
        self._acking: dict[int, asyncio.Future[None]] = {}  # those that needed no `_Turns`

    async def pop(
        self, request: PopRequest, subscription: Subscription, *, from_newest: bool = False
    ) -> list[ReceivedMessage]:
        """Lease ("pop") the available messages. Each has its receipt handle in property POP_CK.

        With `from_newest`, start at the end of a queue in which the group has no offset.

        Raises:
            BrokerResponseError: The broker refused the request.
            ConnectFailedError, ConnectionLostError, RequestTimeoutError: There was no response. Any
                messages that were leased are redelivered when their leases expire.
        """
        source, count, terms, *_ = request
        name = source.broker_name
        header = _pop_header(self.group, source, subscription, count, terms.lease_s, from_newest)
        ext = dict(header)  # which is cached
        if asks := RequestCode.ACKS_CONFIRMED not in self.session.capabilities(name):
            ext[EXT_CAPABILITIES] = "?"
        if carried := self._acks.carry(name, source.topic):
            ext[EXT_ACKS] = carried[1]
        self._pop_count += 1
        try:
            response = await self._pop(request, RequestCode.POP_MESSAGE, ext)
        except DLedgerError:
            if carried:
                self._acks.repeat(carried[0])
            raise
        finally:
            self._pop_count -= 1
        if asks:
            stated = response.ext.get(EXT_CAPABILITIES, "").split(",")
            for code in (RequestCode.ACKS_CONFIRMED, RequestCode.POLLING_INFO):
                self.session.capabilities(name)[code] = str(int(code)) in stated
        if response.code not in _NOTHING:
            return self._messages(source, response)
        self._warn_if_withheld(response)
        if EXT_POP_ID in response.ext:  # how version 0.3 states that it supports `withdraw`
            self.session.capabilities(name)[RequestCode.POLLING_INFO] = True
        return []

    async def withdraw(self, source: PopSource, pop_id: str) -> bool:
        """Make a pop return without messages, if it is waiting now. Raises like `pop`.

        Returns:
            False if the broker does not support this.
        """
        header = PollingInfoHeader(
            consumer_group=self.group, topic=source.topic, queue_id=ANY_QUEUE
        )
        ext = {**to_ext(header), EXT_POP_ID: pop_id}
        response = await self._request(source, RequestCode.POLLING_INFO, ext, wait_s=0, timeout_s=0)
        return EXT_POP_ID in response.ext

    async def pop_lite(self, request: PopRequest) -> tuple[list[ReceivedMessage], list[str]]:
        """Pop from lite topics; also return the names of those taken over. Raises like `pop`."""
        source, count_max, terms, *_ = request
        header = PopLiteHeader(
            client_id=self.session.client_id,
            consumer_group=self.group,
            topic=source.topic,
            message_count_max=count_max,
            invisible_ms=max(1, round(terms.lease_s * 1000)),
            poll_ms=0,
            per_topic_max=min(terms.per_topic, count_max),
            can_renew=True,
        )
        response = await self._pop(request, RequestCode.POP_LITE_MESSAGE, to_ext(header))
        evicted = [name for name in response.ext.get(EXT_EVICTED, "").split(",") if name]
        found = [] if response.code in _NOTHING else self._messages(source, response, is_lite=True)
        return found, evicted

    async def wait(self, source: PopSource, subscription: Subscription, wait_s: float) -> bool:
        """Long-poll without popping; return whether messages are available. Raises like `pop`."""
        header = NotificationHeader(
            consumer_group=self.group,
            topic=source.topic,
            queue_id=ANY_QUEUE,
            poll_ms=int(wait_s * 1000),
            born_ms=0,
            expression_type=subscription.expression_type,
            expression=subscription.expression,
        )
        ext = {**to_ext(header), EXT_CRASHES: "1"}  # the next pop decides on a suspect
        response = await self._request(
            source, RequestCode.NOTIFICATION, ext, wait_s=wait_s, timeout_s=wait_s
        )
        self._warn_if_withheld(response)
        return response.header(NotificationResponse).has_message

    def _warn_if_withheld(self, response: Command) -> None:
        reason = response.ext.get(EXT_WITHHELD)
        if reason and (now_ms := self.session.now_ms()) >= self._warned_ms + _WARNING_INTERVAL_MS:
            self._warned_ms = now_ms
            logger.warning("a message waits for another consumer: reason=%s", reason)

    async def ack(self, message: ReceivedMessage) -> None:
        """Acknowledge a message. See `AsyncSimpleConsumer.ack`."""
        key = id(message.properties)
        if key not in self._acking and key not in self._changing:
            handle, topic = self._handle(message)
            self._acking[key] = done = self._acks.ack(handle, topic)
            try:
                return await done
            except ReceiptHandleError as error:
                if not error.definite or not self._may_have_changed(message, handle):
                    raise
            finally:
                del self._acking[key]
        return await self._in_turn(message, lambda: self._acks.ack(*self._handle(message)))

    def ack_later(self, message: ReceivedMessage) -> asyncio.Future[None] | None:
        """Start an acknowledgement that nobody waits for; None if it needs `ack`."""
        with suppress(InvalidParameterError):  # `ack` reports a missing receipt handle
            if id(message.properties) not in self._changing:
                # A pop in flight may bring a message that kills the process.
                ack = self._acks.ack if self._pop_count else self._acks.ack_later
                return ack(*self._handle(message))
        return None

    async def ack_all(
        self, messages: Sequence[ReceivedMessage], patience_s: float = 0.0
    ) -> list[DLedgerError | None]:
        """Acknowledge several messages. See `AsyncSimpleConsumer.ack_all`."""
        handles = [self._handle(message) for message in messages]
        results = [self._acks.ack(*each, round(patience_s * 1000)) for each in handles]
        try:
            errors = [await error_of(result) for result in results]
        finally:
            for result in results:
                result.cancel()  # no effect on completed futures
        repeats = {
            at: error_of(self.ack(messages[at]))
            for at, error in enumerate(errors)
            if _is_stale(error) and self._may_have_changed(messages[at], handles[at][0])
        }
        if repeats:
            for at, error in zip(repeats, await asyncio.gather(*repeats.values()), strict=True):
                errors[at] = error
        return errors

    async def dead_letter(
        self, message: ReceivedMessage, reason: object, traceback: str = ""
    ) -> None:
        """Store a message as a dead letter and acknowledge it. See `AsyncSimpleConsumer.reject`."""
        broker_name = self.source_of(message).broker_name
        timeout_s = self.session.config.operation_timeout_s
        broker = BrokerRedelivery(self.session, self.group, reconsume_max=None, timeout_s=timeout_s)
        rejection = Rejection(dead_letter=True, reason=str(reason or ""), traceback=traceback)
        if not await broker.send_back(message, broker_name, rejection):
            raise ConnectionLostError(
                f"broker group {broker_name} did not confirm the dead letter; the message "
                "will be redelivered"
            )
        if message.delivery_state is not None:
            message.delivery_state.is_dead_letter = True
        await self.ack(message)

    async def change(
        self,
        message: ReceivedMessage,
        invisible_ms: int,
        *,
        is_renewal: bool = False,
        outcome: Outcome | None = None,
    ) -> None:
        """Set the remaining lease duration of a message and update its receipt handle.

        With `is_renewal`, the broker may keep the handle. `may_block` applies only then: the pause
        before a retry must not be extended.
        """
        turns = self._turns(message)
        number = turns.started + 1

        async def request() -> None:
            if turns.last_change < number:  # otherwise a later change has replaced this one
                handle, topic = self._handle(message)
                changes = self._renewals if is_renewal else self._changes
                await changes.change(topic, Change(message, handle, invisible_ms, False, outcome))
                turns.last_change = max(turns.last_change, number)

        await self._in_turn(message, request)

    async def release(
        self, message: ReceivedMessage, delay_ms: int = 0, outcome: Outcome | None = None
    ) -> bool:
        """Return a message to its queue without counting the delivery.

        Returns:
            False, having done nothing, if the broker does not support this.
        """
        turns = self._turns(message)
        number = turns.started + 1

        async def request() -> bool:
            is_replaced = turns.last_change > number  # keep the duration of the later change
            duration_ms = self._handle(message)[0].invisible_ms if is_replaced else delay_ms
            return await self._release(message, duration_ms, outcome)

        if is_released := await self._in_turn(message, request):
            turns.last_change = max(turns.last_change, number)
        return is_released

    async def release_unused(self, messages: Sequence[ReceivedMessage], delay_ms: int = 0) -> None:
        """Release messages that nobody receives. If that fails, their leases expire."""

        async def release(message: ReceivedMessage) -> None:
            try:
                await self.release(message, delay_ms)
            except DLedgerError as error:
                logger.debug("cannot release a message: id=%s error=%s", message.message_id, error)

        await asyncio.gather(*map(release, messages))

    def report_failure(self, message: ReceivedMessage, outcome: Outcome) -> None:
        """Tell the broker of a failure that is acknowledged all the same. Best effort."""
        name, code = message.broker_name, RequestCode.REPORT_FAILURE

        async def report() -> None:
            header = ChangeLeasesHeader(consumer_group=self.group, topic=message.source_topic)
            try:
                await self.session.call_leader(
                    name, code, header, encode(outcome), timeout_s=_TURN_S
                )
            except DLedgerError as error:
                self.session.capabilities(name)[code] = not is_permanent(error)
            finally:
                self._report_count -= 1

        if self._report_count < _REPORTS_MAX and self.session.capabilities(name).get(code, True):
            self._report_count += 1
            self.session.tasks.submit(report)

    async def postpone_failed(self, message: ReceivedMessage, outcome: Outcome) -> None:
        """State a message's failure, and leave it hidden for another lease. Best effort."""
        with suppress(DLedgerError):
            await self.change(message, self._handle(message)[0].invisible_ms, outcome=outcome)

    async def uncount(self, message: ReceivedMessage, state: DeliveryState, least_ms: int) -> None:
        """Undo the count of a delivery once, unless its broker group is down.

        The lease starts again, for at least `least_ms`. All copies of the message stay valid.
        """

        async def request() -> None:
            (handle, _), receipt = self._handle(message), receipt_of(message)
            if state.is_uncounted or not self.session.has_leader(handle.broker_name):
                return
            state.is_uncounted = True  # even after an error that may hide a success
            try:
                await self._release(message, max(handle.invisible_ms, least_ms))
            except ReceiptHandleError as error:
                state.is_uncounted = not error.definite
                raise
            state.receipt_change = receipt, receipt_of(message)

        await self._in_turn(message, request)

    async def yield_to_change(self, message: ReceivedMessage) -> None:
        """Keep the caller's next request from overtaking a lease change that awaits its batch."""
        if id(message.properties) in self._changing:
            for _ in range(3):  # until its batch is closed, has a task, and is sent
                await asyncio.sleep(0)

    async def _in_turn[T](self, message: ReceivedMessage, request: Callable[[], Awaitable[T]]) -> T:
        """Make a request after the message's earlier ones, which may change its receipt handle.

        They may hang for long, so this waits only briefly. If another request then turns out to
        have made the handle stale, this one is repeated with the new handle.
        """
        turns, is_held = self._turns(message), False
        turns.started = number = turns.started + 1
        if number == 1:
            is_held = await turns.acquire()  # at once, and without the cost of a timer
        else:
            with suppress(TimeoutError):
                async with asyncio.timeout(_TURN_S):
                    is_held = await turns.acquire()
        try:
            if number == 1 and (ack := self._acking.get(id(message.properties))):
                await asyncio.wait([ack], timeout=_TURN_S)
            while True:
                receipt = receipt_of(message)
                try:
                    return await request()
                except ReceiptHandleError as error:
                    is_held = is_held or (error.definite and await turns.acquire())
                    if not error.definite or receipt_of(message) == receipt:
                        raise
        finally:
            if is_held:
                turns.release()

    def _turns(self, message: ReceivedMessage) -> _Turns:
        return self._changing.setdefault(id(message.properties), _Turns())

    def _may_have_changed(self, message: ReceivedMessage, handle: ReceiptHandle) -> bool:
        return id(message.properties) in self._changing or self._handle(message)[0] != handle

    async def _release(
        self, message: ReceivedMessage, delay_ms: int, outcome: Outcome | None = None
    ) -> bool:
        handle, topic = self._handle(message)
        try:
            await self._changes.change(topic, Change(message, handle, delay_ms, True, outcome))
        except BrokerResponseError as error:
            if error.code != ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
                raise
            return False
        return True

    def source_of(self, message: ReceivedMessage) -> MessageQueue:
        """Return the queue from which `message` was popped, which may be in the retry topic."""
        handle, topic = self._handle(message)
        return MessageQueue(topic, handle.broker_name, handle.queue_id)

    # --- internals ----------------------------------------------------------------------------

    def _pop(self, pop: PopRequest, code: RequestCode, ext: dict[str, str]) -> Awaitable[Command]:
        ext = {**ext, **self._lease_fields, **pop.terms.fields}
        wait_s = pop.wait.duration_s if pop.wait else 0.0
        if pop.wait:
            ext[EXT_POP_ID], ext["pollTime"] = pop.wait.pop_id, str(math.ceil(wait_s * 1000))
        return self._request(pop.source, code, ext, wait_s=wait_s, timeout_s=pop.timeout_s)

    async def _request(
        self,
        source: PopSource,
        code: RequestCode,
        ext: dict[str, str],
        *,
        wait_s: float,
        timeout_s: float,
    ) -> Command:
        session, name = self.session, source.broker_name
        deadline = asyncio.get_running_loop().time() + max(timeout_s, 0.05)
        address = await session.leader(name, deadline)
        try:
            ext[EXT_NO_FORWARD] = "1"
            response = await session.long_poll(
                name, address, code, ext, timeout_s=wait_s + _GRACE_S
            )
        except (ConnectFailedError, ConnectionLostError, RequestTimeoutError) as error:
            session.record_failure(name, address, error)
            raise
        session.record_response(name, address, response)
        if response.code != ResponseCode.SUCCESS and response.code not in _NOTHING:
            raise response_error(response, address)
        return response

    def _messages(
        self, source: PopSource, response: Command, *, is_lite: bool = False
    ) -> list[ReceivedMessage]:
        header = response.header(PopMessageResponse)
        starts = decode_start_offsets(header.start_offsets)
        found = decode_messages(response.body, source.broker_name)
        if again := [message for message in found if message.reconsume_times]:
            _record_crashes(again, response.ext)
        run, mark, prefix = None, NORMAL_MARK, ""  # the handles of a run differ only in the offset
        for message in found:
            message.source_topic = message.topic
            # Brokers that redeliver through a separate retry topic set the handle themselves.
            if Property.POP_CHECKPOINT in message.properties:
                continue
            if is_lite or run != (message.topic, message.queue_id):
                run, mark = (message.topic, message.queue_id), retry_mark(message.topic)
                start = message.queue_offset if is_lite else starts.get((mark, message.queue_id))
                if start is None:
                    raise RemoteProtocolError(
                        f"invalid pop response: queue {message.queue_id} is not in "
                        f"startOffsetInfo {header.start_offsets!r}"
                    )
                lease = header.pop_ms, header.invisible_ms, header.revive_queue
                handle = ReceiptHandle(start, *lease, mark, source.broker_name, message.queue_id, 0)
                prefix = handle.encode().removesuffix("0")
            message.properties[Property.POP_CHECKPOINT] = f"{prefix}{message.queue_offset}"
            if mark != NORMAL_MARK:
                message.topic = message.properties.get(Property.RETRY_TOPIC, message.topic)
        return found

    def _handle(self, message: ReceivedMessage) -> tuple[ReceiptHandle, str]:
        handle = decode_receipt(receipt_of(message), message.queue_offset)
        topic = message.topic
        if handle.retry_mark != NORMAL_MARK:
            topic = RETRY_PREFIX + self.group
        return handle, topic


def _record_crashes(redelivered: list[ReceivedMessage], fields: Mapping[str, str]) -> None:
    """Record in messages how their last attempts have ended. Older brokers say less."""
    given_back = set(fields.get(EXT_GIVEN_BACK, "").split(","))
    crashed = {found[1]: found for found in _CRASHES.finditer(fields.get(EXT_CRASHES, ""))}
    for message in redelivered:
        if (place := f"{message.queue_id}:{message.queue_offset}") in given_back:
            message.delivery_state = DeliveryState(was_given_back=True)
        elif found := crashed.get(place):
            count, last = int(found[2]), int(found[3])
            message.delivery_state = DeliveryState(crash_count=count, last_attempts=last)
        # A dead letter has the count of the consumer group in which it failed.
        elif EXT_CRASHES not in fields and not message.topic.startswith(DEAD_LETTER_PREFIX):
            message.delivery_state = DeliveryState(crash_count=-1)


@lru_cache(maxsize=256)  # a worker repeats its pop
def _pop_header(
    group: str, source: PopSource, wanted: Subscription, count: int, lease_s: float, is_late: bool
) -> dict[str, str]:
    header = PopMessageHeader(
        consumer_group=group,
        topic=source.topic,
        queue_id=source.queue_id,
        message_count_max=count,
        invisible_ms=max(1, round(lease_s * 1000)),
        poll_ms=0,
        born_ms=0,
        init_mode=int(is_late),
        expression_type=wanted.expression_type,
        expression=wanted.expression,
    )
    return to_ext(header)


def receipt_of(message: ReceivedMessage) -> str:
    """Return a message's receipt handle, or the one that `Popper.uncount` has replaced it with."""
    text = message.properties.get(Property.POP_CHECKPOINT)
    if text is None:
        raise InvalidParameterError("the message was not received by a simple consumer")
    change = message.delivery_state and message.delivery_state.receipt_change
    return change[1] if change and change[0] == text else text


def is_from_stock(message: ReceivedMessage) -> bool:
    """Return whether a message that was just received needs an early renewal of its lease."""
    text = message.properties.get(Property.POP_CHECKPOINT)
    return text is not None and text.split(" ", 4)[3:4] == _FROM_STOCK


def _is_stale(error: DLedgerError | None) -> bool:
    return isinstance(error, ReceiptHandleError) and error.definite


def consumer_data(
    group: str, subscriptions: Iterable[Subscription], consume_from: ConsumeFrom
) -> ConsumerData:
    """Return what heartbeats say about a member that pops."""
    return ConsumerData(
        group=group,
        consume_type="CONSUME_POP",
        consume_from=consume_from.value,
        subscriptions=[to_subscription_data(each) for each in subscriptions],
    )


def is_permanent(error: DLedgerError) -> bool:
    """Return whether a retry cannot succeed, on this broker or any other."""
    if isinstance(error, NotAdmittedError):
        return True
    return isinstance(error, BrokerResponseError) and error.code in (
        ResponseCode.NO_PERMISSION,
        ResponseCode.SUBSCRIPTION_PARSE_FAILED,
        ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST,
        ResponseCode.INVALID_PARAMETER,
        ResponseCode.REQUEST_CODE_NOT_SUPPORTED,
    )
