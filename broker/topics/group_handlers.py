"""Handlers that create, change, delete and describe consumer groups."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping, Set

import msgspec

from broker import system_topics
from broker.access.config_changes import describe_change
from broker.access.permissions import (
    ADMINISTER,
    DELETE,
    DELETED_GROUPS_IN_BODY,
    GROUP_IN_BODY,
    GROUPS_IN_BODY,
    SEE,
    checks,
    on_group,
)
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.messages.lite_rules import group_rules
from broker.replicated import bindings, commands
from broker.replicated.interim_subscriptions import (
    subscriptions_of,
    with_subscriptions,
    without_subscriptions,
)
from broker.scheduling.bulk_changes import PartlyDoneError, change_each
from broker.task_health import FATAL_ERRORS
from broker.topics.attributes import (
    AttributeChange,
    alter,
    authorize_deletion,
    check_values,
    without_signs,
)
from broker.topics.auto_creation import check_capacity
from broker.topics.automatic_attributes import latest_group
from broker.topics.clearance import RecordDeletion
from broker.topics.initial_offsets import delete_topic
from dledger.access.policies import Kind, RequiredPermission
from dledger.attributes import Owner, check_unprotected
from dledger.codes import EXT_COPY, EXT_OUTPUT, LANGUAGE
from dledger.codes import RequestCode as Code
from dledger.errors import DLedgerError, GroupNotFoundError, InvalidParameterError
from dledger.message import validate_group
from dledger.model import GroupConfig
from dledger.remoting.bodies.config_tables import (
    DataVersion,
    GroupTable,
    decode_deleted_groups,
    decode_group_config,
    decode_group_configs,
    encode_group_config,
    encode_group_table,
)
from dledger.remoting.commands import Command
from dledger.remoting.headers import (
    DeleteGroupHeader,
    GetGroupConfigHeader,
)
from dledger.remoting.server import Connection
from dledger.teams import Quota
from dledger.topic_facts import Deletion

logger = logging.getLogger(__name__)

RETRY_QUEUES_MAX = 64
RETRY_MAX = 1_000_000


class GroupHandlers:
    """Handlers for the administration of consumer groups."""

    def __init__(
        self,
        context: BrokerContext,
        announce: Callable[[], Awaitable[None]],
        record: RecordDeletion,
    ) -> None:
        """`announce` is that of `Rounds`."""
        self._context = context
        self._announce = announce
        self._record = record

    @handles(
        Code.UPDATE_AND_CREATE_SUBSCRIPTION_GROUP, at=HandledBy.LEADER, requires=[GROUP_IN_BODY]
    )
    async def put(self, connection: Connection, command: Command) -> None:
        """Create or update a consumer group. Idempotent. Serving leader only.

        Durability: committed on a majority and applied here before the response.
        """
        group = decode_group_config(command.body)
        if command.client_language != LANGUAGE:
            group = self._altered(group)
        else:  # dledger's clients replace all attributes
            group = msgspec.structs.replace(group, attributes=without_signs(group.attributes))
        await self._put(command, [group])
        await self._context.raft.apply_barrier()
        connection.reply(command)

    @handles(
        Code.UPDATE_AND_CREATE_SUBSCRIPTION_GROUPS, at=HandledBy.LEADER, requires=[GROUPS_IN_BODY]
    )
    async def put_many(self, connection: Connection, command: Command) -> None:
        """Create or update several consumer groups. If any is invalid, change none."""
        groups = decode_group_configs(command.body)
        await self._put(command, [self._altered(group) for group in groups])
        await self._context.raft.apply_barrier()
        connection.reply(command)

    @handles(
        Code.DELETE_SUBSCRIPTION_GROUP,
        at=HandledBy.LEADER,
        requires=[on_group(DELETE, "groupName")],
    )
    async def delete(self, connection: Connection, command: Command) -> None:
        """Delete a consumer group and its retry topic. With `cleanOffset`, also delete its offsets.

        Its dead letters stay. Succeed if the group does not exist.
        """
        header = command.header(DeleteGroupHeader)
        self._check_deletable(header.group)
        await self._delete(command, header.group, with_offsets=header.clean_offset)
        deletion = Deletion(group=header.group, with_offsets=header.clean_offset)
        ext = await self._record(command, deletion)
        await self._context.raft.apply_barrier()
        connection.reply(command, 0, ext)

    @handles(
        Code.DELETE_SUBSCRIPTION_GROUP_LIST, at=HandledBy.LEADER, requires=[DELETED_GROUPS_IN_BODY]
    )
    async def delete_many(self, connection: Connection, command: Command) -> None:
        """Delete several consumer groups. If any name is invalid, delete none."""
        groups, with_offsets = decode_deleted_groups(command.body)
        for name in groups:
            self._check_deletable(name)
        await change_each(
            dict.fromkeys(groups),
            lambda name: self._delete(command, name, with_offsets=with_offsets),
        )
        await self._context.raft.apply_barrier()
        connection.reply(command)

    def _check_deletable(self, name: str) -> None:
        if not name:
            raise InvalidParameterError("the group name is empty")
        if system_topics.is_system_group(name):
            raise InvalidParameterError(f"the group[{name}] is a system group")
        check_unprotected(self._context.store.topic(system_topics.retry_topic(name)), "delete")

    async def _delete(self, command: Command, name: str, *, with_offsets: bool) -> None:
        self._context.gate.check()
        authorize_deletion(self._context, command, latest_group(self._context, name))
        is_bound = bindings.is_bound(self._context.store.rows, name)
        await self._context.raft.submit(
            commands.encode_delete_group(name, delete_offsets=with_offsets)
        )
        self._context.audit(command, f"deleted group {name}: with_offsets={with_offsets}")
        if is_bound and with_offsets:
            await self._announce()
        retries = system_topics.retry_topic(name)
        if self._context.store.topic(retries) is not None:
            try:
                await delete_topic(self._context, retries)
            except FATAL_ERRORS:
                raise
            except DLedgerError as error:
                raise PartlyDoneError(
                    f"consumer group {name} was deleted, but not its retry topic: {error}"
                ) from error
        logger.info("consumer group deleted: group=%s", name)

    @handles(
        Code.GET_SUBSCRIPTION_GROUP_CONFIG,
        at=HandledBy.HERE_THEN_LEADER,
        requires=[on_group(SEE, "group")],
    )
    def config(self, connection: Connection, command: Command) -> None:
        """Respond with one consumer group's configuration."""
        name = command.header(GetGroupConfigHeader).group
        group = self._context.store.group(name)
        if group is None:
            raise GroupNotFoundError(f"No group in this broker. group: {name}")
        connection.reply(command, body=encode_group_config(without_subscriptions(group)))

    @handles(
        Code.GET_ALL_SUBSCRIPTION_GROUP_CONFIG,
        at=HandledBy.HERE,
        requires=[
            checks("Sub or Get on any group, or Get on the cluster; lists what the user may see")
        ],
    )
    def all_configs(self, connection: Connection, command: Command) -> None:
        """Respond with the configurations of all consumer groups that the user may see.

        Raises:
            PermissionDeniedError: The user may not see any consumer group.
        """
        known = self._context.store.groups
        shown = self._context.visible(
            command, known, lambda name: RequiredPermission(Kind.GROUP, name, SEE)
        )
        groups = {name: without_subscriptions(known[name]) for name in shown}
        version = DataVersion(counter=self._context.store.applied_index)
        body = encode_group_table(GroupTable(groups=groups, data_version=version))
        connection.reply(command, 0, {"totalGroupNum": str(len(groups))}, body=body)

    # --- helpers ----------------------------------------------------------------------------

    def _altered(self, group: GroupConfig) -> GroupConfig:
        """Return a requested consumer group configuration with its attributes merged.

        As in RocketMQ, the request's attributes are changes to the stored attributes: `+name` or
        `name` sets an attribute, and `-name` removes it.
        """
        attributes = alter(self._stored_attributes(group.name), group.attributes)
        return msgspec.structs.replace(group, attributes=attributes)

    def _stored_attributes(self, name: str) -> Mapping[str, str]:
        known = self._context.store.group(name)
        return {} if known is None else without_subscriptions(known).attributes

    async def _put(self, command: Command, groups: list[GroupConfig]) -> None:
        for group in groups:
            before = self._stored_attributes(group.name)
            check_values(before, group.attributes, Owner.GROUP, self._context.store.level)
            _check_settings(group)
        wanted = {group.name: group for group in groups}
        self._check_capacity(command, wanted.keys())
        await change_each(wanted, lambda name: self._put_one(command, wanted[name]))

    async def _put_one(self, command: Command, group: GroupConfig) -> None:
        latest = latest_group(self._context, group.name)  # an administrator's may be in flight
        before = {} if latest is None else latest.attributes
        change = AttributeChange(Kind.GROUP, group.name, before, group.attributes)
        group = msgspec.structs.replace(group, attributes=change.authorize(self._context, command))
        self._context.gate.check()
        self._check_capacity(command, {group.name})
        group = with_subscriptions(group, subscriptions_of(latest))
        what = describe_change(self._context.store.group(group.name), group)
        with self._context.team_usage.creating(Quota.GROUPS, group.name):
            await self._context.raft.submit(commands.encode_put_group(group))
        if what:
            self._context.audit(command, what)
        change.audit(self._context, command)
        logger.info("consumer group created or updated: group=%s", group.name)

    def _check_capacity(self, command: Command, wanted: Set[str]) -> None:
        limit = self._context.config.limits.groups_max
        check_capacity("groups_max", limit, self._context.store.groups, wanted)
        if not (EXT_COPY in command.ext and self._context.may(command, ADMINISTER)):
            is_output = EXT_OUTPUT in command.ext and len(wanted) == 1
            self._context.team_usage.check_creation(Quota.GROUPS, wanted, is_output=is_output)


def _check_settings(group: GroupConfig) -> None:
    validate_group(group.name)
    if not 0 <= group.retry_queue_count <= RETRY_QUEUES_MAX:
        raise InvalidParameterError(
            f"invalid retryQueueNums {group.retry_queue_count}: expected 0 to {RETRY_QUEUES_MAX}"
        )
    if not -1 <= group.retry_max <= RETRY_MAX:
        raise InvalidParameterError(
            f"invalid retryMaxTimes {group.retry_max}: expected -1 to {RETRY_MAX}"
        )
    if not 0 < group.consume_timeout_minutes <= RETRY_MAX:
        raise InvalidParameterError(
            f"invalid consumeTimeoutMinute {group.consume_timeout_minutes}: expected 1 to "
            f"{RETRY_MAX}"
        )
    group_rules(group)
