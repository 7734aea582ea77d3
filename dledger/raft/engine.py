"""The Raft state machine of one replica: elections, replication, snapshots and membership.

pysyncobj provides roles, terms, and the granting and counting of votes. The engine replaces the
rest of the library and never unpickles anything. Section numbers refer to the Raft paper;
"dissertation" is Diego Ongaro's "Consensus: Bridging Theory and Practice".

Six rules correct defects of pysyncobj 0.3.17. `tests/unit/raft/test_pysyncobj_defects.py`
reproduces each defect on the unmodified library.

(a) A success response only raises `match_index` and `next_index` (`_on_success`). The library
    moves `next_index` back and resends the entries in flight.
(b) A follower skips entries that it already has, and truncates its log only at the first real
    conflict (`_append`). The library truncates on every append, even acknowledged or applied
    entries.
(c) A follower advances its commit index only as far as its log is known to match the leader's
    (`_clamped_commit`).
(d) After a mismatch the follower reports the first index that may conflict, and the leader resends
    immediately (`_mismatch_hint`). The library goes back one index per heartbeat.
(e) Every response carries a term, and a response from an earlier term is dropped (`_is_current`).
(f) Snapshot pieces never advance the commit index. An append without `prevLogIdx`, which is how
    the library sends them, is ignored (`_append`).

Durability. A follower acknowledges an entry only when it is durable. The leader sends entries
before it has synced them, and counts an acknowledgement only up to its own durable index, because
the quorum always includes the leader. No replica applies an entry before it is durable locally.

Flow control. The bytes in flight to each follower are limited to `window_bytes`. Followers outside
the quorum may receive entries late (`replication.DeferredFollowers`). Standbys receive them once
per heartbeat interval, so that they cost the leader little and nothing waits for them.

Elections. A replica wins a pre-vote before it increments its term. Learners never campaign, but
they do respond to vote requests: a learner may not know yet that it was promoted. The candidate
counts only the voters of its own configuration. A replica with an empty log needs the pre-votes of
all voters and standbys: it cannot tell a new broker group from one whose other replicas have lost
their data.

Snapshots. A follower that needs compacted entries receives a snapshot in pieces, followed by the
first entry of the leader's log. It installs both atomically: its log then starts with that entry,
at the same physical offset, and its state is at the snapshot's applied index. The rest of the log
follows as ordinary appends. The leader's first entry is always committed. A follower discards its
log only if it lacks that entry; then its entries from that index on were never committed, and the
snapshot covers the earlier ones.

Membership. The latest configuration in the log is in effect, committed or not. The leader is always
a voter of its own configuration, because it transfers leadership before it is removed. A replica
that is being removed never receives the entry that removes it, so it can still be elected if that
entry is not committed. For the same reason, a voter learns of its demotion only once that is
committed.

Damage. A step that needs a damaged entry is dropped like a lost message, and repeated once the
entry is repaired (`RepairPendingError`). A damaged entry never counts as absent or conflicting.

Applying. Committed entries are applied in time-limited batches, so that a backlog of millions after
a reboot does not block the event loop. Followers delay applying to form larger batches, since a
state transaction costs far more than a small entry. The leader does the same for proposals that
completed at commit time (`RaftNode.propose`).
"""

from __future__ import annotations

import logging
import random as random_module
import zlib
from collections.abc import Sequence
from typing import Any, Final

from dledger.clock import Clock
from dledger.errors import (
    ChangeRefusedError,
    DiskFullError,
    DLedgerError,
    RepairPendingError,
    invariant,
)
from dledger.group_origin import LogPosition
from dledger.raft.config import RaftConfig
from dledger.raft.interfaces import EngineHost, LogStorage
from dledger.raft.member_configuration import (
    Configuration,
    Member,
    decode_configuration,
    encode_configuration,
    encode_entry,
)
from dledger.raft.membership import Membership, configurations_in
from dledger.raft.pysyncobj_adapter import (
    CANDIDATE,
    FOLLOWER,
    LEADER,
    FrozenClock,
    Peer,
    SyncObjAdapter,
    engine_clock,
)
from dledger.raft.replication import (
    PIECE_BYTES,
    ROUNDS_PER_TERM,
    DeferredFollowers,
    IncomingSnapshot,
    OutgoingSnapshot,
    Progress,
    RefusedAppend,
    check_sequence,
    entries_to_append,
    first_conflict_index,
)

logger = logging.getLogger(__name__)

NO_OP_BYTES = 64  # upper bound on the size of a no-op record
_ECHOED_KEYS = ("term", "session", "round")  # fields that a response copies from its request

APPLY_BATCH_S: Final = 0.025  # target duration of an apply batch: a third of a heartbeat
# Smallest batch limit. On an overloaded machine even a small batch misses the target duration.
APPLY_COUNT_MIN: Final = 512
# A leader with this many unapplied entries is assumed not to be serving yet.
APPLY_BACKLOG_HIGH: Final = 10_000
_YIELD_FACTOR: Final = 3  # a yielding follower pauses for this multiple of its last batch
BLOCKED_WAIT_S: Final = 3.0  # how long a replica leads while it cannot apply or sync
# A replica that starts lets its standbys report a forced switch before it campaigns.
STANDBY_CONTACT_S: Final = 1.5
STANDBY_STUCK_S: Final = 60.0  # without an advance; longer than installing a snapshot takes


class Engine(SyncObjAdapter):
    """Raft consensus for one replica.

    The node drives the engine through `tick` and `receive`. The engine owns no thread, socket or
    timer. The standard Raft state (`current_term`, `commit_index`, ...) is declared in the base
    class.
    """

    # --- Start-up ---------------------------------------------------------------------------------

    def __init__(
        self,
        replica_id: str,
        membership: Membership,
        config: RaftConfig,
        log: LogStorage,
        host: EngineHost,
        clock: Clock,
        random: random_module.Random,
    ) -> None:
        # The library's constructor calls overridden methods, so initialize their state first.
        self._config = config
        self._log = log
        self._host = host
        self._clock = clock
        self._time = FrozenClock(clock.monotonic())
        self._random = random
        self._progress: dict[str, Progress] = {}
        self._matched_index = 0  # the log matches the leader of `_matched_term` up to here
        self._matched_term = 0
        self._ack: dict[str, Any] | None = None  # the last accepted append, to acknowledge
        self._last_ack = 0.0
        self._refused: RefusedAppend | None = None  # the append that did not fit on disk
        self._last_leader_contact = float("-inf")
        self.leader_seen_at = float("-inf")  # unlike the above, kept after a reset or a pause
        self._round = 0
        self._pre_votes: set[str] | None = None
        # Start from the clock, so that responses meant for a previous process do not match.
        self._pre_vote_round = int(self._time.now * 1000)
        self._pre_vote_end = 0.0  # a pre-vote after this time starts a new round
        self._membership = membership
        self._peers: dict[str, Peer] = {}  # members of any configuration that may take effect
        self._targets: dict[str, Peer] = {}  # peers in the current configuration
        self._incarnations: dict[str, int] = {}
        self._standbys: frozenset[str] = frozenset()
        self._is_standby = False
        self._standbys_due_at = 0.0
        self._standbys_index = 0  # standbys may receive entries up to here
        self._deferred = DeferredFollowers(config, self._voters_outside_quorum)
        self._announced_commit_index = 0
        self._commits_held_until = float("-inf")
        self._commit_broadcast_at = float("inf")
        self._outgoing: dict[str, OutgoingSnapshot] = {}
        self._incoming: IncomingSnapshot | None = None
        self._apply_batch_sizer = ApplyBatchSizer(config.apply_count_max)
        self._apply_at = 0.0  # earliest next batch while yielding to the leader
        self._apply_by = float("inf")  # deadline of the leader's deferred entries
        self._unblock_by = float("inf")  # finite while committed entries cannot be applied
        self._is_state_full = False  # whether that is for lack of space, and not for damage
        self._sync_due_index = 0  # a leader steps down unless this is durable by `_sync_due_at`
        self._sync_due_at = 0.0
        self._is_applying = False
        self._leader_unapplied = 0  # the apply backlog that the leader last reported
        self._apply_barrier_index = 0  # followers apply up to here now, and report it
        self._freeze_time()
        super().__init__(replica_id, config, log, host.send)
        self._members_changed()
        self._campaign_from = self._time.now + STANDBY_CONTACT_S if self._standbys else 0.0

    def restore(self, applied_index: int, catch_up_index: int = 0) -> None:
        """Resume from the state machine's durable applied index, so no entry is applied twice.

        Args:
            applied_index: The last index that the state machine has applied.
            catch_up_index: The highest index at which the state may be ahead of the log.
        """
        applied = max(1, applied_index)
        invariant(
            applied <= max(self._log.last_index, catch_up_index),
            "the state machine is ahead of the log",
            applied_index=applied,
            last_index=self._log.last_index,
        )
        self.last_applied = applied
        # After a snapshot installation the state can be ahead of the log. Every entry up to the
        # applied index is committed.
        self.commit_index = min(applied, self._log.last_index)

    # --- Inputs from the node ---------------------------------------------------------------------

    def tick(self) -> None:
        """Run the timeouts, advance the commit index, apply entries and send heartbeats."""
        self._freeze_time()
        if self.role == LEADER:
            self.leader_seen_at = self._time.now
            self._commit()
            self._check_quorum()
            self._check_blocked()
            self._check_sync()
        else:
            self._campaign_if_due()
        self._apply()
        self._commit_configuration()
        if self.role == LEADER:
            if self._deferred.review(self.commit_index, self._time.now):
                self._send_to_all()
            if self._time.now >= self.heartbeat_deadline:
                self._broadcast_append()
            self._broadcast_commit_if_idle()

    def receive(self, peer_id: str, message: dict[str, Any]) -> None:
        """Handle a message from a peer. Ignore unknown peers."""
        self._freeze_time()
        peer = self._peers.get(peer_id)
        if peer is None:
            return
        try:
            self._on_message(peer, message)
        except RepairPendingError:
            return  # the peer repeats its message

    def _on_message(self, node: Peer, message: dict[str, Any]) -> None:
        type_ = message["type"]
        if type_ == "append_entries":
            self._on_append(node, message)
        elif type_ == "next_node_idx":
            self._on_append_response(node, message)
        elif type_ == "pre_vote":
            self._on_pre_vote(node, message)
        elif type_ == "pre_vote_response":
            self._on_pre_vote_response(node, message)
        elif type_ == "snapshot_piece":
            self._on_snapshot_piece(node, message)
        elif type_ == "snapshot_end":
            self._on_snapshot_end(node, message)
        elif type_ == "snapshot_reply":
            self._on_snapshot_response(node, message)
        elif type_ == "timeout_now":
            self._on_timeout_now(node, message)
        elif type_ == "request_vote" or (type_ == "response_vote" and self._is_voter(node)):
            # The library enforces one durable vote per term and the election restriction (section
            # 5.4.1). It would count any vote, so those of non-voters are filtered out.
            self._on_vote_message(node, message)
            self._host.state_changed()
            self._host.wake()

    def propose(self, command: Any) -> int:
        """Append a command as leader and return its index. The caller reserves the log space."""
        self._freeze_time()
        invariant(self.role == LEADER, "only a leader may propose")
        index, offset = self._log.last_index + 1, self._log.offset_end
        self.journal.add(command, index, self.current_term)
        self._log.request_sync()
        self._deferred.proposed(index, self._log.offset_end - offset, self._time.now)
        self._send_to_all()
        self._commit_broadcast_at = float("inf")  # the append carried the commit index
        self._host.wake_within(self._deferred.deadline() - self._time.now)
        return index

    def durable_changed(self) -> None:
        """Handle an advance of the durable index: recount the quorum, or acknowledge entries."""
        self._freeze_time()
        if self.role == LEADER:
            for peer in self._targets.values():
                self._advance_match_index(peer)
            if self.can_commit():
                self._host.wake()
        else:
            self._send_ack()
            if self.commit_index > self.last_applied:
                self._apply_soon()

    def peer_up(self, peer_id: str) -> None:
        """Mark a peer as connected. A leader resumes sending after the last acknowledged entry."""
        self._freeze_time()
        peer = self._peers.get(peer_id)
        if peer is None:
            return
        self.connected_peers.add(peer)
        if self.role == LEADER and peer_id in self._targets:
            self._progress[peer_id].advanced_at = self._time.now
            self._restart_sending(peer)
            self._send_to(peer)

    def peer_down(self, peer_id: str, *, reset: bool) -> None:
        """Mark a peer as disconnected.

        If the leader's connection was reset, its process has probably died, so campaign without
        waiting for the election timeout.
        """
        self._freeze_time()
        if peer_id in self._peers:
            self.connected_peers.discard(self._peers[peer_id])
        leader = self.leader
        if reset and leader is not None and leader.id == peer_id:
            self._last_leader_contact = float("-inf")
            self.election_deadline = min(
                self.election_deadline, self._time.now + self._short_delay()
            )

    def paused(self, seconds: float) -> None:
        """Extend the timeouts by the time during which this process did not run.

        The peers' messages are still unread, or unsent if the whole machine was paused, so their
        silence proves nothing. Failures are thus detected in running time, not in elapsed time.
        """
        self._freeze_time()
        self._last_leader_contact = min(self._last_leader_contact + seconds, self._time.now)
        self.election_deadline += seconds
        self._sync_due_at += seconds
        response_times = self.last_response_time
        for peer in response_times:
            response_times[peer] = min(response_times[peer] + seconds, self._time.now)

    def next_deadline(self) -> float:
        """Return the monotonic time at which the next timeout is due."""
        if self.role == LEADER:
            heartbeat_at = self.heartbeat_deadline
            return min(
                heartbeat_at, self._commit_broadcast_at, self._apply_by, self._deferred.deadline()
            )
        return self.election_deadline if self._can_campaign() else float("inf")

    def _freeze_time(self) -> None:
        """Read the clock once for the current call into the engine.

        All decisions of the call use this time, so they stay consistent even if the process is
        suspended halfway.
        """
        self._time.now = self._clock.monotonic()
        if engine_clock.get() is not self._time:  # reading is cheaper than setting
            engine_clock.set(self._time)

    # --- Status -----------------------------------------------------------------------------------

    def raft_leader_id(self) -> str | None:
        """Return the ID of the known leader, which may be this replica, or None."""
        leader = self.leader
        return None if leader is None else str(leader.id)

    def has_leader(self) -> bool:
        """Return whether this replica leads or heard from a leader within the election timeout."""
        silent_ms = (self._time.now - self._last_leader_contact) * 1000
        return bool(self.role == LEADER or silent_ms < self._config.election_timeout_max_ms)

    def no_op_applied(self) -> bool:
        """Return whether this leader has applied the no-op entry that began its term.

        If so, it has also applied all entries of earlier terms.
        """
        no_op = self.no_op_index
        return no_op is not None and self.last_applied >= no_op

    def has_log(self) -> bool:
        """Return whether this replica has ever stored an entry of a leader."""
        return self._log.last_term > 0

    def last_index(self) -> int:
        """Return the index of the last log entry."""
        return self._log.last_index

    def position(self) -> LogPosition:
        """Return the end of the log, and how far this replica knows it to be committed."""
        committed = max(self.commit_index, self.last_applied, self._membership.committed.index)
        return LogPosition(self._log.last_term, self._log.last_index, committed)

    def unapplied(self) -> int:
        """Return the number of committed entries that are not applied yet."""
        return self.commit_index - self.last_applied

    def confirmed_index(self, peer_id: str) -> int:
        """Return the highest index that a peer has acknowledged. Leader only."""
        progress = self._progress.get(peer_id)
        return 0 if progress is None else progress.acked

    def peer_progress(self) -> dict[str, dict[str, int]]:
        """Return the replication progress of each follower. Leader only."""
        return {
            peer_id: {
                "match_index": self.match_index.get(peer, 0),
                "next_index": self.next_index.get(peer, 0),
                "in_flight_bytes": self._progress[peer_id].in_flight_bytes,
                **self._snapshot_progress(peer_id),
                "connected": int(peer in self.connected_peers),
                "blocked": int(self._progress[peer_id].is_blocked),
            }
            for peer_id, peer in self._targets.items()
        }

    def _snapshot_progress(self, peer_id: str) -> dict[str, int]:
        """Return the index and acknowledged bytes of the snapshot being sent to a follower."""
        outgoing = self._outgoing.get(peer_id)
        if outgoing is None:
            return {"snapshot_index": 0, "snapshot_bytes": 0}
        index = outgoing.reader.applied_index
        return {"snapshot_index": index, "snapshot_bytes": outgoing.confirmed}

    def responsive_followers(self) -> list[Progress]:
        """Return the progress of the voters and learners that responded recently. Leader only."""
        names = self._responded_within(self._config.election_timeout_max_ms)
        return [self._progress[name] for name in names if name not in self._standbys]

    def able_followers(self) -> set[str]:
        """Return the followers that respond, and can store and apply entries. Leader only."""
        return {
            name
            for name in self._responded_within(self._config.check_quorum_ms)
            if not (self._progress[name].is_full or self._progress[name].is_blocked)
        }

    def _responded_within(self, duration_ms: float) -> list[str]:
        """Return the connected followers that have responded recently."""
        response_times, since = self.last_response_time, self._time.now - duration_ms / 1000
        return [
            name
            for name, peer in self._targets.items()
            if peer in self.connected_peers and response_times[peer] > since
        ]

    def full_replicas(self) -> list[str]:
        """Return the replicas whose full disks prevent a quorum, usually none. Leader only.

        An entry that no majority can store stays uncommitted and blocks all later entries,
        including those that would free space.
        """
        if self._log.is_nearly_full:
            return [self._own_id()]
        full = [
            name
            for name, peer in self._targets.items()
            if self._progress[name].is_full and self._is_voter(peer)
        ]
        if not full:
            return full
        reached = self.connected_peers
        others = self.other_voters
        able = sum(peer in reached and peer.id not in full for peer in others)
        return [] if self._is_majority(able) else full

    def _own_id(self) -> str:
        return self._membership.identity.replica_id

    # --- Elections (Raft paper, section 5.2; pre-vote: dissertation, section 9.6) -----------------

    def _can_campaign(self) -> bool:
        """Return whether this replica is a voter, and is the only one or connected to another."""
        if self._time.now < self._campaign_from and self._are_standbys_unknown():
            return False
        voters = self.other_voters
        return self._membership.is_voter and (
            not voters or not voters.isdisjoint(self.connected_peers)
        )

    def _are_standbys_unknown(self) -> bool:
        """Return whether a standby could know of a forced switch that this replica has missed."""
        return not self._standbys.issubset(peer.id for peer in self.connected_peers)

    def _campaign_if_due(self) -> None:
        """Start a pre-vote if the election timeout has elapsed.

        Without the pre-vote, a partitioned replica would keep incrementing its term and depose a
        healthy leader when it rejoins.
        """
        now = self._time.now
        if self.election_deadline >= now or not self._can_campaign():
            return
        if not self.other_voters and not self._required_pre_votes():
            self._become_candidate()
            return
        # A pre-vote changes no state, so retry quickly if the leader's connection was reset: the
        # other voters may notice the reset slightly later. Retries keep the round number; otherwise
        # responses slower than the retry interval would never count.
        leader_gone = self._last_leader_contact == float("-inf")
        self.election_deadline = now + (
            self._short_delay() if leader_gone else self._election_timeout()
        )
        if self._pre_votes is None or now >= self._pre_vote_end:
            self._pre_votes = set()
            self._pre_vote_round += 1
            self._pre_vote_end = now + self._config.election_timeout_min_ms / 1000
        asked = self._required_pre_votes() or self.voter_ids()
        self._request_votes(asked, "pre_vote", self.current_term + 1, round=self._pre_vote_round)

    def _required_pre_votes(self) -> list[str]:
        """Return the peers that must all grant a pre-vote. None must once there is a log."""
        return [] if self.has_log() else [*self.voter_ids(), *sorted(self._standbys)]

    def _on_pre_vote(self, node: Peer, message: dict[str, Any]) -> None:
        current = self.current_term
        theirs = (message["last_log_term"], message["last_log_index"])
        silence = self._time.now - self._last_leader_contact
        # Grant only if the candidate's log is at least as up to date (section 5.4.1) and no leader
        # was heard recently. The second condition keeps a replica that lost only its own link to
        # the leader from forcing an election. Granting changes no state.
        granted = (
            message["term"] > current
            and theirs >= (self._log.last_term, self._log.last_index)
            and self.role != LEADER
            and silence * 1000 >= self._config.election_timeout_min_ms
        )
        self._host.send(
            node.id,
            {
                "type": "pre_vote_response",
                "term": message["term"],
                "current_term": current,
                "granted": granted,
                "round": message["round"],
            },
        )

    def _on_pre_vote_response(self, node: Peer, message: dict[str, Any]) -> None:
        if self.role == LEADER:
            return
        if message["current_term"] > self.current_term:
            self._step_down(message["current_term"])
            return
        if (
            self._pre_votes is None
            or not (self._is_voter(node) or node.id in self._standbys)
            or message["term"] != self.current_term + 1
            or message["round"] != self._pre_vote_round
        ):
            return
        if not message["granted"]:
            self._pre_votes.discard(node.id)
            return
        self._pre_votes.add(node.id)
        has_majority = self._is_majority(len(self._pre_votes - self._standbys))
        if has_majority and self._pre_votes.issuperset(self._required_pre_votes()):
            self._become_candidate()

    def _become_candidate(self) -> None:
        """Increment the term, vote for this replica and request votes."""
        self._pre_votes = None
        now = self._time.now
        self.election_deadline = now + self._election_timeout()
        self.leader = None
        self._set_role(CANDIDATE)
        # Term and vote are durable before any request is sent. Otherwise this replica could
        # restart, vote again in the same term, and let two leaders be elected.
        self._set_term_and_vote(self.current_term + 1, self._own_id())
        self.votes_granted = 1
        if self.other_voters:
            self._request_votes(self.voter_ids(), "request_vote", self.current_term)
        else:
            self._become_leader()
        self._host.state_changed()

    def _request_votes(self, peer_ids: Sequence[str], type_: str, term: int, **more: int) -> None:
        request = {
            "type": type_,
            "term": term,
            "last_log_index": self._log.last_index,
            "last_log_term": self._log.last_term,
            **more,
        }
        for peer_id in peer_ids:
            self._host.send(peer_id, request)

    def _become_leader(self) -> None:
        commands = self._host.first_commands()
        try:
            self._log.reserve(NO_OP_BYTES + sum(NO_OP_BYTES + len(each) for each in commands))
            self._membership.save_if_dirty()
        except DiskFullError as error:
            # A leader that cannot write the no-op of its term could never commit anything.
            logger.warning(
                "this replica cannot become leader, because its disk is full: reason=%s", error
            )
            self._set_role(FOLLOWER)
            return
        now = self._time.now
        self._progress = {peer_id: Progress(now) for peer_id in self._targets}
        self._ack = None
        self._drop_outgoing()
        self._deferred = DeferredFollowers(self._config, self._voters_outside_quorum)
        self._announced_commit_index = self._apply_barrier_index = 0
        self._round = self.current_term * ROUNDS_PER_TERM
        for command in commands:
            self.journal.add(command, self._log.last_index + 1, self.current_term)
        self._start_leader_term()
        self._log.request_sync()
        self._host.state_changed()

    def _accept_leader(self, node: Peer, term: int) -> None:
        """Follow the sender as the leader of `term` and reset the election timeout."""
        now = self._time.now
        self._last_leader_contact = self.leader_seen_at = now
        self._pre_votes = None  # the leader is alive, so the pre-votes are void
        if term > self.current_term:
            self._set_term_and_vote(term, None)
        else:
            # Election Safety: a term has at most one leader.
            invariant(
                self.role != LEADER,
                "two leaders in one term",
                term=term,
                other=node.id,
            )
        self.election_deadline = now + self._election_timeout()
        self._drop_outgoing()
        changed = self.leader != node
        self.leader = node
        self._set_role(FOLLOWER)
        if self._matched_term != term:
            # A match with the previous leader's log says nothing about the new leader's log.
            self._matched_term = term
            self._matched_index = 0
        if changed:
            self._host.state_changed()

    def _step_down(self, term: int) -> None:
        """Move to a higher term as a follower with no known leader (section 5.1)."""
        self._set_term_and_vote(term, None)
        self._set_role(FOLLOWER)
        self.leader = None
        self._pre_votes = None
        self._host.state_changed()

    def _check_quorum(self) -> None:
        """Step down if no majority has responded within `check_quorum_ms`.

        A partitioned leader may already have been replaced. Stepping down sends its clients to look
        for the new leader (dissertation, section 6.2).
        """
        response_times = self.last_response_time
        deadline = self._time.now - self._config.check_quorum_ms / 1000
        if not self._is_majority(
            sum(response_times[peer] > deadline for peer in self.other_voters)
        ):
            logger.info(
                "stepping down as leader, a majority of replicas does not respond: timeout_ms=%d",
                self._config.check_quorum_ms,
            )
            self._set_role(FOLLOWER)
            self.leader = None

    def _check_blocked(self) -> None:
        """Step down if this leader cannot apply, so that a peer can lead.

        With a full disk, it stays if it serves reads, or if no other voter could do better.
        """
        if self.role != LEADER or self._time.now < self._unblock_by:
            return
        if self._is_state_full and (self.no_op_applied() or not self._has_able_voter()):
            return
        awaited = "disk space" if self._is_state_full else "repair"
        logger.warning("stepping down as leader, a committed entry awaits %s", awaited)
        self._yield_leadership()

    def _check_sync(self) -> None:
        """Step down if this leader's disk hangs, and the other voters could commit without it."""
        if self.role != LEADER or self._time.now < self._sync_due_at:
            return
        responsive, majority = self.responsive_followers(), self.configuration().majority
        voters = (self._progress[name] for name in self.voter_ids())
        acked = sorted(each.acked for each in voters if each in responsive)
        theirs = acked[-majority] if len(acked) >= majority else 0
        is_late = self._log.durable_index < min(theirs, self._sync_due_index)
        self._sync_due_index, self._sync_due_at = theirs, self._time.now + BLOCKED_WAIT_S
        if is_late:
            logger.warning("stepping down as leader, a sync of the log hangs; check this disk")
            self._yield_leadership()

    def _yield_leadership(self) -> None:
        """Become a follower, and let the other voters campaign first."""
        self._set_role(FOLLOWER)
        self.leader = None
        self.election_deadline = self._time.now + BLOCKED_WAIT_S + self._election_timeout()

    def _has_able_voter(self) -> bool:
        """Return whether another voter is connected, and can apply. Leader only."""
        voters = (peer for peer in self.other_voters if peer in self.connected_peers)
        return any(not self._progress[peer.id].is_blocked for peer in voters)

    def _block(self, *, is_state_full: bool) -> None:
        self._unblock_by = min(self._unblock_by, self._time.now + BLOCKED_WAIT_S)
        self._is_state_full = is_state_full

    def _on_role_changed(self, _old: int, _new: int) -> None:
        self._unblock_by = float("inf")
        self._sync_due_index, self._sync_due_at = 0, 0.0
        self._pre_votes = None
        self._host.state_changed()

    def _election_timeout(self) -> float:
        config = self._config
        return (
            self._random.uniform(config.election_timeout_min_ms, config.election_timeout_max_ms)
            / 1000
        )

    def _short_delay(self) -> float:
        return self._random.uniform(0.005, self._config.reset_election_max_ms / 1000)

    # --- Leadership transfer (dissertation, section 3.10) -----------------------------------------

    def is_caught_up(self, peer_id: str) -> bool:
        """Return whether a connected follower has acknowledged the whole log. Leader only."""
        peer, progress = self._targets.get(peer_id), self._progress.get(peer_id)
        return (
            peer is not None
            and progress is not None
            and peer in self.connected_peers
            and progress.acked == self._log.last_index
        )

    def send_timeout_now(self, peer_id: str) -> bool:
        """Tell a follower to start an election now. Return False if the message was dropped."""
        message = {"type": "timeout_now", "term": self.current_term}
        return self._host.send(peer_id, message)

    def _on_timeout_now(self, node: Peer, message: dict[str, Any]) -> None:
        """Start an election without a pre-vote, at the leader's request.

        Obey only the leader of the current term. A delayed request from an earlier term would
        depose a healthy leader.
        """
        leader = self.leader
        if (
            message["term"] != self.current_term
            or self.role != FOLLOWER
            or leader is None
            or leader != node
            or not self._membership.is_voter
        ):
            return
        self._become_candidate()

    # --- Log replication: leader (section 5.3) ----------------------------------------------------

    def _broadcast_append(self) -> None:
        now = self._time.now
        self.heartbeat_deadline = now + self._config.heartbeat_ms / 1000
        self._round += 1
        self._deferred.release(self._log.last_index, now)
        skipped = self._standbys
        if now >= self._standbys_due_at:
            self._standbys_due_at, self._standbys_index = self.heartbeat_deadline, self.last_index()
            skipped = frozenset()
        for peer_id, peer in self._targets.items():
            if peer not in self.connected_peers or peer_id in skipped:
                continue
            progress = self._progress[peer_id]
            if peer_id in self._outgoing:
                self._pump_snapshot(peer, heartbeat=True)
                continue
            if progress.in_flight and self._is_stalled(peer_id, progress, now):
                self._restart_sending(peer)
            if not self._send_to(peer):
                self._send_append(peer, progress, entries=False)
        self._announced_commit_index = self.commit_index
        self._log.request_sync()

    def _send_to_all(self) -> None:
        for peer_id, peer in self._targets.items():
            if peer_id not in self._standbys:
                self._send_to(peer)

    def _send_limit(self, peer_id: str) -> int:
        """Return the index after which no append to a follower may begin now."""
        if peer_id not in self._standbys:
            return self._deferred.limit(peer_id, self._log.last_index)
        if self._progress[peer_id].is_held_back:
            return 0
        # With its uncommitted demotion, a voter would neither campaign nor vote for shorter logs.
        return min(self._standbys_index, self._log.last_index) if self.is_settled() else 0

    def _send_to(self, node: Peer) -> bool:
        """Send entries to a follower, up to `window_bytes` unacknowledged. Return True if any."""
        if node not in self.connected_peers or node.id in self._outgoing:
            return False
        if node.id not in self._targets:
            return False  # the peer is being removed
        progress = self._progress[node.id]
        last_index = self._send_limit(node.id)
        sent = False
        while (
            self.next_index[node] <= last_index
            and progress.in_flight_bytes < self._config.window_bytes
        ):
            if not self._send_append(node, progress, entries=True):
                break
            sent = True
        return sent

    def _send_append(self, node: Peer, progress: Progress, *, entries: bool) -> bool:
        log = self._log
        if self.next_index[node] <= log.first_index and log.first_index > 1:
            # The entries that the follower needs next have been compacted.
            self._probe_first_index(node)
        next_index = self.next_index[node]
        if not entries and progress.acked >= log.first_index:
            # Anchor the heartbeat at an acknowledged entry, so it passes the consistency check.
            next_index = progress.acked + 1
        try:
            previous_term = log.term_at(next_index - 1)
            read = log.read_records(next_index, self._config.append_bytes_max) if entries else None
        except RepairPendingError:
            return False
        invariant(
            previous_term is not None, "the leader's log lacks an entry", index=next_index - 1
        )
        message: dict[str, Any] = {
            "type": "append_entries",
            "term": self.current_term,
            "commit_index": self.commit_index,
            "prevLogIdx": next_index - 1,
            "prevLogTerm": previous_term,
            "session": progress.session,
            "round": self._round,
        }
        if self.unapplied() >= APPLY_BACKLOG_HIGH:
            message["unapplied"] = self.unapplied()
        if progress.applied < self._apply_barrier_index:
            message["awaited"] = self._apply_barrier_index
        if read is None:
            return self._host.send(node.id, message)
        records, last_index = read
        message["records"] = records
        if not self._host.send(node.id, message):
            return False
        if not progress.in_flight:
            progress.last_progress = self._time.now
        progress.sent(last_index, sum(map(len, records)))
        self.next_index[node] = last_index + 1
        return True

    def _is_stalled(self, peer_id: str, progress: Progress, now: float) -> bool:
        """Return whether the follower seems to have dropped the appends, as on a full disk."""
        silent_ms = (now - progress.last_progress) * 1000
        return silent_ms >= self._config.retransmit_ms and not self._host.buffered_bytes(peer_id)

    def _restart_sending(self, node: Peer) -> None:
        progress = self._progress[node.id]
        progress.restart(self._time.now)
        # `acked` exceeds `match_index` while the leader's own sync is pending.
        confirmed = max(progress.acked, self.match_index[node])
        if confirmed:
            self.next_index[node] = confirmed + 1
        if node.id in self._outgoing:
            self._outgoing[node.id].restart(self._time.now)

    def _on_append_response(self, node: Peer, message: dict[str, Any]) -> None:
        if message["term"] > self.current_term:
            self._step_down(message["term"])
            return
        # A response from an earlier term may acknowledge entries that were overwritten since. If
        # this replica was re-elected, counting it could commit an entry without a majority.
        if self.role != LEADER or not self._is_current(message):
            return
        progress = self._progress.get(node.id)
        if progress is None:
            return
        now = self._time.now
        progress.is_full = message.get("full", False)
        progress.is_blocked = message.get("blocked", False)
        progress.is_copying = message.get("copying", False)
        progress.applied = message.get("applied", progress.applied)
        self._record_response(node, message["round"], now)
        if message["success"]:
            self._on_success(node, progress, message["next_node_idx"] - 1, now)
        elif message["reset"] and message["session"] == progress.session:
            # After a mismatch the follower refuses every pipelined append. Only the first refusal
            # rewinds: it starts a new session, which makes the others stale.
            next_index = message["next_node_idx"]
            if next_index <= progress.acked:
                self._retract_ack(node, progress, next_index)
            progress.restart(now)
            self.next_index[node] = next_index
            if self._needs_snapshot(node, next_index):
                self._pump_snapshot(node)
        self._send_to(node)
        if progress.is_full and node.id not in self._standbys:
            self._deferred.dismiss()
            self._send_to_all()
        if self.can_commit() or not message["success"] or self._host.awaits_followers():
            self._host.wake()

    def _is_current(self, message: dict[str, Any]) -> bool:
        """Return whether a response belongs to the current term (rule e of this module)."""
        return bool(message["term"] == self.current_term)

    def _record_response(self, node: Peer, number: int, now: float) -> None:
        """Record that a follower has responded, which confirms this replica's leadership."""
        self.last_response_time[node] = now
        progress = self._progress[node.id]
        progress.round = max(progress.round, number)

    def _on_success(self, node: Peer, progress: Progress, index: int, now: float) -> None:
        """Record a follower's acknowledgement, never lowering `match_index` or `next_index`."""
        progress.confirmed(index, now)
        self._advance_match_index(node)
        next_index = self.next_index
        next_index[node] = max(next_index[node], index + 1)

    def _retract_ack(self, node: Peer, progress: Progress, index: int) -> None:
        """Stop counting a follower for entries that it acknowledged and then lost.

        With `flush = "async"`, a power failure can lose acknowledged entries. The commit index
        never decreases, but a lost copy must not help to commit further entries.
        """
        logger.warning(
            "a follower lost log entries that it had acknowledged, resending them: "
            "follower=%s first_index=%d last_index=%d",
            node.id,
            index,
            progress.acked,
        )
        progress.acked = index - 1
        match = self.match_index
        match[node] = min(match[node], index - 1)

    def _advance_match_index(self, node: Peer) -> None:
        """Raise `match_index` to the last entry that is durable on both follower and leader.

        The quorum always includes the leader. Without the leader's durable index as a bound, an
        entry could be committed while it is durable only on a minority.
        """
        match = self.match_index
        durable = min(self._progress[node.id].acked, self._log.durable_index)
        if durable > match[node]:
            match[node] = durable

    # --- Log replication: follower (section 5.3) --------------------------------------------------

    def _on_append(self, node: Peer, message: dict[str, Any]) -> None:
        term = self.current_term
        if message["term"] < term:
            # Refuse with the current term, so that the deposed leader steps down.
            self._send_append_response(
                node, message, next_index=self._log.last_index + 1, success=False
            )
            return
        self._accept_leader(node, message["term"])
        self._leader_unapplied = message.get("unapplied", 0)
        self._apply_barrier_index = message.get("awaited", 0)
        if self._append(node, message):
            self._advance_commit(self._clamped_commit(message))
            self._ack = {"node": node, **{name: message[name] for name in _ECHOED_KEYS}}
            # New entries are acknowledged by `durable_changed`. Respond now to a heartbeat, or if
            # the last response is a heartbeat interval old: a slow sync must not look like a
            # failure.
            silent_ms = (self._time.now - self._last_ack) * 1000
            if not message["payload"] or silent_ms >= self._config.heartbeat_ms:
                self._send_ack()

    def _append(self, node: Peer, message: dict[str, Any]) -> bool:
        """Write the entries of an AppendEntries request, without acknowledging them.

        Implements rules b, d and f of the module docstring.

        Returns:
            False if the request was refused or dropped.
        """
        log = self._log
        previous = message.get("prevLogIdx")
        if previous is None:
            return False
        refusal = self._refused
        if refusal is not None and self._has_space_for(refusal):
            self._refused = None
            # Space is available again, so request the dropped entries, unless a snapshot has
            # covered them or a new leader, which may not have them, has taken over.
            if refusal.term == message["term"] and refusal.first > log.first_index:
                self._send_append_response(
                    node, message, next_index=refusal.first, success=False, reset=True
                )
                return False
        if previous > log.last_index or log.term_at(previous) != message["prevLogTerm"]:
            # The consistency check failed. If the gap is due to a full disk, do not request a
            # resend: the leader would resend the same entries in a tight loop.
            is_awaited = self._refused is not None and self._refused.covers(message)
            next_index = self._mismatch_hint(previous)
            self._send_append_response(
                node, message, next_index=next_index, success=False, reset=not is_awaited
            )
            return False
        entries = log.decode_records(memoryview(message["payload"])) if message["payload"] else ()
        check_sequence(entries, previous, message["term"])
        # A delayed or duplicated append must not truncate entries that were acknowledged since.
        fresh = self._entries_to_write(entries)
        if fresh:
            size_bytes = sum(len(entry.record) for entry in fresh)
            try:
                # Reserve before truncating, so that a full log disk leaves the log unchanged.
                log.reserve(size_bytes)
                if fresh[0].index <= log.last_index:
                    self._truncate_log(fresh[0].index)
                    self._truncate_configurations(fresh[0].index)
                # Save membership changes before the entries: start-up does not scan the log.
                self._membership.save_if_dirty()
                self._append_configurations(fresh)
            except DiskFullError as error:
                # Do not acknowledge. The leader resends later, and the other replicas can still
                # commit.
                logger.warning(
                    "cannot store log entries from the leader, which will resend them: reason=%s",
                    error,
                )
                self._refused = RefusedAppend(
                    term=message["term"],
                    session=message["session"],
                    first=fresh[0].index,
                    size_bytes=size_bytes,
                    next_check_at=self._next_space_check(),
                )
                return False
            self._refused = None
            log.append_records(fresh)
            log.request_sync()
        # Log Matching: the logs agree up to the end of this append, but not necessarily beyond.
        self._matched_index = max(self._matched_index, previous + len(entries))
        return True

    def _has_space_for(self, refusal: RefusedAppend) -> bool:
        """Return whether entries that were dropped on a full disk would now fit.

        The disk is checked at most once per heartbeat.
        """
        if self._time.now < refusal.next_check_at:
            return False
        refusal.next_check_at = self._next_space_check()
        try:
            self._log.reserve(refusal.size_bytes)
        except DiskFullError:
            return False
        return True

    def _next_space_check(self) -> float:
        return self._time.now + self._config.heartbeat_ms / 1000

    def _entries_to_write(self, entries: Sequence[Any]) -> Sequence[Any]:
        """Return the given entries from the first one that the log lacks or that conflicts."""
        return entries_to_append(self._log, entries)

    def _truncate_log(self, index: int) -> None:
        """Delete the entries from `index` on, which conflict with the leader's log.

        By Leader Completeness, a committed entry never conflicts with a leader's log.
        """
        invariant(
            index > self.commit_index and index > self.last_applied,
            "a committed entry would be truncated",
            index=index,
            commit_index=self.commit_index,
            applied_index=self.last_applied,
        )
        logger.info(
            "discarding uncommitted log entries that conflict with the leader's log: "
            "first_index=%d last_index=%d",
            index,
            self._log.last_index,
        )
        self._log.truncate_from(index)

    def _mismatch_hint(self, previous: int) -> int:
        """Return the index from which the leader should resend after a log mismatch."""
        return first_conflict_index(self._log, previous, self.commit_index)

    def _clamped_commit(self, message: dict[str, Any]) -> int:
        """Return the leader's commit index, capped at the last entry known to match its log.

        Beyond that entry the log may hold stale entries from a deposed leader. Committing them
        would apply different commands than the leader did at the same indexes.
        """
        return int(min(message["commit_index"], self._matched_index))

    def _advance_commit(self, index: int) -> None:
        if index > self.commit_index:
            self.commit_index = index
            self._apply_soon()
        elif self._apply_barrier_index:
            self._apply_soon()

    def _send_ack(self) -> None:
        """Acknowledge the entries that both match the leader's log and are durable."""
        ack = self._ack
        # If the leader has changed during the sync, the matched prefix is no longer the sender's.
        if ack is None or self.leader != ack["node"]:
            return
        self._last_ack = self._time.now
        durable = min(self._matched_index, self._log.durable_index)
        if durable > 0:
            self._send_append_response(ack["node"], ack, next_index=durable + 1, success=True)

    def _send_append_response(
        self,
        node: Peer,
        message: dict[str, Any],
        *,
        next_index: int,
        success: bool,
        reset: bool = False,
    ) -> None:
        response: dict[str, Any] = {
            "type": "next_node_idx",
            "term": self.current_term,
            "next_node_idx": next_index,
            "success": success,
            "reset": reset,
            "session": message["session"],
            "round": self._echoed_round(message),
        }
        if self._refused is not None or self._log.is_nearly_full:
            response["full"] = True
        if self._unblock_by < float("inf") and self.unapplied() > 0:
            response["blocked"] = True
        if self._is_standby and not self.position().is_usable:
            response["copying"] = True
        if self._apply_barrier_index:
            response["applied"] = self.last_applied
        self._host.send(node.id, response)

    def _echoed_round(self, message: dict[str, Any]) -> int:
        """Return the request's heartbeat number for the response, or 0 if its term is old.

        The leader numbers its heartbeats ("rounds") to confirm its leadership before a read. A
        response carries the current term even if it is late, as after a snapshot installation. Old
        releases restart their rounds at 0 with each process, so they could mistake a round from an
        earlier term for a current one and serve a stale read.
        """
        is_current_term = message["term"] == self.current_term
        return int(message["round"]) if is_current_term else 0

    # --- Commitment (section 5.4.2) ---------------------------------------------------------------

    def _is_majority(self, others: int) -> bool:
        """Return whether this replica and `others` other voters form a majority."""
        return bool((others + 1) * 2 > len(self.other_voters) + 1)

    def can_commit(self) -> bool:
        """Return whether the next tick would advance the commit index. Leader only."""
        return self._committable() > self.commit_index

    def hold_commits(self, duration_s: float) -> None:
        """Do not advance the commit index as leader for a while. 0 ends an earlier hold."""
        self._freeze_time()
        self._commits_held_until = self._time.now + duration_s

    def _commit(self) -> None:
        """Advance the commit index to the highest entry that a majority has stored."""
        self.commit_index = max(self.commit_index, self._committable())

    def _committable(self) -> int:
        """Return the highest index that may be committed now, or 0.

        Only entries of the current term are committed by counting replicas. An entry of an earlier
        term can still be overwritten even if a majority stores it (figure 8). Such entries are
        committed indirectly, with the leader's no-op.
        """
        if self._time.now < self._commits_held_until:
            return 0
        match = self.match_index
        confirmed = [match[peer] for peer in self.other_voters]
        if confirmed:
            confirmed.sort(reverse=True)
            # The leader counts as one vote, so a quorum needs half the voters, rounded down.
            index = int(confirmed[(len(confirmed) + 1) // 2 - 1])
        else:
            index = self._log.durable_index
        return index if index >= self.no_op_index else 0  # type: ignore[operator]

    def _voters_outside_quorum(self) -> list[str]:
        """Return the voters that a commit does not need: all but the most up-to-date majority."""
        if any(it.is_full and name not in self._standbys for name, it in self._progress.items()):
            return []
        voters = sorted(self.voter_ids(), key=lambda voter: -self._progress[voter].acked)
        return voters[(len(self.other_voters) + 1) // 2 :]

    def _broadcast_commit_if_idle(self) -> None:
        """Broadcast a new commit index if no append has carried it within `commit_notice_ms`.

        An immediate broadcast would cost a round trip to every follower just when the leader is
        responding to the producer, whose next request usually carries the index anyway.
        """
        commit = self.commit_index
        if commit <= self._announced_commit_index or commit < self._log.last_index:
            self._commit_broadcast_at = float("inf")
            return
        now = self._time.now
        self._commit_broadcast_at = min(
            self._commit_broadcast_at, now + self._config.commit_notice_ms / 1000
        )
        if now >= self._commit_broadcast_at:
            self._broadcast_append()
            self._commit_broadcast_at = float("inf")

    # --- Read and apply barriers (dissertation, section 6.4) --------------------------------------

    def begin_round(self) -> int:
        """Broadcast a numbered heartbeat to confirm leadership for a read. Return its number."""
        self._freeze_time()
        invariant(self.role == LEADER, "only a leader may broadcast")
        self._broadcast_append()
        return self._round

    def round_confirmed(self, number: int) -> bool:
        """Return whether a majority has responded to heartbeat `number` or a later one.

        If so, no later leader had been elected when that heartbeat was sent.
        """
        responses = sum(self._progress[voter].round >= number for voter in self.voter_ids())
        return self._is_majority(responses)

    def request_follower_apply(self, index: int) -> None:
        """Tell the followers to apply up to a committed index without their batching delay."""
        if index > self._apply_barrier_index:
            self._apply_barrier_index = index
            self.begin_round()

    # --- Applying committed entries ---------------------------------------------------------------

    def apply_up_to(self, index: int) -> None:
        """Apply committed entries up to `index` now. Do nothing if called while applying."""
        while self.last_applied < index and not self._is_applying:
            before = self.last_applied
            self._apply(may_wait=False)
            if self.last_applied == before:
                return  # the disk is full, or an entry awaits repair

    def _apply_soon(self) -> None:
        """Schedule this follower to apply its committed entries.

        The leader and producers wait for a follower's sync, but rarely for it to apply. Unless the
        leader has requested immediate applying, delay it to form a larger batch.
        """
        if self._apply_barrier_index > self.last_applied:
            self._host.wake()
        else:
            self._host.wake_within(self._config.apply_delay_ms / 1000)

    def _apply(self, *, may_wait: bool = True) -> None:
        applied = self.last_applied
        # Never apply beyond the local durable index. After a power failure the state machine would
        # otherwise contain entries that the log has lost.
        ready = min(self.commit_index, self._log.durable_index)
        if ready <= applied:
            return
        self._is_applying = True
        try:
            if may_wait and self._host.notify_committed(applied, ready):
                now = self._time.now
                self._apply_by = min(self._apply_by, now + self._config.apply_delay_ms / 1000)
                if now < self._apply_by:
                    return
            self._apply_by = float("inf")
            self._apply_batch(applied, ready)
        finally:
            self._is_applying = False

    def _apply_batch(self, applied: int, ready: int) -> None:
        began = self._clock.monotonic()
        if began < self._apply_at and self._should_yield_to_leader():
            self._host.wake_within(self._apply_at - began)
            return
        count = min(ready - applied, self._apply_batch_sizer.count)
        try:
            entries = self._log.read_entries(applied + 1, count, self._config.apply_bytes_max)
        except RepairPendingError:
            self._block(is_state_full=False)
            return
        invariant(entries, "a committed entry is not in the log", index=applied + 1)
        if not self._host.apply(entries):
            self._block(is_state_full=True)
            return
        self._unblock_by = float("inf")
        self.last_applied = entries[-1].index
        ended = self._clock.monotonic()
        self._apply_batch_sizer.took(len(entries), ended - began)
        self._apply_at = ended + _YIELD_FACTOR * (ended - began)
        if applied < self._apply_barrier_index <= entries[-1].index:
            self._send_ack()
        if entries[-1].index < ready:
            self._host.wake()

    def _should_yield_to_leader(self) -> bool:
        """Return whether a leader on the same host is still applying a large backlog.

        No client is served until the leader has finished, so colocated followers (`dledger up`,
        tests) leave the CPU to it.
        """
        leader = self.leader
        if self._leader_unapplied < APPLY_BACKLOG_HIGH or leader is None:
            return False
        members = self._membership.current
        me, other = members.member(self._own_id()), members.member(leader.id)
        return (
            self.role == FOLLOWER
            and me is not None
            and other is not None
            and _host_of(me.raft_address) == _host_of(other.raft_address)
        )

    # --- Snapshots: leader (section 7) ------------------------------------------------------------

    def _probe_first_index(self, node: Peer) -> None:
        """Make the next append test whether the follower has the first entry of the log."""
        progress = self._progress[node.id]
        progress.probed_first_index = self._log.first_index
        self.next_index[node] = self._log.first_index + 1

    def _needs_snapshot(self, node: Peer, next_index: int) -> bool:
        """Start a snapshot transfer if `next_index` was compacted. Return whether one started."""
        first, progress = self._log.first_index, self._progress[node.id]
        progress.is_held_back = False
        if next_index > first or first == 1:
            return False
        if next_index > progress.probed_first_index:
            # Probe first: a follower that has the first entry needs no snapshot. A failed probe of
            # an earlier first entry also counts, because on a slow link compaction can outpace the
            # responses.
            self._probe_first_index(node)
            return False
        if self._is_last_usable_standby(node.id):
            progress.is_held_back = True
            self._probe_first_index(node)
            return False
        reader = self._host.open_snapshot()
        if reader is None or reader.applied_index < first:
            logger.warning(
                "a follower needs a snapshot to catch up, but the leader has none that it can "
                "use: follower=%s",
                node.id,
            )
            if reader is not None:
                reader.close()
            self._probe_first_index(node)
            return False
        logger.info(
            "sending a snapshot: follower=%s applied_index=%d size_bytes=%d",
            node.id,
            reader.applied_index,
            reader.size_bytes,
        )
        self._drop_outgoing(node.id)
        self._outgoing[node.id] = OutgoingSnapshot(reader, self._time.now)
        progress.received(1, self._time.now)  # the first start is an advance, after any silence
        return True

    def _is_last_usable_standby(self, peer_id: str) -> bool:
        """Return whether a standby must keep its outdated log until another one has caught up.

        A snapshot replaces the log. If all standbys took one at once, no switch could be forced.
        But a standby does not wait for others that are stuck, or it would never catch up.
        """
        if peer_id not in self._standbys or self._progress[peer_id].is_copying:
            return False
        others = {
            name: self._progress[name]
            for name in self._standbys - {peer_id}
            if self._targets[name] in self.connected_peers
        }
        is_last = all(it.is_copying or name in self._outgoing for name, it in others.items())
        since = self._time.now - STANDBY_STUCK_S
        return is_last and any(
            it.advanced_at > since and not (it.is_full or it.is_blocked) for it in others.values()
        )

    def _pump_snapshot(self, node: Peer, *, heartbeat: bool = False) -> None:
        """Send snapshot pieces to a follower, up to `PIECES_IN_FLIGHT` unacknowledged."""
        outgoing = self._outgoing[node.id]
        now = self._time.now
        if heartbeat:
            silent_ms = (now - outgoing.last_progress) * 1000
            if silent_ms >= self._config.retransmit_ms and not self._host.buffered_bytes(node.id):
                # Retransmit only once the send buffer is empty. On a slow link, duplicates would
                # otherwise pile up ahead of new pieces.
                outgoing.restart(now)
            # An empty piece serves as the heartbeat.
            self._send_piece(node, outgoing, outgoing.confirmed, b"")
        while (position := outgoing.next_piece()) is not None:
            if position == outgoing.reader.size_bytes:
                if self._send_end(node, outgoing):
                    outgoing.sent += 1
                return
            data = outgoing.reader.read(position, PIECE_BYTES)
            if not data:
                # The file is truncated or unreadable. A new snapshot will replace it.
                self._drop_outgoing(node.id)
                self._probe_first_index(node)
                return
            if not self._send_piece(node, outgoing, position, data):
                return
            outgoing.sent = position + len(data)

    def _send_piece(
        self, node: Peer, outgoing: OutgoingSnapshot, position: int, data: bytes
    ) -> bool:
        reader = outgoing.reader
        return self._host.send(
            node.id,
            {
                "type": "snapshot_piece",
                "term": self.current_term,
                "round": self._round,
                "applied_index": reader.applied_index,
                "size": reader.size_bytes,
                "crc": reader.crc,
                "position": position,
                "piece_crc": zlib.crc32(data),
                "records": [data],
            },
        )

    def _send_end(self, node: Peer, outgoing: OutgoingSnapshot) -> bool:
        first = self._log.first_index
        if first > outgoing.reader.applied_index:
            # Defensive: compaction keeps the entries that the newest snapshot needs. Start over.
            self._drop_outgoing(node.id)
            self._probe_first_index(node)
            return False
        try:
            records, _ = self._log.read_records(first, 1)
        except RepairPendingError:
            return False
        # Send the latest committed configuration. Later ones follow in the log.
        self._commit_configuration()
        return self._host.send(
            node.id,
            {
                "type": "snapshot_end",
                "configuration": encode_configuration(self._membership.committed),
                "term": self.current_term,
                "round": self._round,
                "applied_index": outgoing.reader.applied_index,
                "crc": outgoing.reader.crc,
                "records": records,
            },
        )

    def _on_snapshot_response(self, node: Peer, message: dict[str, Any]) -> None:
        if message["term"] > self.current_term:
            self._step_down(message["term"])
            return
        if (
            self.role != LEADER
            or message["term"] != self.current_term
            or node.id not in self._progress
        ):
            return
        now = self._time.now
        progress = self._progress[node.id]
        self._record_response(node, message["round"], now)
        outgoing = self._outgoing.get(node.id)
        if outgoing is None or message["applied_index"] != outgoing.reader.applied_index:
            return
        if message["first_index"]:
            # The follower now durably holds the entry that was sent with `snapshot_end`.
            logger.info("a follower has installed the leader's snapshot: follower=%s", node.id)
            self._drop_outgoing(node.id)
            progress.is_copying = True
            progress.restart(now)
            progress.confirmed(message["first_index"], now)
            self.next_index[node] = message["first_index"] + 1
            self._host.wake()
            return
        if message["round"] < message["term"] * ROUNDS_PER_TERM:
            return  # the position refers to a transfer from an earlier term
        if not message["position"] and outgoing.confirmed == outgoing.reader.size_bytes:
            # The follower refused the whole file. If it is damaged, a new snapshot replaces it.
            # It may also have installed the file, if the response to that was lost.
            progress.is_copying = True
            self._drop_outgoing(node.id)
            self._probe_first_index(node)
            return
        outgoing.advanced(message["position"], now)
        progress.received(message["position"], now)
        self._pump_snapshot(node)

    def _drop_outgoing(self, peer_id: str | None = None) -> None:
        for found in [peer_id] if peer_id is not None else list(self._outgoing):
            outgoing = self._outgoing.pop(found, None)
            if outgoing is not None:
                outgoing.reader.close()

    # --- Snapshots: follower (section 7) ----------------------------------------------------------

    def _on_snapshot_piece(self, node: Peer, message: dict[str, Any]) -> None:
        if message["term"] < self.current_term:
            self._send_snapshot_response(node, message, position=0)
            return
        self._accept_leader(node, message["term"])
        try:
            data = message["payload"]
            if self._incoming is None and (message["position"] or not data):
                # The snapshot is already installed, or its first piece was lost.
                self._send_snapshot_response(node, message, position=0)
                return
            incoming = self._incoming_snapshot_for(message)
            fits = data and message["position"] == incoming.writer.position
            if fits and not incoming.installing and zlib.crc32(data) == message["piece_crc"]:
                incoming.writer.write(data)
        except DiskFullError as error:
            logger.warning("cannot store the leader's snapshot, discarding it: reason=%s", error)
            self._drop_incoming()
            return
        self._send_snapshot_response(node, message, position=incoming.writer.position)

    def _incoming_snapshot_for(self, message: dict[str, Any]) -> IncomingSnapshot:
        key = (message["applied_index"], message["size"], message["crc"])
        incoming = self._incoming
        if incoming is not None and (incoming.installing or incoming.key == key):
            return incoming
        self._drop_incoming()
        logger.info("receiving a snapshot: applied_index=%d size_bytes=%d", key[0], key[1])
        incoming = self._incoming = IncomingSnapshot(key, self._host.receive_snapshot(*key))
        return incoming

    def _on_snapshot_end(self, node: Peer, message: dict[str, Any]) -> None:
        if message["term"] < self.current_term:
            self._send_snapshot_response(node, message, position=0)
            return
        self._accept_leader(node, message["term"])
        [first] = self._log.decode_records(memoryview(message["payload"]))
        log = self._log
        if log.term_at(first.index) == first.term or first.index < log.first_index:
            # The log already has the entry, or a previous leader's snapshot has moved the log's
            # start past it. Keep the log: it may hold acknowledged entries, and appends can
            # continue it.
            held = max(first.index, log.first_index)
            if log.durable_index >= held:
                self._drop_incoming()
                self._send_snapshot_response(node, message, position=0, first_index=held)
            return
        incoming = self._incoming
        if incoming is None or incoming.installing:
            return
        applied_index, size, crc = incoming.key
        # Discarding the log is safe only if the snapshot is complete, covers everything before the
        # new first entry, and does not move the commit index backwards.
        if (
            (applied_index, crc) != (message["applied_index"], message["crc"])
            or incoming.writer.position != size
            or first.index <= self.commit_index
            or first.index > applied_index
        ):
            self._send_snapshot_response(node, message, position=incoming.writer.position)
            return
        incoming.configuration = decode_configuration(message["configuration"])
        incoming.installing = True
        record = bytes(message["payload"])

        def done(error: DLedgerError | None) -> None:
            self._incoming = None
            if error is not None:
                logger.warning(
                    "cannot install the leader's snapshot, requesting it again: reason=%s", error
                )
                self._send_snapshot_response(node, message, position=0)
                return
            self._send_snapshot_response(node, message, position=0, first_index=first.index)

        self._host.install_snapshot(incoming.writer, record, done)

    def may_install(self, record: bytes) -> bool:
        """Return whether the log should still be replaced by one that starts with `record`.

        Installation is asynchronous, and another leader may have sent entries in the meantime. If
        the result is True, the snapshot's configuration has been stored.
        """
        [first] = self._log.decode_records(memoryview(record))
        try:
            held = self._log.term_at(first.index) == first.term
        except RepairPendingError:
            return False
        incoming = self._incoming
        if held or first.index <= self.commit_index or incoming is None or incoming.is_obsolete:
            return False
        if incoming.configuration is not None:
            # Store the configuration before the log is discarded. It is committed, so it is valid
            # even if the installation fails. This also drops pending configurations, which can no
            # longer be committed: below the new first index, recovery would take them for
            # committed.
            self._membership.install(incoming.configuration)
            self._members_changed()
        return True

    def installed(self, applied_index: int) -> None:
        """Reset the indexes after a snapshot has replaced the log and the state."""
        first = self._log.first_index
        invariant(
            first == self._log.last_index <= applied_index,
            "the log must hold exactly one applied entry after a snapshot installation",
            first_index=first,
            last_index=self._log.last_index,
            applied_index=applied_index,
        )
        self.last_applied = applied_index
        # The commit index never exceeds the log. It advances as the leader sends the rest.
        self.commit_index = first
        # Do not acknowledge entries of the discarded log.
        self._matched_index = 0
        self._ack = None

    def _send_snapshot_response(
        self, node: Peer, message: dict[str, Any], *, position: int, first_index: int = 0
    ) -> None:
        self._host.send(
            node.id,
            {
                "type": "snapshot_reply",
                "term": self.current_term,
                "round": self._echoed_round(message),
                "applied_index": message["applied_index"],
                "position": position,
                "first_index": first_index,
            },
        )

    def _drop_incoming(self) -> None:
        incoming, self._incoming = self._incoming, None
        if incoming is not None and not incoming.installing:
            incoming.writer.abort()

    def close_snapshots(self) -> None:
        """Abort all snapshot transfers."""
        self._drop_outgoing()
        self._drop_incoming()

    # --- Membership changes (dissertation, chapter 4) ---------------------------------------------

    def configuration(self) -> Configuration:
        """Return the configuration in effect: the latest one in the log."""
        return self._membership.current

    def propose_configuration(self, configuration: Configuration) -> int:
        """Append a configuration as leader and return its index. It takes effect immediately.

        Raises:
            ChangeRefusedError: The disk is full. Nothing has changed.
        """
        self._freeze_time()
        index, term = self._log.last_index + 1, self.current_term
        try:
            self._membership.append(configuration.with_index(index, term))
        except DiskFullError as error:
            raise ChangeRefusedError(f"the broker group was not changed: {error}") from error
        # Update the peers first: a removed replica must not receive this entry.
        self._members_changed()
        appended_at = self.propose(encode_entry(configuration))
        invariant(
            appended_at == index,
            "the configuration was appended at an unexpected index",
            index=index,
        )
        return index

    def peers_changed(self) -> None:
        """Refresh the peers after one was admitted or reported a new address."""
        self._freeze_time()
        self._members_changed()

    def is_settled(self) -> bool:
        """Return whether the current configuration is known to be committed."""
        return self._membership.is_settled

    def moved_member(self) -> Member | None:
        """Return a member that was reached at a new address, or None. See `peer_addresses`."""
        return self._membership.moved()

    def voter_ids(self) -> list[str]:
        """Return the IDs of the other voters."""
        return [peer_id for peer_id, peer in self._targets.items() if self._is_voter(peer)]

    def connected_voters(self, configuration: Configuration) -> int:
        """Return the number of connected voters in a configuration, including this replica."""
        return len(configuration.voters) - len(self.unreachable_voters(configuration))

    def unreachable_voters(self, configuration: Configuration) -> list[str]:
        """Return the IDs of the disconnected voters in a configuration."""
        reached = {self._own_id(), *(peer.id for peer in self.connected_peers)}
        return [voter for voter in configuration.voters if voter not in reached]

    def _is_voter(self, node: Peer) -> bool:
        return node in self.other_voters

    def _append_configurations(self, entries: Sequence[Any]) -> None:
        """Store and adopt the configurations among entries that are about to be written.

        Raises:
            DiskFullError: None of the configurations was adopted.
        """
        found = configurations_in(entries)
        if not found:
            return
        try:
            for configuration in found:
                self._membership.append(configuration)
        except DiskFullError:
            self._membership.truncated(found[0].index)
            raise
        self._members_changed()

    def _truncate_configurations(self, index: int) -> None:
        """Revert to the previous configuration if the current one was truncated from the log."""
        try:
            self._membership.truncated(index)
        finally:
            self._members_changed()  # the entry is gone even if saving failed

    def _commit_configuration(self) -> None:
        """Mark the latest configuration as committed once the commit index reaches it."""
        if not self._membership.is_settled and self._membership.settle(self.commit_index):
            self._members_changed()

    def _members_changed(self) -> None:
        """Rebuild the peers, voters and learners from the configuration."""
        current, known = self._membership.current, self._membership.peers()
        for peer_id in [peer_id for peer_id in self._peers if peer_id not in known]:
            self._remove_peer(peer_id)
        for peer_id, member in known.items():
            if self._incarnations.get(peer_id) != member.incarnation:
                self._remove_peer(peer_id)  # a new incarnation inherits no progress
                self._peers[peer_id] = Peer(peer_id)
                self._incarnations[peer_id] = member.incarnation
        self._peers = {peer_id: self._peers[peer_id] for peer_id in known}
        self._targets = {
            peer_id: peer
            for peer_id, peer in self._peers.items()
            if current.has(peer_id, self._incarnations[peer_id])
        }
        voters = set(current.voters)
        voting_peers = {p for i, p in self._targets.items() if i in voters}
        self.other_voters = voting_peers | self._replaced_voters(current)
        self.learners = {p for i, p in self._targets.items() if i not in voters}
        self._standbys = frozenset(current.standbys).intersection(self._targets)
        self._is_standby = self._own_id() in current.standbys
        if self.role == LEADER:
            self._update_progress_map()
        self._host.members_changed()

    def _replaced_voters(self, current: Configuration) -> set[Peer]:
        """Return placeholders for voters whose ID now belongs to a newer incarnation.

        A placeholder never responds, but counts towards the quorum size until this replica learns
        of the removal. Otherwise a lagging replica could form a majority of too few voters, or even
        alone.
        """
        own = self._own_id()
        gone = {
            Peer(f"{member.id} (incarnation {member.incarnation})")
            for member in current.members
            if member.is_voter and member.id != own and member.id not in self._targets
        }
        for peer in gone:  # the leader's quorum checks look up every voter
            self.next_index.setdefault(peer, self._log.last_index + 1)
            self.match_index.setdefault(peer, 0)
            self.last_response_time.setdefault(peer, float("-inf"))
        return gone

    def _remove_peer(self, peer_id: str) -> None:
        peer = self._peers.pop(peer_id, None)
        self._incarnations.pop(peer_id, None)
        if peer is not None:
            self.connected_peers.discard(peer)
            self._stop_sending(peer_id)

    def _update_progress_map(self) -> None:
        """Track replication progress for exactly the current members. Leader only."""
        for peer_id in [peer_id for peer_id in self._progress if peer_id not in self._targets]:
            self._stop_sending(peer_id)
        now = self._time.now
        for peer_id, peer in self._targets.items():
            if peer_id not in self._progress:
                self._progress[peer_id] = Progress(now)
                self.next_index[peer] = self._log.last_index + 1
                self.match_index[peer] = 0
                self.last_response_time[peer] = now

    def _stop_sending(self, peer_id: str) -> None:
        self._progress.pop(peer_id, None)
        self._drop_outgoing(peer_id)

    # --- Forced switches (see `dledger.group_origin`) ---------------------------------------------

    def leave_generation(self) -> None:
        """Forget the leader and all exchanges with the former generation."""
        self._freeze_time()
        self._set_role(FOLLOWER)
        self.leader = self._pre_votes = self._ack = self._refused = None
        self._last_leader_contact = float("-inf")
        self.leader_seen_at = self._time.now  # so that no second switch is forced at once
        self._matched_index = self._matched_term = 0
        self._campaign_from = 0.0
        self._drop_outgoing()
        if self._incoming is not None and self._incoming.installing:
            self._incoming.is_obsolete = True  # it stays, so that no other takes its place
        else:
            self._drop_incoming()
        self._host.state_changed()

    def append_switch(self, command: bytes, configuration: Configuration) -> None:
        """Append the first entries of a new generation, in a term of their own, and campaign.

        The configuration comes last, so every leader that it elects has the command too. The caller
        reserves the log space.
        """
        index, term = self._log.last_index + 1, self.current_term + 1
        self._set_term_and_vote(term, self._own_id())
        self.journal.add(command, index, term)
        self._membership.append(configuration.with_index(index + 1, term))
        self.journal.add(encode_entry(configuration), index + 1, term)
        self._log.request_sync()
        self._members_changed()
        self.election_deadline = self._time.now


class ApplyBatchSizer:
    """Adaptive limit on the entries per apply batch, aiming at `APPLY_BATCH_S`."""

    def __init__(self, count_max: int) -> None:
        self.count = self._count_min = min(APPLY_COUNT_MIN, count_max)
        self._count_max = count_max

    def took(self, count: int, seconds: float) -> None:
        """Adjust the limit to the size and duration of the last batch."""
        if seconds > APPLY_BATCH_S:
            self.count = max(self._count_min, int(count * APPLY_BATCH_S / seconds))
        elif count == self.count and seconds < APPLY_BATCH_S / 2:
            self.count = min(2 * count, self._count_max)


def _host_of(address: str) -> str:
    return address.rpartition(":")[0]
