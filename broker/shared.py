"""What the parts of one broker share."""
# ruff: noqa: D102 - methods are as in BrokerContext

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from broker.access.guard import Guard
from broker.access.needs import SEE_ALL
from broker.config import BrokerConfig
from broker.full_disk import WriteGate
from broker.insight.activity import Activity
from broker.insight.statistics import Counters, Statistics
from broker.members.registry import ClientRegistry
from broker.reading.long_polls import LongPolls
from broker.replicated.group_time import GroupClock
from broker.sending.appender import Appender
from broker.tasks import Tasks
from broker.topics.quotas import Quotas
from broker.views import LogView, RaftView
from dledger.access.policies import Need
from dledger.addresses import join_address
from dledger.clock import Clock
from dledger.raft.configuration import Member
from dledger.remoting.commands import Command
from store.state.state_store import StateStore


@dataclass(slots=True, kw_only=True)
class Shared:
    """A `broker.context.BrokerContext`, and what some parts use besides.

    Attributes:
        appender: Collects messages into proposals.
        clients: Who is connected, by group.
        long_polls: Pulls that wait.
        statistics: What passes through.
        activity: Who took what, for people who look for it.
        quotas: How much of it may.
        guard: Who may do what; None: nobody is asked.
        counters: What runtime information shows, by name.
    """

    config: BrokerConfig
    clock: Clock
    group_clock: GroupClock
    store: StateStore
    log: LogView
    raft: RaftView
    appender: Appender
    gate: WriteGate
    clients: ClientRegistry
    long_polls: LongPolls
    tasks: Tasks
    on_fatal: Callable[[BaseException], None]
    host: str
    port: int
    boot_ms: int
    statistics: Statistics
    grpc_address: str = ""
    activity: Activity = field(default_factory=Activity)
    quotas: Quotas = field(default_factory=Quotas)
    guard: Guard | None = None
    pid: int = field(default_factory=os.getpid)
    counters: Counters = field(default_factory=Counters)
    shared_host: Callable[[], bytes] = bytes

    def require(self, command: Command, *needs: Need) -> None:
        if self.guard is not None:
            self.guard.require(command, *needs)

    def may(self, command: Command, need: Need) -> bool:
        return self.guard is None or self.guard.may(command, need)

    def visible(
        self, command: Command, names: Iterable[str], need: Callable[[str], Need]
    ) -> list[str]:
        if self.may(command, SEE_ALL):
            return list(names)
        shown = [name for name in names if self.may(command, need(name))]
        if not shown:
            self.require(command, SEE_ALL)
        return shown

    @property
    def address(self) -> str:
        return join_address(self.host, self.port)

    @property
    def member(self) -> Member | None:
        return self.raft.configuration.member(self.config.replica_id)

    @property
    def follower_broker_id(self) -> int:
        member = self.member
        return self.config.follower_broker_id if member is None else member.number + 1

    def address_of(self, replica_id: str | None) -> str | None:
        member = self.raft.configuration.member(replica_id)
        return None if member is None else member.address
