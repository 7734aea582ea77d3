"""pysyncobj's `SyncObj` with its defects mended, and nothing of it unpickled.

What stays the library's: roles and terms, granting and counting votes. What is replaced here, each
by one method, and why (`tests/unit/test_raft_defects.py` shows each defect on the stock library):

(a) A success reply only ever raises `matchIndex` and `nextIndex` (`_on_success`). The library moves
    `nextIndex` back and resends what is in flight.
(b) Entries of an append that the log already holds are skipped; the log is cut only at the first
    real conflict, never by a heartbeat (`_append`). The library cuts on every append, also
    entries that are acknowledged or applied.
(c) The commit index of an append counts only as far as this log is known to match the leader's
    (`_clamped_commit`).
(d) After a mismatch the follower names the first index that may differ and the leader resends at
    once (`_mismatch_hint`, `_on_reply`). The library goes back one index a heartbeat.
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
"""

from __future__ import annotations

import logging
import random as random_module
from collections.abc import Sequence
from typing import Any

from pysyncobj.node import Node

from dledger.clock import Clock
from dledger.errors import DiskFullError, invariant
from dledger.raft.applying import UNAPPLIED_MANY, Applying, Stride
from dledger.raft.catch_up import IncomingSnapshot, OutgoingSnapshot
from dledger.raft.config import RaftConfig
from dledger.raft.matching import check_sequence, entries_not_held, first_doubtful
from dledger.raft.membership import Membership
from dledger.raft.progress import ROUNDS_PER_TERM, Progress
from dledger.raft.protocols import EngineHost, LogStorage
from dledger.raft.refusal import Refusal
from dledger.raft.spares import Spares
from dledger.raft.upstream import (
    FOLLOWER,
    LEADER,
    LinkTransport,
    Moment,
    Peer,
    check_fields,
    check_upstream,
    library_settings,
)

logger = logging.getLogger(__name__)

NO_OP_BYTES = 64  # room that a no-op record needs at most
_REPEATED = ("term", "session", "round")  # what an answer says of the append that it answers


class Engine(Applying):
    """One replica's consensus. Driven by `tick` and `receive`; owns no thread, socket or timer."""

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
        check_upstream()
        # Set before the library's constructor, which already calls some of our overrides.
        self._config = config
        self._log = log
        self._host = host
        self._clock = clock
        self._time = Moment(clock.monotonic())
        self._random = random
        self._progress: dict[str, Progress] = {}
        self._verified = 0  # entries up to here match those of the leader of `_verified_term`
        self._verified_term = 0
        self._ack: dict[str, Any] | None = None  # the confirmation owed to the leader
        self._last_ack = 0.0
        self._refusal: Refusal | None = None  # the leader's next entries do not fit on this disk
        self._last_leader_contact = float("-inf")
        self._round = 0
        self._pre_votes: set[str] | None = None
        # Answers to an earlier life of this process carry lower numbers.
        self._pre_vote_round = int(self._time.now * 1000)
        self._pre_vote_end = 0.0  # answers to it count until then, unless it is asked no more
        self._membership = membership
        self._peers = {}
        self._targets = {}
        self._lives = {}
        self._spares = Spares(config, self._last_to_confirm)
        self._commit_told = 0
        self._notice_at = float("inf")  # when followers are told of a commit, if nothing else does
        self._outgoing: dict[str, OutgoingSnapshot] = {}
        self._incoming: IncomingSnapshot | None = None
        self._stride = Stride(config.apply_count_max)
        self._apply_at = 0.0
        self._apply_by = float("inf")
        self._is_applying = False
        self._leader_unapplied = 0
        self._awaited = 0
        self._begin()
        super().__init__(
            Peer(replica_id),
            [],
            conf=library_settings(config, log),
            nodeClass=Peer,
            transport=LinkTransport(host.send),
        )
        check_fields(self)
        self.conf.onStateChanged = self._state_changed
        self._members_changed()

    def __dir__(self) -> list[str]:
        """Returns nothing: the library looks here, twice, for methods of applications' classes."""
        return []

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
        self._SyncObj__raftLastApplied = applied
        # After the installation of a snapshot the log follows until it has reached the state; what
        # it holds before that is committed.
        self._SyncObj__raftCommitIndex = min(applied, self._log.last_index)

    # --- what the node calls ---------------------------------------------------------------

    def tick(self) -> None:
        """Runs timeouts, the commit rule, application and sending once."""
        self._begin()
        if self._SyncObj__raftState == LEADER:
            self._commit()
            self._check_quorum()
        else:
            self._campaign_if_due()
        self._apply()
        self._settle_configuration()
        if self._SyncObj__raftState == LEADER:
            if self._spares.review(self._SyncObj__raftCommitIndex, self._time.now):
                self._send_to_all()
            if self._time.now >= self._SyncObj__newAppendEntriesTime:
                self._SyncObj__sendAppendEntries()
            self._tell_commit_if_idle()

    def _onTick(self, timeToWait: float = 0.0) -> None:
        """Stands in for the library's tick, which unpickles what it applies."""
        self.tick()

    def receive(self, peer_id: str, message: dict[str, Any]) -> None:
        """Handles one message of a peer."""
        self._begin()
        peer = self._peers.get(peer_id)
        if peer is not None:
            self._SyncObj__onMessageReceived(peer, message)

    def propose(self, command: Any) -> int:
        """Appends a command as leader and returns its index. The room was reserved before."""
        self._begin()
        invariant(self._SyncObj__raftState == LEADER, "only a leader may propose")
        index, offset = self._log.last_index + 1, self._log.offset_end
        self._SyncObj__raftLog.add(command, index, self._SyncObj__raftCurrentTerm)
        self._log.request_sync()
        self._spares.proposed(index, self._log.offset_end - offset, self._time.now)
        self._send_to_all()
        self._notice_at = float("inf")  # the entry has carried the commit index
        self._host.wake_within(self._spares.deadline() - self._time.now)
        return index

    def durable_changed(self) -> None:
        """The own log became durable further: confirm to the leader, or count confirmations."""
        self._begin()
        if self._SyncObj__raftState == LEADER:
            for peer in self._targets.values():
                self._raise_match(peer)
            if self.can_commit():
                self._host.wake()
        else:
            self._confirm()
            if self._SyncObj__raftCommitIndex > self._SyncObj__raftLastApplied:
                self._apply_soon()

    def peer_up(self, peer_id: str) -> None:
        """A peer can be reached; sending restarts from what it has confirmed."""
        self._begin()
        peer = self._peers.get(peer_id)
        if peer is None:
            return
        self._SyncObj__connectedNodes.add(peer)
        if self._SyncObj__raftState == LEADER and peer_id in self._targets:
            self._restart_sending(peer)
            self._send_to(peer)

    def peer_down(self, peer_id: str, *, reset: bool) -> None:
        """A peer cannot be reached. If it was the leader and its process died, do not wait."""
        self._begin()
        if peer_id in self._peers:
            self._SyncObj__connectedNodes.discard(self._peers[peer_id])
        leader = self._SyncObj__raftLeader
        if reset and leader is not None and leader.id == peer_id:
            self._last_leader_contact = float("-inf")
            self._SyncObj__raftElectionDeadline = min(
                self._SyncObj__raftElectionDeadline, self._time.now + self._short_delay()
            )

    def begin_round(self) -> int:
        """Broadcasts a heartbeat and returns its number, for a read barrier."""
        self._begin()
        invariant(self._SyncObj__raftState == LEADER, "only a leader may broadcast")
        self._SyncObj__sendAppendEntries()
        return self._round

    def hurry_followers(self, index: int) -> None:
        """Asks followers to apply a committed entry at once, for an apply barrier."""
        if index > self._awaited:
            self._awaited = index
            self.begin_round()

    def next_deadline(self) -> float:
        """Returns the monotonic time of the next thing to do without a message."""
        if self._SyncObj__raftState == LEADER:
            heartbeat_at = float(self._SyncObj__newAppendEntriesTime)
            return min(heartbeat_at, self._notice_at, self._apply_by, self._spares.deadline())
        return float(self._SyncObj__raftElectionDeadline) if self._can_campaign() else float("inf")

    def raft_state(self) -> int:
        """Returns FOLLOWER, CANDIDATE or LEADER."""
        return int(self._SyncObj__raftState)

    def raft_term(self) -> int:
        """Returns the current term."""
        return int(self._SyncObj__raftCurrentTerm)

    def raft_leader_id(self) -> str | None:
        """Returns the known leader, which may be this replica."""
        leader = self._SyncObj__raftLeader
        return None if leader is None else str(leader.id)

    def no_op_applied(self) -> bool:
        """Whether everything committed before this leader's term is applied."""
        no_op = self._SyncObj__noopIDx
        return no_op is not None and self._SyncObj__raftLastApplied >= no_op

    def commit_index(self) -> int:
        """Returns the highest index known to be committed."""
        return int(self._SyncObj__raftCommitIndex)

    # --- leading ---------------------------------------------------------------------------

    def _SyncObj__onBecomeLeader(self) -> None:
        try:
            self._log.reserve(NO_OP_BYTES)
            self._membership.store_owed()
        except DiskFullError as error:
            # Without room for the no-op of the term this replica could never commit anything.
            logger.warning("will not lead: %s", error)
            self._SyncObj__setState(FOLLOWER)
            return
        now = self._time.now
        self._progress = {peer_id: Progress() for peer_id in self._targets}
        for progress in self._progress.values():
            progress.last_progress = now
        self._ack = None
        self._drop_outgoing()
        self._spares = Spares(self._config, self._last_to_confirm)
        self._commit_told = self._awaited = 0
        self._round = self._SyncObj__raftCurrentTerm * ROUNDS_PER_TERM
        super()._SyncObj__onBecomeLeader()
        self._log.request_sync()
        self._host.state_changed()

    # --- messages --------------------------------------------------------------------------

    def _SyncObj__onMessageReceived(self, node: Node, message: dict[str, Any]) -> None:
        type_ = message["type"]
        if type_ == "append_entries":
            self._on_append(node, message)
        elif type_ == "next_node_idx":
            self._on_reply(node, message)
        elif type_ == "pre_vote":
            self._on_pre_vote(node, message)
        elif type_ == "pre_vote_response":
            self._on_pre_vote_response(node, message)
        elif type_ == "snapshot_piece":
            self._on_snapshot_piece(node, message)
        elif type_ == "snapshot_end":
            self._on_snapshot_end(node, message)
        elif type_ == "snapshot_reply":
            self._on_snapshot_reply(node, message)
        elif type_ == "timeout_now":
            self._on_timeout_now(node, message)
        elif type_ == "request_vote" or (type_ == "response_vote" and self._counts(node)):
            super()._SyncObj__onMessageReceived(node, message)
            self._host.state_changed()
            self._host.wake()

    def _on_append(self, node: Node, message: dict[str, Any]) -> None:
        term = self._SyncObj__raftCurrentTerm
        if message["term"] < term:
            # A deposed leader learns of the later term and steps down.
            self._reply(node, message, next_index=self._log.last_index + 1, success=False)
            return
        self._follow(node, message["term"])
        self._leader_unapplied = message.get("unapplied", 0)
        self._awaited = message.get("awaited", 0)
        if self._append(node, message):
            self._advance_commit(self._clamped_commit(message))
            self._ack = {"node": node, **{name: message[name] for name in _REPEATED}}
            # Entries are confirmed when they are durable; a heartbeat, and a leader that has not
            # heard from us for the time of one, is answered at once.
            silent_ms = (self._time.now - self._last_ack) * 1000
            if not message["payload"] or silent_ms >= self._config.heartbeat_ms:
                self._confirm()

    def _follow(self, node: Node, term: int) -> None:
        """Accepts the sender as leader of its term and restarts the election timeout."""
        now = self._time.now
        self._last_leader_contact = now
        self._pre_votes = None  # gathered because it was silent
        if term > self._SyncObj__raftCurrentTerm:
            self._SyncObj__setCurrentTerm(term, None)
        else:
            invariant(
                self._SyncObj__raftState != LEADER,
                "two leaders in one term",
                term=term,
                other=node.id,
            )
        self._SyncObj__raftElectionDeadline = now + self._SyncObj__generateRaftTimeout()
        self._drop_outgoing()
        changed = self._SyncObj__raftLeader != node
        self._SyncObj__raftLeader = node
        self._SyncObj__setState(FOLLOWER)
        if self._verified_term != term:
            self._verified_term = term
            self._verified = 0
        if changed:
            self._host.state_changed()

    def _append(self, node: Node, message: dict[str, Any]) -> bool:
        """Adds the entries of an append; False if it was refused or dropped. Rules (b), (d), (f).

        Nothing is confirmed here.
        """
        log = self._log
        previous = message.get("prevLogIdx")
        if previous is None:
            return False
        refusal = self._refusal
        if refusal is not None and self._has_room_for(refusal):
            self._refusal = None
            # A snapshot may have come meanwhile, or another leader, who lacks them.
            if refusal.term == message["term"] and refusal.first > log.first_index:
                self._reply(node, message, next_index=refusal.first, success=False, reset=True)
                return False
        if previous > log.last_index or log.term_at(previous) != message["prevLogTerm"]:
            # What follows entries that found no room comes again with them, once there is some.
            # Asked for at once, all of it would come again and again, as fast as the network can.
            is_awaited = self._refusal is not None and self._refusal.covers(message)
            next_index = self._mismatch_hint(previous)
            self._reply(node, message, next_index=next_index, success=False, reset=not is_awaited)
            return False
        entries = log.decode_records(memoryview(message["payload"])) if message["payload"] else ()
        check_sequence(entries, previous, message["term"])
        fresh = self._entries_to_write(entries)
        if fresh:
            size_bytes = sum(len(entry.record) for entry in fresh)
            try:
                log.reserve(size_bytes)
                if fresh[0].index <= log.last_index:
                    self._cut(fresh[0].index)
                    self._configurations_cut(fresh[0].index)
                self._membership.store_owed()
                self._note_configurations(fresh)
            except DiskFullError as error:
                # Not confirmed, so the leader will send it again; the others may go on.
                logger.warning("entries from the leader not stored: %s", error)
                self._refusal = Refusal(
                    term=message["term"],
                    session=message["session"],
                    first=fresh[0].index,
                    size_bytes=size_bytes,
                    look_at=self._next_look(),
                )
                return False
            self._refusal = None
            log.append_records(fresh)
            log.request_sync()
        self._verified = max(self._verified, previous + len(entries))
        return True

    def _has_room_for(self, refusal: Refusal) -> bool:
        """Whether what was refused fits now; looks once in the time of a heartbeat."""
        if self._time.now < refusal.look_at:
            return False
        refusal.look_at = self._next_look()
        try:
            self._log.reserve(refusal.size_bytes)
        except DiskFullError:
            return False
        return True

    def _next_look(self) -> float:
        return self._time.now + self._config.heartbeat_ms / 1000

    def _entries_to_write(self, entries: Sequence[Any]) -> Sequence[Any]:
        """Returns the entries from the first that the log does not hold (rule b)."""
        return entries_not_held(self._log, entries)

    def _cut(self, index: int) -> None:
        """Removes a tail that conflicts with the leader's log."""
        invariant(
            index > self._SyncObj__raftCommitIndex and index > self._SyncObj__raftLastApplied,
            "a committed entry would be truncated",
            index=index,
            commit_index=self._SyncObj__raftCommitIndex,
            applied_index=self._SyncObj__raftLastApplied,
        )
        logger.info(
            "truncating entries that were never committed: first_index=%d last_index=%d",
            index,
            self._log.last_index,
        )
        self._log.truncate_from(index)

    def _mismatch_hint(self, previous: int) -> int:
        """Returns the index from which the leader should send (rule d)."""
        return first_doubtful(self._log, previous, self._SyncObj__raftCommitIndex)

    def _clamped_commit(self, message: dict[str, Any]) -> int:
        """Returns how much of the leader's commit index this log is known to hold (rule c)."""
        return int(min(message["commit_index"], self._verified))

    def _advance_commit(self, index: int) -> None:
        if index > self._SyncObj__raftCommitIndex:
            self._SyncObj__raftCommitIndex = index
            self._apply_soon()
        elif self._awaited:
            self._apply_soon()

    def _confirm(self) -> None:
        """Tells the leader how much of its log is durable here."""
        ack = self._ack
        if ack is None or self._SyncObj__raftLeader != ack["node"]:
            return
        self._last_ack = self._time.now
        durable = min(self._verified, self._log.durable_index)
        if durable > 0:
            self._reply(ack["node"], ack, next_index=durable + 1, success=True)

    def _reply(
        self,
        node: Node,
        message: dict[str, Any],
        *,
        next_index: int,
        success: bool,
        reset: bool = False,
    ) -> None:
        answer: dict[str, Any] = {
            "type": "next_node_idx",
            "term": self._SyncObj__raftCurrentTerm,
            "next_node_idx": next_index,
            "success": success,
            "reset": reset,
            "session": message["session"],
            "round": self._round_of(message),
        }
        if self._refusal is not None or self._log.is_nearly_full:
            answer["full"] = True
        if self._awaited:
            answer["applied"] = self._SyncObj__raftLastApplied
        self._host.send(node.id, answer)

    # --- the leader's side -----------------------------------------------------------------

    def _on_reply(self, node: Node, message: dict[str, Any]) -> None:
        if message["term"] > self._SyncObj__raftCurrentTerm:
            self._step_down(message["term"])
            return
        if self._SyncObj__raftState != LEADER or not self._is_current(message):
            return
        progress = self._progress.get(node.id)
        if progress is None:
            return
        now = self._time.now
        progress.is_full = message.get("full", False)
        progress.applied = message.get("applied", progress.applied)
        self._heard_from(node, message["round"], now)
        if message["success"]:
            self._on_success(node, progress, message["next_node_idx"] - 1, now)
        elif message["reset"] and message["session"] == progress.session:
            next_index = message["next_node_idx"]
            if next_index <= progress.acked:
                self._unconfirm(node, progress, next_index)
            progress.restart(now)
            self._SyncObj__raftNextIndex[node] = next_index
            if self._needs_snapshot(node, next_index):
                self._pump_snapshot(node)
        self._send_to(node)
        if progress.is_full:
            self._spares.dismiss()
            self._send_to_all()
        if self.can_commit() or not message["success"] or self._host.awaits_followers():
            self._host.wake()

    def _is_current(self, message: dict[str, Any]) -> bool:
        """Whether a reply belongs to this leadership (rule e)."""
        return bool(message["term"] == self._SyncObj__raftCurrentTerm)

    def _on_success(self, node: Node, progress: Progress, index: int, now: float) -> None:
        """Counts a confirmation; indexes only ever rise (rule a)."""
        progress.confirmed(index, now)
        self._raise_match(node)
        next_index = self._SyncObj__raftNextIndex
        next_index[node] = max(next_index[node], index + 1)

    def _unconfirm(self, node: Node, progress: Progress, index: int) -> None:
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
        match = self._SyncObj__raftMatchIndex
        match[node] = min(match[node], index - 1)

    def _raise_match(self, node: Node) -> None:
        """Counts what is durable on the follower *and* here, because the leader counts itself."""
        match = self._SyncObj__raftMatchIndex
        durable = min(self._progress[node.id].acked, self._log.durable_index)
        if durable > match[node]:
            match[node] = durable

    def _restart_sending(self, node: Node) -> None:
        progress = self._progress[node.id]
        progress.restart(self._time.now)
        # What was confirmed but is not yet counted need not be sent again either.
        confirmed = max(progress.acked, self._SyncObj__raftMatchIndex[node])
        if confirmed:
            self._SyncObj__raftNextIndex[node] = confirmed + 1
        if node.id in self._outgoing:
            self._outgoing[node.id].restart(self._time.now)

    def _SyncObj__sendAppendEntries(self) -> None:
        now = self._time.now
        self._SyncObj__newAppendEntriesTime = now + self._config.heartbeat_ms / 1000
        self._round += 1
        self._spares.release(self._log.last_index, now)
        for peer_id, peer in self._targets.items():
            if peer not in self._SyncObj__connectedNodes:
                continue
            progress = self._progress[peer_id]
            if peer_id in self._outgoing:
                self._pump_snapshot(peer, heartbeat=True)
                continue
            if progress.in_flight and self._is_stalled(peer_id, progress, now):
                self._restart_sending(peer)
            if not self._send_to(peer):
                self._send_append(peer, progress, entries=False)
        self._commit_told = self._SyncObj__raftCommitIndex
        self._log.request_sync()

    def _is_stalled(self, peer_id: str, progress: Progress, now: float) -> bool:
        """Whether what was sent got lost on the other side (a full disk there, for instance)."""
        silent_ms = (now - progress.last_progress) * 1000
        return silent_ms >= self._config.retransmit_ms and not self._host.buffered_bytes(peer_id)

    def _send_to_all(self) -> None:
        for peer in self._targets.values():
            self._send_to(peer)

    def _send_to(self, node: Node) -> bool:
        """Sends entries as far as the follower's window allows; False if none was due."""
        if node not in self._SyncObj__connectedNodes or node.id in self._outgoing:
            return False
        if node.id not in self._targets:
            return False  # it is being removed
        progress = self._progress[node.id]
        last_index = self._spares.limit(node.id, self._log.last_index)
        sent = False
        while (
            self._SyncObj__raftNextIndex[node] <= last_index
            and progress.in_flight_bytes < self._config.window_bytes
        ):
            if not self._send_append(node, progress, entries=True):
                break
            sent = True
        return sent

    def _send_append(self, node: Node, progress: Progress, *, entries: bool) -> bool:
        log = self._log
        if self._SyncObj__raftNextIndex[node] <= log.first_index and log.first_index > 1:
            # What it needs next was dropped here meanwhile.
            self._ask_floor(node)
        next_index = self._SyncObj__raftNextIndex[node]
        if not entries and progress.acked >= log.first_index:
            # A heartbeat names an entry that the follower is known to have, if there is one.
            next_index = progress.acked + 1
        previous_term = log.term_at(next_index - 1)
        invariant(
            previous_term is not None, "the leader's log lacks an entry", index=next_index - 1
        )
        message: dict[str, Any] = {
            "type": "append_entries",
            "term": self._SyncObj__raftCurrentTerm,
            "commit_index": self._SyncObj__raftCommitIndex,
            "prevLogIdx": next_index - 1,
            "prevLogTerm": previous_term,
            "session": progress.session,
            "round": self._round,
        }
        if self.unapplied() >= UNAPPLIED_MANY:
            message["unapplied"] = self.unapplied()
        if progress.applied < self._awaited:
            message["awaited"] = self._awaited
        if not entries:
            return self._host.send(node.id, message)
        records, last_index = log.read_records(next_index, self._config.append_bytes_max)
        message["records"] = records
        if not self._host.send(node.id, message):
            return False
        if not progress.in_flight:
            progress.last_progress = self._time.now
        progress.sent(last_index, sum(map(len, records)))
        self._SyncObj__raftNextIndex[node] = last_index + 1
        return True

    def _tell_commit_if_idle(self) -> None:
        """Broadcasts a new commit index when for a while no entries came that carry it.

        At once, it would cost all replicas a message and an answer just when the leader answers
        the producer, who often sends again soon.
        """
        commit = self._SyncObj__raftCommitIndex
        if commit <= self._commit_told or commit < self._log.last_index:
            self._notice_at = float("inf")
            return
        now = self._time.now
        self._notice_at = min(self._notice_at, now + self._config.commit_notice_ms / 1000)
        if now >= self._notice_at:
            self._SyncObj__sendAppendEntries()
            self._notice_at = float("inf")
