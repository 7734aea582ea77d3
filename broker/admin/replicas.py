"""Handlers for TRANSFER_LEADER, HOLD_COMMITS, ADD_REPLICA, REMOVE_REPLICA and GET_REPLICAS."""

from __future__ import annotations

from typing import Final

from broker.access.permissions import ANY_USER, UPDATE, on_cluster
from broker.cluster.raft_setup import check_standby_flush, check_standby_level, describe
from broker.config import parse_address
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from dledger.codes import RequestCode as Code
from dledger.errors import ConfigError, InvalidParameterError
from dledger.raft.member_configuration import Configuration
from dledger.remoting.bodies.membership import encode_group_configuration
from dledger.remoting.bodies.migration import encode_body
from dledger.remoting.commands import Command
from dledger.remoting.headers import (
    AddReplicaHeader,
    HoldCommitsHeader,
    RemoveReplicaHeader,
    TransferLeaderHeader,
    TransferLeaderResponse,
    to_ext,
)
from dledger.remoting.server import Connection

HOLD_MAX_MS: Final = 1000


class ReplicaHandlers:
    """Handlers for leadership, commits and membership. Leader only."""

    def __init__(self, context: BrokerContext) -> None:
        self._context = context

    @handles(Code.TRANSFER_LEADER, at=HandledBy.LEADER, requires=[on_cluster(UPDATE)])
    async def transfer_leader(self, connection: Connection, command: Command) -> None:
        """Transfer leadership to another replica."""
        target = command.header(TransferLeaderHeader).replica_id or None
        config = self._context.config
        if target is None and len(self._context.raft.configuration.voters) == 1:
            raise InvalidParameterError(
                f"{config.replica_id} is the only voting replica of {config.broker_name}, so no "
                "other can lead: add one with `dledger broker-group add-replica`"
            )
        leader = await self._context.raft.transfer_leadership(target)
        if leader == config.replica_id:
            # A deposed leader may still believe that it leads, so confirm with a majority.
            await self._context.raft.read_barrier()
        self._context.audit(command, f"transferred leadership to {leader or 'another replica'}")
        response = TransferLeaderResponse(replica_id=leader or "")
        connection.reply(command, 0, to_ext(response))

    @handles(Code.HOLD_COMMITS, at=HandledBy.LEADER, requires=[on_cluster(UPDATE)])
    async def hold_commits(self, connection: Connection, command: Command) -> None:
        """Respond with the commit index, and keep it for a moment, for a backup's cut."""
        hold_ms = command.header(HoldCommitsHeader).hold_ms
        if not 0 <= hold_ms <= HOLD_MAX_MS:
            raise InvalidParameterError(f"holdMs must be from 0 to {HOLD_MAX_MS}, not {hold_ms}")
        commit_index = await self._context.raft.hold_commits(hold_ms / 1000)
        self._context.audit(command, f"held commits: hold_ms={hold_ms} index={commit_index}")
        connection.reply(command, body=encode_body(commit_index))

    @handles(Code.ADD_REPLICA, at=HandledBy.LEADER, requires=[on_cluster(UPDATE)])
    async def add(self, connection: Connection, command: Command) -> None:
        """Add a standby, or a learner that becomes a voter when it has caught up."""
        header = command.header(AddReplicaHeader)
        for address in (header.address, header.raft_address):
            try:
                parse_address(address)
            except ConfigError as error:
                raise InvalidParameterError(str(error)) from error
        changes, is_standby = self._context.raft.changes, bool(header.is_standby)
        if is_standby:
            check_standby_level(self._context.store)
            # A forced switch leaves standbys whatever the setting, and these may need a rebuild.
            if not ((origin := self._context.raft.identity.origin) and origin.switches):
                check_standby_flush(self._context.config)
        changed = await changes.add(
            header.replica_id, header.address, header.raft_address, is_standby=is_standby
        )
        self._context.audit(
            command,
            f"added {'standby' if is_standby else 'replica'} {header.replica_id}: "
            f"address={header.address} raft_address={header.raft_address}",
        )
        self._respond(connection, command, changed)

    @handles(Code.REMOVE_REPLICA, at=HandledBy.LEADER, requires=[on_cluster(UPDATE)])
    async def remove(self, connection: Connection, command: Command) -> None:
        """Remove a replica permanently. A leader transfers leadership before its removal."""
        header = command.header(RemoveReplicaHeader)
        changed = await self._context.raft.changes.remove(header.replica_id)
        self._context.audit(command, f"removed replica {header.replica_id}")
        self._respond(connection, command, changed)

    @handles(Code.GET_REPLICAS, at=HandledBy.LEADER, requires=[ANY_USER])
    async def configuration(self, connection: Connection, command: Command) -> None:
        """Respond with the committed membership of the broker group."""
        found, is_settled = await self._context.raft.changes.outcome()
        self._respond(connection, command, found, is_settled=is_settled)

    def _respond(
        self,
        connection: Connection,
        command: Command,
        found: Configuration,
        *,
        is_settled: bool = True,
    ) -> None:
        origin = self._context.raft.identity.origin
        response = describe(found, is_settled=is_settled, origin=origin)
        connection.reply(command, body=encode_group_configuration(response))
