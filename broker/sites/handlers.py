"""Handlers for the requests that switch between sites, and for those that follow a switch."""

from __future__ import annotations

from msgspec.structs import replace

from broker.access.permissions import ANY_USER, UPDATE, on_cluster
from broker.cluster.raft_setup import check_standby_flush, check_standby_level, describe
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.replicated.commands import encode_entry
from broker.replicated.entry_times import time_until
from broker.replicated.feature_levels import Level
from broker.replicated.forced_switch import RewindConsumers, TrustOffsets, are_offsets_doubted
from dledger.codes import RequestCode as Code
from dledger.errors import ChangeRefusedError, NotFoundError
from dledger.group_origin import GroupOrigin
from dledger.remoting.bodies.migration import decode_body, encode_body
from dledger.remoting.bodies.sites import (
    LEADERLESS_MIN_S,
    ForceSwitch,
    KeptLog,
    RejoinReplica,
    ReplicaState,
    SupersedeSwitch,
    SwitchSite,
)
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection


class SiteHandlers:
    """Handlers that move a broker group's votes from one site to another."""

    def __init__(self, context: BrokerContext) -> None:
        self._context = context
        self._started_s = context.clock.monotonic()

    @handles(Code.GET_REPLICA_STATE, at=HandledBy.HERE, requires=[ANY_USER])
    def state(self, connection: Connection, command: Command) -> None:
        """Respond with this replica's own view of its broker group."""
        context, raft = self._context, self._context.raft
        is_settled = raft.configuration.index <= raft.commit_index
        leaderless_s = self._leaderless_s()
        may_be_forced = leaderless_s >= LEADERLESS_MIN_S
        state = ReplicaState(
            broker_name=context.config.broker_name,
            replica_id=context.config.replica_id,
            configuration=describe(raft.configuration, is_settled=is_settled),
            origin=self._origin(),
            position=raft.position,
            is_serving=raft.is_serving,
            leader_address=context.address_of(raft.leader_id) or "",
            leaderless_s=leaderless_s,
            last_time_ms=self._last_time_ms() if may_be_forced else None,
            deletes_early=may_be_forced and context.deletes_early(),
            is_damaged=context.counters.log_damaged > 0,
            has_bases=context.store.level >= Level.GROUP_FILTERS,
        )
        connection.reply(command, body=encode_body(state))

    @handles(Code.SWITCH_SITE, at=HandledBy.LEADER, requires=[on_cluster(UPDATE)])
    async def switch(self, connection: Connection, command: Command) -> None:
        """Begin a planned switch, which the leaders then complete by themselves. Idempotent."""
        context, active = self._context, decode_body(command.body, SwitchSite).active
        check_standby_level(context.store)
        if any(not (it.is_standby or it.id in active) for it in context.raft.configuration.members):
            check_standby_flush(context.config)
        # As voters, these would make the broker group delete messages early to fit their disks.
        standbys = [name for name in context.raft.configuration.standbys if name in active]
        if short := await context.short_replicas(standbys):
            raise ChangeRefusedError(
                f"cannot switch: the disk of {', '.join(short)} is too small for the log; free "
                "space there, for example by deleting its old-* directories"
            )
        await context.raft.changes.switch(active)
        context.audit(command, f"began a planned switch: active={','.join(active)}")
        connection.reply(command)

    @handles(Code.FORCE_SWITCH, at=HandledBy.HERE, requires=[on_cluster(UPDATE)])
    def force(self, connection: Connection, command: Command) -> None:
        """Continue the broker group from this replica's log, without the former majority."""
        context, request = self._context, decode_body(command.body, ForceSwitch)
        raft, replica_id = context.raft, context.config.replica_id
        if not raft.configuration.standbys:  # after a reboot, a state shows no level until replayed
            check_standby_level(context.store)
        if self._leaderless_s() < LEADERLESS_MIN_S or raft.position != request.position:
            raise ChangeRefusedError(
                f"{replica_id} has had a leader, has started or has switched a moment ago; "
                "try again"
            )
        kept = KeptLog(replica_id, context.log.last_index, self._last_time_ms())
        raft.force_switch(
            request.active,
            request.voters,
            lambda at_ms: encode_entry(RewindConsumers(at_ms, last_kept_ms=kept.time_ms or 0)),
        )
        context.audit(
            command, f"forced a switch: active={','.join(request.active)} last_index={kept.index}"
        )
        connection.reply(command, body=encode_body(kept))

    @handles(Code.SUPERSEDE_SWITCH, at=HandledBy.LEADER, requires=[on_cluster(UPDATE)])
    async def supersede(self, connection: Connection, command: Command) -> None:
        """Renumber the offsets, and then outrank any forced switch that this log has missed."""
        context, request = self._context, decode_body(command.body, SupersedeSwitch)
        raft = context.raft
        check_standby_level(context.store)
        if self._origin().switched_ms != request.switched_ms:
            raise ChangeRefusedError("the broker group has begun another generation; try again")
        at_ms = max(context.clock.wall_ms(), request.switched_ms + 1)
        if at_ms < request.since_ms:  # the missed switch would still be the later one
            raise ChangeRefusedError(
                f"the clock of {context.config.replica_id} is before the time from which to "
                "supersede: correct that clock or that time"
            )
        await raft.submit(encode_entry(RewindConsumers(at_ms)))
        raft.supersede()
        context.audit(command, f"superseded missed forced switches: since_ms={request.since_ms}")
        connection.reply(command)

    @handles(Code.TRUST_OFFSETS, at=HandledBy.LEADER, requires=[on_cluster(UPDATE)])
    async def trust_offsets(self, connection: Connection, command: Command) -> None:
        """End the doubt of a switch below feature level 5, and respond whether there was one.

        Durability: committed on a majority before the response.
        """
        context = self._context
        await context.raft.read_barrier()
        if was_doubted := are_offsets_doubted(context.store.rows):
            await context.raft.submit(encode_entry(TrustOffsets()))
            context.audit(command, "trusted the consumers' offsets after a forced switch")
            await context.raft.apply_barrier()
        connection.reply(command, body=encode_body(was_doubted))

    @handles(Code.REJOIN_REPLICA, at=HandledBy.LEADER, requires=[on_cluster(UPDATE)])
    async def rejoin(self, connection: Connection, command: Command) -> None:
        """Give a superseded replica a new incarnation, and respond with the membership.

        Raises:
            NotFoundError: The replica was removed, or another one has taken its place.
            ChangeRefusedError: The replica should try again later.
        """
        context, request = self._context, decode_body(command.body, RejoinReplica)
        raft, name = context.raft, request.replica_id
        is_own = request.broker_name == context.config.broker_name
        if not is_own or self._origin().switched_ms < request.switched_ms:
            raise ChangeRefusedError("this leader is not of the generation that replaced yours")
        await raft.read_barrier()
        member = raft.configuration.member(name)
        if member is None:
            raise NotFoundError(f"{name} was removed from {request.broker_name}")
        # Another incarnation without a vote can be from an earlier attempt, which had this address.
        is_newer = member.incarnation > request.incarnation
        is_elsewhere = is_newer and member.address != request.address
        if is_elsewhere or (member.incarnation != request.incarnation and member.is_voter):
            raise NotFoundError(f"another replica has taken the place of {name}")
        if name == context.config.replica_id or raft.peer_progress().get(name, {}).get("connected"):
            raise ChangeRefusedError(f"another replica is running as {name}")
        moved = replace(member, address=request.address, raft_address=request.raft_address)
        changed = await raft.changes.replace(moved, request.replaces)
        context.audit(command, f"readmitted replica {name} after a forced switch")
        connection.reply(command, body=encode_body(describe(changed, origin=self._origin())))

    def _origin(self) -> GroupOrigin:
        return self._context.raft.identity.origin or GroupOrigin()

    def _leaderless_s(self) -> float:
        context = self._context
        return min(context.raft.leaderless_s, context.clock.monotonic() - self._started_s)

    def _last_time_ms(self) -> int | None:
        return time_until(self._context.log, self._context.log.last_index)
