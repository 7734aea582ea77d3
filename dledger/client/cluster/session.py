"""One client's ties to a cluster: connections, routes, who leads, heartbeats.

Every producer, consumer and admin client has one. It asks nameservers, keeps the route cache
fresh, finds a group's leader when it has gone, and tells brokers that the client lives.
"""

from __future__ import annotations

import asyncio
import logging
import os
import secrets
import socket
from collections.abc import Awaitable, Callable, Sequence

import msgspec

from dledger.client.cluster.denials import Refusals
from dledger.client.cluster.heartbeats import Heartbeats, Member
from dledger.client.cluster.leader_discovery import LeaderFinder
from dledger.client.cluster.nameservers import Nameservers
from dledger.client.cluster.replica_monitor import LeaderWatch
from dledger.client.cluster.replies import Requests, handle_push
from dledger.client.cluster.routes import RouteCache, TopicRoute, topic_route
from dledger.client.config import SessionConfig
from dledger.client.retry import AT_ONCE_MAX, Step, backoff_s, judge
from dledger.client.tasks import TaskSet
from dledger.clock import Clock
from dledger.codes import (
    AUTO_CREATE_TOPIC,
    EXT_LEADER_ADDRESS,
    EXT_NO_FORWARD,
    EXT_OUTCOME,
    EXT_TERM,
    OUTCOME_REFUSED,
    OUTCOME_UNKNOWN,
    PROBE_GROUP,
    RequestCode,
    ResponseCode,
)
from dledger.errors import (
    BrokerResponseError,
    ClientClosedError,
    ConnectFailedError,
    ConnectionLostError,
    DLedgerError,
    RequestTimeoutError,
    RouteNotFoundError,
)
from dledger.net.dns import NAMES
from dledger.remoting.authentication import CredentialsSource
from dledger.remoting.bodies import (
    ClusterInfo,
    ConsumerData,
    decode_cluster_info,
    decode_topic_route,
)
from dledger.remoting.client import ClientConfig, ClientConnection, RemotingClient
from dledger.remoting.commands import Command, Ext
from dledger.remoting.errors import response_error
from dledger.remoting.headers import to_ext
from dledger.remoting.nameserver_headers import GetRouteHeader
from dledger.runtime import forks
from dledger.runtime.lifecycle import LoopEnd, shielded, start_task
from dledger.tls.config import TlsConfig

logger = logging.getLogger(__name__)

_ATTEMPT_MIN_S = 0.2
SILENCE_S = 0.5  # without an answer, until the other replicas are asked
_MEET_MS = 5000  # between two looks for new broker groups
_GUESS_REFRESH_S = 1.0  # a topic that is about to be created gets its real route soon


def make_client_id() -> str:
    """Returns an identity that no other client has: host, process, chance."""
    return f"{socket.gethostname()[:64]}@{os.getpid()}#{secrets.token_hex(6)}"


class ClientSession:
    """Shared by the parts of one client. Belongs to the loop that `start` ran on."""

    def __init__(
        self,
        config: SessionConfig,
        nameservers: Sequence[str],
        clock: Clock,
        *,
        tls: TlsConfig | None = None,
        credentials: CredentialsSource | None = None,
        producer_group: str = "",
    ) -> None:
        self.config = config
        self.client_id = config.client_id  # made by `start` if it is empty
        self.routes = RouteCache()
        self.remoting = RemotingClient(
            ClientConfig(
                connect_timeout_s=config.connect_timeout_s,
                request_timeout_s=config.request_timeout_s,
            ),
            on_request=self._on_request,
            on_connection_lost=self._on_connection_lost,
            tls=tls,
            credentials=credentials,
        )
        self._clock = clock
        self.refusals = Refusals(self.now_ms)
        self._nameservers = Nameservers(nameservers, self.remoting)
        self._tasks = TaskSet()
        self._finder = LeaderFinder(
            self.routes, config, clock, probe=self._probe, refresh=self._refresh_groups
        )
        self._heartbeats = Heartbeats(
            self.routes, self.remoting, config.heartbeat_s, producer_group, self.refusals
        )
        self._watch = LeaderWatch(
            probe=self._probe,
            find_successor=self._find_successor,
            give_up=lambda address: self.remoting.give_up(address, "it leads no more"),
            spawn=self._tasks.spawn,
        )
        self.requests: Requests | None = None  # set by who asks
        self._fetching: dict[str, asyncio.Task[TopicRoute]] = {}
        # What brokers ask of clients, by code; set by the parts that can answer.
        self.request_handlers: dict[int, Callable[[ClientConnection, Command], None]] = {}
        self._route_listeners: list[Callable[[str], None]] = []
        self._groups_met_ms: int | None = None
        self._loop_end: LoopEnd | None = None
        self._started = False
        self._closed = False
        self._absence = "the client is closed or was not started"

    def __repr__(self) -> str:
        return f"<ClientSession {self.client_id} {self.routes!r}>"

    # --- life ---------------------------------------------------------------------------------

    async def start(self, end: Callable[[], Awaitable[object]] | None = None) -> None:
        """Begins to poll routes and send heartbeats. Needs nobody to be reachable yet.

        Where no nameserver can be reached, the log says so: who waits for messages would not know.

        Only now the client gets its identity: several processes may be forked from one that made
        it, and each starts a client of its own.

        Args:
            end: Closes the whole client; called when the loop ends while it is open.
        """
        if self._closed:
            raise ClientClosedError(self._absence)
        if not self._started:
            self._started = True
            self.client_id = self._heartbeats.client_id = self.client_id or make_client_id()
            forks.tell_in_child(self)
            self._loop_end = LoopEnd(end or self.close)
            await self._loop_end.watch()
            self._tasks.spawn(self._nameservers.look(), "look for a nameserver")
            self._tasks.spawn(self._poll_routes(), "route poll")
            self._tasks.spawn(self._heartbeats.run(), "heartbeats")

    async def close(self) -> None:
        """Says goodbye to the brokers and disconnects. A second call does nothing."""
        if self._closed:
            return
        self._closed = True
        if self._loop_end is not None:
            await self._loop_end.call_off()
        tasks = [*self._tasks.cancel(), *self._fetching.values()]
        for task in self._fetching.values():
            task.cancel()
        await self._finder.close()
        await asyncio.gather(*tasks, return_exceptions=True)
        if self._started:
            await self._heartbeats.close()
        await self.remoting.close()

    def check_open(self) -> None:
        """Raises `ClientClosedError` unless started, in this process, and not closed."""
        if self._closed or not self._started:
            raise ClientClosedError(self._absence)

    def forked(self) -> None:
        """Leaves everything to the parent, in a child that was forked from it."""
        if not self._closed:
            self._closed = True
            self._absence = f"the client is not usable here: {forks.LEFT_BEHIND}"
            self.remoting.forked()

    # --- routes -------------------------------------------------------------------------------

    async def route(
        self, topic: str, *, guess_queues: int = 0, refresh: bool = False
    ) -> TopicRoute:
        """Returns a topic's route, asking a nameserver if there is none yet.

        Args:
            topic: The topic's name.
            guess_queues: For a topic that does not exist yet, return the queues (at most so many
                of each broker) that its first send will create; 0: do not.
            refresh: Ask even if a route is known.

        Raises:
            RouteNotFoundError: (definite) No broker has the topic, none would create it.
            ConnectFailedError, RequestTimeoutError: No nameserver answers and no route is known.
        """
        self.check_open()
        known = self.routes.route(topic)
        if known is not None and not refresh and not (known.guessed and not guess_queues):
            return known
        task = self._fetching.get(topic)
        if task is None:
            task = start_task(self._fetch_route(topic, guess_queues), f"route {topic}")
            self._fetching[topic] = task
            task.add_done_callback(lambda done: self._fetched(topic, done))
        return await shielded(task)

    def refresh_soon(self, topic: str) -> None:
        """Asks for a topic's route again, in the background."""
        if not self._closed and topic not in self._fetching:
            known = self.routes.route(topic)
            guess = len(known.publish_queues) if known is not None and known.guessed else 0
            self._tasks.spawn(self._refresh_quietly(topic, guess), f"refresh {topic}")

    def on_route_change(self, callback: Callable[[str], None]) -> None:
        """Calls back with the topic whenever its queues or addresses changed."""
        self._route_listeners.append(callback)

    async def ask_nameserver(
        self, code: RequestCode, ext: Ext = None, body: bytes = b""
    ) -> Command:
        """Returns a nameserver's answer; goes to the next one if one cannot be reached.

        Raises:
            BrokerResponseError: The answer is an error.
            ConnectFailedError, ConnectionLostError, RequestTimeoutError: None answers.
        """
        if self._closed:
            raise ClientClosedError(self._absence)
        return await self._nameservers.ask(code, ext, body)

    async def every_nameserver(self, code: RequestCode, ext: Ext = None, body: bytes = b"") -> None:
        """Sends a request to all nameservers; they do not tell each other.

        Raises:
            PartlyDoneError, DLedgerError: As `everywhere`.
        """
        await self._nameservers.tell_all(code, ext, body)

    async def broker_names(self) -> list[str]:
        """Returns the names of the broker groups that a nameserver knows, sorted."""
        return sorted((await self.cluster_info()).brokers)

    async def cluster_info(self) -> ClusterInfo:
        """Returns all broker groups a nameserver knows, once their names have been looked up.

        Who asks brokers but once, as admin commands do, would not reach them in time otherwise.
        """
        info = await self._ask_groups()
        await NAMES.meet(at for data in info.brokers.values() for at in data.addresses.values())
        return info

    async def meet_groups(self) -> None:
        """Lets all broker groups hear of this client; for who waits for a topic to be created.

        Whichever of them creates it then knows who begins with its first message.
        """
        now_ms = self.now_ms()
        if self._groups_met_ms is None or now_ms - self._groups_met_ms >= _MEET_MS:
            self._groups_met_ms = now_ms
            await self._refresh_groups()
            self._heartbeats.soon()

    async def _ask_groups(self) -> ClusterInfo:
        """Asks a nameserver for all broker groups, and notes their addresses."""
        response = await self.ask_nameserver(RequestCode.GET_BROKER_CLUSTER_INFO)
        info = decode_cluster_info(response.body)
        now_ms = self.now_ms()
        for name, data in info.brokers.items():
            self.routes.note_group(name, data.addresses, now_ms)
        return info

    # --- leaders ------------------------------------------------------------------------------

    def has_leader(self, broker_name: str) -> bool:
        """Whether some address is believed to lead that group now."""
        return self.routes.book(broker_name).leader is not None

    def known_leader(self, broker_name: str) -> str | None:
        """Returns the address believed to lead a group now."""
        return self.routes.book(broker_name).leader

    def seek_leader(self, broker_name: str) -> None:
        """Looks for the group's leader in the background."""
        self._finder.seek_soon(broker_name)

    async def leader(self, broker_name: str, deadline: float, *, confirm: bool = False) -> str:
        """Returns the address believed to lead a group; looks for it if there is none.

        Args:
            broker_name: The group.
            deadline: On the loop's clock.
            confirm: Believe nothing: ask round until one says that it leads.

        Raises:
            ConnectFailedError: (definite) Nobody leads the group until the deadline.
            ClientClosedError: (definite) Closed meanwhile.
        """
        self.check_open()
        book = self.routes.book(broker_name)
        if confirm:
            book.leader = None
        return book.leader or await self._finder.find(broker_name, deadline)

    def note_answer(self, broker_name: str, address: str, response: Command) -> None:
        """Learns from an answer to something that only a leader does."""
        book = self.routes.book(broker_name)
        if response.code == ResponseCode.SERVICE_NOT_AVAILABLE:
            ext = response.ext
            term = ext.get(EXT_TERM)
            if term is None:
                return  # it does not say that it does not lead; it cannot serve: a full disk, say
            book.hinted(
                address,
                ext.get(EXT_LEADER_ADDRESS) or None,
                int(term) if term.isascii() and term.isdigit() else 0,
                self.now_ms(),
            )
        elif response.ext.get(EXT_OUTCOME) != OUTCOME_UNKNOWN:
            book.succeeded(address)

    def note_failure(self, broker_name: str, address: str, error: DLedgerError) -> None:
        """Learns from an attempt that got no answer."""
        if isinstance(error, (ConnectFailedError, ConnectionLostError, RequestTimeoutError)):
            self.routes.book(broker_name).failed(address, self.now_ms())

    async def ask_leader(
        self,
        broker_name: str,
        address: str,
        code: RequestCode,
        ext: Ext,
        body: bytes,
        *,
        timeout_s: float,
    ) -> Command:
        """Sends a request to a leader, but does not wait long for one that has been replaced.

        A process that is stopped, or beyond a broken network, keeps its connection and just does
        not answer. So after a while of silence the other replicas are asked; once one of them says
        that it serves as leader, the attempt is given up.

        Raises:
            RequestTimeoutError: No answer, or another replica leads meanwhile. Indefinite.
            Otherwise as `RemotingClient.request`.
        """
        request = start_task(self.remoting.request(address, code, ext, body, timeout_s=timeout_s))
        return await self.await_answer(broker_name, address, request, silent_s=0.0)

    def ready(self, broker_name: str) -> ClientConnection | None:
        """Returns the connection to a group's leader if a request would leave there at once."""
        if self._closed or not self._started:
            return None
        leader = self.routes.book(broker_name).leader
        return None if leader is None else self.remoting.ready(leader)

    async def await_answer(
        self,
        broker_name: str,
        address: str,
        request: asyncio.Future[Command],
        *,
        silent_s: float,
    ) -> Command:
        """Waits for a leader's answer as `ask_leader` does; cancels the request if it gives up.

        Args:
            broker_name, address: Who was asked.
            request: Under way.
            silent_s: For how long there has been no answer.
        """
        try:
            pause_s = max(0.0, SILENCE_S - silent_s)
            done, _ = await asyncio.wait({request}, timeout=pause_s)
            while not done:
                if await self._find_successor(broker_name, address):
                    raise RequestTimeoutError(f"no answer from {address}, which no longer leads")
                done, _ = await asyncio.wait({request}, timeout=SILENCE_S)
            return request.result()
        finally:
            request.cancel()

    async def long_poll(
        self, broker_name: str, address: str, code: RequestCode, ext: Ext, *, timeout_s: float
    ) -> Command:
        """Sends a request that a replica may hold for long; see the module `watch`.

        Raises:
            ConnectionLostError: Also if the replica fell silent and another one leads.
            Otherwise as `RemotingClient.request`.
        """
        self._watch.enter(broker_name, address)
        try:
            return await self.remoting.request(address, code, ext, timeout_s=timeout_s)
        finally:
            self._watch.leave(broker_name, address)

    async def _find_successor(self, broker_name: str, silent: str) -> bool:
        """Whether a replica other than the silent one says that it serves as leader."""
        book = self.routes.book(broker_name)
        others = [address for address in book.addresses if address != silent]
        answers = await asyncio.gather(*(start_task(self._serves(address)) for address in others))
        for address, serves in zip(others, answers, strict=True):
            if serves:
                book.failed(silent, self.now_ms())
                book.succeeded(address)
                return True
        return False

    async def _serves(self, address: str) -> bool:
        """Whether one of our replicas serves as leader; Apache's do not say what they refused."""
        try:
            answer = await self._probe(address)
        except DLedgerError:
            return False
        return (
            answer.code == ResponseCode.SYSTEM_ERROR
            and answer.ext.get(EXT_OUTCOME) == OUTCOME_REFUSED
        )

    async def call_leader(
        self,
        broker_name: str,
        code: RequestCode,
        header: Ext = None,
        body: bytes = b"",
        *,
        timeout_s: float | None = None,
        on_doubt: Callable[[], object] | None = None,
    ) -> Command:
        """Asks a group's leader, following it through a fail-over, until it answers.

        For requests that may be made twice without harm: attempts of unknown outcome are repeated.
        `on_doubt` is called for each of those: it may take effect even after this has returned,
        if it had left this machine and the network holds it back.

        Raises:
            BrokerResponseError: The leader refused; `code` and `remark` say why.
            ConnectFailedError, ConnectionLostError, RequestTimeoutError: Not answered in time.
            Each is `definite` only if no attempt can have had an effect.
        """
        loop = asyncio.get_running_loop()
        limit = timeout_s if timeout_s is not None else self.config.operation_timeout_s
        deadline = loop.time() + limit
        ext: dict[str, object] = dict(
            to_ext(header) if isinstance(header, msgspec.Struct) else header or {}
        )
        ext[EXT_NO_FORWARD] = "1"
        failures = hints = 0
        is_doubtful = False  # an attempt may have had an effect, or may have one yet
        silent = ""  # who has answered nothing since an attempt timed out there
        try:
            while True:
                address = await self.leader(broker_name, deadline, confirm=hints >= 2)
                if silent and silent != address:  # it may lead again when that attempt arrives
                    self.remoting.give_up(silent, "it leads no more")
                    silent = ""
                left = max(0.001, min(self.config.request_timeout_s, deadline - loop.time()))
                error: DLedgerError
                unknown = False
                try:
                    response = await self.ask_leader(
                        broker_name, address, code, ext, body, timeout_s=left
                    )
                    silent, unknown = "", response.ext.get(EXT_OUTCOME) == OUTCOME_UNKNOWN
                    self.note_answer(broker_name, address, response)
                    if response.code == ResponseCode.SUCCESS:
                        return response
                    error = response_error(response, address)
                except DLedgerError as exc:
                    self.note_failure(broker_name, address, exc)
                    error = exc
                failures += 1
                silent = address if isinstance(error, RequestTimeoutError) else silent
                verdict = judge(error)
                step, is_doubtful = verdict.step, is_doubtful or not verdict.definite
                if on_doubt is not None and not verdict.definite:
                    on_doubt()
                # A serving leader's "system error" is final, unless it says that leadership was
                # lost on the way: then the next leader is worth asking.
                final = step in (Step.ELSEWHERE, Step.GIVE_UP) or (
                    isinstance(error, BrokerResponseError)
                    and error.code == ResponseCode.SYSTEM_ERROR
                    and not unknown
                )
                if final:
                    raise error
                has_moved = step is Step.FIND_LEADER and self.known_leader(broker_name) != address
                hints = hints + 1 if has_moved else 0
                pause_s = 0.0 if has_moved and failures <= AT_ONCE_MAX else backoff_s(failures)
                # An attempt that cannot be answered in time would hide what the last one said.
                if loop.time() + pause_s >= deadline - min(_ATTEMPT_MIN_S, limit / 4):
                    raise error
                await asyncio.sleep(pause_s)
        except DLedgerError as last:
            if is_doubtful:
                last.definite = False  # type: ignore[misc]
            raise

    # --- groups -------------------------------------------------------------------------------

    def join(
        self, data: ConsumerData, topics: Sequence[str], on_change: Callable[[], None]
    ) -> Member:
        """Makes this client a member of a consumer group and tells all replicas at once.

        Args:
            data: Group and subscriptions, as heartbeats carry them.
            topics: Topics whose brokers are to be told.
            on_change: Called when a broker says that members came or went.
        """
        return self._heartbeats.join(data, topics, on_change)

    async def heartbeat_now(self) -> None:
        """Sends heartbeats to all brokers that this client deals with and awaits the answers."""
        await self._heartbeats.send_all()

    # --- inside -------------------------------------------------------------------------------

    async def _fetch_route(self, topic: str, guess_queues: int) -> TopicRoute:
        known = self.routes.route(topic)
        try:
            route = await self._ask_route(topic, topic)
        except BrokerResponseError as error:
            if error.code != ResponseCode.TOPIC_NOT_EXIST:
                raise
            if known is not None and not known.guessed:
                return known  # see the module `routes`
            if not guess_queues:
                raise RouteNotFoundError(f"no broker has topic {topic}") from error
            route = await self._guess_route(topic, guess_queues)
        except DLedgerError:
            if known is not None:
                return known
            raise
        if self.routes.update(route, self.now_ms()):
            self._heartbeats.soon()
            for listener in self._route_listeners:
                listener(topic)
        return route

    async def _ask_route(self, topic: str, answer_of: str, queues_max: int = 0) -> TopicRoute:
        header = GetRouteHeader(topic=answer_of, accept_standard_json_only=True, own_addresses=True)
        response = await self.ask_nameserver(RequestCode.GET_ROUTEINFO_BY_TOPIC, to_ext(header))
        data = decode_topic_route(response.body)
        return topic_route(topic, data, queues_max=queues_max or None, guessed=answer_of != topic)

    async def _guess_route(self, topic: str, queues_max: int) -> TopicRoute:
        try:
            return await self._ask_route(topic, AUTO_CREATE_TOPIC, queues_max)
        except BrokerResponseError as error:
            if error.code != ResponseCode.TOPIC_NOT_EXIST:
                raise
            raise RouteNotFoundError(
                f"no broker has topic {topic}, and none creates topics by itself; create it first"
            ) from error

    def _fetched(self, topic: str, task: asyncio.Task[TopicRoute]) -> None:
        self._fetching.pop(topic, None)
        if not task.cancelled():
            task.exception()  # seen; whoever awaits the task gets it

    async def _refresh_quietly(self, topic: str, guess_queues: int = 0) -> None:
        try:
            await self.route(topic, guess_queues=guess_queues, refresh=True)
        except DLedgerError as error:
            logger.debug("route refresh failed topic=%s error=%s", topic, error)

    async def _refresh_groups(self) -> None:
        try:
            await self._ask_groups()
        except DLedgerError as error:
            logger.debug("cluster refresh failed error=%s", error)

    async def _poll_routes(self) -> None:
        waited = 0.0
        while True:
            pause = min(self.config.route_poll_s, _GUESS_REFRESH_S)
            await asyncio.sleep(pause)
            waited += pause
            due = waited >= self.config.route_poll_s
            waited = 0.0 if due else waited
            for topic in self.routes.topics:
                route = self.routes.route(topic)
                if route is not None and (due or route.guessed):
                    guess = len(route.publish_queues) if route.guessed else 0
                    await self._refresh_quietly(topic, guess)

    async def _probe(self, address: str) -> Command:
        """Asks a replica what only the leader answers, and what no user needs a right for.

        A serving leader says that nobody consumes in that group (SYSTEM_ERROR).
        """
        ext = {"consumerGroup": PROBE_GROUP, EXT_NO_FORWARD: "1"}
        return await self.remoting.request(
            address,
            RequestCode.GET_CONSUMER_LIST_BY_GROUP,
            ext,
            timeout_s=self.config.probe_timeout_s,
        )

    def _on_request(self, connection: ClientConnection, command: Command) -> None:
        if command.code == RequestCode.NOTIFY_CONSUMER_IDS_CHANGED:
            self._heartbeats.members_changed(command.ext.get("consumerGroup", ""))
        elif command.code == RequestCode.PUSH_REPLY_MESSAGE_TO_CLIENT:
            error = handle_push(self.requests, command)
            if error is not None:
                connection.reply(command, ResponseCode.SYSTEM_ERROR, remark=str(error))
            else:
                connection.reply(command)
        elif (handler := self.request_handlers.get(command.code)) is not None:
            handler(connection, command)
        elif not command.is_oneway:
            connection.reply(
                command,
                ResponseCode.REQUEST_CODE_NOT_SUPPORTED,
                remark=f" request type {command.code} not supported",
            )

    def _on_connection_lost(self, connection: ClientConnection) -> None:
        self._heartbeats.connection_lost(connection.address)

    @property
    def nameservers(self) -> list[str]:
        """The nameservers' addresses."""
        return list(self._nameservers.addresses)

    def wall_ms(self) -> int:
        """Returns milliseconds since the epoch."""
        return self._clock.wall_ms()

    def now_ms(self) -> int:
        """Returns the monotonic time that the leader books reckon in."""
        return int(self._clock.monotonic() * 1000)
