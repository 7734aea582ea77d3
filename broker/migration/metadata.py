"""Handlers for GET_METADATA and COPY_USERS, by which tools copy and compare broker groups."""

from __future__ import annotations

import asyncio
from collections.abc import Set
from typing import Final

from broker.access.permissions import GET, UPDATE, checks, of_user, on_cluster
from broker.access.users import read_rules, read_users
from broker.append.kept_share import room_bytes
from broker.context import BrokerContext
from broker.dedup.limit import expected_import_room, export_count
from broker.handler_registry import HandledBy, handles
from broker.other_groups import OtherGroups
from broker.replicated import filter_table
from broker.replicated.bindings import unbound_queues
from broker.replicated.feature_levels import Level
from broker.replicated.interim_subscriptions import without_subscriptions
from broker.replicated.live_settings import stored_settings
from broker.replicated.request_modes import request_modes
from broker.system_topics import is_system_group
from broker.topics.consumption import Consumption
from dledger.codes import RequestCode as Code
from dledger.config import flatten_config
from dledger.remoting.bodies.migration import CopyUsers, Metadata, decode_body, encode_body
from dledger.remoting.bodies.pop import RequestMode
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection

# Settings that clients would notice if they depended on the broker group that a message goes to.
CLUSTER_SETTINGS: Final = frozenset(
    {
        "cluster_name",
        "auto_create_topics",
        "auto_create_groups",
        "default_queue_count",
        "store.retention_hours",
        "timers.delay_levels",
        "timers.delay_max_s",
        "timers.recall_enable",
        "transactions.check_max",
        "access.report_only",
    }
)
STEP: Final = 100  # topics or users read per loop iteration
USERS_PER_REQUEST: Final = 100


class MetadataHandlers:
    """Handler that reports a broker group's topics, consumer groups, settings and users."""

    def __init__(self, context: BrokerContext) -> None:
        self._context = context

    @handles(
        Code.GET_METADATA,
        at=HandledBy.LEADER,
        requires=[on_cluster(GET), checks("lists the users that the user may see")],
    )
    async def metadata(self, connection: Connection, command: Command) -> None:
        """Respond with the metadata, including every change acknowledged before the request."""
        await self._context.raft.read_barrier()
        store, config = self._context.store, self._context.config
        consumers, users = await _consumers_by_topic(self._context), await self._users(command)
        settings = {name: text for name, text in flatten_config(config) if name in CLUSTER_SETTINGS}
        settings["access.credentials"] = "not set" if self._context.authorizer is None else "set"
        can_retire = store.level >= Level.DATA_IN_LOG
        body = Metadata(
            topics={
                name: topic
                for name, topic in store.topics.items()
                if not self._context.is_system_topic(name)
            },
            groups={
                name: without_subscriptions(g)
                for name, g in store.groups.items()
                if not is_system_group(name)
            },
            consumers={topic: sorted(groups) for topic, groups in consumers.items()},
            request_modes=[
                RequestMode(
                    group=group,
                    topic=topic.name,
                    mode=row.mode,
                    share_queue_count=row.share_queue_count,
                )
                for group, topic_id, row in request_modes(store.rows)
                if (topic := store.topic_by_id(topic_id)) is not None
            ],
            filters={
                name: filters
                for name in store.topics
                if (filters := dict(filter_table.of_topic(store.rows, name)))
            },
            settings=settings,
            live_settings=stored_settings(store.rows),
            users=users,
            teams=self._context.teams.by_name,
            kept_room_bytes=room_bytes(self._context.gate.kept_and_owed),
            id_count=export_count(self._context),
            id_room=expected_import_room(self._context),
            is_fenced=self._context.fence.is_fenced,
            is_retired=self._context.fence.stored.is_retired if can_retire else None,
            named_topics=[
                topic
                for name in sorted(config.named_topics)
                if (topic := store.topic(name)) is not None
            ],
        )
        connection.reply(command, body=encode_body(body))

    async def _users(self, command: Command) -> dict[str, dict[str, str]]:
        authorizer, rows = self._context.authorizer, self._context.store.rows
        if authorizer is None:
            return {}
        rules = read_rules(rows)
        described = {}
        for number, (name, user) in enumerate(read_users(rows).items(), 1):
            if self._context.may(command, of_user(name, GET)):
                described[name] = {
                    "secret": authorizer.fingerprint(name, user.secrets[0].sealed),
                    "type": "super" if user.is_super else "normal",
                    "status": "enabled" if user.is_enabled else "disabled",
                    "rules": ", ".join(sorted(map(str, rules.get(name, ())))) or "none",
                }
            if number % STEP == 0:
                await asyncio.sleep(0)
        return described


async def _consumers_by_topic(context: BrokerContext) -> dict[str, Set[str]]:
    """Return each topic's consumer groups here, without the built-in ones and unbound queues."""
    consumption, found = await Consumption.load(context), {}
    for number, topic in enumerate(list(context.store.topics.values()), 1):
        unbound = unbound_queues(context.store.rows, topic.topic_id)
        if groups := consumption.own_groups_of(topic.name) - unbound:
            found[topic.name] = groups
        if number % STEP == 0:
            await asyncio.sleep(0)
    return found


class UserCopyHandlers:
    """Handler that copies users and their rules to another broker group.

    The operator's own user may not exist in the target yet, so the source's leader logs in there as
    the cluster's own user. Secrets stay encrypted. `broker.admin.users` receives them.
    """

    def __init__(self, context: BrokerContext, others: OtherGroups) -> None:
        self._context = context
        self._others = others

    @handles(
        Code.COPY_USERS,
        at=HandledBy.LEADER,
        requires=[on_cluster(UPDATE), checks("a super user")],
    )
    async def copy(self, connection: Connection, command: Command) -> None:
        """Create the users that the target lacks, and respond with their names. Idempotent.

        Durability: committed on a majority of the target before the response.
        """
        target = decode_body(command.body, CopyUsers).target
        if self._context.authorizer is not None:
            self._context.authorizer.require_grantable(command, (), is_super=True)
        await self._context.raft.read_barrier()
        rules = read_rules(self._context.store.rows)
        users = [
            (name, user, rules.get(name, ()))
            for name, user in read_users(self._context.store.rows).items()
        ]
        created: list[str] = []
        for start in range(0, len(users), USERS_PER_REQUEST):
            batch = users[start : start + USERS_PER_REQUEST]
            response = await self._others.call(target, Code.IMPORT_USERS, batch)
            created += decode_body(response, list[str])
        self._context.audit(command, f"copied users to {target}: {','.join(created) or 'none'}")
        connection.reply(command, body=encode_body(created))
