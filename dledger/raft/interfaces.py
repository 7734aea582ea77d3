"""Protocols between Raft and the log, the state machine, snapshots and the network.

`store.log.commit_log.CommitLog` implements the log and `BrokerStateMachine` the state machine. This
module imports neither.

An entry is *written* when the operating system has it, *durable* when it survives a power failure
of this replica, *committed* when it is durable on a majority, and *applied* when it is visible in
this replica's state machine.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

from dledger.errors import DLedgerError, StoreError
from dledger.group_origin import GroupOrigin

Buffer = bytes | bytearray | memoryview
ProposalCallback = Callable[[object, DLedgerError | None], None]


class LogEntry(Protocol):
    """A log entry. `record` is the header and body exactly as stored."""

    @property
    def index(self) -> int: ...  # noqa: D102

    @property
    def term(self) -> int: ...  # noqa: D102

    @property
    def body(self) -> Buffer: ...  # noqa: D102

    @property
    def record(self) -> Buffer: ...  # noqa: D102


class LogStorage(Protocol):
    """A replica's persistent Raft state: log entries, current term and vote.

    Call every method on the event loop. Syncs run in the background. A method that reads
    entries can raise `RepairPendingError`; it has then changed nothing.
    """

    record_header_bytes: int

    @property
    def first_index(self) -> int:
        """The index of the first retained entry; 1 for an empty log."""
        ...

    @property
    def last_index(self) -> int:
        """Index of the last entry written; 0 for an empty log."""
        ...

    @property
    def last_term(self) -> int:
        """Term of the last entry written; 0 for an empty log."""
        ...

    @property
    def durable_index(self) -> int:
        """The highest index that survives a power failure."""
        ...

    @property
    def offset_end(self) -> int:
        """Physical offset at which the next record will begin."""
        ...

    def offset_of(self, index: int) -> int:
        """Return the physical offset of an entry that is in the log."""
        ...

    @property
    def term(self) -> int:
        """The durable current term."""
        ...

    @property
    def voted_for(self) -> str | None:
        """The candidate that this replica voted for in `term`, or None."""
        ...

    def term_at(self, index: int) -> int | None:
        """Return the term of an entry, or None if it is not in the log."""
        ...

    @property
    def is_nearly_full(self) -> bool:
        """Whether the disk has little more space than the entries in flight will need."""
        ...

    def reserve(self, size_bytes: int) -> None:
        """Reserve space for records, or raise DiskFullError without changing anything."""
        ...

    def append(self, index: int, term: int, body: Buffer) -> None:
        """Write an entry at the end of the log, without syncing."""
        ...

    def append_records(self, entries: Sequence[Any]) -> None:
        """Write entries exactly as received from the leader, without syncing."""
        ...

    def decode_records(self, data: memoryview) -> Sequence[Any]:
        """Decode received records and verify their checksums."""
        ...

    def read_entries(self, first: int, count_max: int, bytes_max: int) -> Sequence[Any]:
        """Return consecutive entries from `first`; at least one if `first` is in the log."""
        ...

    def read_records(self, first: int, bytes_max: int) -> tuple[Sequence[Buffer], int]:
        """Return the stored bytes of consecutive entries from `first`, and the last index."""
        ...

    def truncate_from(self, index: int) -> None:
        """Delete the entry at `index` and all later ones. Durable on return."""
        ...

    def save_vote(self, term: int, voted_for: str | None) -> None:
        """Store the term and vote. Durable on return."""
        ...

    @property
    def members(self) -> bytes | None:
        """The encoded Raft membership last passed to `save_members`, or None."""
        ...

    def save_members(self, content: bytes) -> None:
        """Store the encoded membership state. Durable on return."""
        ...

    def subscribe_durable(self, callback: Callable[[int], None]) -> None:
        """Register a callback that runs on the event loop when `durable_index` advances."""
        ...

    def subscribe_failure(self, callback: Callable[[StoreError], None]) -> None:
        """Register a callback that runs on the event loop after a fatal disk error."""
        ...

    def request_sync(self) -> None:
        """Request a sync of all written entries."""
        ...


class StateMachine(Protocol):
    """The replicated state machine, to which committed entries are applied."""

    @property
    def applied_index(self) -> int:
        """The last index whose effects are stored; 0 at first."""
        ...

    def apply(self, entries: Sequence[Any]) -> Sequence[object]:
        """Apply consecutive entries and store the applied index, in one transaction.

        Entries whose first body byte is below 16 are Raft-internal and only advance the index.

        Returns:
            One result per entry.

        Raises:
            DiskFullError: Nothing was applied. The call may be retried.
        """
        ...


class StampedCommand(Protocol):
    """A command whose encoding contains its own physical offset in the log."""

    size_bytes: int

    def encode(self, body_offset: int) -> Buffer:
        """Return the encoded command, exactly `size_bytes` long.

        Called once, when the entry is appended.

        Args:
            body_offset: Physical offset of the command's first byte.
        """
        ...


class RaftListener(Protocol):
    """An observer of leadership changes. Called on the event loop."""

    def on_serving(self, term: int) -> None:
        """Handle this replica becoming a leader that has applied all earlier terms' entries."""
        ...

    def on_stopped_serving(self) -> None:
        """Handle this replica losing its leadership. Called only after `on_serving`."""
        ...

    def on_leader_changed(self, leader_id: str | None, term: int) -> None:
        """Handle a change of the known leader. `leader_id` is None if there is no leader."""
        ...


class Identity(NamedTuple):
    """The identity that a replica presents to its peers.

    Attributes:
        replica_id: The replica's name.
        incarnation: Distinguishes replicas with the same name.
        directory_id: A random ID generated with the data directory.
        raft_address: The address for other replicas; empty if unknown.
        level: The highest feature level that the replica supports; None if not reported.
        founders: The sorted IDs of the initial members. Empty if not reported, or if the
            membership has changed since.
        address: The address for clients. Empty if `raft_address` comes from the Raft
            configuration rather than from the replica's own settings.
        origin: The origin of the replica's broker group; None if not reported or not known.
        to_incarnation: The incarnation that it expects of the receiver; None if not reported.
        last_term: The term of its last log entry; 0 if not reported.
        to_directory_id: The directory ID that it has met for the receiver; empty if none.
        met: The incarnation and directory ID of each peer that it has met. Never sent as a whole.
        is_superseded: Whether it only offers repairs from a log of a former generation.
    """

    replica_id: str
    incarnation: int = 0
    directory_id: str = ""
    raft_address: str = ""
    level: int | None = None
    founders: tuple[str, ...] = ()
    address: str = ""
    origin: GroupOrigin | None = None
    to_incarnation: int | None = None
    last_term: int = 0
    to_directory_id: str = ""
    met: Mapping[str, tuple[int, str]] = {}
    is_superseded: bool = False


class PeerEndpoint(NamedTuple):
    """The addresses of a peer and the incarnation expected there.

    Attributes:
        incarnation: The expected incarnation.
        raft_address: The address in the Raft configuration.
        others: Fallback addresses to try if `raft_address` does not respond.
    """

    incarnation: int
    raft_address: str
    others: tuple[str, ...] = ()


class TransportReceiver(Protocol):
    """The node that a transport delivers to. Called on the event loop."""

    @property
    def identity(self) -> Identity:
        """This replica's identity."""
        ...

    def admit(self, peer: Identity) -> None:
        """Admit a peer, or raise a ReplicationError if it may not connect."""
        ...

    def on_reached(self, replica_id: str, raft_address: str) -> None:
        """Record the address at which a peer, or this replica, was reached."""
        ...

    def on_origin(self, origin: GroupOrigin) -> None:
        """Handle the origin of a peer that has refused this replica after a forced switch."""
        ...

    def on_refused(self, peer_id: str, error: DLedgerError) -> None:
        """Handle refusal by a peer. PeerRefusedError is temporary; other errors are final."""
        ...

    def on_message(self, peer_id: str, message: dict[str, Any]) -> None:
        """Handle a message. Messages from one peer arrive in the order sent."""
        ...

    def on_peer_up(self, peer_id: str) -> None:
        """Handle a new connection over which messages can be sent to the peer."""
        ...

    def on_peer_down(self, peer_id: str, *, reset: bool) -> None:
        """Handle a lost connection. Messages in flight to or from the peer are lost.

        Args:
            reset: The peer closed the connection, so its process has probably died.
        """
        ...


class RaftTransport(Protocol):
    """Ordered, at-most-once message delivery between the replicas of a Raft group."""

    async def start(self, receiver: TransportReceiver, peers: Mapping[str, PeerEndpoint]) -> None:
        """Start listening and connecting to the peers."""
        ...

    def set_peers(self, peers: Mapping[str, PeerEndpoint]) -> None:
        """Replace the set of peers to connect to."""
        ...

    async def stop(self) -> None:
        """Close the listener and all connections."""
        ...

    def send(self, peer_id: str, message: dict[str, Any]) -> bool:
        """Send a message without blocking. Return False if it was dropped."""
        ...

    def buffered_bytes(self, peer_id: str) -> int:
        """Return the number of bytes in the peer's send buffer."""
        ...

    def peer_level(self, peer_id: str) -> int | None:
        """Return the feature level that a connected peer supports, or None."""
        ...


class RepairLink(Protocol):
    """The connections over which replicas exchange records to repair their logs.

    Attributes:
        on_repair_message: Receives the sender's ID and each message of the `REPAIR_TYPES`.
    """

    on_repair_message: Callable[[str, dict[str, Any]], None] | None

    def peer_ids(self) -> list[str]:
        """Return the IDs of the other replicas."""
        ...

    def peer_level(self, peer_id: str) -> int | None:
        """Return the feature level that a connected peer supports, or None."""
        ...

    def send(self, peer_id: str, message: dict[str, Any]) -> bool:
        """Send a message. Return False if it was dropped."""
        ...


class SnapshotReader(Protocol):
    """A complete, immutable snapshot of the state, opened for sending."""

    @property
    def applied_index(self) -> int:
        """The index of the last entry that the snapshot includes."""
        ...

    @property
    def size_bytes(self) -> int:
        """The size of the snapshot."""
        ...

    @property
    def crc(self) -> int:
        """The CRC-32 of the snapshot."""
        ...

    def read(self, position: int, size_bytes: int) -> bytes:
        """Read a piece. The result is short only at the end of the snapshot."""
        ...

    def close(self) -> None:
        """Release the snapshot."""
        ...


class SnapshotWriter(Protocol):
    """A snapshot being received."""

    @property
    def position(self) -> int:
        """Bytes stored so far."""
        ...

    def write(self, data: bytes) -> None:
        """Store the next piece, or raise DiskFullError without storing it."""
        ...

    def abort(self) -> None:
        """Discard the received data."""
        ...


class SnapshotExchange(Protocol):
    """Raft's access to a replica's snapshots. Call on the event loop."""

    @property
    def catch_up_index(self) -> int:
        """The index that the log must reach to catch up with an installed snapshot, or 0."""
        ...

    def open_newest(self) -> SnapshotReader | None:
        """Open the newest snapshot, or return None if there is none."""
        ...

    def receive(self, applied_index: int, size_bytes: int, crc: int) -> SnapshotWriter:
        """Start receiving a snapshot, discarding any unfinished one."""
        ...

    def install(
        self,
        writer: SnapshotWriter,
        record: bytes,
        may_install: Callable[[], bool],
        done: Callable[[int | None, DLedgerError | None], None],
    ) -> None:
        """Replace the state with a snapshot, and the log with one that starts with `record`.

        The change is atomic: a crash leaves either the old log and state or the new ones.

        Args:
            writer: A completely received snapshot.
            record: The first entry of the new log, as stored.
            may_install: Called just before the change. If it returns False, nothing changes.
            done: Called with the resulting applied index, or with an error if nothing changed.

        Raises:
            StoreError: The disk failed. This may instead be reported as a replica failure.
        """
        ...


class EngineHost(Protocol):
    """The services that the engine needs from its node."""

    def buffered_bytes(self, peer_id: str) -> int:
        """Return the number of bytes in the peer's send buffer."""
        ...

    def send(self, peer_id: str, message: dict[str, Any]) -> bool:
        """Send a message. Return False if it was dropped."""
        ...

    def notify_committed(self, applied: int, ready: int) -> bool:
        """Notify proposers of committed entries. Return whether applying them can wait."""
        ...

    def apply(self, entries: Sequence[Any]) -> bool:
        """Apply committed entries and complete their proposals. Return False to retry later."""
        ...

    def first_commands(self) -> list[bytes]:
        """Return the commands that precede a new leader's no-op. Usually there are none."""
        ...

    def state_changed(self) -> None:
        """Handle a possible change of role, term or leader."""
        ...

    def members_changed(self) -> None:
        """Handle a Raft membership change taking effect or being committed."""
        ...

    def open_snapshot(self) -> SnapshotReader | None:
        """Open the newest snapshot, or return None if there is none."""
        ...

    def receive_snapshot(self, applied_index: int, size_bytes: int, crc: int) -> SnapshotWriter:
        """Start receiving a snapshot."""
        ...

    def install_snapshot(
        self,
        writer: SnapshotWriter,
        record: bytes,
        done: Callable[[DLedgerError | None], None],
    ) -> None:
        """Replace the state with a received snapshot, and the log with `record`."""
        ...

    def wake(self) -> None:
        """Schedule a call of `Engine.tick` as soon as possible."""
        ...

    def wake_within(self, delay_s: float) -> None:
        """Schedule a call of `Engine.tick` within `delay_s` seconds."""
        ...

    def awaits_followers(self) -> bool:
        """Return whether anything other than a commit is waiting for follower responses."""
        ...
