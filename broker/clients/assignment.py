"""Broker-side queue assignment: QUERY_ASSIGNMENT and SET_MESSAGE_REQUEST_MODE.

A consumer requests its assignment across all broker groups from one broker. The route comes from a
nameserver. The members come from this broker's registry, since clients send heartbeats to every
broker. A topic's queues are assigned only to members that subscribe to it. Only the serving leader
assigns queues, because membership changes are announced from its registry.

Source: RocketMQ `QueryAssignmentProcessor`. Unlike in RocketMQ, the strategies that need client
settings (MACHINE_ROOM, CONFIG) are treated as unknown: the consumer keeps its assignment.
"""

from __future__ import annotations

import logging
from collections import OrderedDict
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from broker.access.permissions import ASSIGNMENT_IN_BODY, MODE_IN_BODY
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.replicated.commands import encode_entry
from broker.replicated.request_modes import MODES, PULL, ModeRow, SetRequestMode, request_mode
from broker.topics.auto_creation import AutoCreator, await_created
from broker.topics.remote_topics import topic_route
from dledger.allocation import strategy
from dledger.codes import RETRY_PREFIX, Permission
from dledger.codes import RequestCode as Code
from dledger.errors import (
    InvalidParameterError,
    PermissionDeniedError,
    TopicNotFoundError,
)
from dledger.message import validate_group
from dledger.model import MessageQueue
from dledger.remoting.bodies.pop import (
    decode_query_assignment,
    decode_request_mode,
    encode_assignments,
)
from dledger.remoting.bodies.routes import TopicRouteData
from dledger.remoting.client import RemotingClient
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection

logger = logging.getLogger(__name__)

SHARED_STRATEGIES: Final = ("AVG", "AVG_BY_CIRCLE", "CONSISTENT_HASH")
ROUTES_MAX: Final = 1024
ROUTE_VALID_S: Final = 5.0
_CLIENT_ID_LENGTH_MAX: Final = 512


class AssignmentHandlers:
    """Handlers that assign queues to the members of consumer groups."""

    def __init__(
        self,
        context: BrokerContext,
        creator: AutoCreator,
        client: RemotingClient,
        on_mode_set: Callable[[str], None],
    ) -> None:
        """Create the handlers.

        `client` connects to nameservers. `on_mode_set` is called with a consumer group whose
        members must request their assignments again.
        """
        self._context = context
        self._creator = creator
        self._client = client
        self._on_mode_set = on_mode_set
        # By topic, oldest first: the monotonic time of the route query, and the queues.
        self._routes: OrderedDict[str, tuple[float, tuple[MessageQueue, ...]]] = OrderedDict()

    @handles(Code.QUERY_ASSIGNMENT, at=HandledBy.LEADER, requires=[ASSIGNMENT_IN_BODY])
    async def query(self, connection: Connection, command: Command) -> None:
        """Respond with the queues assigned to a consumer and its request mode (pull or pop).

        If the topic's route, the consumer group's members or the assignment strategy is unknown,
        the response has no assignment and the consumer keeps its current queues.
        """
        body = decode_query_assignment(command.body)
        validate_group(body.group)
        if not 0 < len(body.client_id) <= _CLIENT_ID_LENGTH_MAX:
            raise InvalidParameterError(
                f"clientId must have 1 to {_CLIENT_ID_LENGTH_MAX} characters, not "
                f"{len(body.client_id)}"
            )
        mode = ModeRow()
        topic = self._context.store.topic(body.topic)
        if topic is not None and not body.topic.startswith(RETRY_PREFIX):
            mode = request_mode(self._context.store.rows, body.group, topic.topic_id)
        queues = await self._queues(body.topic)
        shared: Sequence[MessageQueue] | None = queues
        if queues is not None and body.message_model != "BROADCASTING":
            members = self._context.clients.client_ids(body.group, body.topic)
            shared = None
            if members and body.strategy in SHARED_STRATEGIES:
                shared = share(queues, members, body.client_id, body.strategy, mode)
        connection.reply(command, body=encode_assignments(shared, mode.mode))

    @handles(Code.SET_MESSAGE_REQUEST_MODE, at=HandledBy.LEADER, requires=[MODE_IN_BODY])
    async def set_mode(self, connection: Connection, command: Command) -> None:
        """Set whether a consumer group pulls or pops a topic.

        Durability: committed on a majority before the response.
        """
        body = decode_request_mode(command.body)
        if body.topic.startswith(RETRY_PREFIX):
            raise PermissionDeniedError("retry topic is not allowed to set mode")
        mode = MODES.get(body.mode)
        if mode is None:
            raise InvalidParameterError(f"mode {body.mode[:32]!r} is neither PULL nor POP")
        if not -1 <= body.share_queue_count < 1 << 31:
            raise InvalidParameterError(
                f"invalid popShareQueueNum {body.share_queue_count} (the number of other "
                "consumers whose queues a pop consumer shares): expected -1 to 2147483647"
            )
        self._context.existing_topic(body.topic)
        self._context.gate.check()
        await self._ensure_group(body.group)
        is_set = await self._context.raft.submit(
            encode_entry(SetRequestMode(body.group, body.topic, mode, body.share_queue_count))
        )
        if not is_set:
            raise TopicNotFoundError(f"topic {body.topic} does not exist")
        self._context.audit(
            command,
            f"set the request mode of group {body.group} in topic {body.topic}: "
            f"mode={body.mode} share_queue_count={body.share_queue_count}",
        )
        self._on_mode_set(body.group)
        connection.reply(command)

    async def _ensure_group(self, name: str) -> None:
        """Create a consumer group if it is missing, as the first heartbeat of a member would."""
        await await_created(partial(self._creator.ensure_group, name), f"group {name}")

    # --- routes ---------------------------------------------------------------------------------

    async def _queues(self, topic: str) -> tuple[MessageQueue, ...] | None:
        """Return a topic's readable queues in all broker groups, sorted. None if unknown."""
        now = self._context.clock.monotonic()
        known = self._routes.get(topic)
        if known is not None and now - known[0] < ROUTE_VALID_S:
            return known[1]
        if not self._context.config.nameservers:
            return self._own_queues(topic)
        route = await topic_route(self._client, self._context.config.nameservers, topic)
        if route is None:
            return None if known is None else known[1]
        queues = queues_of(topic, route)
        self._routes.pop(topic, None)
        if len(self._routes) >= ROUTES_MAX:
            self._routes.popitem(last=False)
        self._routes[topic] = (now, queues)
        return queues

    def _own_queues(self, topic: str) -> tuple[MessageQueue, ...] | None:
        config = self._context.store.topic(topic)
        if config is None:
            return None
        name = self._context.config.broker_name
        return tuple(MessageQueue(topic, name, n) for n in range(config.read_queue_count))


def queues_of(topic: str, route: TopicRouteData) -> tuple[MessageQueue, ...]:
    """Return the readable queues of a route, sorted."""
    return tuple(
        sorted(
            {
                MessageQueue(topic, entry.broker_name, number)
                for entry in route.queue_datas
                if entry.permission & Permission.READ
                for number in range(entry.read_queue_count)
            }
        )
    )


def share(
    queues: Sequence[MessageQueue], members: Sequence[str], me: str, name: str, mode: ModeRow
) -> list[MessageQueue]:
    """Return the queues assigned to one member.

    Args:
        queues: All queues of the topic, sorted.
        members: The client IDs of all members, sorted.
        me: The client ID of this member.
        name: The strategy's name on the wire.
        mode: The request mode. Popping members may share queues: either all of them (queue ID
            -1 then stands for a whole broker group), or those of the next
            `share_queue_count` members.
    """
    allocate = strategy(name)
    if mode.mode == PULL:
        return allocate(queues, members, me)
    count = mode.share_queue_count
    if count <= 0 or count >= len(members) - 1:
        brokers = sorted({queue.broker_name for queue in queues})
        return [MessageQueue(queues[0].topic, broker, -1) for broker in brokers]
    if me not in members:
        return []
    at = list(members).index(me)
    if len(members) > len(queues):
        return [queues[at % len(queues)]]
    near = [members[(at + step) % len(members)] for step in range(count + 1)]
    return sorted({queue for member in near for queue in allocate(queues, members, member)})
