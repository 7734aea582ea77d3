"""What a replica does with requests that only the leader can answer.

Official clients learn of a new leader only when they look at the route again, up to 30 s later. So
a replica that does not lead hands such requests on, one hop, and waits a little for an election to
end. Our own client says that it would rather know: it gets a definite refusal with the leader's
address, and goes there itself.

A forwarded request that fails after it was sent may have taken effect, and the answer says so;
before that it is tried again until the time is up. A pull has no effect, so it is tried again also
afterwards. So is, once there is another leader, an acknowledgement, and a message of RocketMQ's
clients: the leader knows by the message's id whether it is stored. Not all of these clients would
send it again themselves, and others would have it stored twice. Pulls and pops may wait at the
leader for as long as they ask for.

Requests that wait until somebody leads.

Were thousands of them to try together, the turn of the event loop in which they do would last
longer than followers wait for a sign of their leader, and the next election would begin. So a few
try first, and if one gets through, the others follow in portions.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from broker.access.authorizer import on_behalf_of
from broker.interfaces import RaftView
from broker.runtime.statistics import Counters
from broker.tasks import Tasks
from dledger.codes import (
    EXT_FORWARDED,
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

# A new leader is noticed by an event; this is for the one that is known and does not serve yet.
RETRY_PAUSE_S: Final = 0.1
FIRST: Final = 8
PER_TURN: Final = 32


class QueueOfWaiting:
    """Says to each who waits when it is worth another try. Loop only."""

    def __init__(self) -> None:
        self._waiting: dict[asyncio.Future[None], None] = {}  # in the order in which they came
        self._timer: asyncio.TimerHandle | None = None
        self._to_follow = 0

    def __len__(self) -> int:
        return len(self._waiting)

    async def wait(self, timeout_s: float) -> None:
        """Waits for a turn, but not longer than that."""
        loop = asyncio.get_running_loop()
        turn: asyncio.Future[None] = loop.create_future()
        self._waiting[turn] = None
        if self._timer is None:
            self._timer = loop.call_later(RETRY_PAUSE_S, self._next_pause)
        end = loop.call_later(timeout_s, _begin, turn)
        try:
            await turn
        finally:
            end.cancel()
            self._waiting.pop(turn, None)

    def let_first_try(self) -> None:
        """Lets a few try: perhaps somebody leads."""
        self._let(FIRST)

    def let_all_follow(self) -> None:
        """Lets all who wait now try, in portions: somebody leads."""
        is_under_way = self._to_follow > 0
        self._to_follow = len(self._waiting)
        if not is_under_way:
            self._follow()

    def _follow(self) -> None:
        count = min(self._to_follow, PER_TURN)
        self._let(count)
        self._to_follow = min(self._to_follow - count, len(self._waiting))
        if self._to_follow:
            asyncio.get_running_loop().call_soon(self._follow)

    def _let(self, count: int) -> None:
        for turn in list(itertools.islice(self._waiting, count)):
            del self._waiting[turn]
            _begin(turn)

    def _next_pause(self) -> None:
        self._timer = None
        if self._waiting:
            self._timer = asyncio.get_running_loop().call_later(RETRY_PAUSE_S, self._next_pause)
            self.let_first_try()


def _begin(turn: asyncio.Future[None]) -> None:
    if not turn.done():
        turn.set_result(None)


EXT_BORN_HOST = "dlBornHost"
EXT_LANGUAGE = "dlLanguage"
EXT_ONCE = "dlOnce"
_ID_MARK = f"{Property.UNIQUE_KEY}\x01"
# What the old leader gets to answer in before it counts as silent: a stopped process never does.
LAST_ANSWERS_S = 0.5
_PULLS = (RequestCode.PULL_MESSAGE, RequestCode.LITE_PULL_MESSAGE)
# In which fields pulls and pops say for how many milliseconds they are to wait.
_HOLD_FIELDS = ("suspendTimeoutMillis", "pollTime")
_ACKNOWLEDGEMENTS = (RequestCode.ACK_MESSAGE, RequestCode.BATCH_ACK_MESSAGE)
# In which fields of a single message its properties are, and whether it is a batch after all.
_MESSAGE_FIELDS = {
    RequestCode.SEND_MESSAGE: ("properties", "batch"),
    RequestCode.SEND_MESSAGE_V2: ("i", "m"),
}
SENDS = (
    RequestCode.SEND_MESSAGE,
    RequestCode.SEND_MESSAGE_V2,
    RequestCode.SEND_BATCH_MESSAGE,
)


def language_of(command: Command) -> str:
    """Returns the language of the client that asks, also if another replica handed it on."""
    return command.ext.get(EXT_LANGUAGE) or command.language


@dataclass(frozen=True, kw_only=True)
class ForwarderLimits:
    """How much and how long a replica holds for others.

    Attributes:
        wait_s: How long a request waits for a leader.
        timeout_s: How long it then waits for the leader's answer.
        hold_max_s: How much longer if the request asks the leader to wait for messages.
        count_max: Requests held or under way, and as many pulls and pops.
        bytes_max: The bytes of their bodies.
    """

    wait_s: float
    timeout_s: float
    hold_max_s: float
    count_max: int
    bytes_max: int


class Forwarder:
    """Hands requests on to the leader. Satisfies `RaftListener`."""

    def __init__(
        self,
        raft: RaftView,
        client: RemotingClient,
        tasks: Tasks,
        *,
        replica_id: str,
        address_of: Callable[[str | None], str | None],
        handle_here: Callable[[Connection, Command], None],
        counters: Counters,
        limits: ForwarderLimits,
    ) -> None:
        """Prepares forwarding.

        Args:
            raft: Who leads.
            client: Connections to the other replicas.
            tasks: Owner of the requests under way.
            replica_id: This replica.
            address_of: Client address of a replica.
            handle_here: Takes a request when this replica has become the leader meanwhile.
            counters: Where forwarded requests are counted.
            limits: Bounds.
        """
        self._raft = raft
        self._client = client
        self._tasks = tasks
        self._replica_id = replica_id
        self._address_of = address_of
        self._handle_here = handle_here
        self._counters = counters
        self._limits = limits
        self._count = 0
        self._polls = 0  # counted apart, for they may wait long
        self._bytes = 0
        self._asked: dict[str, int] = {}  # requests under way by the address that was asked
        self._waiting = QueueOfWaiting()
        self._is_anybody_held = False  # until somebody gets an answer

    def forward(self, connection: Connection, command: Command) -> None:
        """Answers a request that only the leader can answer, now or later.

        Raises:
            NotLeaderError: The request has made its hop already.
            FlowControlError: Too much is held.
        """
        ext = command.ext
        if ext.get(EXT_FORWARDED) or ext.get(EXT_NO_FORWARD):
            self.refuse(connection, command)
            return
        size = len(command.body)
        is_poll = command.code in LONG_POLLS
        if (self._polls if is_poll else self._count) >= self._limits.count_max:
            raise FlowControlError(f"limits.forwards_max = {self._limits.count_max} is reached")
        if self._bytes + size > self._limits.bytes_max:
            limit = self._limits.bytes_max
            raise FlowControlError(f"limits.forward_bytes_max = {limit} is reached")
        self._bytes += size
        if is_poll:
            self._polls += 1
            connection.set_aside(command)
        else:
            self._count += 1
        name = f"forward-{connection.id}-{command.opaque}"
        self._tasks.spawn(self._run(connection, command, size), name)

    def refuse(self, connection: Connection, command: Command) -> None:
        """Answers "not the leader", with the leader's address if it is known."""
        error = NotLeaderError(self._raft.leader_id, self._raft.term)
        ext: dict[str, object] = {
            EXT_OUTCOME: OUTCOME_REFUSED,
            EXT_TERM: self._raft.term,
            # None is left out.
            EXT_LEADER_ADDRESS: self._address_of(self._raft.leader_id),
        }
        connection.reply(command, ResponseCode.SERVICE_NOT_AVAILABLE, ext, str(error))

    # --- RaftListener -----------------------------------------------------------------------

    def on_serving(self, term: int) -> None:
        """Wakes those who wait for a leader: it is here."""
        self._waiting.let_all_follow()

    def on_stopped_serving(self) -> None:
        """Does nothing: there is no new leader yet."""

    def on_leader_changed(self, leader_id: str | None, term: int) -> None:
        """Wakes those who wait for a leader, and soon those who wait for the one before."""
        if leader_id is not None:
            self._waiting.let_first_try()
            if self._asked:
                loop = asyncio.get_running_loop()
                loop.call_later(LAST_ANSWERS_S, self._leave_silent, leader_id)

    # --- inside -----------------------------------------------------------------------------

    def _leave_silent(self, leader_id: str) -> None:
        """Ends what still waits for a replica that has been replaced; its outcome is unknown."""
        if self._raft.leader_id == leader_id:
            address_now = self._address_of(leader_id)
            for address in [address for address in self._asked if address != address_now]:
                self._client.give_up(address, "another replica leads")

    async def _run(self, connection: Connection, command: Command, size: int) -> None:
        try:
            await self._forward(connection, command)
        except DLedgerError as error:
            connection.reply_error(command, error)
        finally:
            self._bytes -= size
            if command.code in LONG_POLLS:
                self._polls -= 1
            else:
                self._count -= 1

    async def _forward(self, connection: Connection, command: Command) -> None:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._limits.wait_s
        unknown: LeadershipLostError | None = None
        term = -1  # in which an attempt came to an unknown end
        while True:
            may_ask = self._raft.term > term
            if self._raft.is_serving and may_ask:
                self._handle_here(connection, command)
                return
            address = self._address_of(self._raft.leader_id)
            # If this replica itself is said to lead, it is waiting for its no-op.
            elsewhere = self._raft.leader_id != self._replica_id
            if address and elsewhere and may_ask:
                asked_in = self._raft.term
                try:
                    if await self._attempt(address, connection, command):
                        if self._is_anybody_held:
                            self._is_anybody_held = False
                            self._waiting.let_all_follow()
                        return
                except LeadershipLostError as error:
                    if _is_known_by_id(command):
                        _store_once(command)
                    elif command.code not in _ACKNOWLEDGEMENTS:
                        raise
                    unknown, term = error, asked_in
                    deadline = loop.time() + self._limits.wait_s
            remaining = deadline - loop.time()
            if remaining <= 0:
                if unknown is not None:
                    raise unknown
                self.refuse(connection, command)
                return
            self._is_anybody_held |= may_ask
            await self._waiting.wait(remaining)

    async def _attempt(self, address: str, connection: Connection, command: Command) -> bool:
        """Sends a request to the leader; False if it had no effect and may be tried again."""
        ext: dict[str, object] = {**command.ext, EXT_FORWARDED: "1", **on_behalf_of(command)}
        if command.language != LANGUAGE:
            ext[EXT_LANGUAGE] = command.language
        if command.code in SENDS:
            ext[EXT_BORN_HOST] = f"{connection.peer_host}:{connection.peer_port}"
        try:
            if command.is_oneway:
                await self._client.send_oneway(address, command.code, ext, command.body)
                return True
            self._asked[address] = self._asked.get(address, 0) + 1
            try:
                answer = await self._client.request(
                    address, command.code, ext, command.body, self._patience_s(command)
                )
            finally:
                self._asked[address] -= 1
                if not self._asked[address]:
                    del self._asked[address]
        except (ConnectionLostError, RequestTimeoutError) as error:
            if command.code in _PULLS:
                return False
            raise LeadershipLostError(
                f"the leader at {address} did not answer; the outcome is unknown: {error}"
            ) from error
        except ClientClosedError:
            raise
        except DLedgerError as error:
            if not error.definite:
                raise
            return False
        if self._is_stale_leader(answer):
            return False
        self._counters.forwarded += 1
        fields = {name: value for name, value in answer.ext.items() if name != EXT_LEADER_ADDRESS}
        connection.reply(command, answer.code, fields, answer.remark or None, answer.body)
        return True

    def _patience_s(self, command: Command) -> float:
        """Returns how long the leader may take for an answer."""
        patience_s = self._limits.timeout_s
        if command.code in LONG_POLLS:
            wanted_ms = max(map(_number, map(command.ext.get, _HOLD_FIELDS)))
            patience_s += min(wanted_ms / 1000, self._limits.hold_max_s)
        return patience_s

    def _is_stale_leader(self, answer: Command) -> bool:
        """Tells whether the supposed leader refused because it does not lead (any more)."""
        return (
            answer.code == ResponseCode.SERVICE_NOT_AVAILABLE
            and answer.ext.get(EXT_OUTCOME) == OUTCOME_REFUSED
            and EXT_TERM in answer.ext
        )


def _is_known_by_id(command: Command) -> bool:
    """Whether a leader can tell if it has a message already, of a client that does not ask that."""
    if command.code not in _MESSAGE_FIELDS or language_of(command) == LANGUAGE:
        return False
    properties, batch = _MESSAGE_FIELDS[RequestCode(command.code)]
    return (
        _ID_MARK in command.ext.get(properties, "")
        and command.ext.get(batch, "false") != "true"  # it has an id for each message
    )


def _store_once(command: Command) -> None:
    """Has whoever leads next look for the message before it stores it."""
    command.ext[EXT_ONCE] = "true"
    command.raw_ext = None  # these fields count from now on


def _number(text: str | None) -> int:
    """Returns what a field says; 0 for what is no number, which the leader will refuse."""
    return int(text) if text and text.isascii() and text.isdigit() else 0
