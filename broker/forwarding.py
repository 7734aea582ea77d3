"""Forwarding of leader-only requests from a follower to the leader.

RocketMQ's clients learn of a new leader only at their next route refresh, up to 30 s later. A
follower therefore forwards such requests, for one hop only, and waits briefly for an election to
finish. The dledger client opts out: it gets a "not the leader" error with the leader's address and
connects to the leader itself.

A request that fails before it is sent is retried until its deadline. A request that fails
afterwards may have taken effect, and the response says so. The exceptions are:

* Pulls have no effect and are always retried.
* Acks are retried once there is a new leader.
* Single sends of RocketMQ's clients are retried once there is a new leader, which deduplicates
  them by message ID. Some of these clients would not retry, and others would create a duplicate.

Forwarded pulls and pops may long-poll at the leader for the time that they request.

The leader serves each connection in order, so every team has its own: see `_Lane`.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final, cast

from broker.access.authorizer import on_behalf_of
from broker.activity.statistics import Counters
from broker.interfaces import RaftView
from broker.scheduling.scheduler import team_of
from broker.service import Service
from broker.tasks import Tasks
from dledger.codes import (
    EXT_BORN_HOST,
    EXT_FORWARDED,
    EXT_LANGUAGE,
    EXT_LEADER_ADDRESS,
    EXT_NO_FORWARD,
    EXT_OUTCOME,
    EXT_TERM,
    LANGUAGE,
    OUTCOME_REFUSED,
    RequestCode,
    ResponseCode,
)
from dledger.errors import (
    ClientClosedError,
    ConnectionLostError,
    DLedgerError,
    FlowControlError,
    LeadershipLostError,
    NotLeaderError,
    RequestTimeoutError,
)
from dledger.message import Property
from dledger.remoting.client import LONG_POLLS, RemotingClient
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection

logger = logging.getLogger(__name__)

# Leader changes arrive as events. Polling covers a leader that is known but not serving yet.
RETRY_PAUSE_S: Final = 0.1
FIRST: Final = 8
WAKE_BATCH: Final = 32


class LeaderWaitQueue:
    """Queue of requests that wait for a leader. Call on the event loop.

    Retrying thousands of requests in one loop iteration would delay heartbeats and trigger another
    election. A few requests therefore retry first. If one succeeds, the others follow in batches.
    """

    def __init__(self) -> None:
        self._waiting: dict[asyncio.Future[None], None] = {}  # in arrival order
        self._timer: asyncio.TimerHandle | None = None
        self._to_wake = 0

    def __len__(self) -> int:
        return len(self._waiting)

    async def wait(self, timeout_s: float) -> None:
        """Wait until it is time to retry, or until the timeout expires."""
        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[None] = loop.create_future()
        self._waiting[waiter] = None
        if self._timer is None:
            self._timer = loop.call_later(RETRY_PAUSE_S, self._on_retry_timer)
        end = loop.call_later(timeout_s, _wake_waiter, waiter)
        try:
            await waiter
        finally:
            end.cancel()
            self._waiting.pop(waiter, None)

    def wake_first(self) -> None:
        """Wake the first few waiting requests, whose retries show whether there is a leader."""
        self._wake(FIRST)

    def wake_all(self) -> None:
        """Wake all waiting requests, one batch per loop iteration."""
        is_waking = self._to_wake > 0
        self._to_wake = len(self._waiting)
        if not is_waking:
            self._wake_batch()

    def _wake_batch(self) -> None:
        count = min(self._to_wake, WAKE_BATCH)
        self._wake(count)
        self._to_wake = min(self._to_wake - count, len(self._waiting))
        if self._to_wake:
            asyncio.get_running_loop().call_soon(self._wake_batch)

    def _wake(self, count: int) -> None:
        for waiter in list(itertools.islice(self._waiting, count)):
            del self._waiting[waiter]
            _wake_waiter(waiter)

    def _on_retry_timer(self) -> None:
        self._timer = None
        if self._waiting:
            self._timer = asyncio.get_running_loop().call_later(RETRY_PAUSE_S, self._on_retry_timer)
            self.wake_first()


def _wake_waiter(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)


EXT_ONCE = "dlOnce"
_ID_MARK = f"{Property.UNIQUE_KEY}\x01"
# Grace period for a former leader's responses. A paused process would never respond.
OLD_LEADER_GRACE_S = 0.5
_PULLS = (RequestCode.PULL_MESSAGE, RequestCode.LITE_PULL_MESSAGE)
# Fields that hold the long-poll time of pulls and pops, in milliseconds.
_HOLD_FIELDS = ("suspendTimeoutMillis", "pollTime")
_ACKNOWLEDGEMENTS = (RequestCode.ACK_MESSAGE, RequestCode.BATCH_ACK_MESSAGE)
# The names of the properties field and the batch flag, by request code.
_MESSAGE_FIELDS = {
    RequestCode.SEND_MESSAGE: ("properties", "batch"),
    RequestCode.SEND_MESSAGE_V2: ("i", "m"),
}
SENDS = (
    RequestCode.SEND_MESSAGE,
    RequestCode.SEND_MESSAGE_V2,
    RequestCode.SEND_BATCH_MESSAGE,
)
# Requests for which the leader must tell clients apart; see `Rewinds` and `MissedSwitchGuard`.
_WITH_CLIENT_ADDRESS = (
    *SENDS,
    *_PULLS,
    RequestCode.UPDATE_CONSUMER_OFFSET,
    RequestCode.GET_MAX_OFFSET,
    RequestCode.SEARCH_OFFSET_BY_TIMESTAMP,
)


@dataclass(frozen=True, kw_only=True)
class ForwarderLimits:
    """Limits on forwarded requests.

    Attributes:
        wait_s: How long a request waits for a leader.
        timeout_s: How long a request waits for the leader's response.
        hold_max_s: Longest extension of `timeout_s` for a long poll.
        count_max: Most waiting or in-flight requests. Long polls are counted separately.
        bytes_max: Largest total size of the request bodies.
    """

    wait_s: float
    timeout_s: float
    hold_max_s: float
    count_max: int
    bytes_max: int


@dataclass(slots=True)
class _Lane:
    """The team on whose connection to the leader a client's requests are forwarded.

    It is chosen once, because the leader keeps state for each connection, and only when all earlier
    requests have a response, so that none is passed.
    """

    team: str = ""
    unanswered: int = 0


class Forwarder(Service):
    """Proxy that forwards requests to the leader.

    `handle_here` receives a waiting request if this replica becomes the leader. `clients` must
    supply a client for any team name.
    """

    def __init__(
        self,
        raft: RaftView,
        clients: Mapping[str, RemotingClient],
        tasks: Tasks,
        *,
        replica_id: str,
        address_of: Callable[[str | None], str | None],
        handle_here: Callable[[Connection, Command], None],
        counters: Counters,
        limits: ForwarderLimits,
    ) -> None:
        self._raft = raft
        self._clients = clients
        self._tasks = tasks
        self._replica_id = replica_id
        self._address_of = address_of
        self._handle_here = handle_here
        self._counters = counters
        self._limits = limits
        self._count = 0
        self._polls = 0  # counted separately, because they may wait for long
        self._bytes = 0
        self._in_flight: dict[str, int] = {}  # number of in-flight requests by address
        self._waiting = LeaderWaitQueue()
        self._has_waiters = False  # reset when a forward succeeds

    @property
    def count(self) -> int:
        """The number of long polls or of other requests being forwarded, whichever is larger."""
        return max(self._count, self._polls)

    @property
    def size_bytes(self) -> int:
        """The size of the requests being forwarded."""
        return self._bytes

    def forward(self, connection: Connection, command: Command) -> None:
        """Forward a request in the background and relay the response.

        A request that was already forwarded, or that opts out of forwarding, is refused.

        Raises:
            FlowControlError: Too many requests or bytes are being forwarded.
        """
        ext = command.ext
        if ext.get(EXT_FORWARDED) or ext.get(EXT_NO_FORWARD):
            self.refuse(connection, command)
            return
        size = len(command.body)
        is_poll = command.code in LONG_POLLS
        if (self._polls if is_poll else self._count) >= self._limits.count_max:
            raise FlowControlError(
                "too many requests are being forwarded to the leader: "
                f"limits.forwards_max = {self._limits.count_max} is reached"
            )
        if self._bytes + size > self._limits.bytes_max:
            limit = self._limits.bytes_max
            raise FlowControlError(
                "too many bytes are being forwarded to the leader: "
                f"limits.forward_bytes_max = {limit} is reached"
            )
        self._bytes += size
        if is_poll:
            self._polls += 1
            connection.park(command)
        else:
            self._count += 1
        lane = _lane(connection)
        if not lane.team and not lane.unanswered:
            lane.team = team_of(connection) or ""
        lane.unanswered += 1
        name = f"forward-{connection.id}-{command.opaque}"
        self._tasks.spawn(self._run(connection, command, size), name)

    def refuse(self, connection: Connection, command: Command) -> None:
        """Respond with "not the leader", including the leader's address if known."""
        error = NotLeaderError(self._raft.leader_id, self._raft.term)
        ext: dict[str, object] = {
            EXT_OUTCOME: OUTCOME_REFUSED,
            EXT_TERM: self._raft.term,
            # The field is omitted if the address is None.
            EXT_LEADER_ADDRESS: self._address_of(self._raft.leader_id),
        }
        connection.reply(command, ResponseCode.SERVICE_NOT_AVAILABLE, ext, str(error))

    # --- events -----------------------------------------------------------------------------

    def on_serving(self, term: int) -> None:
        """Wake all waiting requests, because this replica now leads."""
        self._waiting.wake_all()

    def on_leader_changed(self, leader_id: str | None, term: int) -> None:
        """Retry a few waiting requests with the new leader.

        Requests still in flight to the old leader are failed after a grace period.
        """
        if leader_id is not None:
            self._waiting.wake_first()
            if self._in_flight:
                loop = asyncio.get_running_loop()
                loop.call_later(OLD_LEADER_GRACE_S, self._abandon_old_leaders, leader_id)

    # --- internals --------------------------------------------------------------------------

    def _abandon_old_leaders(self, leader_id: str) -> None:
        """Fail the requests still in flight to former leaders. Their outcome is unknown."""
        if self._raft.leader_id == leader_id:
            address_now = self._address_of(leader_id)
            for address in [address for address in self._in_flight if address != address_now]:
                for client in list(self._clients.values()):
                    client.give_up(address, "another replica leads")

    async def _run(self, connection: Connection, command: Command, size: int) -> None:
        try:
            await self._forward(connection, command)
        except DLedgerError as error:
            connection.reply_error(command, error)
        finally:
            _lane(connection).unanswered -= not command.is_oneway
            self._bytes -= size
            if command.code in LONG_POLLS:
                self._polls -= 1
            else:
                self._count -= 1

    async def _forward(self, connection: Connection, command: Command) -> None:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._limits.wait_s
        unknown: LeadershipLostError | None = None
        term = -1  # the term of the last attempt with an unknown outcome
        while True:
            may_send = self._raft.term > term
            if self._raft.is_serving and may_send:
                self._handle_here(connection, command)
                return
            address = self._address_of(self._raft.leader_id)
            # If this replica is the leader but not serving, its no-op entry is not applied yet.
            elsewhere = self._raft.leader_id != self._replica_id
            if address and elsewhere and may_send:
                sent_in_term = self._raft.term
                try:
                    if await self._attempt(address, connection, command):
                        if self._has_waiters:
                            self._has_waiters = False
                            self._waiting.wake_all()
                        return
                except LeadershipLostError as error:
                    if _is_known_by_id(command):
                        _store_once(command)
                    elif command.code not in _ACKNOWLEDGEMENTS:
                        raise
                    unknown, term = error, sent_in_term
                    deadline = loop.time() + self._limits.wait_s
            remaining = deadline - loop.time()
            if remaining <= 0:
                if unknown is not None:
                    raise unknown
                self.refuse(connection, command)
                return
            self._has_waiters |= may_send
            await self._waiting.wait(remaining)

    async def _attempt(self, address: str, connection: Connection, command: Command) -> bool:
        """Send a request to the leader. Return False if it had no effect and may be retried."""
        ext: dict[str, object] = {**command.ext, EXT_FORWARDED: "1", **on_behalf_of(command)}
        if command.language != LANGUAGE:
            ext[EXT_LANGUAGE] = command.language
        if command.code in _WITH_CLIENT_ADDRESS:
            ext[EXT_BORN_HOST] = f"{connection.peer_host}:{connection.peer_port}"
        client = self._clients[_lane(connection).team]
        try:
            if command.is_oneway:
                await client.send_oneway(address, command.code, ext, command.body)
                return True
            self._in_flight[address] = self._in_flight.get(address, 0) + 1
            try:
                response = await client.request(
                    address, command.code, ext, command.body, self._timeout_s(command)
                )
            finally:
                self._in_flight[address] -= 1
                if not self._in_flight[address]:
                    del self._in_flight[address]
        except (ConnectionLostError, RequestTimeoutError) as error:
            if command.code in _PULLS:
                return False
            raise LeadershipLostError(
                f"the leader at {address} did not respond; the outcome is unknown: {error}"
            ) from error
        except ClientClosedError:
            raise
        except DLedgerError as error:
            if not error.definite:
                raise
            return False
        if self._is_stale_leader(response):
            return False
        self._counters.forwarded += 1
        fields = {name: value for name, value in response.ext.items() if name != EXT_LEADER_ADDRESS}
        connection.reply(command, response.code, fields, response.remark or None, response.body)
        return True

    def _timeout_s(self, command: Command) -> float:
        """Return the response timeout for a forwarded request."""
        timeout_s = self._limits.timeout_s
        if command.code in LONG_POLLS:
            wanted_ms = max(map(_number, map(command.ext.get, _HOLD_FIELDS)))
            timeout_s += min(wanted_ms / 1000, self._limits.hold_max_s)
        return timeout_s

    def _is_stale_leader(self, response: Command) -> bool:
        """Return whether the response says that the replica is not the leader."""
        return (
            response.code == ResponseCode.SERVICE_NOT_AVAILABLE
            and response.ext.get(EXT_OUTCOME) == OUTCOME_REFUSED
            and EXT_TERM in response.ext
        )


def _lane(connection: Connection) -> _Lane:
    return cast("_Lane", connection.context.setdefault("lane", _Lane()))


def _is_known_by_id(command: Command) -> bool:
    """Return whether this is a RocketMQ client's single send that can be deduplicated by ID."""
    if command.code not in _MESSAGE_FIELDS or command.client_language == LANGUAGE:
        return False
    properties, batch = _MESSAGE_FIELDS[RequestCode(command.code)]
    return (
        _ID_MARK in command.ext.get(properties, "")
        and command.ext.get(batch, "false") != "true"  # a batch has one ID per message
    )


def _store_once(command: Command) -> None:
    """Mark a send so that the next leader deduplicates it by message ID."""
    command.ext[EXT_ONCE] = "true"
    command.raw_ext = None  # the raw fields are now out of date


def _number(text: str | None) -> int:
    """Parse a non-negative integer field. Return 0 if invalid; the leader refuses the request."""
    return int(text) if text and text.isascii() and text.isdigit() else 0
