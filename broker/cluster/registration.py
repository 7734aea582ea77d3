"""Registration of this replica with every nameserver.

Nameservers are independent of each other, so each has its own task. A replica registers when its
role or topics change, after a lost connection, and every few seconds. It uses broker id 0 only
while serving as leader. The registration includes the term, and a nameserver never lets an older
term replace a newer one. It also includes the origin, and a nameserver refuses an older generation,
which thereby learns that it was replaced. A standby does not register.

Only the leader sends topics. With thousands of topics, sending all of them on each change would
dominate the cost of broker and nameserver. A nameserver that supports incremental registration
therefore gets all topics once and then only the changes. Other nameservers get all topics each
time, throttled to `FULL_BYTES_PER_S`.

A nameserver that authenticates reads needs the broker group's users, and says so in its response.
It gets them from the first replica that registers, and from the leader after each change.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import zlib
from collections import deque
from collections.abc import Iterable, Mapping, Sequence

from broker.access.users import read_rules, read_users
from broker.cluster.fencing import replicate_fence, reported_fence, reported_retirement
from broker.cluster.leader_address import SharedAddress
from broker.context import BrokerContext
from broker.replicated.applied_effects import AppliedEffects
from broker.replicated.feature_levels import Level
from broker.service import Service
from broker.task_health import FATAL_ERRORS
from broker.topics.auto_creation import AutoCreator
from dledger.access.user_sync import SharedUser, encode_users
from dledger.codes import EXT_CERTIFICATE_DAYS, EXT_ORIGIN, RequestCode, ResponseCode
from dledger.errors import DLedgerError
from dledger.group_origin import Generation, GroupOrigin, decode_origin, encode_origin
from dledger.model import TopicConfig
from dledger.remoting.bodies.config_tables import DataVersion, RegisterBrokerBody
from dledger.remoting.bodies.lists import decode_kv_table
from dledger.remoting.bodies.registration import encode_register_broker
from dledger.remoting.client import ClientConnection, RemotingClient
from dledger.remoting.commands import Command
from dledger.remoting.error_responses import response_error
from dledger.remoting.nameserver_headers import (
    PutUsersHeader,
    RegisterBrokerHeader,
    RegisterBrokerResponse,
    UnregisterBrokerHeader,
)
from store.state.feature_tables import RowReader

logger = logging.getLogger(__name__)

CHANGES_MAX = 4096


class ChangedTopics:
    """A version counter with a bounded history of changed topic names."""

    def __init__(self, changes_max: int = CHANGES_MAX) -> None:
        self.version = 0
        self._names: deque[tuple[int, tuple[str, ...]]] = deque(maxlen=changes_max)

    def record(self, names: Iterable[str]) -> None:
        """Record that topics were created, changed or deleted."""
        self.version += 1
        self._names.append((self.version, tuple(names)))

    def record_all(self) -> None:
        """Record that any topic may have changed."""
        self.version += 1
        self._names.clear()

    def since(self, version: int) -> list[str] | None:
        """Return the topics changed after `version`, sorted; None if the history is too short.

        Cost: linear in the number of changes since `version`.
        """
        if self.version - version > len(self._names):
            return None
        found: set[str] = set()
        for number, names in reversed(self._names):
            if number <= version:
                break
            found.update(names)
        return sorted(found)


def encoded_users(rows: RowReader) -> bytes:
    """Encode the body of PUT_USERS: all enabled users, with their secrets encrypted."""
    rules = read_rules(rows)
    return encode_users(
        SharedUser(
            name,
            tuple((secret.sealed, secret.valid_until_ms) for secret in user.secrets),
            user.is_super,
            rules.get(name, ()),
        )
        for name, user in read_users(rows).items()
        if user.is_enabled
    )


RETRY_MIN_S = 0.25
RETRY_MAX_S = 5.0
FULL_BYTES_PER_S = 4_000_000
LEADER_ID = 0


class _Target:
    """The registration state for one nameserver."""

    __slots__ = ("address", "is_known", "known", "role_changed", "sent_users_version", "wanted")

    def __init__(self, address: str) -> None:
        self.address = address
        self.wanted = asyncio.Event()
        self.role_changed = asyncio.Event()
        # The topic version that the nameserver has; the base for incremental registration.
        self.known: DataVersion | None = None
        # The user version last sent to the nameserver.
        self.sent_users_version: int | None = None
        # Whether the last attempt succeeded; None before the first. Changes are logged once.
        self.is_known: bool | None = None


class Registrar(Service):
    """The tasks that keep this replica registered with nameservers."""

    def __init__(
        self,
        context: BrokerContext,
        creator: AutoCreator,
        client: RemotingClient,
        nameservers: Sequence[str],
        shared_address: SharedAddress,
    ) -> None:
        """Create the registrar without starting it.

        Args:
            context: The broker context.
            creator: Source of the system topics.
            client: The client for requests to nameservers.
            nameservers: The nameserver addresses.
            shared_address: The address that moves with leadership. It is included in registrations
                while this replica listens on it.
        """
        self._context = context
        self._creator = creator
        self._client = client
        self._shared_address = shared_address
        shared_address.on_changed(self._role_changed)
        client.on_request = self._on_nameserver_request
        self._targets = [_Target(address) for address in nameservers]
        self._tasks: list[asyncio.Task[None]] = []
        self._changes = ChangedTopics()
        self._topics_changed_ms = context.boot_ms
        self._users_version = 0
        self._standing = self._current_standing()
        self._numbers = itertools.count(1)
        # Cached body with all topics. With thousands of topics, encoding dominates the cost.
        self._body: tuple[DataVersion, bytes] | None = None

    def start(self) -> None:
        """Start one registration task per nameserver."""
        for target in self._targets:
            name = f"register-{target.address}"
            task = self._context.tasks.spawn(self._keep_registered(target), name)
            self._tasks.append(task)

    async def stop(self, timeout_s: float) -> None:
        """Stop the tasks and unregister from each nameserver that responds in time."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        farewells = [self._unregister(target.address, timeout_s) for target in self._targets]
        await asyncio.gather(*farewells, return_exceptions=True)

    def topics_changed(self, names: Sequence[str] | None = None) -> None:
        """Schedule a registration for the named topics, or for all if `names` is None."""
        if names is None:
            self._changes.record_all()
        else:
            self._changes.record(names)
        self._topics_changed_ms = self._context.clock.wall_ms()
        self.register_soon()

    def on_applied(self, effects: AppliedEffects) -> None:
        """Schedule a registration if topics have changed, or the broker group was fenced."""
        if effects.topics:
            self.topics_changed(effects.topics)
        elif effects.fence:
            self.register_soon()

    def on_state_replaced(self) -> None:
        """Schedule a registration of all topics."""
        self.topics_changed()

    def on_access_changed(self) -> None:
        """Schedule sending the user list to the nameservers that authenticate clients."""
        self._users_version += 1
        self.register_soon()

    def register_soon(self) -> None:
        """Schedule a registration with every nameserver."""
        for target in self._targets:
            target.wanted.set()

    def connection_lost(self, address: str) -> None:
        """Schedule a full registration with the nameserver whose connection was lost.

        A nameserver forgets a replica as soon as that replica disconnects.
        """
        for target in self._targets:
            if target.address == address:
                target.known = target.sent_users_version = None
                target.wanted.set()

    # --- events -----------------------------------------------------------------------------

    def on_serving(self, term: int) -> None:
        """Register as the leader immediately."""
        self._role_changed()

    def members_changed(self) -> None:
        """Register again if this replica's generation has changed, or whether it is a standby."""
        if (standing := self._current_standing()) != self._standing:
            self._standing = standing
            self._role_changed()

    def on_stopped_serving(self) -> None:
        """Register as a follower immediately."""
        self._role_changed()

    # --- internals --------------------------------------------------------------------------

    def _on_nameserver_request(self, connection: ClientConnection, command: Command) -> None:
        """Register again when a nameserver reports that it dropped the route of a topic."""
        if command.code == RequestCode.DELETE_TOPIC_IN_NAMESRV and command.is_oneway:
            self.register_soon()
        else:
            remark = f" request type {command.code} not supported"
            connection.reply(command, ResponseCode.REQUEST_CODE_NOT_SUPPORTED, None, remark)

    def _current_standing(self) -> tuple[bool, Generation]:
        origin = self._context.raft.identity.origin or GroupOrigin()
        return self._context.is_standby, origin.generation

    def _reported_origin(self) -> str | None:
        """Return the origin, unless a peer runs a version that would not report it as leader."""
        raft = self._context.raft
        origin, reported = raft.identity.origin, filter(None, raft.levels.values())
        is_early = raft.is_serving and any(level < Level.DATA_IN_LOG for level in reported)
        if origin is None or origin.generation == Generation() or is_early:
            return None
        return encode_origin(origin)

    def _role_changed(self) -> None:
        for target in self._targets:
            target.sent_users_version = None  # the previous leader may have sent another version
            target.role_changed.set()
        self.register_soon()

    async def _keep_registered(self, target: _Target) -> None:
        pause_s = RETRY_MIN_S
        while True:
            # Clear before reading the state, so a concurrent change triggers another round.
            target.wanted.clear()
            target.role_changed.clear()
            if self._context.is_standby:
                await self._withdraw(target)
                await target.wanted.wait()
                continue
            is_whole = target.known is None
            body, version = self._body_for(target)
            reason = await self._register(target, body, version)
            await self._replicate_fence()
            if reason and not is_whole:
                continue  # the nameserver may have lost the base version: send all topics now
            self._record_result(target, reason)
            if not reason:
                pause_s = RETRY_MIN_S
                if target.known is None:
                    await _wait(target.role_changed, len(body) / FULL_BYTES_PER_S)
                await _wait(target.wanted, self._context.config.timing.register_interval_s)
            else:
                # A role change does not shorten the backoff: the nameserver is failing anyway.
                await asyncio.sleep(pause_s)
                pause_s = min(pause_s * 2, RETRY_MAX_S)

    async def _withdraw(self, target: _Target) -> None:
        if target.is_known is not None:
            target.is_known = target.known = None
            self._context.counters.nameservers.pop(target.address, None)
            await self._unregister(target.address, self._context.config.timing.register_timeout_s)

    async def _register(self, target: _Target, body: bytes, version: DataVersion) -> str:
        """Register once. Return the reason for a failure, or "" on success."""
        fence = self._context.fence
        header = RegisterBrokerHeader(
            broker_name=self._context.config.broker_name,
            broker_address=self._context.address,
            cluster_name=self._context.config.cluster_name,
            ha_server_address=self._context.config.replica.raft_address,
            broker_id=self._broker_id(),
            body_crc32=zlib.crc32(body) & 0x7FFF_FFFF,
            term=self._context.raft.term,
            shared_address=self._shared_address.bound_address,
            has_users=self._context.authorizer is not None,
            incarnation=self._context.boot_ms,
            number=next(self._numbers),
            is_fenced=reported_fence(self._context),
            is_retired=reported_retirement(self._context),
            fence_id=fence.stored.fence_id or None,
            origin=self._reported_origin(),
        )
        target.known = None
        try:
            response = await self._client.request(
                target.address,
                RequestCode.REGISTER_BROKER,
                header,
                body,
                self._context.config.timing.register_timeout_s,
            )
            if (routed := decode_origin(response.ext.get(EXT_ORIGIN))) is not None:
                self._context.raft.on_routed(routed)
            if response.code != ResponseCode.SUCCESS:
                return f"code {response.code}: {response.remark}"
            result = response.header(RegisterBrokerResponse)
            fence.observe(target.address, result.tombstone)
            days = response.ext.get(EXT_CERTIFICATE_DAYS, "")
            self._context.counters.nameserver_days[target.address] = days
            orders = decode_kv_table(response.body) if response.body else {}
            self._context.topic_orders.update(target.address, header.broker_name, orders)
            if result.knows_users is not None:
                leads = header.broker_id == LEADER_ID
                await self._send_users(target, is_needed=not result.knows_users, leads=leads)
        except DLedgerError as error:
            return str(error) or type(error).__name__
        if header.broker_id == LEADER_ID and result.takes_changes:
            target.known = version
        return ""

    async def _replicate_fence(self) -> None:
        try:
            await replicate_fence(self._context)
        except FATAL_ERRORS:
            raise
        except DLedgerError as error:
            logger.debug("cannot replicate the fence yet: reason=%s", error)

    async def _send_users(self, target: _Target, *, is_needed: bool, leads: bool) -> None:
        """Send the user list if the nameserver has none, or if it changed on this leader.

        Raises:
            DLedgerError: The request failed. The next registration retries it.
        """
        version, authorizer = self._users_version, self._context.authorizer
        if authorizer is not None and authorizer.is_replaying():
            return  # the nameserver would refuse the users that are still to be applied
        if not is_needed and (not leads or target.sent_users_version == version):
            return
        header = PutUsersHeader(
            broker_name=self._context.config.broker_name, broker_address=self._context.address
        )
        response = await self._client.request(
            target.address,
            RequestCode.PUT_USERS,
            header,
            encoded_users(self._context.store.rows),
            self._context.config.timing.register_timeout_s,
        )
        if response.code != ResponseCode.SUCCESS:
            raise response_error(response, target.address)
        target.sent_users_version = version

    def _record_result(self, target: _Target, reason: str) -> None:
        is_known = self._context.counters.nameservers[target.address] = not reason
        if is_known == target.is_known:
            return
        target.is_known = is_known
        if is_known:
            logger.info("replica registered with a nameserver: nameserver=%s", target.address)
        else:
            logger.warning(
                "cannot register with a nameserver, retrying: nameserver=%s reason=%s",
                target.address,
                reason,
            )

    async def _unregister(self, address: str, timeout_s: float) -> None:
        header = UnregisterBrokerHeader(
            broker_name=self._context.config.broker_name,
            broker_address=self._context.address,
            cluster_name=self._context.config.cluster_name,
            broker_id=self._broker_id(),
            incarnation=self._context.boot_ms,
        )
        try:
            code = RequestCode.UNREGISTER_BROKER
            await self._client.request(address, code, header, b"", timeout_s)
        except DLedgerError as error:
            logger.debug(
                "cannot unregister from a nameserver: nameserver=%s reason=%s", address, error
            )

    def _broker_id(self) -> int:
        if self._context.raft.is_serving:
            return LEADER_ID
        return self._context.follower_broker_id

    def _body_for(self, target: _Target) -> tuple[bytes, DataVersion]:
        """Return the registration body for a nameserver, and the version of its topic list."""
        version = DataVersion(
            counter=self._changes.version,
            state_version=self._context.raft.term,
            timestamp_ms=self._topics_changed_ms,
        )
        if self._broker_id() != LEADER_ID:
            return encode_register_broker(RegisterBrokerBody(data_version=version)), version
        known = target.known
        if known is not None and known.state_version == version.state_version:
            changed = self._changes.since(known.counter)
            if changed is not None:
                return encode_register_broker(
                    self._changed_topics(changed, known, version)
                ), version
        if self._body is None or self._body[0] != version:
            topics = registered_topics(self._creator.system_topics(), self._context.store.topics)
            body = RegisterBrokerBody(topics=topics, data_version=version)
            self._body = (version, encode_register_broker(body))
        return self._body[1], version

    def _changed_topics(
        self, names: Sequence[str], since: DataVersion, version: DataVersion
    ) -> RegisterBrokerBody:
        found = {name: self._context.store.topic(name) for name in names}
        return RegisterBrokerBody(
            topics={name: topic for name, topic in found.items() if topic is not None},
            removed=[name for name, topic in found.items() if topic is None],
            since=since,
            data_version=version,
        )


def registered_topics(
    system: Sequence[TopicConfig], stored: Mapping[str, TopicConfig]
) -> dict[str, TopicConfig]:
    """Return the topics to register: stored topics, plus system topics not stored yet."""
    return {**{topic.name: topic for topic in system}, **stored}


async def _wait(event: asyncio.Event, timeout_s: float) -> None:
    try:
        async with asyncio.timeout(timeout_s):
            await event.wait()
    except TimeoutError:
        return
