"""Keeps every nameserver informed about this replica.

Nameservers know nothing of each other, so each has a task of its own here. A replica registers
when its role or its topics change, when the connection to a nameserver was lost, and every few
seconds in any case. Broker id 0 is claimed only while this replica serves as leader, together with
the term: a nameserver never lets an older term replace a newer one.

Only the leader's topics count, so followers send none. A nameserver that says that it can put them
together gets all topics once, and then those that have changed. Any other gets all of them each
time, but no more often than `FULL_BYTES_PER_S` allows.

A nameserver that asks who reads from it has to know the group's users. It says so in its answer,
and gets them from the first replica that registers, then from the leader whenever they change.

Which topics have changed since when. Pure.

With thousands of topics, telling every nameserver all of them at each change costs more than
anything else a broker and a nameserver do.

What a replica tells nameservers of its group's users, for those that ask who reads.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import zlib
from collections import deque
from collections.abc import Iterable, Mapping, Sequence

from broker.access.users import read_rules, read_users
from broker.cluster.shared_address import SharedAddress
from broker.context import BrokerContext
from broker.topics.catalog import Catalog
from dledger.access.user_sync import SharedUser, encode_users
from dledger.codes import RequestCode, ResponseCode
from dledger.errors import DLedgerError
from dledger.model import TopicConfig
from dledger.remoting.bodies import DataVersion, RegisterBrokerBody, encode_register_broker
from dledger.remoting.client import RemotingClient
from dledger.remoting.errors import response_error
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
    """Counts changes, and remembers the names of the newest."""

    def __init__(self, changes_max: int = CHANGES_MAX) -> None:
        self.version = 0
        self._names: deque[tuple[int, tuple[str, ...]]] = deque(maxlen=changes_max)

    def note(self, names: Iterable[str]) -> None:
        """Notes that topics were created, changed or deleted."""
        self.version += 1
        self._names.append((self.version, tuple(names)))

    def note_all(self) -> None:
        """Notes that anything may have changed."""
        self.version += 1
        self._names.clear()

    def since(self, version: int) -> list[str] | None:
        """Returns the topics that changed after a version, sorted; None if that is forgotten.

        Cost: the changes since then.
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
    """Returns the body of a PUT_USERS: all users who may log in, with their secrets sealed."""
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
    """One nameserver."""

    __slots__ = ("address", "is_known", "known", "role_changed", "told_users", "wanted")

    def __init__(self, address: str) -> None:
        self.address = address
        self.wanted = asyncio.Event()
        self.role_changed = asyncio.Event()
        # The version of the topics that it has and takes changes of.
        self.known: DataVersion | None = None
        # The version of the users that we have told it.
        self.told_users: int | None = None
        # None until the first attempt ended: every change is logged once.
        self.is_known: bool | None = None


class Registrar:
    """Registers this replica. Satisfies `RaftListener`."""

    def __init__(
        self,
        context: BrokerContext,
        catalog: Catalog,
        client: RemotingClient,
        nameservers: Sequence[str],
        shared_address: SharedAddress,
    ) -> None:
        """Prepares registering.

        Args:
            context: What there is to say about this replica.
            catalog: Topics that the system needs.
            client: Connections to nameservers.
            nameservers: Their addresses.
            shared_address: Told to nameservers while this replica listens on it.
        """
        self._context = context
        self._catalog = catalog
        self._client = client
        self._shared_address = shared_address
        shared_address.on_changed(self._role_changed)
        self._targets = [_Target(address) for address in nameservers]
        self._tasks: list[asyncio.Task[None]] = []
        self._changes = ChangedTopics()
        self._topics_changed_ms = context.boot_ms
        self._users_version = 0
        self._numbers = itertools.count(1)
        # All topics, encoded, until they change: with thousands of them this is most of the work.
        self._body: tuple[DataVersion, bytes] | None = None

    def start(self) -> None:
        """Begins to register."""
        for target in self._targets:
            name = f"register-{target.address}"
            task = self._context.tasks.spawn(self._keep_registered(target), name)
            self._tasks.append(task)

    async def stop(self, timeout_s: float) -> None:
        """Stops registering and takes leave of every nameserver, as far as they answer in time."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        farewells = [self._unregister(target.address, timeout_s) for target in self._targets]
        await asyncio.gather(*farewells, return_exceptions=True)

    def topics_changed(self, names: Sequence[str] | None = None) -> None:
        """Registers again soon, with the topics of these names, or with all."""
        if names is None:
            self._changes.note_all()
        else:
            self._changes.note(names)
        self._topics_changed_ms = self._context.clock.wall_ms()
        self._register_soon()

    def users_changed(self) -> None:
        """Tells nameservers of the users soon, if they want to know them."""
        self._users_version += 1
        self._register_soon()

    def connection_lost(self, address: str) -> None:
        """Registers again at a nameserver that forgot us with the connection."""
        for target in self._targets:
            if target.address == address:
                target.known = target.told_users = None
                target.wanted.set()

    # --- RaftListener -----------------------------------------------------------------------

    def on_serving(self, term: int) -> None:
        """Registers as the leader everywhere, at once."""
        self._role_changed()

    def on_stopped_serving(self) -> None:
        """Registers as a follower everywhere, at once."""
        self._role_changed()

    def on_leader_changed(self, leader_id: str | None, term: int) -> None:
        """Does nothing: what counts is whether this replica serves."""

    # --- inside -----------------------------------------------------------------------------

    def _register_soon(self) -> None:
        for target in self._targets:
            target.wanted.set()

    def _role_changed(self) -> None:
        for target in self._targets:
            target.told_users = None  # what the leader before has told may be newer, or older
            target.role_changed.set()
        self._register_soon()

    async def _keep_registered(self, target: _Target) -> None:
        pause_s = RETRY_MIN_S
        while True:
            # Cleared before the state is read: a change meanwhile sets it again.
            target.wanted.clear()
            target.role_changed.clear()
            is_whole = target.known is None
            body, version = self._body_for(target)
            reason = await self._register(target, body, version)
            if reason and not is_whole:
                continue  # it may have forgotten what it had: all topics, at once
            self._note(target, reason)
            if not reason:
                pause_s = RETRY_MIN_S
                if target.known is None:
                    await _wait(target.role_changed, len(body) / FULL_BYTES_PER_S)
                await _wait(target.wanted, self._context.config.timing.register_interval_s)
            else:
                # A change of role does not hurry: the nameserver does not answer anyway.
                await asyncio.sleep(pause_s)
                pause_s = min(pause_s * 2, RETRY_MAX_S)

    async def _register(self, target: _Target, body: bytes, version: DataVersion) -> str:
        """Registers once; returns why that failed, "" if it did not."""
        header = RegisterBrokerHeader(
            broker_name=self._context.config.broker_name,
            broker_address=self._context.address,
            cluster_name=self._context.config.cluster_name,
            ha_server_address=self._context.config.replica.raft_address,
            broker_id=self._broker_id(),
            body_crc32=zlib.crc32(body) & 0x7FFF_FFFF,
            term=self._context.raft.term,
            shared_address=self._shared_address.held,
            has_users=self._context.guard is not None,
            life=self._context.boot_ms,
            number=next(self._numbers),
        )
        target.known = None
        try:
            answer = await self._client.request(
                target.address,
                RequestCode.REGISTER_BROKER,
                header,
                body,
                self._context.config.timing.register_timeout_s,
            )
            if answer.code != ResponseCode.SUCCESS:
                return f"code {answer.code}: {answer.remark}"
            response = answer.header(RegisterBrokerResponse)
            if response.knows_users is not None:
                leads = header.broker_id == LEADER_ID
                await self._tell_users(target, is_needed=not response.knows_users, leads=leads)
        except DLedgerError as error:
            return str(error) or type(error).__name__
        if header.broker_id == LEADER_ID and response.takes_changes:
            target.known = version
        return ""

    async def _tell_users(self, target: _Target, *, is_needed: bool, leads: bool) -> None:
        """Tells a nameserver who the users are, if it is for this replica to do so.

        Raises:
            DLedgerError: It does not know them; it is told with the next registration.
        """
        version = self._users_version
        if not is_needed and (not leads or target.told_users == version):
            return
        header = PutUsersHeader(
            broker_name=self._context.config.broker_name, broker_address=self._context.address
        )
        answer = await self._client.request(
            target.address,
            RequestCode.PUT_USERS,
            header,
            encoded_users(self._context.store.rows),
            self._context.config.timing.register_timeout_s,
        )
        if answer.code != ResponseCode.SUCCESS:
            raise response_error(answer, target.address)
        target.told_users = version

    def _note(self, target: _Target, reason: str) -> None:
        is_known = self._context.counters.nameservers[target.address] = not reason
        if is_known == target.is_known:
            return
        target.is_known = is_known
        if is_known:
            logger.info("registered: nameserver=%s", target.address)
        else:
            logger.warning(
                "registration failed, trying again: nameserver=%s reason=%s", target.address, reason
            )

    async def _unregister(self, address: str, timeout_s: float) -> None:
        header = UnregisterBrokerHeader(
            broker_name=self._context.config.broker_name,
            broker_address=self._context.address,
            cluster_name=self._context.config.cluster_name,
            broker_id=self._broker_id(),
            life=self._context.boot_ms,
        )
        try:
            code = RequestCode.UNREGISTER_BROKER
            await self._client.request(address, code, header, b"", timeout_s)
        except DLedgerError as error:
            logger.debug("unregistering failed: nameserver=%s reason=%s", address, error)

    def _broker_id(self) -> int:
        if self._context.raft.is_serving:
            return LEADER_ID
        return self._context.follower_broker_id

    def _body_for(self, target: _Target) -> tuple[bytes, DataVersion]:
        """Returns what a nameserver needs to know of the topics, and their version."""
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
            topics = registered_topics(self._catalog.system_topics(), self._context.store.topics)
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
    """Returns the topics to register: the stored ones, and system topics not stored yet."""
    return {**{topic.name: topic for topic in system}, **stored}


async def _wait(event: asyncio.Event, timeout_s: float) -> None:
    try:
        async with asyncio.timeout(timeout_s):
            await event.wait()
    except TimeoutError:
        return
