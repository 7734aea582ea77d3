"""Sending of one batch, with retries until it is stored, permanently refused or timed out.

Idempotence. Every attempt carries the same producer id and the sequence number of the batch's first
message, so the broker can deduplicate retries. `batch_retries` decides what follows a failed
attempt.

A batch with deduplication ids needs no sequence number: its ids identify the retries.

Delayed messages. Apache RocketMQ would deliver a batch of them at once, so only a broker group that
is known to run dledger gets one. Older versions refuse it, and then get the messages one by one.

Fast path. Most first attempts succeed within milliseconds, so they run without a task. The callback
runs in the loop iteration that reads the response. A task takes over only if the attempt fails or
is slow.

Pacing. Responses that arrive together are processed a few loop iterations apart. The callers woken
by the first response send again, and the brokers work on that request while the next callers run.
Without pacing, all requests would be sent together, and client, leader and followers would work one
after another instead of in parallel.

Isolation. A broker group with a slow disk or packet loss still responds, but would delay part of
all traffic. Messages that any queue may take avoid it for a while. Broker groups without a leader
are avoided separately, and only until a leader is found.

Source: isolation follows RocketMQ's LatencyFaultTolerance. RocketMQ waits for minutes, because its
clients learn only by trying; the waits here are shorter.
"""

from __future__ import annotations

import asyncio
import functools
import hashlib
import operator
from collections import deque
from collections.abc import Callable, Container, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain, islice, repeat
from typing import Any, cast

from dledger.client.cluster.broker_versions import BrokerVersions, Software
from dledger.client.cluster.session import SILENCE_S, ClientSession
from dledger.client.config import ProducerConfig
from dledger.client.producer.accumulator import Pending, encode_elements, total_messages
from dledger.client.producer.batch_retries import (
    Action,
    BatchRetries,
    IsFinal,
    NoTimeLeftError,
    Remedy,
    count_attempt,
    fail,
)
from dledger.client.results import SendResult
from dledger.client.retry import Step, backoff_s, classify_error, with_reason
from dledger.clock import Clock
from dledger.codes import (
    AUTO_CREATE_TOPIC,
    EXT_DEDUPLICATED,
    EXT_DELAYED,
    EXT_DUE_MS,
    EXT_NO_FORWARD,
    EXT_OUTPUT,
    EXT_PRODUCER_ID,
    EXT_SEQUENCE,
    Refusal,
    RequestCode,
    ResponseCode,
)
from dledger.errors import (
    BrokerResponseError,
    DLedgerError,
    MessageRejectedError,
    RemoteProtocolError,
    RequestTimeoutError,
)
from dledger.message import RecallHandle, get_property
from dledger.model import MessageQueue, SendStatus
from dledger.remoting.bodies.dedup import StoredSend, join_ids
from dledger.remoting.bodies.migration import decode_body
from dledger.remoting.commands import Command
from dledger.remoting.connection import PendingRequest
from dledger.remoting.error_responses import response_error
from dledger.runtime.logs import limited_logger

logger = limited_logger(__name__)

Request = tuple[RequestCode, dict[str, object], bytes]


class Attempt:
    """One send request, in flight or completed.

    Its outcome goes to the `on_end` callback, or to the future from `wait` if that was called.
    """

    __slots__ = (
        "_error",
        "_on_end",
        "_pending_request",
        "_response",
        "_waiter",
        "address",
        "batch",
        "began",
        "queue",
        "request",
    )

    def __init__(
        self,
        queue: MessageQueue,
        batch: list[Pending],
        request: Request,
        address: str,
        began: float,
        on_end: Callable[[Attempt, Command | None], None],
    ) -> None:
        self.queue = queue
        self.batch = batch
        self.request = request
        self.address = address
        self.began = began  # on the loop's clock
        self._on_end = on_end
        self._pending_request: PendingRequest | None = None
        self._waiter: asyncio.Future[Command] | None = None
        self._response: Command | None = None
        self._error: DLedgerError | None = None

    def sent(self, request: PendingRequest) -> None:
        """Record the handle of the request in flight."""
        self._pending_request = request

    def end(self, response: Command | None, error: DLedgerError | None) -> None:
        """Complete the attempt with a response or an error."""
        self._response, self._error = response, error
        if self._waiter is None:
            self._on_end(self, response)
        else:
            self._resolve(self._waiter)

    def wait(self) -> asyncio.Future[Command]:
        """Return a future for the response. Cancelling the future abandons the attempt."""
        waiter = self._waiter = asyncio.get_running_loop().create_future()
        if self._response is not None or self._error is not None:
            self._resolve(waiter)
        elif self._pending_request is not None:
            waiter.add_done_callback(self._given_up)
        return waiter

    def _resolve(self, waiter: asyncio.Future[Command]) -> None:
        if waiter.done():
            return
        if self._response is not None:
            waiter.set_result(self._response)
        elif self._error is not None:
            waiter.set_exception(self._error)

    def _given_up(self, _waiter: asyncio.Future[Command]) -> None:
        if self._pending_request is not None:
            self._pending_request.cancel()  # no effect if the request has completed


# Loop iterations from a response to the next request: callers wake and send, their messages are
# batched, and the requests are written.
PACING_ITERATIONS = 4


class ResponsePacer:
    """Scheduler that runs response callbacks in order, a few event loop iterations apart.

    The spacing lets brokers work on one caller's next request while other callers still run.
    """

    def __init__(self) -> None:
        self._left = 0  # loop iterations until the next call
        self._waiting: deque[Callable[[], None]] = deque()

    def call(self, function: Callable[[], None]) -> None:
        """Run a callback now, or queue it behind earlier callbacks. It must not raise."""
        if self._left:
            self._waiting.append(function)
            return
        self._left = PACING_ITERATIONS
        asyncio.get_running_loop().call_soon(self._pass_on)
        function()

    def _pass_on(self) -> None:
        self._left -= 1
        if not self._left and self._waiting:
            self._left = PACING_ITERATIONS
            self._waiting.popleft()()
        if self._left:
            asyncio.get_running_loop().call_soon(self._pass_on)


# Pairs of minimum response latency and isolation period, in seconds.
_WAITS_S = ((15.0, 30.0), (3.0, 10.0), (2.0, 6.0), (1.0, 5.0), (0.55, 2.0))
_NO_ROOM_S = 10.0  # how long a topic avoids a broker group after a deferred refusal
NO_RESPONSE_S = 3.0  # the latency assumed for a missing response


class Isolation:
    """The slow broker groups that one producer avoids. The caller supplies the time."""

    def __init__(self) -> None:
        self._until: dict[str, float] = {}

    def __repr__(self) -> str:
        return f"<Isolation {sorted(self._until)}>"

    def record(self, broker_name: str, took_s: float, now_s: float) -> None:
        """Record the latency of a response from a broker group's leader.

        A fast response, for example to a message with a shard key, makes the producer stop avoiding
        the broker group.
        """
        wait_s = isolation_s(took_s)
        if wait_s:
            self._until[broker_name] = now_s + wait_s
        else:
            self._until.pop(broker_name, None)

    def is_free(self, broker_name: str, now_s: float) -> bool:
        """Return whether a broker group may be used, rather than avoided for being slow."""
        until = self._until.get(broker_name)
        return until is None or now_s >= until


def isolation_s(took_s: float) -> float:
    """Return how many seconds to avoid a broker group whose response took `took_s`, or 0."""
    if took_s < _WAITS_S[-1][0]:
        return 0.0
    return next(wait_s for least_s, wait_s in _WAITS_S if took_s >= least_s)


STATUS = {
    int(ResponseCode.SUCCESS): SendStatus.SEND_OK,
    int(ResponseCode.FLUSH_DISK_TIMEOUT): SendStatus.FLUSH_DISK_TIMEOUT,
    int(ResponseCode.SLAVE_NOT_AVAILABLE): SendStatus.SLAVE_NOT_AVAILABLE,
    int(ResponseCode.FLUSH_SLAVE_TIMEOUT): SendStatus.FLUSH_SLAVE_TIMEOUT,
}
_MANY = 32  # responses for at least this many messages are paced
# Receives the outcome if the first attempt succeeded, otherwise the attempt itself.
Ended = Callable[["Attempt | Outcome"], None]
_attempts = operator.attrgetter("attempts")
_keys = operator.attrgetter("keys")
_dedup_ids = operator.attrgetter("dedup_ids")
_TIMERS = (b"TIMER_DELAY_SEC", b"TIMER_DELAY_MS", b"TIMER_DELIVER_MS")
_WARN_AT_REFUSALS = 5
UNBATCHED_S = 60.0  # until a broker group that refused a delayed batch is offered one again


@dataclass(slots=True)
class Outcome:
    """The result of sending a batch.

    Attributes:
        sent: Number of messages stored.
        done: The items that have a result or an error, in order.
        again: The items to return to the front of their buffer for a retry.
        deferred: The refused items that other flows may pass. See `deferring_producer`.
        set_aside: The refused items that any queue may take, to be sent again after a pause.
        moves: Whether the queue of the items in `again` must be selected again.
        count_max: The batch size that the broker advises because of the topic's quota, or 0.
    """

    sent: int = 0
    done: list[Pending] = field(default_factory=list)
    again: list[Pending] = field(default_factory=list)
    deferred: list[Pending] = field(default_factory=list)
    set_aside: list[Pending] = field(default_factory=list)
    moves: bool = False
    count_max: int = 0


def _is_batch(items: list[Pending]) -> bool:
    return len(items) > 1 or bool(items[0].keys)


def _has_timer(item: Pending) -> bool:
    """Return whether a message has a delay property that Apache RocketMQ before 5.0 ignores."""
    raw = item.properties
    return b"TIMER_D" in raw and any(get_property(raw, name) is not None for name in _TIMERS)


def _unbatched(batch: list[Pending]) -> Outcome:
    """Return the outcome by which the messages of a batch are sent again one by one."""
    for item in batch:
        item.alone = True
    return Outcome(again=batch)


def _warn_if_others_could_pass(queue: MessageQueue, item: Pending, error: DLedgerError) -> None:
    """Warn of repeated refusals that a message without a delay or an id might not get."""
    is_refused = isinstance(error, BrokerResponseError) and classify_error(error).step is Step.WAIT
    if is_refused and (item.is_delayed or item.dedup_ids):
        logger.warning(
            "a refused message with a delay or a deduplication id holds up later sends; use a "
            "separate producer for such messages: topic=%s error=%s",
            queue.topic,
            error,
        )


def _recall_handles(queue: MessageQueue, batch: list[Pending], ext: Mapping[str, str]) -> list[str]:
    """Return the recall handle of each item, or "" if it has none.

    Raises:
        KeyError, ValueError: The response lacks the due times of a delayed batch.
    """
    if len(batch) == 1:
        return [ext.get("recallHandle", "")]
    if not batch[0].is_delayed:
        return [""] * len(batch)
    return [
        RecallHandle(queue.topic, queue.broker_name, int(due_ms), item.key).encode()
        for item, due_ms in zip(batch, ext[EXT_DUE_MS].split(","), strict=True)
    ]


def send_header(
    config: ProducerConfig, group: str, queue: MessageQueue, batch: list[Pending], born_ms: int
) -> dict[str, object]:
    """Return the header fields of a send request, under their one-letter V2 names."""
    first = batch[0]
    is_batch = _is_batch(batch)
    header: dict[str, object] = {
        "a": group,
        "b": queue.topic,
        "c": AUTO_CREATE_TOPIC,
        "d": config.default_topic_queue_count,
        "e": queue.queue_id,
        "f": 0 if is_batch else first.sys_flag,
        "g": born_ms,
        "h": 0 if is_batch else first.flag,
        "j": 0,
        "k": "false",
        "m": "true" if is_batch else "false",
        "n": queue.broker_name,
    }
    if not is_batch:
        header["i"] = first.properties.decode()
    return header


def producer_id_of(unique_key: str) -> str:
    """Derive a 64-bit producer id from one of the producer's unique keys."""
    return hashlib.blake2b(unique_key.encode(), digest_size=8).hexdigest()


class BatchSender:
    """Sender of one producer's batches. Callers send at most one batch per queue at a time.

    Between batches it keeps only sequence numbers, counters and observations about brokers.
    """

    def __init__(
        self,
        session: ClientSession,
        config: ProducerConfig,
        group: str,
        clock: Clock,
    ) -> None:
        self._session = session
        self.producer_id = ""  # set when the producer starts
        self._sequences: dict[MessageQueue, int] = {}
        self._first_sequence = 0  # of a queue that is not in `_sequences`
        self._isolation = Isolation()
        self._versions = BrokerVersions(session)
        self._without_deduplication: set[str] = set()  # broker groups that do not deduplicate
        self._unbatched_until: dict[str, float] = {}  # by broker group; see `UNBATCHED_S`
        self._config = config
        self._group = group
        self._clock = clock
        self._attempts: dict[Attempt, Ended] = {}  # fast-path attempts, oldest first
        self._timer_running = False  # one timer covers all fast-path attempts
        self._pacer = ResponsePacer()
        self.latency_s: dict[str, float] = {}  # last response latency by broker group
        self.requests = 0
        self.retries = 0
        self.hindrance = ""  # the last attempt's error, cleared on success
        self._last_failures: dict[str, tuple[float, str]] = {}  # by topic, with the time
        self._full_until: dict[tuple[str, str], float] = {}  # by topic and broker group
        self.is_final: IsFinal | None = None
        self.deferred_refusals: frozenset[Refusal] = frozenset()  # see `BatchRetries`
        self.sends_outputs = False  # see `dledger.client.producer.task_producer`

    def begin(self, queue: MessageQueue, batch: list[Pending], ended: Ended) -> bool:
        """Start the first attempt without a task, if the leader is known and connected.

        Args:
            queue: The destination.
            batch: As for `deliver`.
            ended: Receives the outcome on success. If the attempt fails or is slow, receives the
                attempt, to be continued by `deliver`.

        Returns:
            Whether the attempt was started. If not, nothing has changed.
        """
        connection = self._session.ready(queue.broker_name)
        if connection is None:
            return False
        loop = asyncio.get_running_loop()
        now = loop.time()
        in_time = min(batch[0].deadline - now, self._config.attempt_timeout_s) > 2 * SILENCE_S
        if not in_time or (_has_timer(batch[0]) and not self._takes_timers(queue, batch)):
            return False

        request = self._make_request(queue, batch)
        self.requests += 1
        address = connection.address
        attempt = Attempt(queue, batch, request, address, now, self._attempt_ended)
        self._attempts[attempt] = ended
        try:
            attempt.sent(connection.send_request(*request, attempt.end))
        except DLedgerError as error:
            attempt.end(None, error)
        if not self._timer_running:
            self._timer_running = True
            loop.call_later(SILENCE_S, self._check_slow_attempts)
        return True

    def _attempt_ended(self, attempt: Attempt, response: Command | None) -> None:
        ended = self._attempts.pop(attempt, None)
        if ended is None:
            return  # a task has taken over
        if response is None or response.code not in STATUS:
            ended(attempt)
            return
        self._record_response(attempt.queue, attempt.address, response, attempt.began)
        if total_messages(attempt.batch) < _MANY:
            self._complete_attempt(attempt, response, ended)
        else:
            self._pacer.call(functools.partial(self._complete_attempt, attempt, response, ended))

    def _complete_attempt(self, attempt: Attempt, response: Command, ended: Ended) -> None:
        outcome: Attempt | Outcome = attempt
        try:
            outcome = self._succeed(attempt.queue, attempt.batch, response)
        except Exception:
            # A bug must not close the connection. `deliver` will hit the same error.
            logger.exception("failed to process a send response: queue=%s", attempt.queue)
        ended(outcome)

    def _check_slow_attempts(self) -> None:
        """Move each send unanswered for `SILENCE_S` to a task, which can detect a new leader."""
        loop = asyncio.get_running_loop()
        while self._attempts:
            attempt = next(iter(self._attempts))
            due = attempt.began + SILENCE_S
            if due > loop.time():
                loop.call_at(due, self._check_slow_attempts)
                return
            self._attempts.pop(attempt)(attempt)
        self._timer_running = False

    async def deliver(
        self,
        queue: MessageQueue,
        batch: list[Pending],
        *,
        may_leave: bool,
        attempt: Attempt | None = None,
        bound_at: int | None = None,
    ) -> Outcome:
        """Send a batch to one queue with retries, and resolve its messages' futures.

        Args:
            queue: The destination.
            batch: Messages or explicit batches, in order. An item marked `alone` must be the only
                item.
            may_leave: Whether another broker group is available. If so, return the messages that
                any queue may take to the caller instead of waiting for this broker group's next
                leader.
            attempt: The attempt started by `begin`, if any.
            bound_at: The first sequence number, if the batch is a part of a bound batch.
        """
        name, now = queue.broker_name, asyncio.get_running_loop().time
        is_bound = bound_at is not None
        if attempt is None and not is_bound and (unsent := await self._check_timers(queue, batch)):
            return unsent
        request = self._make_request(queue, batch, bound_at) if attempt is None else attempt.request
        unattempted = self._unattempted_error(queue, batch[0])
        retries = BatchRetries(
            batch,
            self._config,
            unattempted,
            may_leave=may_leave,
            is_final=self.is_final,
            deferred_refusals=self.deferred_refusals,
            is_bound=is_bound,
        )
        while attempt is not None or now() < retries.last_start:
            if retries.is_bound:
                self._fail(retries.by_expiry(now())[0], retries.error)
            try:
                address = (attempt and attempt.address) or await self._session.leader(
                    name, retries.last_start, confirm=retries.doubts_leader
                )
            except DLedgerError as error:
                retries.record_no_leader(error)
                if now() < retries.last_start:  # a permanent error, such as a closed client
                    return self._fail(batch, retries.error)
                break
            self.retries += retries.failures > 0
            ended = await self._attempt(queue, batch, request, address, retries.deadline, attempt)
            attempt = None
            if isinstance(ended, Outcome):
                return ended
            if outcome := await self._recover(queue, batch, request, retries, address, ended):
                return outcome
        expired, others = retries.by_expiry(now())
        self._fail(expired, retries.error)
        return Outcome(done=expired, again=others)

    async def _attempt(
        self,
        queue: MessageQueue,
        batch: list[Pending],
        request: Request,
        address: str,
        deadline: float,
        begun: Attempt | None,
    ) -> Outcome | DLedgerError:
        """Make or continue one attempt. Return its error if a retry has to be considered."""
        name = queue.broker_name
        self.requests += begun is None
        try:
            response = await self._response(queue, address, request, deadline, begun)
            if response.code in STATUS:
                self.hindrance = ""
                return self._succeed(queue, batch, response)
        except DLedgerError as error:
            self._session.record_failure(name, address, error)
            if isinstance(error, RequestTimeoutError):
                self._avoid(name)
            return error
        if response.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED and batch[0].dedup_ids:
            return self._fail(batch, unsupported_ids_error(name))
        return response_error(response, address)

    async def _recover(
        self,
        queue: MessageQueue,
        batch: list[Pending],
        request: Request,
        retries: BatchRetries,
        address: str,
        error: DLedgerError,
    ) -> Outcome | None:
        """Carry out the decision about a failed attempt. Return None to retry in this queue."""
        session, name, deadline = self._session, queue.broker_name, retries.deadline
        # Assume that a broker group deduplicates until a response shows otherwise.
        deduplicates = self._config.idempotent and name not in self._without_deduplication
        action, remedy, pauses = retries.decide(
            error, address=address, leader=session.known_leader(name), deduplicates=deduplicates
        )
        if action is Action.SHRINK:
            return Outcome(again=batch, count_max=error.advised_count)
        now = asyncio.get_running_loop().time()
        if error.refusal is Refusal.DELAY_IN_BATCH:
            self._unbatched_until[name] = now + UNBATCHED_S
        if error.refusal in self.deferred_refusals:
            self._full_until[queue.topic, name] = now + _NO_ROOM_S
        if action is Action.UNBATCH:
            return _unbatched(batch)
        self.hindrance = str(error)
        if classify_error(error).step is not Step.GIVE_UP:  # which holds up no other send
            self._last_failures[queue.topic] = now, str(with_reason(error, batch[0].reason))
        if action is Action.RETRY and retries.failures == _WARN_AT_REFUSALS:
            _warn_if_others_could_pass(queue, batch[0], error)
        if remedy is Remedy.SEEK_LEADER:
            session.seek_leader(name)
        elif remedy is Remedy.AVOID_GROUP:
            self._avoid(name)
        elif remedy is Remedy.REFRESH_ROUTE:
            session.refresh_soon(queue.topic)
        if pauses:
            await asyncio.sleep(max(0.0, min(backoff_s(batch[0].attempts), deadline - now)))
        if action is Action.SPLIT:
            bound_at = cast("int", request[1].get(EXT_SEQUENCE, 0)) if retries.is_bound else None
            return await self._in_halves(queue, batch, bound_at, may_leave=retries.may_leave)
        if action is Action.FAIL:
            return self._fail(batch, error)
        if action is Action.DEFER:
            return Outcome(deferred=batch)
        if action is Action.SET_ASIDE:
            return Outcome(set_aside=batch)
        return Outcome(again=batch, moves=True) if action is Action.MOVE else None

    def last_failure(self, topic: str, since_s: float) -> str:
        """Return the last error that has held up a send to a topic since a loop time, or ""."""
        failed_s, failure = self._last_failures.get(topic, (since_s, ""))
        return failure if failed_s >= since_s else ""

    def _unattempted_error(self, queue: MessageQueue, item: Pending) -> NoTimeLeftError:
        """Return the error of a send that times out while it waits for earlier ones."""
        text = "the send timed out before any attempt could be made"
        if failure := self.last_failure(queue.topic, item.deadline - self._config.send_timeout_s):
            text += f", behind an earlier send to its topic that got: {failure}"
        return NoTimeLeftError(text)

    def _make_request(
        self, queue: MessageQueue, batch: list[Pending], sequence: int | None = None
    ) -> Request:
        """Return the code, header and body for all attempts, by default with the next sequence."""
        body = batch[0].body if len(batch) == 1 else encode_elements(batch)
        code = RequestCode.SEND_BATCH_MESSAGE if _is_batch(batch) else RequestCode.SEND_MESSAGE_V2
        header = send_header(self._config, self._group, queue, batch, self._clock.wall_ms())
        header[EXT_NO_FORWARD] = "1"
        if self.sends_outputs:
            header[EXT_OUTPUT] = "true"
        if batch[0].is_delayed:
            header[EXT_DELAYED] = "true"
        if batch[0].dedup_ids:
            ids = chain.from_iterable(map(_dedup_ids, batch))
            return RequestCode.SEND_DEDUPLICATED, header, join_ids(ids, body)
        if self._config.idempotent:
            header[EXT_PRODUCER_ID] = self.producer_id
            if sequence is None:
                sequence = self._take_sequence(queue, total_messages(batch))
            header[EXT_SEQUENCE] = sequence
        return code, header, body

    async def _response(
        self,
        queue: MessageQueue,
        address: str,
        request: Request,
        deadline: float,
        attempt: Attempt | None,
    ) -> Command:
        """Return the response to a new or begun attempt, and record it and its latency."""
        session, name = self._session, queue.broker_name
        now = asyncio.get_running_loop().time()
        began = now if attempt is None else attempt.began
        left = min(self._config.attempt_timeout_s, deadline - began)
        if attempt is None:
            response = await session.request_leader(name, address, *request, timeout_s=left)
        else:
            try:
                async with asyncio.timeout_at(began + left):
                    response = await session.await_response(
                        name, address, attempt.wait(), silent_s=now - began
                    )
            except TimeoutError:
                text = f"no response from {address} to request {request[0]} within {left:g} s"
                raise RequestTimeoutError(text) from None
        self._record_response(queue, address, response, began)
        return response

    def _record_response(
        self, queue: MessageQueue, address: str, response: Command, began: float
    ) -> None:
        now = asyncio.get_running_loop().time()
        self._session.record_response(queue.broker_name, address, response)
        self._isolation.record(queue.broker_name, now - began, now)
        self.latency_s[queue.broker_name] = now - began

    def _avoid(self, broker_name: str) -> None:
        self._isolation.record(broker_name, NO_RESPONSE_S, asyncio.get_running_loop().time())

    def is_healthy(self, broker_name: str) -> bool:
        """Return whether a broker group has a known leader and is not avoided for being slow."""
        if not self._session.has_leader(broker_name):
            return False
        now_s = asyncio.get_running_loop().time()
        return not self._config.isolate_slow_groups or self._isolation.is_free(broker_name, now_s)

    def has_room(self, topic: str, broker_name: str) -> bool:
        """Return whether a broker group is healthy and has not refused a topic's flow lately."""
        until = self._full_until.get((topic, broker_name), 0.0)
        return asyncio.get_running_loop().time() >= until and self.is_healthy(broker_name)

    def _takes_timers(self, queue: MessageQueue, batch: list[Pending]) -> bool:
        """Return whether a broker group is known to observe the delays of these messages."""
        software = self._versions.known(queue.broker_name)
        if len(batch) == 1:
            return software in (Software.DLEDGER, Software.ROCKETMQ)
        until = self._unbatched_until.get(queue.broker_name, 0.0)
        return software is Software.DLEDGER and asyncio.get_running_loop().time() >= until

    async def _check_timers(self, queue: MessageQueue, batch: list[Pending]) -> Outcome | None:
        """Return the outcome of delayed messages that cannot be sent as they are, or else None.

        A single message is sent if the broker group's version cannot be found out.
        """
        if not _has_timer(batch[0]):
            return None
        with suppress(DLedgerError, TimeoutError):
            async with asyncio.timeout_at(batch[0].deadline):
                if await self._versions.is_before_5(queue.broker_name):
                    return self._fail(batch, unsupported_delay_error(queue.broker_name))
        return None if len(batch) == 1 or self._takes_timers(queue, batch) else _unbatched(batch)

    def forget(self, topics: Container[str]) -> None:
        """Drop the sequence numbers of topics that have no batch in flight.

        A broker may still remember them, and would take a reused number for a duplicate. Queues
        therefore start above every number that was dropped.
        """
        for queue in [queue for queue in self._sequences if queue.topic in topics]:
            self._first_sequence = max(self._first_sequence, self._sequences.pop(queue))
        for topic in [topic for topic in self._last_failures if topic in topics]:
            del self._last_failures[topic]
        for key in [key for key in self._full_until if key[0] in topics]:
            del self._full_until[key]

    def _take_sequence(self, queue: MessageQueue, count: int) -> int:
        first = self._sequences.get(queue, self._first_sequence)
        self._sequences[queue] = first + count
        return first

    async def _in_halves(
        self, queue: MessageQueue, batch: list[Pending], bound_at: int | None, *, may_leave: bool
    ) -> Outcome:
        """Send a refused batch in halves, repeatedly, so that only the invalid messages fail."""
        middle = len(batch) // 2
        first, rest = batch[:middle], batch[middle:]
        total = await self.deliver(queue, first, may_leave=may_leave, bound_at=bound_at)
        if flows := {item.flow for item in total.deferred}:
            total.deferred += [item for item in rest if item.flow in flows]
            rest = [item for item in rest if item.flow not in flows]
        if total.again or not rest:
            total.again = total.again + rest
            return total
        if bound_at is not None:
            bound_at += total_messages(first)
        part = await self.deliver(queue, rest, may_leave=may_leave, bound_at=bound_at)
        part.sent += total.sent
        part.set_aside += total.set_aside
        part.done, part.deferred = total.done + part.done, total.deferred + part.deferred
        return part

    def _succeed(self, queue: MessageQueue, batch: list[Pending], response: Command) -> Outcome:
        if batch[0].dedup_ids and response.body:
            return self._succeed_with_duplicates(queue, batch, response)
        ext = response.ext
        status = STATUS[response.code]
        try:
            offset = int(ext["queueOffset"])
            stored = MessageQueue(queue.topic, queue.broker_name, int(ext["queueId"]))
            ids = ext["msgId"].split(",")
            handles = _recall_handles(queue, batch, ext)
        except (KeyError, ValueError) as exc:
            count_attempt(batch, definite=False)
            error = RemoteProtocolError(
                f"successful send response has a missing or invalid field: {exc!r}"
            )
            return self._fail(batch, error)
        count = total_messages(batch)
        recognised = ext.get(EXT_DEDUPLICATED)
        if recognised is None:
            self._without_deduplication.add(queue.broker_name)
        twice = recognised is None or not (self._config.idempotent or batch[0].dedup_ids)
        again = recognised == "1"
        if len(ids) != count:
            ids = [ids[0]] * count
        ordinary = len(batch) > 1 and not batch[0].is_delayed and not any(map(_keys, batch))
        if ordinary and not again and not any(map(_attempts, batch)):
            # Fast path: an automatic batch on its first attempt. Other fields keep their defaults.
            offsets = range(offset, offset + count)
            for item, name, queue_offset in zip(batch, ids, offsets, strict=True):
                future = item.future
                if not future.done():
                    future.set_result(SendResult(item.key, name, stored, queue_offset, status))
                elif not future.cancelled():
                    count -= 1  # the future was already resolved
            return Outcome(sent=count, done=batch)
        at = 0
        for item, handle in zip(batch, handles, strict=True):
            attempts = item.attempts + 1
            result: Any
            if item.keys:
                stop = at + len(item.keys)
                result = list(
                    map(
                        SendResult,
                        item.keys,
                        ids[at:stop],
                        repeat(stored),
                        range(offset + at, offset + stop),
                        repeat(status),
                        repeat(item.unknown),
                        repeat(attempts),
                        repeat(again),
                        repeat(twice and item.unknown > 0),
                    )
                )
                at = stop
            else:
                result = SendResult(
                    *(item.key, ids[at], stored, offset + at, status, item.unknown, attempts),
                    deduplicated=again,
                    may_be_twice=twice and item.unknown > 0,
                    recall_handle=handle,
                )
                at += 1
            if not item.future.done():
                item.future.set_result(result)
            elif not item.future.cancelled():
                count -= len(item.keys) or 1  # already timed out and counted as failed
        return Outcome(sent=count, done=batch)

    def _succeed_with_duplicates(
        self, queue: MessageQueue, batch: list[Pending], response: Command
    ) -> Outcome:
        """Resolve the futures from the response's list of the messages' locations."""
        try:
            listed = decode_body(response.body, list[StoredSend])
            if len(listed) != total_messages(batch):
                raise RemoteProtocolError("the send response does not list every message")
        except RemoteProtocolError as error:
            count_attempt(batch, definite=False)
            return self._fail(batch, error)
        remaining, count = iter(listed), 0
        for item in batch:
            results = [result_of(queue.topic, each, item) for each in islice(remaining, item.count)]
            if not item.future.done() or item.future.cancelled():
                count += item.count
            if not item.future.done():
                item.future.set_result(results if item.keys else results[0])
        return Outcome(sent=count, done=batch)

    def _fail(self, batch: list[Pending], error: DLedgerError) -> Outcome:
        self.hindrance = ""  # the futures now carry the error
        for item in batch:
            fail(item, error)
        return Outcome(done=batch)


def result_of(topic: str, stored: StoredSend, item: Pending) -> SendResult:
    """Return the result of a message with a deduplication id."""
    return SendResult(
        stored.unique_key,
        stored.offset_message_id,
        MessageQueue(topic, stored.broker_name, stored.queue_id),
        stored.queue_offset,
        outcome_unknown_attempts=item.unknown,
        attempts=item.attempts + 1,
        deduplicated=stored.is_duplicate,
        recall_handle=stored.recall_handle,
    )


def unsupported_ids_error(broker_name: str) -> MessageRejectedError:
    """Return the error for a deduplication id sent to an older broker or to Apache RocketMQ."""
    return MessageRejectedError(
        f"{broker_name} supports neither deduplication ids nor ack-and-send: upgrade it first"
    )


def unsupported_delay_error(broker_name: str) -> MessageRejectedError:
    """Return the error for a timed message to Apache RocketMQ before 5.0."""
    return MessageRejectedError(
        f"{broker_name} supports delays by level only: set the property DELAY to 1..18"
    )
