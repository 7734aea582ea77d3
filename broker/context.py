"""What every part of a broker is given: protocols only.

A part that uses more of the broker names it in a protocol of its own, beside its code. What is
behind all of them is `broker.context.Shared`.

What the parts of one broker share.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Protocol

from broker.access.authorizer import Guard
from broker.access.permissions import SEE_ALL
from broker.append.appender import Appender
from broker.append.write_gate import WriteGate
from broker.config import BrokerConfig
from broker.interfaces import LogView, RaftView
from broker.replicated.group_clock import GroupClock
from broker.runtime.client_registry import ClientRegistry
from broker.runtime.consumer_activity import Activity
from broker.runtime.long_polls import LongPolls
from broker.runtime.quotas import Quotas
from broker.runtime.statistics import Counters, Statistics
from broker.tasks import Tasks
from dledger.access.policies import Need
from dledger.clock import Clock
from dledger.errors import (
    CorruptRecordError,
    DiskFailureError,
    InvariantError,
)
from dledger.net.addresses import join_address
from dledger.raft.group_configuration import Member
from dledger.remoting.commands import Command
from store.state.state_store import StateStore

# After these nothing of this replica is to be trusted: the process ends.
FATAL_ERRORS = (InvariantError, DiskFailureError, CorruptRecordError)


class BrokerContext(Protocol):
    """What every part may use.

    Attributes:
        config: As loaded, with the group's settings.
        clock: Time.
        group_clock: Time by which things get old, whatever wall clocks do.
        store: Replicated state as applied here.
        log: The CommitLog.
        raft: Proposals and leadership.
        gate: Whether writes are accepted.
        tasks: Owner of background work.
        on_fatal: Ends the process.
        host, port: Where clients reach this replica.
        grpc_address: Where 5.x clients are told to reach it, as `host:port`; empty: nowhere.
        boot_ms: When it started.
        pid: Of the process, for people.
        shared_host: Returns the address that goes with the leadership, packed, while it is here.
    """

    config: BrokerConfig
    clock: Clock
    group_clock: GroupClock
    store: StateStore
    log: LogView
    raft: RaftView
    gate: WriteGate
    tasks: Tasks
    host: str
    port: int
    grpc_address: str
    boot_ms: int
    pid: int

    @property
    def on_fatal(self) -> Callable[[BaseException], None]: ...
    @property
    def shared_host(self) -> Callable[[], bytes]: ...

    def require(self, command: Command, *needs: Need) -> None:
        """Returns if whoever sent a request may also do what its handler found it to touch.

        Raises:
            PermissionDeniedError: He may not.
        """
        ...

    def may(self, command: Command, need: Need) -> bool:
        """Whether whoever sent a request may see something; what he may not see is left out."""
        ...

    def visible(
        self, command: Command, names: Iterable[str], need: Callable[[str], Need]
    ) -> list[str]:
        """Returns those of all topics or groups that whoever sent a request may see.

        Args:
            command: The request.
            names: All there are.
            need: Returns what it takes to see one.

        Raises:
            PermissionDeniedError: He may see none.
        """
        ...

    @property
    def address(self) -> str:
        """Where clients reach this replica, as `host:port`."""
        ...

    @property
    def member(self) -> Member | None:
        """This replica in the group's configuration; None if it is not in it."""
        ...

    @property
    def follower_broker_id(self) -> int:
        """Under which broker id this replica registers while it does not lead."""
        ...

    def address_of(self, replica_id: str | None) -> str | None:
        """Returns the client address of a replica of the group, None for an unknown one."""
        ...


# ruff: noqa: D102 - methods are as in BrokerContext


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
