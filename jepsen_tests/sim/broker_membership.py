"""Membership changes in the broker layer, modeled on `dledger replica rebuild`."""

from __future__ import annotations

import shutil

from broker.cluster.raft_setup import describe
from broker.disk.join_marker import Joining, write_joining
from dledger.raft.member_configuration import Configuration
from jepsen_tests.sim.broker_client import PORT
from jepsen_tests.sim.broker_server import state_directory
from jepsen_tests.sim.file_faults import unwatched
from jepsen_tests.sim.host import Host
from jepsen_tests.sim.membership import Operator


class BrokerOperator(Operator):
    """An operator that removes and rebuilds brokers."""

    def address(self, host: Host) -> str:
        """Return the broker's client address."""
        return f"{host.address}:{PORT}"

    def wipe(self, host: Host) -> None:
        """Erase all data of a host, including its LMDB state."""
        super().wipe(host)
        with unwatched():
            shutil.rmtree(state_directory(self._world) / host.name, ignore_errors=True)

    def invite(self, host: Host, joined: Configuration) -> None:
        """Write the join marker into the host's data directory."""
        member = joined.member(host.name)
        if member is None:
            raise LookupError(f"{host.name} is not a member of {joined}")
        leader = self._world.leader()
        is_switched = leader is not None and self._world.oracle.generation_of(leader.name)
        origin = leader.app.node.identity.origin if leader is not None and is_switched else None
        joining = Joining(host.name, member.incarnation, describe(joined, origin=origin))
        with unwatched():
            write_joining(state_directory(self._world) / host.name, joining)
