"""pysyncobj's `SyncObj` with its defects mended, and nothing of it unpickled.

What stays the library's: roles and terms, granting and counting votes. What is replaced here, each
by one method, and why (`tests/unit/raft/test_defects.py` shows each defect on the stock library):

(a) A success reply only ever raises `matchIndex` and `nextIndex` (`_on_success`). The library moves
    `nextIndex` back and resends what is in flight.
(b) Entries of an append that the log already holds are skipped; the log is cut only at the first
    real conflict, never by a heartbeat (`_append`). The library cuts on every append, also
    entries that are acknowledged or applied.
(c) The commit index of an append counts only as far as this log is known to match the leader's
    (`_clamped_commit`).
(d) After a mismatch the follower names the first index that may differ and the leader resends at
    once (`_mismatch_hint`, `_on_append_response`). The library goes back one index a heartbeat.
(e) Every reply carries the term and is dropped when it is not the current one (`_is_current`).
(f) An append without `prevLogIdx` (a snapshot piece of the library) is refused (`_append`).

Durability: a follower confirms an entry when it is durable here; the leader counts a confirmation
only as far as its own log is durable, because the library always counts the leader itself.

Also here: a bounded window to each follower instead of the library's unbounded sends. What a
majority decides is in `quorum`, pre-vote and the transfer of leadership in `elections`, what
becomes of committed entries in `applying`, who gets entries later in `spares`. pysyncobj is pinned
exactly; `check_upstream` fails loudly if a private member that we rely on is gone.

Every call from outside sees one time, that of its beginning: however long it is held up in the
middle, it does not decide one half by one time and the other half by another.

Who counts: the engine's view of the group's configuration.

The library knows `otherNodes`, which count, and `readonlyNodes`, which do not. Voters are made the
one and learners the other whenever the configuration changes.

A leader is always a voter of its own configuration: it hands the leadership over before it is
removed. A replica that is being removed gets no entries any more from the moment the change is in
the leader's log, so it never holds the configuration that excludes it, and remains able to be
elected should the change not be committed.

What a leader may conclude from its followers' answers: commits, read barriers, its own office.

Only voters count, and the leader counts itself.

How a replica comes to lead: pre-vote, election, and leadership handed over on request.

A replica answers whoever asks for its vote: that it is asked means that somebody counts it, and a
learner may not have heard yet that it was promoted. Who counts an answer looks at its own
configuration. A learner never asks.

Granting votes and counting them stays the library's. Added here: a pre-vote before the term may
rise, whose answers count only while the leader stays silent; and a `timeout_now` that is obeyed
only if it comes from the leader of this very term.

Followers that need entries which the leader no longer holds: a snapshot, then ordinary appends.

The leader sends a snapshot of its state in pieces, a few at a time, and at the end the first entry
of its log. The follower installs both at once: its log begins with that entry, at the same
physical offset, and its state is that of the snapshot's applied index. It then gets the rest of the
log as ordinary appends and applies what lies behind the snapshot.

Rule (f): nothing of this moves the follower's commit index but the installation itself, and that
only to an entry that is committed: the first of the leader's log always is.

Dropping the follower's log is safe because it happens only when the leader's first entry, which is
committed, is not in it (`_on_snapshot_end`): whatever the follower holds from that index on was
never committed, and what it holds before is part of the snapshot. Before a leader sends a snapshot
it therefore asks whether its first entry is there (`_probe_first_index`).

Applying committed entries, in turns that leave the loop its time for everything else.

After a reboot there may be millions of them, and nobody is served before the leader has applied
its own. Replicas that share its machine (`dledger up`, a test) would take the processors from it,
so they let it go ahead.

Some proposals are answered as soon as they are committed (`RaftNode.propose`). If nobody waits for
their effects, the leader applies several of them together, as its followers do: a transaction of
the state costs far more than a small entry in it.
"""

from __future__ import annotations

import logging
import random as random_module
import zlib
from collections.abc import Sequence
from typing import Any, Final

from dledger.clock import Clock
from dledger.errors import ChangeRefusedError, DiskFullError, DLedgerError, invariant
from dledger.raft.config import RaftConfig
from dledger.raft.group_configuration import (
    Configuration,
    Member,
    decode_configuration,
    encode_configuration,
    encode_entry,
)
from dledger.raft.interfaces import EngineHost, LogStorage
from dledger.raft.membership import Membership, configurations_in
from dledger.raft.pysyncobj_adapter import (
    CANDIDATE,
    FOLLOWER,
    LEADER,
    Moment,
    Peer,
    SyncObjAdapter,
    engine_clock,
)
from dledger.raft.replication import (
    PIECE_BYTES,
    ROUNDS_PER_TERM,
    IncomingSnapshot,
    OutgoingSnapshot,
    Progress,
    Refusal,
    Spares,
    check_sequence,
    entries_not_held,
    first_doubtful,
)

logger = logging.getLogger(__name__)

NO_OP_BYTES = 64  # room that a no-op record needs at most
_ECHOED_KEYS = ("term", "session", "round")  # what an answer says of the append that it answers

APPLY_BATCH_S: Final = 0.025  # a third of a heartbeat
# So many in any case: on a busy machine a turn is long whatever it does.
APPLY_COUNT_MIN: Final = 512
# A leader that is so far behind does not serve yet.
APPLY_BACKLOG_HIGH: Final = 10_000
_YIELD_FACTOR: Final = 3


class Engine(SyncObjAdapter):
    """Consensus."""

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
        # Set before the library's constructor, which already calls some of our overrides.
        self._config = config
        self._log = log
        self._host = host
        self._clock = clock
        self._time = Moment(clock.monotonic())
        self._random = random
        self._progress: dict[str, Progress] = {}
        self._matched_index = 0  # entries up to here match those of the leader of `_matched_term`
        self._matched_term = 0
        self._ack: dict[str, Any] | None = None  # the confirmation owed to the leader
        self._last_ack = 0.0
        self._rejected: Refusal | None = None  # the leader's next entries do not fit on this disk
        self._last_leader_contact = float("-inf")
        self._round = 0
        self._pre_votes: set[str] | None = None
        # Answers to an earlier life of this process carry lower numbers.
        self._pre_vote_round = int(self._time.now * 1000)
        self._pre_vote_end = 0.0  # answers to it count until then, unless it is asked no more
        self._membership = membership
        self._peers: dict[str, Peer] = {}  # of all
        self._targets: dict[str, Peer] = {}  # current
        self._incarnations: dict[str, int] = {}
        self._deferred = Spares(config, self._voters_outside_quorum)
        self._announced_commit_index = 0
        self._commit_broadcast_at = float(
            "inf"
        )  # when followers are told of a commit, if nothing else does
        self._outgoing: dict[str, OutgoingSnapshot] = {}
        self._incoming: IncomingSnapshot | None = None
        self._apply_batch_sizer = ApplyBatchSizer(config.apply_count_max)
        self._apply_at = 0.0
        self._apply_by = float("inf")
        self._is_applying = False
        self._leader_unapplied = 0
        self._apply_barrier_index = 0
        self._freeze_time()
        super().__init__(replica_id, config, log, host.send)
        self._members_changed()

    def restore(self, applied_index: int, catch_up_index: int = 0) -> None:
        """Starts from the state machine's durable applied index; nothing is applied twice.

        Args:
            applied_index: Of the state machine.
            catch_up_index: How far the state machine may be ahead of the log.
        """
        applied = max(1, applied_index)
        invariant(
            applied <= max(self._log.last_index, catch_up_index),
            "the state machine is ahead of the log",
            applied_index=applied,
            last_index=self._log.last_index,
        )
        self.last_applied = applied
        # After the installation of a snapshot the log follows until it has reached the state; what
        # it holds before that is committed.
        self.commit_index = min(applied, self._log.last_index)

    # --- Inputs from the node ---------------------------------------------------------------------

    def tick(self) -> None:
        """Runs timeouts, the commit rule, application and sending once."""
        self._freeze_time()
        if self.role == LEADER:
            self._commit()
            self._check_quorum()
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
        """Handles one message of a peer."""
        self._freeze_time()
        peer = self._peers.get(peer_id)
        if peer is not None:
            self._on_message(peer, message)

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
            self._on_vote_message(node, message)
            self._host.state_changed()
            self._host.wake()

    def propose(self, command: Any) -> int:
        """Appends a command as leader and returns its index. The room was reserved before."""
        self._freeze_time()
        invariant(self.role == LEADER, "only a leader may propose")
        index, offset = self._log.last_index + 1, self._log.offset_end
        self.journal.add(command, index, self.current_term)
        self._log.request_sync()
        self._deferred.proposed(index, self._log.offset_end - offset, self._time.now)
        self._send_to_all()
        self._commit_broadcast_at = float("inf")  # the entry has carried the commit index
        self._host.wake_within(self._deferred.deadline() - self._time.now)
        return index

    def durable_changed(self) -> None:
        """The own log became durable further: confirm to the leader, or count confirmations."""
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
        """A peer can be reached; sending restarts from what it has confirmed."""
        self._freeze_time()
        peer = self._peers.get(peer_id)
        if peer is None:
            return
        self.connected_peers.add(peer)
        if self.role == LEADER and peer_id in self._targets:
            self._restart_sending(peer)
            self._send_to(peer)

    def peer_down(self, peer_id: str, *, reset: bool) -> None:
        """A peer cannot be reached. If it was the leader and its process died, do not wait."""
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
        """Takes note that this replica did not run for so long: then others were not silent.

        What they sent meanwhile is yet to be read, or, if all stood still, yet to be sent. Who is
        really gone is missed as soon as without the pause, counted in time that this replica ran.
        """
        self._freeze_time()
        self._last_leader_contact = min(self._last_leader_contact + seconds, self._time.now)
        self.election_deadline += seconds
        heard = self.last_response_time
        for peer in heard:
            heard[peer] = min(heard[peer] + seconds, self._time.now)

    def next_deadline(self) -> float:
        """Returns the monotonic time of the next thing to do without a message."""
        if self.role == LEADER:
            heartbeat_at = self.heartbeat_deadline
            return min(
                heartbeat_at, self._commit_broadcast_at, self._apply_by, self._deferred.deadline()
            )
        return self.election_deadline if self._can_campaign() else float("inf")

    def _freeze_time(self) -> None:
        """Begins a call from outside: all of it sees this time."""
        self._time.now = self._clock.monotonic()
        if engine_clock.get() is not self._time:  # which is cheaper than setting it
            engine_clock.set(self._time)

    # --- Status -----------------------------------------------------------------------------------

    def raft_leader_id(self) -> str | None:
        """Returns the known leader, which may be this replica."""
        leader = self.leader
        return None if leader is None else str(leader.id)

    def has_leader(self) -> bool:
        """Whether this replica leads, or has heard from its leader as lately as it should have."""
        silent_ms = (self._time.now - self._last_leader_contact) * 1000
        return bool(self.role == LEADER or silent_ms < self._config.election_timeout_max_ms)

    def no_op_applied(self) -> bool:
        """Whether everything committed before this leader's term is applied."""
        no_op = self.no_op_index
        return no_op is not None and self.last_applied >= no_op

    def last_index(self) -> int:
        """Returns the end of the log."""
        return self._log.last_index

    def unapplied(self) -> int:
        """Returns how many committed entries are yet to be applied here."""
        return self.commit_index - self.last_applied

    def confirmed_index(self, peer_id: str) -> int:
        """Returns, on a leader, up to where a peer has confirmed the log."""
        progress = self._progress.get(peer_id)
        return 0 if progress is None else progress.acked

    def peer_progress(self) -> dict[str, dict[str, int]]:
        """Returns, on a leader, how far each follower is."""
        return {
            peer_id: {
                "match_index": self.match_index.get(peer, 0),
                "next_index": self.next_index.get(peer, 0),
                "in_flight_bytes": self._progress[peer_id].in_flight_bytes,
                **self._snapshot_progress(peer_id),
                "connected": int(peer in self.connected_peers),
            }
            for peer_id, peer in self._targets.items()
        }

    def _snapshot_progress(self, peer_id: str) -> dict[str, int]:
        """Returns which snapshot is on its way to a follower, and how much of it is there."""
        outgoing = self._outgoing.get(peer_id)
        if outgoing is None:
            return {"snapshot_index": 0, "snapshot_bytes": 0}
        index = outgoing.reader.applied_index
        return {"snapshot_index": index, "snapshot_bytes": outgoing.confirmed}

    def reached_followers(self) -> list[Progress]:
        """Returns, on a leader, what it knows of the followers that are connected and answer."""
        heard = self.last_response_time
        since = self._time.now - self._config.election_timeout_max_ms / 1000
        return [
            self._progress[name]
            for name, peer in self._targets.items()
            if peer in self.connected_peers and heard[peer] > since
        ]

    def full_replicas(self) -> list[str]:
        """Returns, on a leader, whose full disks keep the group from storing more; often nobody.

        What a leader accepts and no majority has room for stays in its log, uncommitted, and
        holds up all that follows, also what would make room.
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
        """Whether an election makes sense: learners do not stand, and nobody wins alone."""
        voters = self.other_voters
        return self._membership.is_voter and (
            not voters or not voters.isdisjoint(self.connected_peers)
        )

    def _campaign_if_due(self) -> None:
        """Holds a pre-vote when the leader has been silent for too long (defect 8).

        Without it a replica that was cut off comes back with a higher term and deposes a healthy
        leader.
        """
        now = self._time.now
        if self.election_deadline >= now or not self._can_campaign():
            return
        if not self.other_voters:
            self._become_candidate()
            return
        # A pre-vote changes nothing, so it may be repeated soon when there is no leader to disturb:
        # the others may notice a little later that its connection was closed. It stays the same
        # question meanwhile, or answers that take longer than that would never count.
        leader_gone = self._last_leader_contact == float("-inf")
        self.election_deadline = now + (
            self._short_delay() if leader_gone else self._election_timeout()
        )
        if self._pre_votes is None or now >= self._pre_vote_end:
            self._pre_votes = set()
            self._pre_vote_round += 1
            self._pre_vote_end = now + self._config.election_timeout_min_ms / 1000
        self._request_votes("pre_vote", self.current_term + 1, round=self._pre_vote_round)

    def _on_pre_vote(self, node: Peer, message: dict[str, Any]) -> None:
        current = self.current_term
        theirs = (message["last_log_term"], message["last_log_index"])
        silence = self._time.now - self._last_leader_contact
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
                "round": message.get("round", 0),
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
            or not self._is_voter(node)
            or message["term"] != self.current_term + 1
            # An answer to an earlier question says nothing about now; the first release has none.
            or message.get("round", 0) not in (0, self._pre_vote_round)
        ):
            return
        if not message["granted"]:
            self._pre_votes.discard(node.id)
            return
        self._pre_votes.add(node.id)
        if self._is_majority(len(self._pre_votes)):
            self._become_candidate()

    def _become_candidate(self) -> None:
        """Enters the next term as a candidate."""
        self._pre_votes = None
        now = self._time.now
        self.election_deadline = now + self._election_timeout()
        self.leader = None
        self._set_role(CANDIDATE)
        self._set_term_and_vote(self.current_term + 1, self._own_id())
        self.votes_granted = 1
        if self.other_voters:
            self._request_votes("request_vote", self.current_term)
        else:
            self._become_leader()
        self._host.state_changed()

    def _request_votes(self, type_: str, term: int, **more: int) -> None:
        question = {
            "type": type_,
            "term": term,
            "last_log_index": self._log.last_index,
            "last_log_term": self._log.last_term,
            **more,
        }
        for peer_id in self.voter_ids():
            self._host.send(peer_id, question)

    def _become_leader(self) -> None:
        try:
            self._log.reserve(NO_OP_BYTES)
            self._membership.store_owed()
        except DiskFullError as error:
            # Without room for the no-op of the term this replica could never commit anything.
            logger.warning("will not lead: %s", error)
            self._set_role(FOLLOWER)
            return
        now = self._time.now
        self._progress = {peer_id: Progress() for peer_id in self._targets}
        for progress in self._progress.values():
            progress.last_progress = now
        self._ack = None
        self._drop_outgoing()
        self._deferred = Spares(self._config, self._voters_outside_quorum)
        self._announced_commit_index = self._apply_barrier_index = 0
        self._round = self.current_term * ROUNDS_PER_TERM
        self._start_leader_term()
        self._log.request_sync()
        self._host.state_changed()

    def _accept_leader(self, node: Peer, term: int) -> None:
        """Accepts the sender as leader of its term and restarts the election timeout."""
        now = self._time.now
        self._last_leader_contact = now
        self._pre_votes = None  # gathered because it was silent
        if term > self.current_term:
            self._set_term_and_vote(term, None)
        else:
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
            self._matched_term = term
            self._matched_index = 0
        if changed:
            self._host.state_changed()

    def _step_down(self, term: int) -> None:
        """Enters a later term as a follower without a leader."""
        self._set_term_and_vote(term, None)
        self._set_role(FOLLOWER)
        self.leader = None
        self._pre_votes = None
        self._host.state_changed()

    def _check_quorum(self) -> None:
        """Gives the office up when no majority has answered for a while: another may lead."""
        heard = self.last_response_time
        deadline = self._time.now - self._config.check_quorum_ms / 1000
        if not self._is_majority(sum(heard[peer] > deadline for peer in self.other_voters)):
            logger.info(
                "stepping down, no majority has answered for %d ms", self._config.check_quorum_ms
            )
            self._set_role(FOLLOWER)
            self.leader = None

    def _on_role_changed(self, _old: int, _new: int) -> None:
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
        """Whether, on a leader, a connected follower has confirmed the whole log."""
        peer, progress = self._targets.get(peer_id), self._progress.get(peer_id)
        return (
            peer is not None
            and progress is not None
            and peer in self.connected_peers
            and progress.acked == self._log.last_index
        )

    def send_timeout_now(self, peer_id: str) -> bool:
        """Asks a follower to hold an election at once; False if it could not be sent."""
        message = {"type": "timeout_now", "term": self.current_term}
        return self._host.send(peer_id, message)

    def _on_timeout_now(self, node: Peer, message: dict[str, Any]) -> None:
        """Holds an election without a pre-vote: the leader itself wants to be replaced.

        One that was late, or that comes from somebody else, is ignored: it would depose a healthy
        leader.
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
        for peer_id, peer in self._targets.items():
            if peer not in self.connected_peers:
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
        for peer in self._targets.values():
            self._send_to(peer)

    def _send_to(self, node: Peer) -> bool:
        """Sends entries as far as the follower's window allows; False if none was due."""
        if node not in self.connected_peers or node.id in self._outgoing:
            return False
        if node.id not in self._targets:
            return False  # it is being removed
        progress = self._progress[node.id]
        last_index = self._deferred.limit(node.id, self._log.last_index)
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
            # What it needs next was dropped here meanwhile.
            self._probe_first_index(node)
        next_index = self.next_index[node]
        if not entries and progress.acked >= log.first_index:
            # A heartbeat names an entry that the follower is known to have, if there is one.
            next_index = progress.acked + 1
        previous_term = log.term_at(next_index - 1)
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
        if not entries:
            return self._host.send(node.id, message)
        records, last_index = log.read_records(next_index, self._config.append_bytes_max)
        message["records"] = records
        if not self._host.send(node.id, message):
            return False
        if not progress.in_flight:
            progress.last_progress = self._time.now
        progress.sent(last_index, sum(map(len, records)))
        self.next_index[node] = last_index + 1
        return True

    def _is_stalled(self, peer_id: str, progress: Progress, now: float) -> bool:
        """Whether what was sent got lost on the other side (a full disk there, for instance)."""
        silent_ms = (now - progress.last_progress) * 1000
        return silent_ms >= self._config.retransmit_ms and not self._host.buffered_bytes(peer_id)

    def _restart_sending(self, node: Peer) -> None:
        progress = self._progress[node.id]
        progress.restart(self._time.now)
        # What was confirmed but is not yet counted need not be sent again either.
        confirmed = max(progress.acked, self.match_index[node])
        if confirmed:
            self.next_index[node] = confirmed + 1
        if node.id in self._outgoing:
            self._outgoing[node.id].restart(self._time.now)

    def _on_append_response(self, node: Peer, message: dict[str, Any]) -> None:
        if message["term"] > self.current_term:
            self._step_down(message["term"])
            return
        if self.role != LEADER or not self._is_current(message):
            return
        progress = self._progress.get(node.id)
        if progress is None:
            return
        now = self._time.now
        progress.is_full = message.get("full", False)
        progress.applied = message.get("applied", progress.applied)
        self._record_response(node, message["round"], now)
        if message["success"]:
            self._on_success(node, progress, message["next_node_idx"] - 1, now)
        elif message["reset"] and message["session"] == progress.session:
            next_index = message["next_node_idx"]
            if next_index <= progress.acked:
                self._retract_ack(node, progress, next_index)
            progress.restart(now)
            self.next_index[node] = next_index
            if self._needs_snapshot(node, next_index):
                self._pump_snapshot(node)
        self._send_to(node)
        if progress.is_full:
            self._deferred.dismiss()
            self._send_to_all()
        if self.can_commit() or not message["success"] or self._host.awaits_followers():
            self._host.wake()

    def _is_current(self, message: dict[str, Any]) -> bool:
        """Whether a reply belongs to this leadership (rule e)."""
        return bool(message["term"] == self.current_term)

    def _record_response(self, node: Peer, number: int, now: float) -> None:
        """Notes that a follower answered this leader."""
        self.last_response_time[node] = now
        progress = self._progress[node.id]
        progress.round = max(progress.round, number)

    def _on_success(self, node: Peer, progress: Progress, index: int, now: float) -> None:
        """Counts a confirmation; indexes only ever rise (rule a)."""
        progress.confirmed(index, now)
        self._advance_match_index(node)
        next_index = self.next_index
        next_index[node] = max(next_index[node], index + 1)

    def _retract_ack(self, node: Peer, progress: Progress, index: int) -> None:
        """Counts a follower no more for entries that it says it lacks, though it confirmed them.

        With flush "async" a power cut takes what was confirmed but not on the disk yet. What such
        an entry was committed by stays committed; what is not yet must not be by a lost copy.
        """
        logger.warning(
            "follower %s lacks what it had confirmed; it is sent again: first=%d last=%d",
            node.id,
            index,
            progress.acked,
        )
        progress.acked = index - 1
        match = self.match_index
        match[node] = min(match[node], index - 1)

    def _advance_match_index(self, node: Peer) -> None:
        """Counts what is durable on the follower *and* here, because the leader counts itself."""
        match = self.match_index
        durable = min(self._progress[node.id].acked, self._log.durable_index)
        if durable > match[node]:
            match[node] = durable

    # --- Log replication: follower (section 5.3) --------------------------------------------------

    def _on_append(self, node: Peer, message: dict[str, Any]) -> None:
        term = self.current_term
        if message["term"] < term:
            # A deposed leader learns of the later term and steps down.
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
            # Entries are confirmed when they are durable; a heartbeat, and a leader that has not
            # heard from us for the time of one, is answered at once.
            silent_ms = (self._time.now - self._last_ack) * 1000
            if not message["payload"] or silent_ms >= self._config.heartbeat_ms:
                self._send_ack()

    def _append(self, node: Peer, message: dict[str, Any]) -> bool:
        """Adds the entries of an append; False if it was refused or dropped. Rules (b), (d), (f).

        Nothing is confirmed here.
        """
        log = self._log
        previous = message.get("prevLogIdx")
        if previous is None:
            return False
        refusal = self._rejected
        if refusal is not None and self._has_space_for(refusal):
            self._rejected = None
            # A snapshot may have come meanwhile, or another leader, who lacks them.
            if refusal.term == message["term"] and refusal.first > log.first_index:
                self._send_append_response(
                    node, message, next_index=refusal.first, success=False, reset=True
                )
                return False
        if previous > log.last_index or log.term_at(previous) != message["prevLogTerm"]:
            # What follows entries that found no room comes again with them, once there is some.
            # Asked for at once, all of it would come again and again, as fast as the network can.
            is_awaited = self._rejected is not None and self._rejected.covers(message)
            next_index = self._mismatch_hint(previous)
            self._send_append_response(
                node, message, next_index=next_index, success=False, reset=not is_awaited
            )
            return False
        entries = log.decode_records(memoryview(message["payload"])) if message["payload"] else ()
        check_sequence(entries, previous, message["term"])
        fresh = self._entries_to_write(entries)
        if fresh:
            size_bytes = sum(len(entry.record) for entry in fresh)
            try:
                log.reserve(size_bytes)
                if fresh[0].index <= log.last_index:
                    self._truncate_log(fresh[0].index)
                    self._truncate_configurations(fresh[0].index)
                self._membership.store_owed()
                self._append_configurations(fresh)
            except DiskFullError as error:
                # Not confirmed, so the leader will send it again; the others may go on.
                logger.warning("entries from the leader not stored: %s", error)
                self._rejected = Refusal(
                    term=message["term"],
                    session=message["session"],
                    first=fresh[0].index,
                    size_bytes=size_bytes,
                    look_at=self._next_space_check(),
                )
                return False
            self._rejected = None
            log.append_records(fresh)
            log.request_sync()
        self._matched_index = max(self._matched_index, previous + len(entries))
        return True

    def _has_space_for(self, refusal: Refusal) -> bool:
        """Whether what was refused fits now; looks once in the time of a heartbeat."""
        if self._time.now < refusal.look_at:
            return False
        refusal.look_at = self._next_space_check()
        try:
            self._log.reserve(refusal.size_bytes)
        except DiskFullError:
            return False
        return True

    def _next_space_check(self) -> float:
        return self._time.now + self._config.heartbeat_ms / 1000

    def _entries_to_write(self, entries: Sequence[Any]) -> Sequence[Any]:
        """Returns the entries from the first that the log does not hold (rule b)."""
        return entries_not_held(self._log, entries)

    def _truncate_log(self, index: int) -> None:
        """Removes a tail that conflicts with the leader's log."""
        invariant(
            index > self.commit_index and index > self.last_applied,
            "a committed entry would be truncated",
            index=index,
            commit_index=self.commit_index,
            applied_index=self.last_applied,
        )
        logger.info(
            "truncating entries that were never committed: first_index=%d last_index=%d",
            index,
            self._log.last_index,
        )
        self._log.truncate_from(index)

    def _mismatch_hint(self, previous: int) -> int:
        """Returns the index from which the leader should send (rule d)."""
        return first_doubtful(self._log, previous, self.commit_index)

    def _clamped_commit(self, message: dict[str, Any]) -> int:
        """Returns how much of the leader's commit index this log is known to hold (rule c)."""
        return int(min(message["commit_index"], self._matched_index))

    def _advance_commit(self, index: int) -> None:
        if index > self.commit_index:
            self.commit_index = index
            self._apply_soon()
        elif self._apply_barrier_index:
            self._apply_soon()

    def _send_ack(self) -> None:
        """Tells the leader how much of its log is durable here."""
        ack = self._ack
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
        answer: dict[str, Any] = {
            "type": "next_node_idx",
            "term": self.current_term,
            "next_node_idx": next_index,
            "success": success,
            "reset": reset,
            "session": message["session"],
            "round": self._echoed_round(message),
        }
        if self._rejected is not None or self._log.is_nearly_full:
            answer["full"] = True
        if self._apply_barrier_index:
            answer["applied"] = self.last_applied
        self._host.send(node.id, answer)

    def _echoed_round(self, message: dict[str, Any]) -> int:
        """Returns the number of a leader's broadcast, for the answer to it; 0 if it says nothing.

        An answer carries the term of now, and may be late: an installation takes its time. The
        first releases count their rounds from 0 whenever they are started, and would take the
        number of an earlier life, in an earlier term, for one of this.
        """
        is_of_now = message["term"] == self.current_term
        return int(message["round"]) if is_of_now else 0

    # --- Commitment (section 5.4.2) ---------------------------------------------------------------

    def _is_majority(self, others: int) -> bool:
        """Whether so many of the other voters decide, together with this one."""
        return bool((others + 1) * 2 > len(self.other_voters) + 1)

    def can_commit(self) -> bool:
        """Whether a leader's next tick will find something to commit."""
        return self._committable() > self.commit_index

    def _commit(self) -> None:
        """Commits what a majority has confirmed."""
        self.commit_index = max(self.commit_index, self._committable())

    def _committable(self) -> int:
        """Returns up to where the log may be committed now; 0 if nothing is to be concluded.

        Never by counting confirmations of an earlier term's entry, which the next leader may still
        replace: such entries are committed with the first of this term, however many there are.
        """
        match = self.match_index
        confirmed = [match[peer] for peer in self.other_voters]
        if confirmed:
            confirmed.sort(reverse=True)
            index = int(confirmed[(len(confirmed) + 1) // 2 - 1])
        else:
            index = self._log.durable_index
        return index if index >= self.no_op_index else 0

    def _voters_outside_quorum(self) -> list[str]:
        """Returns the voters beyond a majority, of those that have confirmed most; see `spares`."""
        if any(progress.is_full for progress in self._progress.values()):
            return []
        voters = sorted(self.voter_ids(), key=lambda voter: -self._progress[voter].acked)
        return voters[(len(self.other_voters) + 1) // 2 :]

    def _broadcast_commit_if_idle(self) -> None:
        """Broadcasts a new commit index when for a while no entries came that carry it.

        At once, it would cost all replicas a message and an answer just when the leader answers
        the producer, who often sends again soon.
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
        """Broadcasts a heartbeat and returns its number, for a read barrier."""
        self._freeze_time()
        invariant(self.role == LEADER, "only a leader may broadcast")
        self._broadcast_append()
        return self._round

    def round_confirmed(self, number: int) -> bool:
        """Whether a majority, this replica included, answered that broadcast or a later one."""
        answers = sum(self._progress[voter].round >= number for voter in self.voter_ids())
        return self._is_majority(answers)

    def hurry_followers(self, index: int) -> None:
        """Asks followers to apply a committed entry at once, for an apply barrier."""
        if index > self._apply_barrier_index:
            self._apply_barrier_index = index
            self.begin_round()

    # --- Applying committed entries ---------------------------------------------------------------

    def apply_up_to(self, index: int) -> None:
        """Applies what was put off, now; not if this is called by a callback of applying."""
        while self.last_applied < index and not self._is_applying:
            before = self.last_applied
            self._apply(may_wait=False)
            if self.last_applied == before:
                return  # the disk is full

    def _apply_soon(self) -> None:
        """Has a follower apply what is committed.

        The leader, and producers, wait for what this replica syncs and confirms, and rarely for
        what it applies: so that is done a little later, together with what comes meanwhile.
        """
        if self._apply_barrier_index > self.last_applied:
            self._host.wake()
        else:
            self._host.wake_within(self._config.apply_delay_ms / 1000)

    def _apply(self, *, may_wait: bool = True) -> None:
        applied = self.last_applied
        # Never ahead of the own disk: after a power cut the state machine must not know entries
        # that the log lost.
        ready = min(self.commit_index, self._log.durable_index)
        if ready <= applied:
            return
        self._is_applying = True
        try:
            if may_wait and self._host.answer_early(applied, ready):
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
        entries = self._log.read_entries(applied + 1, count, self._config.apply_bytes_max)
        invariant(entries, "a committed entry is not in the log", index=applied + 1)
        if not self._host.apply(entries):
            return
        self.last_applied = entries[-1].index
        ended = self._clock.monotonic()
        self._apply_batch_sizer.took(len(entries), ended - began)
        self._apply_at = ended + _YIELD_FACTOR * (ended - began)
        if applied < self._apply_barrier_index <= entries[-1].index:
            self._send_ack()
        if entries[-1].index < ready:
            self._host.wake()

    def _should_yield_to_leader(self) -> bool:
        """Whether a leader on this machine has so much to apply that it does not serve yet."""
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
        """Asks next whether the follower holds the first entry of this log."""
        progress = self._progress[node.id]
        progress.floor_asked = self._log.first_index
        self.next_index[node] = self._log.first_index + 1

    def _needs_snapshot(self, node: Peer, next_index: int) -> bool:
        """Whether a follower that asked for this entry must get a snapshot. Begins sending it."""
        first = self._log.first_index
        if next_index > first or first == 1:
            return False
        if next_index > self._progress[node.id].floor_asked:
            # Not asked yet, or not answered. One that lacks an earlier first entry lacks this one
            # as well: under a narrow link the front may move faster than answers come.
            self._probe_first_index(node)
            return False
        reader = self._host.open_snapshot()
        if reader is None or reader.applied_index < first:
            logger.warning("follower %s needs a snapshot, and there is none", node.id)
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
        return True

    def _pump_snapshot(self, node: Peer, *, heartbeat: bool = False) -> None:
        """Sends as many pieces as the follower may have on their way."""
        outgoing = self._outgoing[node.id]
        now = self._time.now
        if heartbeat:
            silent_ms = (now - outgoing.last_progress) * 1000
            if silent_ms >= self._config.retransmit_ms and not self._host.buffered_bytes(node.id):
                # Not while the network has not even taken it all: over a slow link the same pieces
                # would queue up again and again, before any new one.
                outgoing.restart(now)
            # Also without anything to send: the follower must hear of its leader.
            self._send_piece(node, outgoing, outgoing.confirmed, b"")
        while (position := outgoing.next_piece()) is not None:
            if position == outgoing.reader.size_bytes:
                if self._send_end(node, outgoing):
                    outgoing.sent += 1
                return
            data = outgoing.reader.read(position, PIECE_BYTES)
            if not data or not self._send_piece(node, outgoing, position, data):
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
            # Cannot be: the log keeps what the newest snapshot needs. Begin with a newer one.
            self._drop_outgoing(node.id)
            self._probe_first_index(node)
            return False
        records, _ = self._log.read_records(first, 1)
        # The newest one that is committed; what comes later is in the log that follows.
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
            # Installed: the follower's log holds our first entry (of then), durably.
            logger.info("snapshot installed: follower=%s", node.id)
            self._drop_outgoing(node.id)
            progress.restart(now)
            progress.confirmed(message["first_index"], now)
            self.next_index[node] = message["first_index"] + 1
            self._host.wake()
            return
        if message["round"] < message["term"] * ROUNDS_PER_TERM:
            return  # how much it had of one that was sent in an earlier term
        outgoing.advanced(message["position"], now)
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
                # Of one that is installed already, or whose beginning was lost.
                self._send_snapshot_response(node, message, position=0)
                return
            incoming = self._incoming_snapshot_for(message)
            fits = data and message["position"] == incoming.writer.position
            if fits and not incoming.installing and zlib.crc32(data) == message["piece_crc"]:
                incoming.writer.write(data)
        except DiskFullError as error:
            logger.warning("snapshot not stored: %s", error)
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
            # Nothing has to be dropped, or it was already: a snapshot of an earlier leader may have
            # put the front further. Everything before it is committed, so appends will do.
            held = max(first.index, log.first_index)
            if log.durable_index >= held:
                self._drop_incoming()
                self._send_snapshot_response(node, message, position=0, first_index=held)
            return
        incoming = self._incoming
        if incoming is None or incoming.installing:
            return
        applied_index, size, crc = incoming.key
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
                logger.warning("snapshot not installed: %s", error)
                self._send_snapshot_response(node, message, position=0)
                return
            self._send_snapshot_response(node, message, position=0, first_index=first.index)

        self._host.install_snapshot(incoming.writer, record, done)

    def may_install(self, record: bytes) -> bool:
        """Whether the log still has to give way to one that begins with this record.

        Meanwhile another leader may have sent entries.
        """
        [first] = self._log.decode_records(memoryview(record))
        held = self._log.term_at(first.index) == first.term
        incoming = self._incoming
        if held or first.index <= self.commit_index or incoming is None:
            return False
        if incoming.configuration is not None:
            # Before the log is dropped. It is committed, so it counts whatever comes of this; and
            # of what this log holds beyond the commit index nothing can be committed any more: a
            # change of its own would otherwise pass for a committed one behind the new log's front.
            self._membership.install(incoming.configuration)
            self._members_changed()
        return True

    def installed(self, applied_index: int) -> None:
        """Takes note that log and state were replaced."""
        first = self._log.first_index
        invariant(
            first == self._log.last_index <= applied_index,
            "the log after an installation is not its first entry",
            first_index=first,
            last_index=self._log.last_index,
            applied_index=applied_index,
        )
        self.last_applied = applied_index
        self.commit_index = first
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
        """Lets go of what is being sent and received."""
        self._drop_outgoing()
        self._drop_incoming()

    # --- Membership changes (dissertation, chapter 4) ---------------------------------------------

    def configuration(self) -> Configuration:
        """Returns the configuration that counts."""
        return self._membership.current

    def propose_configuration(self, configuration: Configuration) -> int:
        """Appends a configuration as leader and returns its index. It counts at once.

        Raises:
            ChangeRefusedError: The disk is full. Nothing has changed.
        """
        self._freeze_time()
        index, term = self._log.last_index + 1, self.current_term
        try:
            self._membership.append(configuration.placed(index, term))
        except DiskFullError as error:
            raise ChangeRefusedError(f"the group was not changed: {error}") from error
        # Before it is sent: who is removed by it must not get it.
        self._members_changed()
        placed = self.propose(encode_entry(configuration))
        invariant(placed == index, "a configuration got another place", index=index)
        return index

    def peers_changed(self) -> None:
        """Takes note of a peer that the configurations known here do not name yet."""
        self._freeze_time()
        self._members_changed()

    def is_settled(self) -> bool:
        """Whether no change of the configuration is under way."""
        return self._membership.is_settled

    def moved_member(self) -> Member | None:
        """Returns a member that was reached elsewhere than the configuration says; see `places`."""
        return self._membership.moved()

    def voter_ids(self) -> list[str]:
        """Returns the other voters."""
        return [peer_id for peer_id, peer in self._targets.items() if self._is_voter(peer)]

    def connected_voters(self, configuration: Configuration) -> int:
        """Returns how many voters of a configuration can be reached, this one included."""
        return len(configuration.voters) - len(self.unreached_voters(configuration))

    def unreached_voters(self, configuration: Configuration) -> list[str]:
        """Returns the voters of a configuration that cannot be reached."""
        reached = {self._own_id(), *(peer.id for peer in self.connected_peers)}
        return [voter for voter in configuration.voters if voter not in reached]

    def _is_voter(self, node: Peer) -> bool:
        """Whether a peer is a voter."""
        return node in self.other_voters

    def _append_configurations(self, entries: Sequence[Any]) -> None:
        """Takes the configurations among entries that are about to be written.

        Raises:
            DiskFullError: None of them counts.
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
        """Goes back to the configuration before, if entries from `index` on held a later one."""
        try:
            self._membership.truncated(index)
        finally:
            self._members_changed()  # it is gone from the log, whether or not that was noted

    def _commit_configuration(self) -> None:
        """Takes note of a configuration that has been committed."""
        if not self._membership.is_settled and self._membership.settle(self.commit_index):
            self._members_changed()

    def _members_changed(self) -> None:
        """Makes what counts what the configuration says."""
        current, known = self._membership.current, self._membership.peers()
        for peer_id in [peer_id for peer_id in self._peers if peer_id not in known]:
            self._remove_peer(peer_id)
        for peer_id, member in known.items():
            if self._incarnations.get(peer_id) != member.incarnation:
                self._remove_peer(peer_id)  # somebody else under the same name
                self._peers[peer_id] = Peer(peer_id)
                self._incarnations[peer_id] = member.incarnation
        self._peers = {peer_id: self._peers[peer_id] for peer_id in known}
        self._targets = {
            peer_id: peer
            for peer_id, peer in self._peers.items()
            if current.has(peer_id, self._incarnations[peer_id])
        }
        voters = set(current.voters)
        heard = {p for i, p in self._targets.items() if i in voters}
        self.other_voters = heard | self._replaced_voters(current)
        self.learners = {p for i, p in self._targets.items() if i not in voters}
        if self.role == LEADER:
            self._update_progress_map()
        self._host.members_changed()

    def _replaced_voters(self, current: Configuration) -> set[Peer]:
        """Returns stand-ins for voters whose names have another life by now.

        They count until the configuration that removed them is known here, and nobody answers for
        them. Without them who is far behind could be a majority of fewer, even of itself.
        """
        own = self._own_id()
        gone = {
            Peer(f"{member.id} (incarnation {member.incarnation})")
            for member in current.members
            if member.is_voter and member.id != own and member.id not in self._targets
        }
        for peer in gone:  # as a leader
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
        """As leader: sends to who is a member now, and to nobody else."""
        for peer_id in [peer_id for peer_id in self._progress if peer_id not in self._targets]:
            self._stop_sending(peer_id)
        now = self._time.now
        for peer_id, peer in self._targets.items():
            if peer_id not in self._progress:
                progress = self._progress[peer_id] = Progress()
                progress.last_progress = now
                self.next_index[peer] = self._log.last_index + 1
                self.match_index[peer] = 0
                self.last_response_time[peer] = now

    def _stop_sending(self, peer_id: str) -> None:
        self._progress.pop(peer_id, None)
        self._drop_outgoing(peer_id)


class ApplyBatchSizer:
    """How many entries one turn applies: as many as fit into its time."""

    def __init__(self, count_max: int) -> None:
        self.count = self._count_min = min(APPLY_COUNT_MIN, count_max)
        self._count_max = count_max

    def took(self, count: int, seconds: float) -> None:
        """Takes note of how long the last turn was."""
        if seconds > APPLY_BATCH_S:
            self.count = max(self._count_min, int(count * APPLY_BATCH_S / seconds))
        elif count == self.count and seconds < APPLY_BATCH_S / 2:
            self.count = min(2 * count, self._count_max)


def _host_of(address: str) -> str:
    return address.rpartition(":")[0]
