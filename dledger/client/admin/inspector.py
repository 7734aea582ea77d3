"""Delivery history of a message, and changes to topic and consumer group attributes."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

import msgspec

from dledger.client.admin.group_config import change_group, group_config
from dledger.client.cluster.fan_out import fan_out
from dledger.client.cluster.session import ClientSession
from dledger.client.consumer.decompression import decode_messages
from dledger.codes import DEAD_LETTER_PREFIX, RETRY_PREFIX, RequestCode, ResponseCode
from dledger.errors import (
    BrokerResponseError,
    DLedgerError,
    GroupNotFoundError,
    InvalidParameterError,
)
from dledger.message import ReceivedMessage
from dledger.model import GroupConfig
from dledger.remoting.admin_headers import LocateMessageHeader, LocateMessageResponse
from dledger.remoting.bodies.backlogs import TimerInfo
from dledger.remoting.headers import QueryMessageHeader, to_ext

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin

_COPIES_MAX = 64
_LOCATE_TIMEOUT_S = 2.0
_NO_COPIES = (ResponseCode.QUERY_NOT_FOUND, ResponseCode.TOPIC_NOT_EXIST)


class ReplicaCopy(msgspec.Struct, frozen=True, kw_only=True):
    """State of a message on one replica.

    Attributes:
        address: The replica's address.
        replica_id: The replica's id, or empty if it did not report one.
        holds: Whether the replica has applied the message, or None if it did not respond.
        is_durable: Whether the replica has synced the message to disk.
        is_leader: Whether the replica is the leader.
    """

    address: str
    replica_id: str = ""
    holds: bool | None = None
    is_durable: bool = False
    is_leader: bool = False


class GroupView(msgspec.Struct, frozen=True, kw_only=True):
    """Delivery state of a message in one consumer group.

    Attributes:
        group: The consumer group.
        consumer_offset: The group's committed offset in the message's queue.
        is_passed: Whether the offset is past the message. The group then consumed the message, sent
            it back for redelivery or filtered it out.
        retries: Copies of the message in the group's retry topic, oldest first.
        dead_letters: Copies of the message in the group's dead-letter topic.
        scheduled: Redeliveries of the message that are not due yet.
        resent: Later copies in the message's own topic. Looked up only if it has dead letters.
        unreadable: The error if the copies could not be looked up, so that some may be missing.
    """

    group: str
    consumer_offset: int
    is_passed: bool
    retries: list[ReceivedMessage] = []
    dead_letters: list[ReceivedMessage] = []
    scheduled: list[TimerInfo] = []
    resent: list[ReceivedMessage] = []
    unreadable: str = ""


class Explanation(msgspec.Struct, frozen=True, kw_only=True):
    """Replication and delivery state of a message.

    Attributes:
        message: The stored message.
        index: Raft log index of the message's entry, or None if no replica reported it.
        term: Raft term of the message's entry, or None if no replica reported it.
        replicas: The state on each replica of the message's broker group.
        groups: The state in each consumer group that consumes the topic.
    """

    message: ReceivedMessage
    index: int | None
    term: int | None
    replicas: list[ReplicaCopy]
    groups: list[GroupView]


class Inspector:
    """Interface for tracing messages and changing attributes, from `AsyncAdmin.inspector`.

    Methods raise the same errors as `AsyncAdmin`.
    """

    def __init__(self, session: ClientSession, admin: AsyncAdmin) -> None:
        self._session = session
        self._admin = admin

    async def explain(self, message_id: str, topic: str | None = None) -> Explanation:
        """Return the replication and delivery state of the message with this id.

        Args:
            message_id: An offset message id or a unique key.
            topic: The message's topic. Required with a unique key.

        Raises:
            NotFoundError, InvalidParameterError: As for `AsyncAdmin.message`.
        """
        return await self.explain_message(await self._admin.message(message_id, topic))

    async def explain_message(
        self, message: ReceivedMessage, groups: Sequence[str] | None = None
    ) -> Explanation:
        """Return the replication and delivery state of a message read from its queue.

        `groups` are the consumer groups to describe; by default all that consume the topic.
        """
        info = await self._session.cluster_info()
        data = info.brokers.get(message.broker_name)
        addresses = sorted(data.addresses.values()) if data is not None else []
        results = await asyncio.gather(*(self._locate(each, message) for each in addresses))
        locations = [location for _, location in results if location is not None]
        # No nameserver lists a standby, or a replica that is down.
        members = {each for it in locations if it.is_leader for each in it.members.split(";")}
        unlisted = sorted(members - {"", *addresses})
        results += await asyncio.gather(*(self._locate(each, message) for each in unlisted))
        locations = [location for location in locations if location.index]
        if groups is None:
            groups = await self._admin.topic_consumers(message.topic)
        views = [await self._group(name, message) for name in groups]
        return Explanation(
            message=message,
            index=locations[0].index if locations else None,
            term=locations[0].term if locations else None,
            replicas=[copy for copy, _ in results],
            groups=[view for view in views if view is not None],
        )

    async def view(self, group: str, message: ReceivedMessage, offset: int) -> GroupView:
        """Return the delivery state of a message in a consumer group that is at `offset`.

        Read the offset first. The copies are looked up in the order in which a failed message moves
        through them, so none that was made before the offset passed the message is missed.
        """
        view = GroupView(
            group=group, consumer_offset=offset, is_passed=offset > message.queue_offset
        )
        if not message.unique_key:
            return msgspec.structs.replace(view, unreadable="the message has no unique key")
        retry_topic = RETRY_PREFIX + group
        try:
            timers = await self._admin.waiting().timers(retry_topic, unique_key=message.unique_key)
            retries = await self.copies(retry_topic, message)
            letters = await self.copies(DEAD_LETTER_PREFIX + group, message)
            resent = await self.copies(message.topic, message) if letters else []
        except BrokerResponseError as error:
            return msgspec.structs.replace(view, unreadable=error.remark)
        return msgspec.structs.replace(
            view,
            scheduled=[timer for each in timers.found.values() for timer in each.timers],
            retries=retries,
            dead_letters=letters,
            resent=[copy for copy in resent if copy.physical_offset > message.physical_offset],
            unreadable=timers.missing.get(message.broker_name, ""),
        )

    async def copies(self, topic: str, message: ReceivedMessage) -> list[ReceivedMessage]:
        """Return the newest messages of a topic that have a message's unique key, oldest first.

        Only the message's own broker group is asked. Nameservers may not know the topic yet.
        """
        header = QueryMessageHeader(
            topic=topic,
            key=message.unique_key,
            count_max=_COPIES_MAX,
            begin_timestamp_ms=0,
            end_timestamp_ms=2**63 - 1,
            is_unique_key=True,
        )
        name = message.broker_name
        try:
            response = await self._session.call_leader(name, RequestCode.QUERY_MESSAGE, header)
        except BrokerResponseError as error:
            if error.code in _NO_COPIES:
                return []
            raise
        found = [m for m in decode_messages(response.body, name) if m.unique_key == header.key]
        return sorted(found, key=lambda copy: copy.physical_offset)

    async def group(self, name: str) -> GroupConfig:
        """Return the settings of a consumer group.

        Raises:
            GroupNotFoundError: No broker group has the consumer group. Nothing took effect.
        """
        for broker_name in await self._session.broker_names():
            config = await group_config(self._session, broker_name, name)
            if config is not None:
                return config
        for config in await self._admin.groups():  # RocketMQ before 5.0 can only list all
            if config.name == name:
                return config
        raise GroupNotFoundError(f"no broker has consumer group {name}")

    async def change_topic(self, name: str, changes: Mapping[str, str | None]) -> None:
        """Set a topic's attributes in every broker group that has the topic.

        A value of None removes the attribute.

        Raises:
            TopicNotFoundError: No broker group has the topic. Nothing took effect.
            InvalidParameterError: A name or value contains a reserved character. Nothing took
                effect.
        """
        for key, value in changes.items():
            if "," in key + (value or "") or "=" in key:
                raise InvalidParameterError(
                    f"invalid attribute {key!r}: a name must not contain ',' or '=', and "
                    "a value must not contain ','"
                )
        configs, topology = await self._admin.topic(name), self._admin.topology()
        await fan_out(configs, lambda group: topology.change(group, configs[group], changes))

    async def change_group(
        self, name: str, changes: Mapping[str, str | None], **settings: int
    ) -> None:
        """Set a consumer group's attributes in every broker group that has the consumer group.

        A value of None removes the attribute. `settings` are fields of `GroupConfig` to change too.

        Raises:
            GroupNotFoundError: No broker group has the consumer group. Nothing took effect.
        """
        await change_group(self._session, name, changes, **settings)

    # --- internals ----------------------------------------------------------------------------

    async def _locate(
        self, address: str, message: ReceivedMessage
    ) -> tuple[ReplicaCopy, LocateMessageResponse | None]:
        ext = to_ext(LocateMessageHeader(physical_offset=message.physical_offset))
        try:
            response = await self._session.remoting.request(
                address, RequestCode.LOCATE_MESSAGE, ext, timeout_s=_LOCATE_TIMEOUT_S
            )
            if response.code == ResponseCode.QUERY_NOT_FOUND:
                return ReplicaCopy(address=address, holds=False), None
            if response.code != ResponseCode.SUCCESS:
                return ReplicaCopy(address=address), None
            location = response.header(LocateMessageResponse)
        except DLedgerError:
            return ReplicaCopy(address=address), None
        holds = location.is_applied and location.unique_key == message.unique_key
        copy = ReplicaCopy(
            address=address,
            replica_id=location.replica_id,
            holds=holds,
            is_durable=holds and location.is_durable,
            is_leader=location.is_leader,
        )
        return copy, location if holds else None

    async def _group(self, name: str, message: ReceivedMessage) -> GroupView | None:
        progress = await self._admin.consumer_progress(name, message.topic)
        location = (message.broker_name, message.queue_id)
        offsets = [p.consumer_offset for p in progress if (p.queue[1], p.queue[2]) == location]
        return await self.view(name, message, offsets[0]) if offsets else None
