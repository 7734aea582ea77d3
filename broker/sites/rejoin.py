"""The return of a replica that a forced switch has superseded.

Its state may include lost entries, so it cannot truncate its log and carry on. It exports the lost
messages, asks the new leader for a new incarnation, moves its data aside and starts empty. A crash
at any step only repeats that step.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from broker.config import BrokerConfig
from broker.disk.join_marker import Joining
from broker.disk.stores import Stores
from broker.sites.export import export, export_directory
from broker.sites.lost_messages import LostMessages, first_lost_index
from broker.sites.salvaged_log import SalvagingReader
from dledger.codes import RequestCode, ResponseCode
from dledger.errors import CorruptRecordError, DLedgerError, ReplicaRemovedError
from dledger.raft.membership import HOW_TO_REBUILD, Superseded
from dledger.remoting.bodies.membership import GroupConfiguration
from dledger.remoting.bodies.migration import decode_body, encode_body
from dledger.remoting.bodies.routes import decode_cluster_info
from dledger.remoting.bodies.sites import RejoinReplica, ReplicaState
from dledger.remoting.client import RemotingClient
from dledger.remoting.commands import Command
from store.state.lmdb_env import store_errors

logger = logging.getLogger(__name__)

_TIMEOUT_S: Final = 3.0
_RETRY_S: Final = 0.5
_QUICK_ROUNDS: Final = 10


async def export_lost(
    config: BrokerConfig, stores: Stores, superseded: Superseded, now_ms: int
) -> None:
    """Export the messages that the new generation lacks, unless that is done.

    Raises:
        StoreError: The log cannot be read, or the files cannot be written.
    """
    directory = export_directory(config.data_directory, superseded.switched_ms)
    if directory.exists():
        return
    log = stores.log
    try:
        with store_errors(config.data_directory):
            lost = LostMessages(SalvagingReader(log), stores.store, superseded.switches, config)
        count = await export(lost, directory, now_ms)
    except CorruptRecordError:
        warn_of_missing_export()
        raise
    logger.warning(
        "exported the messages that a forced switch lost: count=%d first_index=%d directory=%s",
        count,
        lost.first_index,
        directory,
    )
    if lost.damaged:
        logger.error(
            "the export lacks the messages of damaged log entries; send the exports of all "
            "other former voters too, and check this disk: count=%d first_index=%d",
            len(lost.damaged),
            min(lost.damaged),
        )
    if lost.first_index < log.first_index:
        logger.warning(
            "retention has deleted some lost entries; of their messages, only the kept and the "
            "delayed ones were exported: first_index=%d last_index=%d",
            lost.first_index,
            log.first_index - 1,
        )


async def export_further_loss(
    config: BrokerConfig, stores: Stores, superseded: Superseded, joining: Joining, now_ms: int
) -> int:
    """Export again if a later forced switch has kept less than the one that this replica knows.

    Returns:
        The last index up to which the log is equal to the new leader's.

    Raises:
        StoreError: As for `export_lost`.
    """
    latest = superseded._replace(successor=joining.configuration.origin or superseded.successor)
    first, exported = (first_lost_index(stores.log, it.switches) for it in (latest, superseded))
    if first < exported:
        await export_lost(config, stores, latest, now_ms)
    return min(first, exported) - 1


def warn_of_missing_export() -> None:
    """Log that damage keeps this replica from exporting its lost messages."""
    logger.error(
        "the log is damaged, and no peer can repair it after a forced switch, so this replica "
        "exports nothing: send the exports of all other former voters, and %s",
        HOW_TO_REBUILD,
    )


async def readmission(
    config: BrokerConfig,
    superseded: Superseded,
    client: RemotingClient,
    serve_repairs: Callable[[], Awaitable[None]],
) -> Joining:
    """Wait until the new leader has admitted this replica again, and return its new identity.

    If that takes long, `serve_repairs` runs between the attempts.

    Raises:
        ReplicaRemovedError: The replica was removed from its broker group meanwhile.
    """
    own = config.replica

    async def ask(address: str) -> Command:
        response = await client.request(
            address, RequestCode.GET_REPLICA_STATE, None, b"", _TIMEOUT_S
        )
        if response.code != ResponseCode.SUCCESS:
            return response
        member = decode_body(response.body, ReplicaState).configuration.member(own.id)
        request = RejoinReplica(
            config.broker_name,
            own.id,
            superseded.incarnation,
            own.address,
            own.raft_address,
            superseded.switched_ms,
            replaces=superseded.incarnation if member is None else member.incarnation,
        )
        return await client.request(
            address, RequestCode.REJOIN_REPLICA, None, encode_body(request), _TIMEOUT_S
        )

    rounds, reason = 0, "no replica is known"
    while True:
        for address in await _addresses(config, superseded, client):
            try:
                response = await ask(address)
            except DLedgerError as error:
                reason = str(error)
                continue
            if response.code == ResponseCode.QUERY_NOT_FOUND:
                raise ReplicaRemovedError(f"{response.remark}: to bring it back, {HOW_TO_REBUILD}")
            if response.code == ResponseCode.SUCCESS:
                configuration = decode_body(response.body, GroupConfiguration)
                return Joining(own.id, configuration.next_incarnation - 1, configuration)
            reason = response.remark or reason
        rounds += 1
        if rounds % _QUICK_ROUNDS == 0:
            logger.warning("cannot rejoin after a forced switch yet: reason=%s", reason)
        await (asyncio.sleep(_RETRY_S) if rounds < _QUICK_ROUNDS else serve_repairs())


async def _addresses(
    config: BrokerConfig, superseded: Superseded, client: RemotingClient
) -> list[str]:
    """Return where the new leader may be, the most likely first. Any replica forwards to it."""

    async def routed(nameserver: str) -> list[str]:
        with suppress(DLedgerError, KeyError):
            code = RequestCode.GET_BROKER_CLUSTER_INFO
            response = await client.request(nameserver, code, None, b"", _TIMEOUT_S)
            group = decode_cluster_info(response.body).brokers[config.broker_name]
            return [address for _, address in sorted(group.addresses.items())]
        return []

    found = await asyncio.gather(*map(routed, config.nameservers))
    members = sorted(superseded.configuration.members, key=lambda member: member.is_voter)
    addresses = [
        *(address for each in found for address in each),
        *(member.address for member in members),
        *(replica.address for replica in config.replicas),
    ]
    return [address for address in dict.fromkeys(addresses) if address != config.replica.address]
