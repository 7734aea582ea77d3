"""What a broker asks of Raft and of its log: protocols."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Protocol

from dledger.errors import DLedgerError
from dledger.model import Role
from dledger.raft.group_configuration import Configuration
from dledger.raft.interfaces import Identity, LogEntry, RaftListener
from dledger.raft.membership_changes import Changes


class RaftView(Protocol):
    """What the broker asks of Raft; `dledger.raft.RaftNode` is one."""

    @property
    def role(self) -> Role: ...  # noqa: D102 - as RaftNode
    @property
    def term(self) -> int: ...  # noqa: D102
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
    def pending_bytes(self) -> int: ...  # noqa: D102

    @property
    def changes(self) -> Changes: ...  # noqa: D102
    @property
    def configuration(self) -> Configuration: ...  # noqa: D102
    @property
    def identity(self) -> Identity: ...  # noqa: D102
    @property
    def levels(self) -> dict[str, int]: ...  # noqa: D102

    def add_listener(self, listener: RaftListener) -> None:
        """Tells the listener about leadership from now on."""
        ...

    def peer_progress(self) -> dict[str, dict[str, int]]:
        """On a leader: how far each follower is."""
        ...

    def propose(
        self,
        command: Any,
        callback: Callable[[object, DLedgerError | None], None],
        on_committed: Callable[[], bool] | None = None,
    ) -> None:
        """Proposes a command; raises when it refuses, otherwise calls back once.

        Before that, it may call `on_committed`; see `RaftNode`.
        """
        ...

    async def submit(self, command: Any) -> object:
        """Proposes a command and waits until it is applied."""
        ...

    async def transfer_leadership(
        self, target: str | None = None, *, timeout_s: float = ...
    ) -> str | None:
        """Hands the leadership to another replica."""
        ...

    def apply_answered(self) -> None:
        """Applies the entries that were answered ahead of it."""
        ...

    async def read_barrier(self) -> None:
        """Waits until what is read here includes everything acknowledged before."""
        ...

    async def apply_barrier(self) -> None:
        """Waits until the followers that can be reached have applied what this leader has."""
        ...


class LogView(Protocol):
    """What the broker reads of the CommitLog."""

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
        """First physical offset held."""
        ...

    @property
    def offset_end(self) -> int:
        """Where the next record will begin."""
        ...

    @property
    def size_bytes(self) -> int:
        """Bytes of the log on disk."""
        ...

    def locate(self, physical_offset: int) -> tuple[int, int] | None:
        """Returns index and term of the entry that holds a byte."""
        ...

    def read(self, physical_offset: int, size_bytes: int) -> memoryview:
        """Returns stored bytes."""
        ...

    def read_entries(self, first: int, count_max: int, bytes_max: int) -> Sequence[LogEntry]:
        """Returns consecutive entries from `first`, none if it is not held."""
        ...
