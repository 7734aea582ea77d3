"""The protocols through which handlers use Raft and the CommitLog."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Any, Protocol

from dledger.errors import DLedgerError
from dledger.group_origin import GroupOrigin, LogPosition
from dledger.model import Role
from dledger.raft.interfaces import Identity, LogEntry, RaftListener
from dledger.raft.member_configuration import Configuration
from dledger.raft.membership_changes import MembershipChanges


class RaftView(Protocol):
    """The part of `dledger.raft.RaftNode` that the broker uses."""

    @property
    def role(self) -> Role: ...  # noqa: D102 - as RaftNode
    @property
    def term(self) -> int: ...  # noqa: D102
    @property
    def leaderless_s(self) -> float: ...  # noqa: D102
    @property
    def leader_id(self) -> str | None: ...  # noqa: D102
    @property
    def is_serving(self) -> bool: ...  # noqa: D102
    @property
    def commit_index(self) -> int: ...  # noqa: D102
    @property
    def applied_index(self) -> int: ...  # noqa: D102
    @property
    def durable_index(self) -> int: ...  # noqa: D102
    @property
    def full_replicas(self) -> list[str]: ...  # noqa: D102
    @property
    def is_log_full(self) -> bool: ...  # noqa: D102
    @property
    def is_apply_blocked(self) -> bool: ...  # noqa: D102
    @property
    def pending_bytes(self) -> int: ...  # noqa: D102

    @property
    def changes(self) -> MembershipChanges: ...  # noqa: D102
    @property
    def configuration(self) -> Configuration: ...  # noqa: D102
    @property
    def identity(self) -> Identity: ...  # noqa: D102
    @property
    def position(self) -> LogPosition: ...  # noqa: D102
    @property
    def levels(self) -> dict[str, int]: ...  # noqa: D102

    def add_listener(self, listener: RaftListener) -> None:
        """Subscribe a listener to leadership changes."""
        ...

    def peer_level(self, peer_id: str) -> int | None:
        """Return the feature level that a connected peer supports, or None."""
        ...

    def peer_progress(self) -> dict[str, dict[str, int]]:
        """Return the replication progress of each follower. Leader only."""
        ...

    def propose(
        self,
        command: Any,
        callback: Callable[[object, DLedgerError | None], None],
        on_committed: Callable[[], bool] | None = None,
    ) -> None:
        """Propose a command. Either raise an error or call `callback` exactly once.

        `on_committed` may be called before `callback`; see `RaftNode`.
        """
        ...

    async def submit(self, command: Any) -> object:
        """Propose a command and wait until it is applied."""
        ...

    async def hold_commits(self, duration_s: float) -> int:
        """Commit nothing for a while, or end such a hold with 0. Return the commit index."""
        ...

    async def transfer_leadership(
        self, target: str | None = None, *, timeout_s: float = ...
    ) -> str | None:
        """Transfer leadership to another replica."""
        ...

    def force_switch(
        self, active: Collection[str], voters: Collection[str], command: Callable[[int], bytes]
    ) -> None:
        """Continue the broker group from this replica's log, as a new generation."""
        ...

    def supersede(self) -> None:
        """Begin a generation that only outranks the forced switches which this log has missed."""
        ...

    def on_routed(self, origin: GroupOrigin) -> None:
        """Handle a nameserver's refusal, which names a greater generation of the broker group."""
        ...

    def apply_deferred(self) -> None:
        """Apply the committed entries whose clients got a response before the entry was applied."""
        ...

    async def read_barrier(self, *, with_proposals: bool = False) -> None:
        """Wait until local reads include every write acknowledged before the call.

        With `with_proposals`, they also include every write proposed before it.
        """
        ...

    async def apply_barrier(self) -> None:
        """Wait until the reachable followers have applied everything that this leader has."""
        ...


class LogView(Protocol):
    """Read-only view of the CommitLog."""

    @property
    def first_index(self) -> int:
        """Index of the oldest entry."""
        ...

    @property
    def last_index(self) -> int:
        """Index of the newest entry."""
        ...

    @property
    def offset_min(self) -> int:
        """Physical offset of the oldest retained byte."""
        ...

    @property
    def offset_end(self) -> int:
        """Physical offset at which the next record will start."""
        ...

    @property
    def size_bytes(self) -> int:
        """Size of the log on disk."""
        ...

    @property
    def is_over_quota(self) -> bool:
        """Whether a disk quota refused the latest segment."""
        ...

    @property
    def index_rebuild_count(self) -> int:
        """How many missing or damaged index files of segments were rebuilt."""
        ...

    def verified_range(self, physical_offset: int) -> tuple[int, int]:
        """Return the range that a read at an offset verifies. It is empty in the tail cache."""
        ...

    def locate(self, physical_offset: int) -> tuple[int, int] | None:
        """Return the index and term of the entry that contains a physical offset."""
        ...

    def offset_of(self, index: int) -> int:
        """Return the physical offset of an entry that is in the log."""
        ...

    def read(self, physical_offset: int, size_bytes: int) -> memoryview:
        """Return the bytes stored at a physical offset."""
        ...

    def read_optional(self, physical_offset: int, size_bytes: int) -> memoryview | None:
        """Return them like `read`, or None if no replica has an intact copy."""
        ...

    def read_entries(self, first: int, count_max: int, bytes_max: int) -> Sequence[LogEntry]:
        """Return consecutive entries from index `first`, or none if it is not in the log."""
        ...

    def peek_entries(self, first: int, count_max: int, bytes_max: int) -> Sequence[LogEntry]:
        """Return entries like `read_entries`, but do not request the repair of damaged ones."""
        ...
