"""A Raft replica: connects the engine to the log, the state machine and the transport.

The node also tracks the leader's pending proposals and read barriers. It ticks the engine after a
message, a proposal or a finished sync, and when a timeout is due. It owns no thread; call every
method on the event loop.
"""

from __future__ import annotations

import asyncio
import logging
import random as random_module
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from functools import partial
from typing import Any, Final

import msgspec

from dledger.clock import Clock
from dledger.errors import (
    ChangeRefusedError,
    CommitTimeoutError,
    DiskFullError,
    DLedgerError,
    FlowControlError,
    ForeignReplicaError,
    InvalidParameterError,
    InvariantError,
    LeadershipLostError,
    NotLeaderError,
    PeerRefusedError,
    ProposalRejectedError,
    ProtocolError,
    RemoteProtocolError,
    StoreError,
    TransferFailedError,
)
from dledger.group_origin import GroupOrigin, LogPosition
from dledger.model import Role
from dledger.raft.apply_barrier import ApplyBarriers
from dledger.raft.config import RaftConfig
from dledger.raft.engine import Engine
from dledger.raft.interfaces import (
    Buffer,
    Identity,
    LogStorage,
    ProposalCallback,
    RaftListener,
    RaftTransport,
    SnapshotExchange,
    SnapshotReader,
    SnapshotWriter,
    StampedCommand,
    StateMachine,
)
from dledger.raft.leadership_transfer import LeadershipTransfer
from dledger.raft.member_configuration import Configuration, encode_entry
from dledger.raft.membership import Membership
from dledger.raft.membership_changes import MembershipChanges
from dledger.raft.messages import REPAIR_TYPES
from dledger.raft.pysyncobj_adapter import CANDIDATE, LEADER
from dledger.raft.quorum_logger import QuorumLogger

logger = logging.getLogger(__name__)

# Limits on completed but unapplied entries. Larger batches save little and stall the loop.
DEFERRED_APPLY_COUNT_MAX: Final = 16
DEFERRED_APPLY_BYTES_MAX: Final = 64 * 1024


class Proposal(msgspec.Struct, frozen=True):
    """An appended entry whose proposer is waiting for the outcome."""

    index: int
    term: int
    size_bytes: int
    deadline: float
    callback: ProposalCallback
    on_committed: Callable[[], bool] | None = None


class Proposals:
    """Proposals in flight, in log order. Each is completed exactly once.

    A callback may propose again or stop the replica, so each proposal is removed from the queue
    before its callback runs.
    """

    def __init__(self, on_raised: Callable[[BaseException], None]) -> None:
        """Create an empty queue.

        Args:
            on_raised: Receives exceptions from callbacks. The other callbacks still run.
        """
        self._waiting: deque[Proposal] = deque()
        self._on_raised = on_raised
        self.size_bytes = 0
        self.notified_index = 0  # the last entry whose `on_committed` was called
        self._notified_bytes = 0  # size of the notified but unapplied entries
        self._may_wait = True  # every notified entry allows deferred applying

    def __len__(self) -> int:
        return len(self._waiting)

    def __iter__(self) -> Iterator[Proposal]:
        return iter(self._waiting)

    def add(self, proposal: Proposal) -> None:
        """Track a proposal that was just appended."""
        self._waiting.append(proposal)
        self.size_bytes += proposal.size_bytes

    def committed(self, applied: int, ready: int) -> bool:
        """Call `on_committed` for the proposals after index `applied`, up to index `ready`.

        Stop when a proposal has no such callback, or its callback requires the entry to be applied
        immediately. Call this only in the term of the proposals. In a later term, other entries may
        have replaced them.

        Returns:
            Whether applying the entries up to `ready` can wait for a larger batch.
        """
        if self.notified_index <= applied:
            self.notified_index, self._notified_bytes, self._may_wait = applied, 0, True
        waiting = self._waiting
        while self._may_wait and self.notified_index < ready:
            position = self.notified_index + 1 - waiting[0].index if waiting else -1
            if (
                not 0 <= position < len(waiting)
                or (notify := waiting[position].on_committed) is None
            ):
                return False
            self.notified_index += 1
            self._notified_bytes += waiting[position].size_bytes
            self._may_wait = bool(self._call(notify))
        is_little = (
            ready - applied < DEFERRED_APPLY_COUNT_MAX
            and self._notified_bytes < DEFERRED_APPLY_BYTES_MAX
        )
        return self._may_wait and is_little

    def applied(self, entries: Sequence[Any], results: Sequence[object]) -> None:
        """Complete the proposals whose entries were applied, each with its result.

        A proposal is refused if the entry at its index is from another term.
        """
        waiting = self._waiting
        if not waiting:
            return
        for entry, result in zip(entries, results, strict=True):
            while waiting and waiting[0].index <= entry.index:
                proposal = waiting.popleft()
                if proposal.index == entry.index and proposal.term == entry.term:
                    self._complete(proposal, result, None)
                else:
                    text = "not stored: the entry was replaced by another leader's entry"
                    self._complete(proposal, None, ProposalRejectedError(text))

    def expire(self, now: float, error: Callable[[], DLedgerError]) -> None:
        """Fail the proposals whose deadline has passed."""
        while self._waiting and self._waiting[0].deadline <= now:
            self._complete(self._waiting.popleft(), None, error())

    def fail(self, error: DLedgerError) -> None:
        """Fail all proposals."""
        while self._waiting:
            self._complete(self._waiting.popleft(), None, error)

    def _complete(self, proposal: Proposal, result: object, error: DLedgerError | None) -> None:
        self.size_bytes -= proposal.size_bytes
        self._call(partial(proposal.callback, result, error))

    def _call(self, callback: Callable[[], object]) -> object:
        try:
            return callback()
        except Exception as raised:
            logger.exception(
                "internal error in the callback of a Raft proposal; its request may get no response"
            )
            self._on_raised(raised)
            return None


class ReadBarriers:
    """Linearizable reads waiting for a heartbeat quorum and for their read index to be applied."""

    def __init__(self) -> None:
        self._waiting: list[tuple[int, int, asyncio.Future[None]]] = []

    def __len__(self) -> int:
        return len(self._waiting)

    def add(self, round_: int, read_index: int) -> asyncio.Future[None]:
        """Return a future that completes when a linearizable read is possible.

        A majority must have responded to heartbeat `round_`, and `read_index` must be applied.
        """
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append((round_, read_index, future))
        return future

    def release(self, is_confirmed: Callable[[int], bool], applied_index: int) -> None:
        """Resume the reads whose heartbeat a majority confirmed and whose index is applied."""
        waiting = []
        for round_, read_index, future in self._waiting:
            if applied_index < read_index or not is_confirmed(round_):
                waiting.append((round_, read_index, future))
            elif not future.done():
                future.set_result(None)
        self._waiting = waiting

    def fail(self, error: DLedgerError) -> None:
        """Fail all waiting reads with `error`."""
        waiting, self._waiting = self._waiting, []
        for _round, _index, future in waiting:
            if not future.done():
                future.set_exception(error)


class SnapshotHost:
    """The snapshot methods of `EngineHost`, delegated to the broker's `SnapshotExchange`."""

    _engine: Engine
    _snapshots: SnapshotExchange | None
    _stopped: bool

    def open_snapshot(self) -> SnapshotReader | None:
        """Open the newest snapshot, or return None if there is none."""
        return None if self._snapshots is None else self._snapshots.open_newest()

    def receive_snapshot(self, applied_index: int, size_bytes: int, crc: int) -> SnapshotWriter:
        """Start receiving a snapshot."""
        if self._snapshots is None:
            raise RemoteProtocolError(
                "received a snapshot, but this replica does not accept snapshots"
            )
        return self._snapshots.receive(applied_index, size_bytes, crc)

    def install_snapshot(
        self,
        writer: SnapshotWriter,
        record: bytes,
        done: Callable[[DLedgerError | None], None],
    ) -> None:
        """Replace the state with a received snapshot, and the log with `record`."""
        if self._snapshots is None:
            raise RemoteProtocolError(
                "received a snapshot, but this replica does not accept snapshots"
            )
        engine = self._engine

        def installed(applied_index: int | None, error: DLedgerError | None) -> None:
            if self._stopped:
                return
            if error is None and applied_index is not None:
                engine.installed(applied_index)
                logger.info("snapshot installed: applied_index=%d", applied_index)
            elif isinstance(error, StoreError) and not isinstance(error, DiskFullError):
                self._fatal(error)
                return
            done(error)
            self.wake()

        self._snapshots.install(writer, record, lambda: engine.may_install(record), installed)

    def wake(self) -> None:
        """Schedule a call of `Engine.tick` as soon as possible."""
        raise NotImplementedError

    def _fatal(self, error: BaseException) -> None:
        raise NotImplementedError


TICK_MIN_S = 0.002
TICK_MAX_S = 0.1
APPLY_RETRY_S = 0.5
TRANSFER_TIMEOUT_S = 2.0


class RaftNode(SnapshotHost):
    """A member of a Raft group, which applies commands in the same order as all other members."""

    def __init__(
        self,
        *,
        replica_id: str,
        bootstrap: Configuration,
        config: RaftConfig,
        log: LogStorage,
        machine: StateMachine,
        transport: RaftTransport,
        clock: Clock,
        random: random_module.Random,
        on_fatal: Callable[[BaseException], None],
        engine_class: type[Engine] = Engine,
        snapshots: SnapshotExchange | None = None,
        incarnation: int = 0,
        origin: GroupOrigin | None = None,
        level: int = 0,
        level_min: int = 0,
        configured: Configuration | None = None,
    ) -> None:
        """Create a node. Call `start` to join the broker group.

        Args:
            replica_id: This replica's name, unique in the group.
            bootstrap: The initial configuration, or the one given to a joining replica. Any
                configuration in the log overrides it.
            config: Timeouts and limits.
            log: Stores the entries, term and vote.
            machine: Applies committed entries.
            transport: Carries messages to the peers.
            clock: Times elections and deadlines.
            random: Randomizes election timeouts.
            on_fatal: Called once after a disk failure or a violated invariant, when the node has
                already halted.
            snapshots: Serves followers that need compacted entries. Not needed if the logs are
                never compacted.
            engine_class: Lets the fault-injection harness substitute a faulty subclass.
            incarnation: The incarnation of a joining replica. Used only if the log is new.
            origin: The broker group's origin, if known. Used only if the log is new.
            level: The highest feature level that the state machine supports. Sent to peers.
            level_min: The feature level that peers must support.
            configured: The replica addresses in the local settings, including this replica's.
                They are tried when the addresses in the Raft configuration do not respond.

        Raises:
            ReplicaRemovedError: This replica was removed from the group.
            StoreError: The log belongs to another replica or cannot be written.
        """
        self.replica_id = replica_id
        self._config = config
        self._log = log
        self._machine = machine
        self._transport = transport
        self._clock = clock
        self._on_fatal = on_fatal
        self._snapshots = snapshots
        self.on_repair_message: Callable[[str, dict[str, Any]], None] | None = None
        # Called when the configuration or the origin may have changed.
        self.on_members_changed: Callable[[], None] = lambda: None
        # Awaited before a requested leadership transfer, while proposals are still accepted.
        self.before_transfer: Callable[[], Awaitable[None]] | None = None
        self.check_command: Callable[[Buffer | StampedCommand], None] | None = None
        # Returns the first commands after a restore, given this replica's level and the time.
        self.restore_commands: Callable[[int, int], list[bytes]] = lambda *_: []
        # Returns the commands that take the data to `level_min`; none if it is there.
        self.upgrade_commands: Callable[[], list[bytes]] = list
        self._listeners: list[RaftListener] = []
        self._pending = Proposals(self._fatal)
        self._barriers = ReadBarriers()
        self._apply_barriers = ApplyBarriers()
        self._transfer: LeadershipTransfer | None = None
        self._level = level
        self._level_min = level_min
        self._levels: dict[str, int] = {}  # feature levels reported by peers
        self._loop: asyncio.AbstractEventLoop | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0
        self._tick_at = 0.0  # never before `_timer_at`; an early timer rearms itself
        self._expected_at = float("inf")  # `_timer_at` in terms of `_clock`
        self._pause_min_s = config.heartbeat_ms / 1000  # shorter pauses are harmless
        self._tick_scheduled = False
        self._stopped = False
        self._serving_term: int | None = None
        self._notified_leader: tuple[str | None, int] = (None, 0)
        self._apply_blocked_until = 0.0
        self._apply_error: DiskFullError | None = None  # why applying is blocked
        self._membership = Membership(
            log,
            replica_id,
            bootstrap,
            incarnation=incarnation,
            origin=origin,
            directory_id=f"{random.getrandbits(64):016x}",
            configured=configured,
        )
        self._engine = engine_class(replica_id, self._membership, config, log, self, clock, random)
        self._quorum_logger = QuorumLogger(self._engine, replica_id)
        self.changes = MembershipChanges(self, self._engine, config, clock, self._wait)
        catch_up_index = 0 if snapshots is None else snapshots.catch_up_index
        self._engine.restore(machine.applied_index, catch_up_index)

    # --- Lifecycle -------------------------------------------------------------------------

    async def start(self) -> None:
        """Start the transport and the timers."""
        self._loop = asyncio.get_running_loop()
        self._log.subscribe_durable(self._on_durable)
        self._log.subscribe_failure(self._fatal)
        self._log.request_sync()
        await self._transport.start(self, self._membership.endpoints())
        self._arm_timer()

    async def stop(self) -> None:
        """Stop the node. Proposals in flight fail with an unknown outcome."""
        try:
            self.apply_deferred()
            if not self._stopped:
                self._halt(LeadershipLostError("the replica was stopped; the outcome is unknown"))
        finally:
            # A fatal error halts the node but leaves the connections for this call to close.
            await self._transport.stop()

    def crash(self) -> None:
        """Stop as if the process were killed, without running any callbacks."""
        self._stopped = True
        self._disarm()
        self._engine.close_snapshots()

    def _halt(self, error: DLedgerError) -> None:
        self._stopped = True
        self._disarm()
        self._engine.close_snapshots()
        self._pending.fail(error)
        self._barriers.fail(error)
        self._apply_barriers.release_all()
        if self._transfer is not None:
            self._transfer.abandon()
            self._transfer = None
        if self._serving_term is not None:
            self._serving_term = None
            for listener in self._listeners:
                listener.on_stopped_serving()

    def _disarm(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _fatal(self, error: BaseException) -> None:
        if self._stopped:
            return
        try:
            self._halt(LeadershipLostError(f"the replica stopped: {error}; the outcome is unknown"))
        finally:
            self._on_fatal(error)

    # --- Status, proposals and barriers -----------------------------------------------------

    def add_listener(self, listener: RaftListener) -> None:
        """Register a listener for leadership changes."""
        self._listeners.append(listener)

    @property
    def role(self) -> Role:
        """This replica's own view of its role."""
        state = self._engine.role
        return {LEADER: Role.LEADER, CANDIDATE: Role.CANDIDATE}.get(state, Role.FOLLOWER)

    @property
    def term(self) -> int:
        """The current term."""
        return self._engine.current_term

    @property
    def leader_id(self) -> str | None:
        """The ID of the known leader, which may be this replica, or None."""
        return self._engine.raft_leader_id()

    @property
    def leaderless_s(self) -> float:
        """The time since this replica led, heard from a leader or entered its generation."""
        engine = self._engine
        return 0.0 if engine.role == LEADER else self._clock.monotonic() - engine.leader_seen_at

    @property
    def is_serving(self) -> bool:
        """Whether this replica is the leader and has applied all earlier terms' entries.

        False during a leadership transfer, so that leader-only work waits for the next leader.
        """
        # Check the engine too: a message may have deposed this leader since the last tick.
        engine, term = self._engine, self._serving_term
        return (
            term is not None
            and self._transfer is None
            and engine.role == LEADER
            and engine.current_term == term
        )

    @property
    def commit_index(self) -> int:
        """The highest index known to be committed."""
        return self._engine.commit_index

    @property
    def applied_index(self) -> int:
        """The highest index applied on this replica."""
        return self._machine.applied_index

    @property
    def durable_index(self) -> int:
        """The highest index durable on this replica."""
        return self._log.durable_index

    @property
    def is_log_full(self) -> bool:
        """Whether the local log is nearly out of space."""
        return self._log.is_nearly_full

    @property
    def is_apply_blocked(self) -> bool:
        """Whether committed entries wait because the state machine's disk is full."""
        return self._apply_error is not None

    @property
    def full_replicas(self) -> list[str]:
        """The replicas whose full disks prevent a quorum. Empty unless this is the leader."""
        return self._engine.full_replicas() if self._engine.role == LEADER else []

    @property
    def pending_bytes(self) -> int:
        """The total size of the proposals in flight."""
        return self._pending.size_bytes

    def peer_progress(self) -> dict[str, dict[str, int]]:
        """Return each follower's replication progress. Empty unless this is the leader."""
        return self._engine.peer_progress() if self._engine.role == LEADER else {}

    @property
    def configuration(self) -> Configuration:
        """The latest configuration in this replica's log."""
        return self._membership.current

    @property
    def committed_configuration(self) -> Configuration:
        """The latest configuration known to be committed."""
        return self._membership.committed

    @property
    def identity(self) -> Identity:
        """This replica's identity."""
        return self._membership.identity._replace(level=self._level, last_term=self._log.last_term)

    @property
    def position(self) -> LogPosition:
        """The end of this replica's log."""
        return self._engine.position()

    @property
    def group_level(self) -> int:
        """The highest feature level that all Raft members are known to support."""
        return min(self.levels.values(), default=self._level)

    @property
    def levels(self) -> dict[str, int]:
        """The feature level of each member; 0 if the member has not reported one."""
        names = [member.id for member in self.configuration.members]
        known = {**self._levels, self.replica_id: self._level}
        return {name: known.get(name, 0) for name in names}

    def propose_configuration(
        self, configuration: Configuration, callback: ProposalCallback
    ) -> None:
        """Propose a configuration, with the errors and callback of `propose`.

        This does not check that the change is safe. Use `changes`, which does.
        """
        size = len(encode_entry(configuration))
        self._propose(size, lambda: self._engine.propose_configuration(configuration), callback)

    def propose(
        self,
        command: Buffer | StampedCommand,
        callback: ProposalCallback,
        on_committed: Callable[[], bool] | None = None,
    ) -> None:
        """Propose a command. The callback is called once with `(result, None)` or `(None, error)`.

        On success the entry is durable on a majority and applied on this replica. The callback's
        error is LeadershipLostError or CommitTimeoutError if the outcome is unknown, or
        ProposalRejectedError if another entry replaced this one.

        `on_committed` may be called once before the callback, when the entry is committed but not
        yet applied. A proposer that can derive the result from the current state may respond then.
        It returns True if applying may be deferred: nothing waits for the entry's effects, and no
        early result of a later entry depends on them. When it is called, all earlier unapplied
        entries have returned True. Deferred entries are applied within `apply_delay_ms`; call
        `apply_deferred` before reading state that they change.

        If this method raises, nothing was proposed and the callback is not called.

        Raises:
            NotLeaderError: This replica is not a leader that accepts requests.
            FlowControlError: Too many bytes are in flight.
            ProposalRejectedError: The command is larger than `entry_bytes_max`.
            DiskFullError: There is no space in the log, or none to apply committed entries.
            DLedgerError: Raised by `check_command`, if that is set.
        """
        if self.check_command is not None and self.is_serving:
            self.check_command(command)
        size = command.size_bytes if hasattr(command, "size_bytes") else len(command)
        self._propose(size, lambda: self._engine.propose(command), callback, on_committed)

    def _propose(
        self,
        size: int,
        append: Callable[[], int],
        callback: ProposalCallback,
        on_committed: Callable[[], bool] | None = None,
    ) -> None:
        term = self._serving_term
        if term is None or self._stopped or not self.is_serving:
            raise NotLeaderError(self.leader_id, self.term)
        if size > self._config.entry_bytes_max:
            raise ProposalRejectedError(
                f"command of {size} bytes exceeds the limit of {self._config.entry_bytes_max}"
            )
        if self.pending_bytes + size > self._config.pending_bytes_max:
            raise FlowControlError(
                f"write refused: {self.pending_bytes} bytes are in flight, and more "
                "would exceed raft.pending_bytes_max; retry later"
            )
        if self._apply_error is not None:
            # The entry could be committed, but its proposer would never get a result.
            raise self._apply_error
        self._log.reserve(size + self._log.record_header_bytes)
        try:
            index = append()
        except (InvariantError, StoreError) as error:
            self._fatal(error)
            raise
        deadline = self._clock.monotonic() + self._config.proposal_timeout_ms / 1000
        self._pending.add(Proposal(index, term, size, deadline, callback, on_committed))

    async def submit(self, command: Buffer | StampedCommand) -> object:
        """Propose a command and return its result. Raise any error that `propose` reports."""
        return await self._wait(lambda callback: self.propose(command, callback))

    async def _wait(self, propose: Callable[[ProposalCallback], None]) -> object:
        future: asyncio.Future[object] = asyncio.get_running_loop().create_future()

        def done(result: object, error: DLedgerError | None) -> None:
            if future.done():
                return
            if error is None:
                future.set_result(result)
            else:
                future.set_exception(error)

        propose(done)
        return await future

    def apply_deferred(self) -> None:
        """Apply the committed entries that the leader was holding back to form a batch.

        See `on_committed` in `propose`.
        """
        index = self._pending.notified_index
        if index > self._machine.applied_index and not self._stopped:
            try:
                self._engine.apply_up_to(index)
            except Exception as error:
                self._fatal(error)

    async def read_barrier(self, *, with_proposals: bool = False) -> None:
        """Wait until a linearizable read is possible (Raft's ReadIndex).

        Afterwards the local state includes every write acknowledged before the call, and with
        `with_proposals` every write proposed before it.

        Raises:
            NotLeaderError: This replica is not a leader that accepts requests, or lost leadership.
            DiskFullError: Committed entries cannot be applied because the disk is full.
        """
        # `_serving_term` is not enough: a message may have just deposed this leader. Its heartbeat
        # would then carry the new term, and that term would have two leaders.
        if self._stopped or not self.is_serving:
            raise NotLeaderError(self.leader_id, self.term)
        if self._apply_error is not None:
            raise self._apply_error
        index = self._log.last_index if with_proposals else self.commit_index
        future = self._barriers.add(self._engine.begin_round(), index)
        self.wake()
        await future

    async def hold_commits(self, duration_s: float) -> int:
        """Commit nothing for a while, or end such a hold with 0. Return the commit index.

        The call that ends a hold confirms that no other leader has committed more. Raises like
        `read_barrier`.
        """
        if self._stopped or not self.is_serving:
            raise NotLeaderError(self.leader_id, self.term)
        commit_index = self.commit_index
        self._engine.hold_commits(duration_s)
        if not duration_s:
            await self.read_barrier()
        return commit_index

    async def apply_barrier(self) -> None:
        """Wait until the reachable followers have applied everything that this leader has.

        Never fails. The wait also ends after `check_quorum_ms` or when leadership is lost.
        """
        if self._stopped or not self.is_serving:
            return
        index = self.applied_index
        self._notice_pause()
        deadline = self._clock.monotonic() + self._config.check_quorum_ms / 1000
        passed = self._apply_barriers.add(index, deadline)
        self._engine.request_follower_apply(index)
        self.wake()
        await passed

    async def transfer_leadership(
        self, target: str | None = None, *, timeout_s: float = TRANSFER_TIMEOUT_S
    ) -> str | None:
        """Transfer leadership to a follower that has the whole log.

        Args:
            target: The follower, or None for any caught-up voter.
            timeout_s: Limit for the whole transfer. Proposals are refused in the meantime.

        Returns:
            The new leader's ID, or None if it is not known yet. If `target` is this replica,
            its own ID.

        Raises:
            NotLeaderError: This replica is not a leader that accepts requests.
            InvalidParameterError: `target` is not a voter.
            TransferFailedError: No follower caught up, the follower cannot apply, or another
                transfer is in progress.
            CommitTimeoutError: The follower did not take over in time, but still may.
        """
        if self.before_transfer is not None and self.is_serving:
            await self.before_transfer()
        if self._stopped or (not self.is_serving and self._transfer is None):
            raise NotLeaderError(self.leader_id, self.term)
        if self._transfer is not None:
            raise TransferFailedError("a leadership transfer is already in progress")
        if target == self.replica_id:
            return target
        peers = self._engine.voter_ids()
        if target is not None and target not in peers:
            raise InvalidParameterError(f"{target} is not a voting replica of this broker group")
        if not peers:
            raise TransferFailedError("leadership transfer refused: no other replica votes")
        asked = peers if target is None else [target]
        blocked = {name for name, each in self.peer_progress().items() if each["blocked"]}
        candidates = [name for name in asked if name not in blocked]
        if not candidates:
            raise TransferFailedError(
                f"leadership transfer refused: {', '.join(asked)} cannot apply entries, because of "
                "a damaged record or a full disk; the leader is unchanged"
            )
        logger.info("transferring leadership: term=%d target=%s", self.term, target or "any")
        return await self.begin_transfer(candidates, timeout_s)

    def begin_transfer(
        self, candidates: Sequence[str], timeout_s: float = TRANSFER_TIMEOUT_S
    ) -> asyncio.Future[str | None]:
        """Start a leadership transfer to the first of some voters that catches up.

        The caller checks that this replica is serving. The result is that of `transfer_leadership`.
        """
        deadline = self._clock.monotonic() + timeout_s
        transfer = self._transfer = LeadershipTransfer(candidates, self.term, deadline)
        self._engine.begin_round()  # flush entries to deferred followers
        self.wake()
        return transfer.result

    # --- Forced switches --------------------------------------------------------------------

    def force_switch(
        self, active: Collection[str], voters: Collection[str], command: Callable[[int], bytes]
    ) -> None:
        """Continue the broker group from this replica's log, as a new generation with new voters.

        This needs no majority, so entries that were committed elsewhere can be lost.

        Args:
            active: The members that are to vote. All others become standbys.
            voters: Those of them that vote at once: this replica, and any whose log it covers.
            command: Returns the generation's first command, given `GroupOrigin.switched_ms`.

        Raises:
            ChangeRefusedError, DiskFullError: Nothing has changed.
        """
        kept = self.position
        if self._stopped or not (self.identity.origin or GroupOrigin()).can_continue_from(kept):
            raise ChangeRefusedError(f"{self.replica_id} is stopping or has yet to catch up")
        if self.replica_id not in voters or not {*voters} <= {*active}:
            raise ChangeRefusedError(f"the voters must be active and include {self.replica_id}")
        changed = self.configuration.with_active(active, voters=voters)
        size_bytes = len(encode_entry(changed)) + len(command(1 << 63))
        self._log.reserve(size_bytes + 2 * self._log.record_header_bytes)
        # The origin comes first: in the former generation, the next term may have other entries.
        self._membership.begin_generation(kept, self._clock.wall_ms())
        try:
            self._leave_generation()
            origin = self._membership.identity.origin or GroupOrigin()
            self._engine.append_switch(command(origin.switched_ms), changed)
        except Exception as error:
            self._fatal(error)
            raise
        logger.warning(
            "forced switch: continuing the broker group from this replica's log: last_index=%d "
            "voters=%s",
            kept.index,
            ",".join(changed.voters),
        )

    def first_commands(self) -> list[bytes]:
        """Return the commands of a restore or an upgrade, if this is the first leader since."""
        origin = self.identity.origin
        if origin is None or not origin.restore_id or self._log.last_term > origin.restored_term:
            return self.upgrade_commands()
        return self.restore_commands(self._level, max(origin.restored_ms, self._clock.wall_ms()))

    def supersede(self) -> None:
        """Begin a generation that only outranks the forced switches which this log has missed.

        The log, the terms and the voters go on, so each peer follows whatever it has stored or
        elected meanwhile. A leader steps down: the next one shows that a majority has followed.

        Raises:
            ChangeRefusedError, StoreError: Nothing has changed.
        """
        if self._stopped:
            raise ChangeRefusedError(f"{self.replica_id} is stopping")
        self._membership.begin_generation(self.position, self._clock.wall_ms(), keeps_all=True)
        self._leave_generation()
        logger.warning("forced switch: superseding any that this replica has missed")

    def on_origin(self, origin: GroupOrigin) -> None:
        """Follow a forced switch that this replica has missed, or halt if that supersedes it."""
        if self._stopped:
            return
        try:
            if self._membership.follow(origin, self.position):
                logger.warning("following a forced switch: last_index=%d", self._log.last_index)
                self._leave_generation()
        except DLedgerError as error:
            self._fatal(error)

    def on_routed(self, origin: GroupOrigin) -> None:
        """Handle a nameserver's refusal, which names a greater generation of the broker group."""
        self.on_origin(origin)
        try:
            if not self._stopped:
                self._membership.yield_to(origin)
        except DLedgerError as error:
            self._fatal(error)

    def _leave_generation(self) -> None:
        """Close all connections, so that each peer must show that it is of the new generation."""
        self._engine.leave_generation()
        self._transport.set_peers({})
        self.members_changed()

    # --- EngineHost -------------------------------------------------------------------------

    def send(self, peer_id: str, message: dict[str, Any]) -> bool:
        """Send a message. Return False if it was dropped."""
        return not self._stopped and self._transport.send(peer_id, message)

    def buffered_bytes(self, peer_id: str) -> int:
        """Return the number of bytes in the peer's send buffer."""
        return self._transport.buffered_bytes(peer_id)

    def notify_committed(self, applied: int, ready: int) -> bool:
        """Notify proposers of committed entries. Return whether applying them can wait."""
        return (
            self.is_serving
            and self._apply_error is None
            and self._pending.committed(applied, ready)
            and not self._barriers
        )

    def apply(self, entries: Sequence[Any]) -> bool:
        """Apply committed entries and complete their proposals. Return False to retry later."""
        if self._clock.monotonic() < self._apply_blocked_until:
            return False
        try:
            results = self._machine.apply(entries)
        except DiskFullError as error:
            # The entries are safe in the log. The state catches up when space is available.
            if self._apply_error is None:
                logger.warning(
                    "cannot apply committed log entries until there is disk space: reason=%s", error
                )
            self._apply_error = error
            self._apply_blocked_until = self._clock.monotonic() + APPLY_RETRY_S
            self._barriers.fail(error)
            return False
        if self._apply_error is not None:
            self._apply_error = None
            logger.info(
                "disk space is available again, resumed applying committed log entries: "
                "applied_index=%d",
                self.applied_index,
            )
        self._pending.applied(entries, results)
        return True

    def state_changed(self) -> None:
        """Schedule a tick to report role and leader changes outside the current engine call."""
        self.wake()

    def members_changed(self) -> None:
        """Pass the current peers to the transport."""
        if self._loop is not None and not self._stopped:
            self._transport.set_peers(self._membership.endpoints())
            self.on_members_changed()

    def awaits_followers(self) -> bool:
        """Return whether anything other than a commit is waiting for follower responses.

        This can be a read or apply barrier, a leadership transfer, a learner's promotion or a
        switch.
        """
        return bool(
            self._barriers
            or self._apply_barriers
            or self._transfer is not None
            or self.configuration.learners
            or self.configuration.leaving_voters
        )

    def wake(self) -> None:
        """Schedule a call of `Engine.tick` as soon as possible."""
        if self._tick_scheduled or self._stopped or self._loop is None:
            return
        self._tick_scheduled = True
        self._loop.call_soon(self._tick_if_scheduled)

    def wake_within(self, delay_s: float) -> None:
        """Schedule a call of `Engine.tick` within `delay_s` seconds."""
        if self._tick_scheduled or self._stopped or self._loop is None:
            return
        self._tick_at = min(self._tick_at, self._loop.time() + delay_s)
        if self._timer is None or self._tick_at < self._timer_at:
            self._set_timer()

    # --- RepairLink -------------------------------------------------------------------------

    def peer_ids(self) -> list[str]:
        """Return the IDs of the other replicas."""
        return list(self._membership.peers())

    def peer_level(self, peer_id: str) -> int | None:
        """Return the feature level that a connected peer supports, or None."""
        return self._transport.peer_level(peer_id)

    # --- Peer admission ---------------------------------------------------------------------

    def admit(self, peer: Identity) -> None:
        """Check whether a peer may connect. See `Membership.admit`."""
        if peer.origin is not None:
            self.on_origin(peer.origin)
        if self._stopped:
            raise PeerRefusedError(f"replica {self.replica_id} is stopping")
        self._check_release(peer)
        if self._membership.admit(peer, has_leader=self._engine.has_leader()):
            self._engine.peers_changed()
        self.on_members_changed()
        if peer.level is not None:
            self._levels[peer.replica_id] = peer.level

    def _check_release(self, peer: Identity) -> None:
        """Refuse a peer below `level_min`, and halt if the broker group may still run its release.

        Otherwise two upgraded replicas would raise the level beside a running old one.
        """
        if peer.level is None or peer.level >= self._level_min:
            return
        error = PeerRefusedError(
            f"replica {peer.replica_id} runs a dledger release with feature level {peer.level}, "
            f"but a rolling upgrade needs level {self._level_min}: stop all replicas of the broker "
            "group, upgrade them all, then start them. Their data is kept"
        )
        if self.upgrade_commands() and peer.replica_id in self._membership.peers():
            self._fatal(error)
        raise error

    def set_feature_level(self, level: int) -> None:
        """Record the broker group's feature level. See `Membership.set_feature_level`."""
        self._membership.set_feature_level(level)

    def on_reached(self, replica_id: str, raft_address: str) -> None:
        """Record the address at which a replica was reached.

        If the address is new, the leader writes it to the Raft configuration.
        """
        self._membership.reached(replica_id, raft_address)

    def on_refused(self, peer_id: str, error: DLedgerError) -> None:
        """Halt on a final refusal, permanently if this replica was removed or replaced."""
        if self._stopped or isinstance(error, PeerRefusedError):
            return
        if isinstance(error, ForeignReplicaError):
            # The operator may prefer this replica's data, so it is not fenced. If both have a
            # leader, the broker group whose former peer now belongs to the other is the older one.
            if not self._engine.has_leader() or self._membership.has_met(peer_id):
                self._fatal(error)
            return
        logger.critical(
            "stopping permanently, another replica refused this replica: refused_by=%s reason=%s",
            peer_id,
            error,
        )
        try:
            self._membership.fence(str(error))
        except StoreError as failure:
            logger.error(
                (
                    "cannot record on disk that this replica must not rejoin its broker group: "
                    "reason=%s"
                ),
                failure,
            )
        self._fatal(error)

    # --- Events -----------------------------------------------------------------------------

    def _notice_pause(self) -> None:
        """Extend the timeouts if the process or its event loop was stalled.

        Call this before any decision that depends on how long a peer has been silent.
        """
        late_s = self._clock.monotonic() - self._expected_at
        if late_s > self._pause_min_s:
            self._expected_at += late_s
            if late_s * 1000 > self._config.election_timeout_min_ms:
                logger.info(
                    "this process was paused or overloaded, extending the Raft timeouts to "
                    "avoid a needless election: stalled_s=%.3f",
                    late_s,
                )
            self._engine.paused(late_s)
            self._apply_barriers.paused(late_s)

    def on_message(self, peer_id: str, message: dict[str, Any]) -> None:
        """Pass a peer's message to the engine."""
        if self._stopped:
            return
        try:
            self._notice_pause()
            if message["type"] not in REPAIR_TYPES:
                self._engine.receive(peer_id, message)
            elif self.on_repair_message is not None:
                self.on_repair_message(peer_id, message)
        except ProtocolError:
            raise  # the peer is at fault; the transport closes the connection
        except Exception as error:
            self._fatal(error)

    def on_peer_up(self, peer_id: str) -> None:
        """Handle a new connection to a peer."""
        self._peer_changed(partial(self._engine.peer_up, peer_id))

    def on_peer_down(self, peer_id: str, *, reset: bool) -> None:
        """Handle a lost connection to a peer."""
        self._peer_changed(partial(self._engine.peer_down, peer_id, reset=reset))

    def _peer_changed(self, notify_engine: Callable[[], None]) -> None:
        if self._stopped:
            return
        try:
            self._notice_pause()
            notify_engine()
        except Exception as error:
            self._fatal(error)
        self.wake()

    def _on_durable(self, _index: int) -> None:
        if self._stopped:
            return
        try:
            self._engine.durable_changed()
        except Exception as error:
            self._fatal(error)
        # The local sync is often the last thing a commit waits for. Tick now: another loop
        # iteration, competing with the sync thread for the GIL, would cost as much as the commit.
        self._tick_if_scheduled()

    def _tick_if_scheduled(self) -> None:
        if self._tick_scheduled:
            self._tick()

    def _tick(self) -> None:
        self._tick_scheduled = False
        if self._stopped:
            return
        try:
            self._notice_pause()
            self._engine.tick()
            if not self._stopped:  # a callback may have hit a fatal disk error
                self._notify_leadership()
                now = self._clock.monotonic()
                self._quorum_logger.check(now)
                self._pending.expire(now, self._commit_timeout_error)
                self._barriers.release(self._engine.round_confirmed, self.applied_index)
                if self._apply_barriers:
                    self._apply_barriers.release(self._engine.responsive_followers(), now)
                self._advance_transfer()
                self.changes.advance()
        except Exception as error:  # any unexpected error in consensus is fatal
            self._fatal(error)
        self._arm_timer()

    def _arm_timer(self) -> None:
        if self._loop is None or self._stopped:
            return
        delay = self._engine.next_deadline() - self._clock.monotonic()
        self._tick_at = self._loop.time() + min(max(delay, TICK_MIN_S), TICK_MAX_S)
        # Most ticks only postpone the next one, so rearm the timer only to make it earlier.
        if self._timer is None or self._tick_at < self._timer_at:
            self._set_timer()

    def _set_timer(self) -> None:
        self._disarm()
        if self._loop is not None:
            self._timer_at = self._tick_at
            self._expected_at = self._clock.monotonic() + self._timer_at - self._loop.time()
            self._timer = self._loop.call_at(self._tick_at, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        if self._loop is not None and self._tick_at - self._loop.time() > TICK_MIN_S:
            self._set_timer()
        else:
            self._tick()

    def _notify_leadership(self) -> None:
        """Notify the listeners of leadership changes, and fail pending work if deposed."""
        engine = self._engine
        term = engine.current_term
        leading = engine.role == LEADER
        if self._serving_term is not None and (not leading or term != self._serving_term):
            self._serving_term = None
            error = LeadershipLostError("leadership was lost; the outcome is unknown")
            self._pending.fail(error)
            self._barriers.fail(NotLeaderError(engine.raft_leader_id(), term))
            self._apply_barriers.release_all()
            logger.info("stopped serving as leader: term=%d", term)
            for listener in self._listeners:
                listener.on_stopped_serving()
        leader = (engine.raft_leader_id(), term)
        if leader != self._notified_leader:
            self._notified_leader = leader
            logger.info("leader changed: term=%d leader=%s", term, leader[0])
            for listener in self._listeners:
                listener.on_leader_changed(*leader)
        if self._serving_term is None and leading and engine.no_op_applied():
            self._serving_term = term
            logger.info("serving as leader: term=%d applied_index=%d", term, self.applied_index)
            for listener in self._listeners:
                listener.on_serving(term)

    def _advance_transfer(self) -> None:
        transfer = self._transfer
        if transfer is None:
            return
        is_settled = not self._pending and self.commit_index == self._log.last_index
        now = self._clock.monotonic()
        if transfer.advance(self._engine, self.replica_id, now, is_settled=is_settled):
            self._transfer = None

    def _commit_timeout_error(self) -> DLedgerError:
        waited = self._config.proposal_timeout_ms
        return CommitTimeoutError(f"no majority within {waited} ms; the outcome is unknown")
