"""Construction of this replica's Raft node, and upgrades of the feature level.

The feature level is the version of the replicated data formats that a broker group uses.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random as random_module
from collections.abc import Callable

import msgspec

from broker.config import BrokerConfig, parse_address
from broker.disk.join_marker import Joining, read_joining, record_start
from broker.disk.snapshot_install import Installer
from broker.replicated.command_types import ALWAYS_SYNCED
from broker.replicated.commands import encode_entry, encode_raise_level
from broker.replicated.feature_levels import NEWEST, OLDEST_SERVED, Level, LevelTooLowError
from broker.replicated.forced_switch import RewindConsumers
from broker.replicated.state_machine import BrokerStateMachine
from broker.replicated.topic_groups import is_seeding
from dledger.clock import Clock
from dledger.errors import ChangeRefusedError, DLedgerError, StoreError
from dledger.group_origin import GroupOrigin
from dledger.raft.engine import Engine
from dledger.raft.member_configuration import Configuration, Member, bootstrap
from dledger.raft.membership import has_applied_entries
from dledger.raft.node import RaftNode
from dledger.raft.repair_only_node import RepairOnlyNode
from dledger.raft.transport import TcpTransport, TransportConfig
from dledger.remoting.bodies.membership import GroupConfiguration, GroupMember
from store.log.commit_log import CommitLog
from store.state.state_store import StateStore

logger = logging.getLogger(__name__)

LEVEL_CHECK_S = 0.1


def first_configuration(config: BrokerConfig) -> Configuration:
    """Return the initial Raft configuration of a new broker group, from `broker.toml`."""
    members = [
        Member(
            id=replica.id,
            number=number,
            address=replica.address,
            raft_address=replica.raft_address,
            is_voter=not replica.standby,
            is_standby=replica.standby,
        )
        for number, replica in enumerate(config.replicas)
    ]
    return bootstrap(members)


def describe(
    configuration: Configuration, *, is_settled: bool = True, origin: GroupOrigin | None = None
) -> GroupConfiguration:
    """Convert a committed Raft configuration to the form used in responses and files."""
    return GroupConfiguration(
        index=configuration.index,
        term=configuration.term,
        next_incarnation=configuration.next_incarnation,
        members=tuple(
            GroupMember(
                id=member.id,
                number=member.number,
                incarnation=member.incarnation,
                address=member.address,
                raft_address=member.raft_address,
                is_voter=member.is_voter,
                is_standby=member.is_standby,
            )
            for member in configuration.members
        ),
        is_settled=is_settled,
        origin=origin,
    )


def _to_raft_configuration(configured: GroupConfiguration) -> Configuration:
    """Convert a configuration received from a leader to a Raft configuration."""
    members = tuple(Member(**msgspec.structs.asdict(member)) for member in configured.members)
    return Configuration(
        members=members,
        next_incarnation=configured.next_incarnation,
        index=configured.index,
        term=configured.term,
    )


def check_standby_level(store: StateStore) -> None:
    """Raise `LevelTooLowError` if a replica may run a version that takes standbys for learners."""
    if store.level < Level.DATA_IN_LOG:
        raise LevelTooLowError("a standby or a switch", Level.DATA_IN_LOG, store.level)


def check_standby_flush(config: BrokerConfig) -> None:
    """Raise `ChangeRefusedError` if a power failure could take entries that a standby has."""
    if config.store.flush == "async":
        raise ChangeRefusedError(
            f'{config.replica_id} runs with store.flush = "async", which does not allow standbys: '
            'set it to "sync", and restart the voters'
        )


def make_raft(
    config: BrokerConfig,
    log: CommitLog,
    machine: BrokerStateMachine,
    installer: Installer,
    *,
    clock: Clock,
    random: random_module.Random,
    on_fatal: Callable[[BaseException], None],
    engine_class: type[Engine],
    transport_class: type[TcpTransport],
) -> RaftNode:
    """Build this replica's Raft node without starting it.

    Raises:
        StoreError: The data directory belongs to another replica, has lost its log or
            cannot be written.
        ReplicaRemovedError: This replica was removed from its broker group.
    """
    joining = _own_joining(config) if log.members is None else None
    _check_intact(config, log, joining)
    log.always_sync(ALWAYS_SYNCED)
    is_empty = not log.last_index
    configured = first_configuration(config)
    node = RaftNode(
        replica_id=config.replica_id,
        bootstrap=configured if joining is None else _to_raft_configuration(joining.configuration),
        config=config.raft,
        log=log,
        machine=machine,
        transport=_make_transport(config, transport_class, random),
        clock=clock,
        random=random,
        on_fatal=on_fatal,
        snapshots=installer,
        engine_class=engine_class,
        incarnation=0 if joining is None else joining.incarnation,
        origin=GroupOrigin() if joining is None else joining.configuration.origin,
        level=NEWEST,
        level_min=OLDEST_SERVED,
        configured=configured,
    )
    if is_empty and config.store.flush == "async":
        log.sync()  # the node's first entry, so that a power loss cannot pass for a lost log
    with contextlib.suppress(StoreError, OSError):  # retried at the next start
        record_start(config.data_directory)
    return node


def make_repair_only_node(
    config: BrokerConfig,
    transport_class: type[TcpTransport],
    random: random_module.Random,
    members: bytes,
    node_class: type[RepairOnlyNode] = RepairOnlyNode,
) -> RepairOnlyNode:
    """Build the node of a replica that cannot take part in Raft. Raises like `make_raft`."""
    configured = first_configuration(config)
    return node_class(
        replica_id=config.replica_id,
        members=members,
        bootstrap=configured,
        configured=configured,
        transport=_make_transport(config, transport_class, random),
        level=NEWEST,
    )


def _make_transport(
    config: BrokerConfig, transport_class: type[TcpTransport], random: random_module.Random
) -> TcpTransport:
    return transport_class(
        TransportConfig(
            cluster_name=config.cluster_name,
            group_name=config.broker_name,
            replica_id=config.replica_id,
            listen_host=config.listen_host,
            listen_port=parse_address(config.replica.raft_address)[1],
            tls=config.tls,
        ),
        random,
    )


def _check_intact(config: BrokerConfig, log: CommitLog, joining: Joining | None) -> None:
    """Raise `StoreError` for a partial loss of the data directory that peers might not notice."""
    directory = config.data_directory
    rebuild = "this replica must be rebuilt"
    remedy = f"{rebuild}, or restored again if it has never started"
    if log.members is not None:
        if not log.last_index and has_applied_entries(log.members):
            raise StoreError(
                f"{directory} has lost its log, and with it acknowledged messages: {rebuild}"
            )
    elif joining is None:
        if 0 < log.last_term < log.term and log.voted_for is None:
            raise StoreError(f"{directory} has lost its join file or log/members: {remedy}")
    elif joining.has_started:
        raise StoreError(f"{directory} has lost log/members: {rebuild}")
    else:
        own = joining.configuration.member(joining.replica_id)
        is_restored = own is not None and own.is_voter  # all others join as learners
        if is_restored and log.last_index < joining.configuration.index:
            raise StoreError(
                f"{directory} was restored up to entry {joining.configuration.index}, but its log "
                f"ends with {log.last_index}: {remedy}"
            )


def _own_joining(config: BrokerConfig) -> Joining | None:
    joining = read_joining(config.data_directory)
    if joining is not None and joining.replica_id != config.replica_id:
        raise StoreError(
            f"data directory {config.data_directory} was prepared for replica "
            f"{joining.replica_id}, not for {config.replica_id}"
        )
    return joining


def restore_commands(level: int, at_ms: int) -> list[bytes]:
    """Return the commands that begin a restored broker group's generation.

    All its members were restored together, so the level need not wait for those that are down.
    """
    return [encode_raise_level(level), encode_entry(RewindConsumers(at_ms))]


def upgrade_commands(raft: RaftNode, store: StateStore) -> list[bytes]:
    """Return the command that takes new or old data to a level at which a leader serves.

    That level need not wait for replicas that are down, because none without it is admitted.
    """
    if store.level >= OLDEST_SERVED:
        return []
    return [encode_raise_level(max(OLDEST_SERVED, raft.group_level))]


class _Elected(asyncio.Event):
    """An event that is set when this replica starts to serve. Implements `RaftListener`."""

    def on_serving(self, term: int) -> None:
        self.set()

    def on_stopped_serving(self) -> None:
        pass

    def on_leader_changed(self, leader_id: str | None, term: int) -> None:
        pass


async def raise_level(raft: RaftNode, store: StateStore, mark: Callable[[int], None]) -> None:
    """Raise the broker group's feature level (data format version) as replicas are upgraded.

    Runs until the newest level is reached. See `broker.replicated.feature_levels`. `mark` records
    a reached level in the data directory.
    """
    reached, opened_at, elected = 0, store.level, _Elected()
    raft.add_listener(elected)
    while True:
        elected.clear()
        if raft.is_serving and raft.group_level > store.level:
            with contextlib.suppress(DLedgerError):  # the next leader retries
                await raft.submit(encode_raise_level(raft.group_level))
        with contextlib.suppress(DLedgerError):  # retried in the next round
            while raft.is_serving and is_seeding(store.rows):
                await raft.submit(encode_raise_level(store.level))
        if store.level > reached:
            with contextlib.suppress(StoreError, OSError):  # retried in the next round
                raft.set_feature_level(store.level)
                mark(store.level)
                reached = store.level
                if reached > opened_at:
                    logger.info(
                        "feature level raised in the broker group; releases that lack this level "
                        "can no longer join: level=%d",
                        reached,
                    )
        if reached == NEWEST and not is_seeding(store.rows):
            return
        # A new broker group must not refuse its first requests for lack of a level.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LEVEL_CHECK_S):
                await elected.wait()
