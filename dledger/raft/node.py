"""One replica of a Raft group: the engine, the log, the state machine and the network together.

Every method runs on the event loop. The node ticks when something happened (a message, a proposal,
a sync that finished) and when a timeout is due; it owns no thread.

Who waits on a leader: proposals for their entry, reads for its office to be confirmed.

The part of a node that hands snapshots between the engine and the broker.
"""

from __future__ import annotations

import asyncio
import logging
import random as random_module
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, Final

import msgspec

from dledger.clock import Clock
from dledger.errors import (
    CommitTimeoutError,
    DiskFullError,
    DLedgerError,
    FlowControlError,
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
from dledger.model import Role
from dledger.raft.apply_barrier import ApplyBarriers
from dledger.raft.config import RaftConfig
from dledger.raft.engine import Engine
from dledger.raft.group_configuration import Configuration, encode_entry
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
from dledger.raft.leadership_transfer import Transfer
from dledger.raft.membership import Membership
from dledger.raft.membership_changes import Changes
from dledger.raft.pysyncobj_adapter import CANDIDATE, LEADER
from dledger.raft.quorum_monitor import MajorityWatch

logger = logging.getLogger(__name__)

# So much may be answered and not applied: more would save little, and make the apply a pause.
PUT_OFF_COUNT_MAX: Final = 16
PUT_OFF_BYTES_MAX: Final = 64 * 1024


class Proposal(msgspec.Struct, frozen=True):
    """An entry that somebody wants to hear of."""

    index: int
    term: int
    size_bytes: int
    deadline: float
    callback: ProposalCallback
    on_committed: Callable[[], bool] | None = None


class Proposals:
    """Proposals under way, in the order of the log. Each is answered once.

    A callback may propose again, or end the replica, while others are being answered: so whoever
    is to be answered is taken out first, one at a time.
    """

    def __init__(self, on_raised: Callable[[BaseException], None]) -> None:
        """Begins with none.

        Args:
            on_raised: Gets what a callback raises. The others are answered all the same.
        """
        self._waiting: deque[Proposal] = deque()
        self._on_raised = on_raised
        self.size_bytes = 0
        self.told_index = 0  # the last entry whose `on_committed` was called
        self._told_bytes = 0  # of those that are not applied
        self._may_wait = True  # all of these have said so

    def __len__(self) -> int:
        return len(self._waiting)

    def __iter__(self) -> Iterator[Proposal]:
        return iter(self._waiting)

    def add(self, proposal: Proposal) -> None:
        """Takes one that was appended just now."""
        self._waiting.append(proposal)
        self.size_bytes += proposal.size_bytes

    def committed(self, applied: int, ready: int) -> bool:
        """Calls `on_committed` of the entries behind `applied`, up to one that must be applied.

        Only while the term of the proposals lasts: then their entries are those of the log.

        Returns:
            Whether all up to `ready` may be applied later.
        """
        if self.told_index <= applied:
            self.told_index, self._told_bytes, self._may_wait = applied, 0, True
        waiting = self._waiting
        while self._may_wait and self.told_index < ready:
            place = self.told_index + 1 - waiting[0].index if waiting else -1
            if not 0 <= place < len(waiting) or (tell := waiting[place].on_committed) is None:
                return False
            self.told_index += 1
            self._told_bytes += waiting[place].size_bytes
            self._may_wait = bool(self._call(tell))
        is_little = ready - applied < PUT_OFF_COUNT_MAX and self._told_bytes < PUT_OFF_BYTES_MAX
        return self._may_wait and is_little

    def applied(self, entries: Sequence[Any], results: Sequence[object]) -> None:
        """Answers those whose places in the log are decided."""
        waiting = self._waiting
        if not waiting:
            return
        for entry, result in zip(entries, results, strict=True):
            while waiting and waiting[0].index <= entry.index:
                proposal = waiting.popleft()
                if proposal.index == entry.index and proposal.term == entry.term:
                    self._answer(proposal, result, None)
                else:
                    text = "another leader's entry took the place; not stored"
                    self._answer(proposal, None, ProposalRejectedError(text))

    def expire(self, now: float, error: Callable[[], DLedgerError]) -> None:
        """Answers those whose time is over."""
        while self._waiting and self._waiting[0].deadline <= now:
            self._answer(self._waiting.popleft(), None, error())

    def fail(self, error: DLedgerError) -> None:
        """Answers all with an error."""
        while self._waiting:
            self._answer(self._waiting.popleft(), None, error)

    def _answer(self, proposal: Proposal, result: object, error: DLedgerError | None) -> None:
        self.size_bytes -= proposal.size_bytes
        self._call(partial(proposal.callback, result, error))

    def _call(self, callback: Callable[[], object]) -> object:
        try:
            return callback()
        except Exception as raised:
            logger.exception("the callback of a proposal raised")
            self._on_raised(raised)
            return None


class Barriers:
    """Reads that wait until this leader is confirmed and has applied what it knew."""

    def __init__(self) -> None:
        self._waiting: list[tuple[int, int, asyncio.Future[None]]] = []

    def __len__(self) -> int:
        return len(self._waiting)

    def add(self, round_: int, commit_index: int) -> asyncio.Future[None]:
        """Returns what is done when the round is confirmed and the index applied."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append((round_, commit_index, future))
        return future

    def release(self, is_confirmed: Callable[[int], bool], applied_index: int) -> None:
        """Lets go whoever has waited long enough."""
        waiting = []
        for round_, commit_index, future in self._waiting:
            if applied_index < commit_index or not is_confirmed(round_):
                waiting.append((round_, commit_index, future))
            elif not future.done():
                future.set_result(None)
        self._waiting = waiting

    def fail(self, error: DLedgerError) -> None:
        """Refuses them all."""
        waiting, self._waiting = self._waiting, []
        for _round, _index, future in waiting:
            if not future.done():
                future.set_exception(error)


class SnapshotHost:
    """What the engine asks of its node about snapshots."""

    _engine: Engine
    _snapshots: SnapshotExchange | None
    _stopped: bool

    def open_snapshot(self) -> SnapshotReader | None:
        """Returns the newest snapshot of the state, None if there is none."""
        return None if self._snapshots is None else self._snapshots.open_newest()

    def receive_snapshot(self, applied_index: int, size_bytes: int, crc: int) -> SnapshotWriter:
        """Begins to receive a snapshot."""
        if self._snapshots is None:
            raise RemoteProtocolError("a snapshot for a replica that takes none")
        return self._snapshots.receive(applied_index, size_bytes, crc)

    def install_snapshot(
        self,
        writer: SnapshotWriter,
        record: bytes,
        done: Callable[[DLedgerError | None], None],
    ) -> None:
        """Replaces log and state by a received snapshot and the first entry of a log."""
        if self._snapshots is None:
            raise RemoteProtocolError("a snapshot for a replica that takes none")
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
        """Ticks once, soon."""
        raise NotImplementedError

    def _fatal(self, error: BaseException) -> None:
        raise NotImplementedError


TICK_MIN_S = 0.002
TICK_MAX_S = 0.1
APPLY_RETRY_S = 0.5
TRANSFER_TIMEOUT_S = 2.0


class RaftNode(SnapshotHost):
    """Replicates commands and applies them in the same order on every replica."""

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
        level: int = 0,
        told: Configuration | None = None,
    ) -> None:
        """Prepares a node; `start` brings it to life.

        Args:
            replica_id: This replica; unique in the group.
            bootstrap: Whom the group began with, or what a replica that joins was told of it. A
                configuration in the log wins.
            config: Timing and limits.
            log: Where entries, term and vote are stored.
            machine: What committed entries do.
            transport: Carries messages to the peers.
            clock: Time for elections and deadlines.
            random: Chance for election timeouts.
            on_fatal: Called once when the node must not go on (a failed disk, a broken
                invariant). The node has stopped taking part by then.
            snapshots: For followers that need entries which a leader no longer holds; a group
                whose logs keep everything needs none.
            engine_class: For the fault-injection harness, which plants faults in subclasses.
            incarnation: Of a replica that joins; only looked at if the log is a new one.
            level: Up to which level the machine understands entries. Peers are told.
            told: Where this replica's own file says that the replicas are, itself included. Where
                nobody answers at the addresses of the configuration, these are tried.

        Raises:
            ReplicaRemovedError: It was removed from the group.
            StoreError: The log belongs to another replica, or cannot be written.
        """
        self.replica_id = replica_id
        self._config = config
        self._log = log
        self._machine = machine
        self._transport = transport
        self._clock = clock
        self._on_fatal = on_fatal
        self._snapshots = snapshots
        self._listeners: list[RaftListener] = []
        self._pending = Proposals(self._fatal)
        self._barriers = Barriers()
        self._apply_barriers = ApplyBarriers()
        self._transfer: Transfer | None = None
        self._level = level
        self._levels: dict[str, int] = {}  # of the peers that have said it
        self._loop: asyncio.AbstractEventLoop | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0.0
        self._tick_at = 0.0  # never before the timer's time, which looks again
        self._expected_at = float("inf")  # by the clock: when the timer should go off
        self._pause_min_s = config.heartbeat_ms / 1000  # shorter ones hide no leader
        self._tick_scheduled = False
        self._stopped = False
        self._serving_term: int | None = None
        self._told_leader: tuple[str | None, int] = (None, 0)
        self._apply_blocked_until = 0.0
        self._apply_error: DiskFullError | None = None  # why committed entries wait
        self._membership = Membership(
            log,
            replica_id,
            bootstrap,
            incarnation=incarnation,
            directory_id=f"{random.getrandbits(64):016x}",
            told=told,
        )
        self._engine = engine_class(replica_id, self._membership, config, log, self, clock, random)
        self._majority = MajorityWatch(self._engine)
        self.changes = Changes(self, self._engine, config, clock, self._wait)
        catch_up_index = 0 if snapshots is None else snapshots.catch_up_index
        self._engine.restore(machine.applied_index, catch_up_index)

    # --- life ------------------------------------------------------------------------------

    async def start(self) -> None:
        """Begins to take part in the group."""
        self._loop = asyncio.get_running_loop()
        self._log.subscribe_durable(self._on_durable)
        self._log.subscribe_failure(self._fatal)
        self._log.request_sync()
        await self._transport.start(self, self._membership.places())
        self._arm_timer()

    async def stop(self) -> None:
        """Stops taking part. Proposals under way end as indefinite."""
        try:
            self.apply_answered()
            if not self._stopped:
                self._halt(LeadershipLostError("the replica was stopped; the outcome is unknown"))
        finally:
            # Also after a failure, which ends taking part but leaves the connections to this call.
            await self._transport.stop()

    def crash(self) -> None:
        """Stops as a killed process does: nobody is told anything."""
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

    # --- what others ask --------------------------------------------------------------------

    def add_listener(self, listener: RaftListener) -> None:
        """Tells the listener about leadership from now on."""
        self._listeners.append(listener)

    @property
    def role(self) -> Role:
        """This replica's role, as it believes."""
        state = self._engine.role
        return {LEADER: Role.LEADER, CANDIDATE: Role.CANDIDATE}.get(state, Role.FOLLOWER)

    @property
    def term(self) -> int:
        """The current term."""
        return self._engine.current_term

    @property
    def leader_id(self) -> str | None:
        """The known leader, perhaps this replica."""
        return self._engine.raft_leader_id()

    @property
    def is_serving(self) -> bool:
        """Whether this replica leads and has applied everything committed before its term.

        Not while it hands the leadership over: what only a leader may do then waits for the next.
        """
        # A message may have deposed this leader a moment before the listeners hear of it.
        engine, term = self._engine, self._serving_term
        return (
            term is not None
            and self._transfer is None
            and engine.role == LEADER
            and engine.current_term == term
        )

    @property
    def commit_index(self) -> int:
        """The highest index known here to be committed."""
        return self._engine.commit_index

    @property
    def applied_index(self) -> int:
        """The highest index applied here."""
        return self._machine.applied_index

    @property
    def durable_index(self) -> int:
        """The highest index durable here."""
        return self._log.durable_index

    @property
    def is_log_full(self) -> bool:
        """Whether the log here takes little more."""
        return self._log.is_nearly_full

    @property
    def full_replicas(self) -> list[str]:
        """On a leader: whose full disks keep the group from storing more."""
        return self._engine.full_replicas() if self._engine.role == LEADER else []

    @property
    def pending_bytes(self) -> int:
        """Bytes of proposals under way."""
        return self._pending.size_bytes

    def peer_progress(self) -> dict[str, dict[str, int]]:
        """On a leader: each follower's match index, next index and bytes in flight."""
        return self._engine.peer_progress() if self._engine.role == LEADER else {}

    @property
    def configuration(self) -> Configuration:
        """Who belongs to the group, as far as this replica knows."""
        return self._membership.current

    @property
    def committed_configuration(self) -> Configuration:
        """Who belongs to it for certain: the newest one known here to be committed."""
        return self._membership.committed

    @property
    def identity(self) -> Identity:
        """Who this replica is."""
        return self._membership.identity._replace(level=self._level)

    @property
    def group_level(self) -> int:
        """Up to which level every replica of the group understands entries, as far as is known."""
        return min(self.levels.values(), default=self._level)

    @property
    def levels(self) -> dict[str, int]:
        """The level of each replica of the group; 0 if it has not said any to this one."""
        names = [member.id for member in self.configuration.members]
        known = {**self._levels, self.replica_id: self._level}
        return {name: known.get(name, 0) for name in names}

    def propose_configuration(
        self, configuration: Configuration, callback: ProposalCallback
    ) -> None:
        """Proposes another configuration; see `changes`, which knows when that is allowed.

        Raises, calls back: as `propose`.
        """
        size = len(encode_entry(configuration))
        self._propose(size, lambda: self._engine.propose_configuration(configuration), callback)

    def propose(
        self,
        command: Buffer | StampedCommand,
        callback: ProposalCallback,
        on_committed: Callable[[], bool] | None = None,
    ) -> None:
        """Proposes a command; the callback gets `(result, None)` or `(None, error)`, once.

        `on_committed` may be called once before: when the entry is committed, and not applied. Who
        knows the result from the state need not wait until that is written. It returns whether
        nobody waits for the entry's effects, and no such result of a later entry depends on them.
        Only entries that have said so may be unapplied at the call. They are applied within
        `apply_delay_ms`; whoever reads what they change calls `apply_answered` first.

        Raises, without calling back and with nothing proposed:
            NotLeaderError: This replica does not serve as leader.
            FlowControlError: Too many bytes are under way.
            ProposalRejectedError: The command is larger than `entry_bytes_max`.
            DiskFullError: No room in the log, or not for the effects of entries already committed.

        The callback's error is LeadershipLostError or CommitTimeoutError (indefinite), or
        ProposalRejectedError (definite: another entry took the place).

        Durability: on success the entry is durable on a majority and applied here.
        """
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
                f"raft.pending_bytes_max: {self.pending_bytes} bytes are under way"
            )
        if self._apply_error is not None:
            # It could be committed but not answered: more of what nobody can be told of.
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
        """Proposes a command and waits for its result; raises what `propose` reports."""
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

    def apply_answered(self) -> None:
        """Applies the entries that were answered ahead of it; see `propose`."""
        index = self._pending.told_index
        if index > self._machine.applied_index and not self._stopped:
            try:
                self._engine.apply_up_to(index)
            except Exception as error:
                self._fatal(error)

    async def read_barrier(self) -> None:
        """Waits until this leader is confirmed by a majority and has applied what it knew.

        What is read here afterwards includes everything acknowledged before the call.

        Raises:
            NotLeaderError: This replica does not serve, or stopped serving meanwhile.
            DiskFullError: Committed entries cannot be applied for want of space.
        """
        # Not `_serving_term`: a message may have deposed this leader just now, and its broadcast
        # would carry the new term, as if two led in it.
        if self._stopped or not self.is_serving:
            raise NotLeaderError(self.leader_id, self.term)
        if self._apply_error is not None:
            raise self._apply_error
        commit_index = self.commit_index
        future = self._barriers.add(self._engine.begin_round(), commit_index)
        self.wake()
        await future

    async def apply_barrier(self) -> None:
        """Waits until the followers that this leader reaches have applied what it has.

        Never fails: it also ends after `check_quorum_ms`, or with the leadership.
        """
        if self._stopped or not self.is_serving:
            return
        index = self.applied_index
        self._notice_pause()
        deadline = self._clock.monotonic() + self._config.check_quorum_ms / 1000
        passed = self._apply_barriers.add(index, deadline)
        self._engine.hurry_followers(index)
        self.wake()
        await passed

    async def transfer_leadership(
        self, target: str | None = None, *, timeout_s: float = TRANSFER_TIMEOUT_S
    ) -> str | None:
        """Hands the leadership to a follower that has the whole log.

        Args:
            target: The follower; any one that is ready if None.
            timeout_s: For all of it. Meanwhile nothing can be proposed here.

        Returns:
            The new leader, this replica if it is the target; None if it is not known yet.

        Raises:
            NotLeaderError: This replica does not serve.
            InvalidParameterError: `target` is not a voter of the group.
            TransferFailedError: Nobody was ready, or one is under way already; this leader goes on.
            CommitTimeoutError: The follower was asked but did not take over in time; it still may.
        """
        if self._stopped or (not self.is_serving and self._transfer is None):
            raise NotLeaderError(self.leader_id, self.term)
        if self._transfer is not None:
            raise TransferFailedError("the leadership is already being handed over")
        if target == self.replica_id:
            return target
        peers = self._engine.voter_ids()
        if target is not None and target not in peers:
            raise InvalidParameterError(f"{target} is not a voting replica of this group")
        candidates = peers if target is None else [target]
        deadline = self._clock.monotonic() + timeout_s
        transfer = self._transfer = Transfer(candidates, self.term, deadline)
        logger.info("handing the leadership over: term=%d target=%s", self.term, target or "any")
        self._engine.begin_round()  # spare followers get what they lack
        self.wake()
        return await transfer.result

    # --- the engine's host ------------------------------------------------------------------

    def send(self, peer_id: str, message: dict[str, Any]) -> bool:
        """Sends a message of the engine."""
        return not self._stopped and self._transport.send(peer_id, message)

    def buffered_bytes(self, peer_id: str) -> int:
        """Bytes to the peer that the network has not taken."""
        return self._transport.buffered_bytes(peer_id)

    def answer_early(self, applied: int, ready: int) -> bool:
        """Tells who wants to know of entries that are committed; whether applying them may wait."""
        return (
            self.is_serving
            and self._apply_error is None
            and self._pending.committed(applied, ready)
            and not self._barriers
        )

    def apply(self, entries: Sequence[Any]) -> bool:
        """Applies committed entries and answers their proposals."""
        if self._clock.monotonic() < self._apply_blocked_until:
            return False
        try:
            results = self._machine.apply(entries)
        except DiskFullError as error:
            # The log is safe; the state catches up when there is space again.
            if self._apply_error is None:
                logger.warning("cannot apply committed entries: %s", error)
            self._apply_error = error
            self._apply_blocked_until = self._clock.monotonic() + APPLY_RETRY_S
            self._barriers.fail(error)
            return False
        if self._apply_error is not None:
            self._apply_error = None
            logger.info("committed entries are applied again: applied_index=%d", self.applied_index)
        self._pending.applied(entries, results)
        return True

    def state_changed(self) -> None:
        """Looks at role and leader after the current call has finished."""
        self.wake()

    def members_changed(self) -> None:
        """Connects to whom the configuration names."""
        if self._loop is not None and not self._stopped:
            self._transport.set_peers(self._membership.places())

    def awaits_followers(self) -> bool:
        """Whether a barrier, a transfer or a learner waits for answers of followers."""
        return bool(
            self._barriers
            or self._apply_barriers
            or self._transfer is not None
            or self.configuration.learners
        )

    def wake(self) -> None:
        """Ticks once, soon."""
        if self._tick_scheduled or self._stopped or self._loop is None:
            return
        self._tick_scheduled = True
        self._loop.call_soon(self._tick_if_scheduled)

    def wake_within(self, delay_s: float) -> None:
        """Ticks after so long at the latest."""
        if self._tick_scheduled or self._stopped or self._loop is None:
            return
        self._tick_at = min(self._tick_at, self._loop.time() + delay_s)
        if self._timer is None or self._tick_at < self._timer_at:
            self._set_timer()

    # --- who may talk to us -----------------------------------------------------------------

    def admit(self, peer: Identity) -> None:
        """Checks whether a replica may talk to this one; see `Membership.admit`."""
        if self._membership.admit(peer):
            self._engine.peers_changed()
        if peer.level is not None:
            self._levels[peer.replica_id] = peer.level

    def reach(self, level: int) -> None:
        """Notes the level that the group has reached; see `Membership.reach`."""
        self._membership.reach(level)

    def on_reached(self, replica_id: str, raft_address: str) -> None:
        """Notes where a replica was reached; a leader tells the others if it has moved."""
        self._membership.reached(replica_id, raft_address)

    def on_refused(self, peer_id: str, error: DLedgerError) -> None:
        """Stops for good if a peer knows that this replica must not take part any more."""
        if self._stopped or isinstance(error, PeerRefusedError):
            return
        logger.critical("replica %s says: %s", peer_id, error)
        try:
            self._membership.fence(str(error))
        except StoreError as failure:
            logger.error("not remembered: %s", failure)
        self._fatal(error)

    # --- events -----------------------------------------------------------------------------

    def _notice_pause(self) -> None:
        """Tells the engine of time for which this process, or its loop, was kept from running.

        Before anything that depends on who was silent for how long.
        """
        late_s = self._clock.monotonic() - self._expected_at
        if late_s > self._pause_min_s:
            self._expected_at += late_s
            if late_s * 1000 > self._config.election_timeout_min_ms:
                logger.info("this process did not run for a while: seconds=%.3f", late_s)
            self._engine.paused(late_s)
            self._apply_barriers.paused(late_s)

    def on_message(self, peer_id: str, message: dict[str, Any]) -> None:
        """Handles a peer's message."""
        if self._stopped:
            return
        try:
            self._notice_pause()
            self._engine.receive(peer_id, message)
        except ProtocolError:
            raise  # the peer's fault: the transport closes that connection
        except Exception as error:
            self._fatal(error)

    def on_peer_up(self, peer_id: str) -> None:
        """Handles a new connection to a peer."""
        self._peer_changed(partial(self._engine.peer_up, peer_id))

    def on_peer_down(self, peer_id: str, *, reset: bool) -> None:
        """Handles a lost connection to a peer."""
        self._peer_changed(partial(self._engine.peer_down, peer_id, reset=reset))

    def _peer_changed(self, tell_engine: Callable[[], None]) -> None:
        if self._stopped:
            return
        try:
            self._notice_pause()
            tell_engine()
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
        # Often the last thing that a commit has waited for: another turn of the loop first, with
        # the sync thread at the interpreter, would cost as much as the commit itself.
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
            if not self._stopped:  # a callback may have proposed, and found the disk broken
                self._follow_leadership()
                now = self._clock.monotonic()
                self._majority.look(now)
                self._pending.expire(now, self._too_late)
                self._barriers.release(self._engine.round_confirmed, self.applied_index)
                if self._apply_barriers:
                    self._apply_barriers.release(self._engine.reached_followers(), now)
                self._advance_transfer()
                self.changes.advance()
        except Exception as error:  # the top of all consensus work: nothing may pass silently
            self._fatal(error)
        self._arm_timer()

    def _arm_timer(self) -> None:
        if self._loop is None or self._stopped:
            return
        delay = self._engine.next_deadline() - self._clock.monotonic()
        self._tick_at = self._loop.time() + min(max(delay, TICK_MIN_S), TICK_MAX_S)
        # Ticks come by the thousand, and nearly all of them only put the next one off: the timer
        # is left alone then.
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

    def _follow_leadership(self) -> None:
        """Tells the listeners what changed."""
        engine = self._engine
        term = engine.current_term
        leading = engine.role == LEADER
        if self._serving_term is not None and (not leading or term != self._serving_term):
            self._serving_term = None
            error = LeadershipLostError("leadership was lost; the outcome is unknown")
            self._pending.fail(error)
            self._barriers.fail(NotLeaderError(engine.raft_leader_id(), term))
            self._apply_barriers.release_all()
            logger.info("stopped serving: term=%d", term)
            for listener in self._listeners:
                listener.on_stopped_serving()
        leader = (engine.raft_leader_id(), term)
        if leader != self._told_leader:
            self._told_leader = leader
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

    def _too_late(self) -> DLedgerError:
        waited = self._config.proposal_timeout_ms
        return CommitTimeoutError(f"no majority within {waited} ms; the outcome is unknown")
