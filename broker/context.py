"""What every part of a broker is given: protocols only.

A part that uses more of the broker names it in a protocol of its own, beside its code. What is
behind all of them is `broker.shared.Shared`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Protocol

from broker.config import BrokerConfig
from broker.full_disk import WriteGate
from broker.replicated.group_time import GroupClock
from broker.tasks import Tasks
from broker.views import LogView, RaftView
from dledger.access.policies import Need
from dledger.clock import Clock
from dledger.errors import (
    CorruptRecordError,
    DiskFailureError,
    InvariantError,
)
from dledger.raft.configuration import Member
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
    def on_fatal(self) -> Callable[[BaseException], None]: ...  # noqa: D102 - as above
    @property
    def shared_host(self) -> Callable[[], bytes]: ...  # noqa: D102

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
