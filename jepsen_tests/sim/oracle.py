"""Raft safety invariants, checked continuously while the simulation runs."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from dledger.checksum import crc32
from dledger.group_origin import ForcedSwitch, LogPosition
from dledger.raft.member_configuration import CONFIGURATION_TYPE, decode_entry
from jepsen_tests.sim.loop import VirtualLoop

MESSAGES_MAX = 4000  # per sender, receiver and second; normal peaks are a few hundred


@dataclass(frozen=True, slots=True)
class Violation:
    """A violated rule, with its time in virtual seconds since the start and a description."""

    rule: str
    at_s: float
    text: str


@dataclass
class _Generation:
    """What has happened in one generation of a group.

    Attributes:
        committed: By index: the entry's term and checksum, the first process to apply it, and that
            process's term then.
        voters: By a configuration's index and term.
        leaders: By term.
    """

    committed: dict[int, tuple[int, int, str, int]] = field(default_factory=dict)
    voters: dict[tuple[int, int], tuple[str, ...]] = field(default_factory=dict)
    leaders: dict[int, str] = field(default_factory=dict)

    def continued_from(self, kept: LogPosition) -> _Generation:
        """Return the generation that a forced switch begins from one replica's log."""
        shared = (
            at for at, it in self.committed.items() if it[0] == kept.term and at <= kept.index
        )
        last = max(kept.commit_index, max(shared, default=0))
        return _Generation(
            {at: entry for at, entry in self.committed.items() if at <= last},
            {at: voters for at, voters in self.voters.items() if at[0] <= kept.index},
        )


class Oracle:
    """An omniscient observer of a group's applied entries, elections and acknowledgements.

    The invariants hold within each generation. A generation is named by the time of the forced
    switch that began it, and the first one by 0.

    Attributes:
        serving_generation: The latest generation that has had a serving leader.
    """

    def __init__(self, loop: VirtualLoop, start_s: float, replicas: Sequence[str]) -> None:
        self._loop = loop
        self._initial_voters = tuple(replicas)  # the initial members
        self._logs: dict[str, Any] = {}  # the log that each replica opened last
        self._boots: dict[str, int] = {}  # the host's boot count when the log was opened
        self._held: dict[str, dict[int, int]] = {}  # per replica: entry index to term
        self._generations = {0: _Generation()}
        self._entered: dict[str, int] = {}  # each replica's generation, unless it is the first
        self.serving_generation = 0
        self._installed: dict[str, int] = {}  # applied index of the last installed snapshot
        self._truncating: dict[str, int] = {}  # last index after a truncation in progress
        self._start_s = start_s
        self.violations: list[Violation] = []
        self._acknowledged: dict[int, int] = {}  # highest acknowledged index, by entry term
        self._commit: dict[str, int] = {}
        self._terms: dict[str, int] = {}
        self._votes: dict[str, tuple[int, str]] = {}  # each replica's latest (term, candidate)
        self._sent: dict[tuple[str, str], int] = {}  # message counts in the current second
        self._sent_until = 0  # end of the current second
        self._appends: set[tuple[str, str, int]] = set()
        self.applied_count = 0
        self.elections = 0
        self.installations = 0

    def restart(self) -> None:
        """Forget the group's past, because a restored group replaces it."""
        for replica in list(self._logs):
            self.forget(replica)
        self._generations, self._entered, self.serving_generation = {0: _Generation()}, {}, 0
        self._acknowledged.clear()

    def entered(self, replica: str, switches: Sequence[ForcedSwitch]) -> None:
        """Record the forced switches that a replica has made or followed."""
        name = 0
        for switch in switches:
            if switch.at_ms not in self._generations:
                former = self._generations[name]
                self._generations[switch.at_ms] = (
                    former if switch.keeps_all else former.continued_from(switch.kept)
                )
            name = switch.at_ms
        self._entered[replica] = name

    def generation_of(self, replica: str) -> int:
        """Return a replica's generation."""
        return self._entered.get(replica, 0)

    def is_outdated(self, replica: str) -> bool:
        """Return whether a forced switch has begun a later generation than a replica's."""
        return self.generation_of(replica) < max(self._generations)

    def _generation(self, replica: str) -> _Generation:
        return self._generations[self._entered.get(replica, 0)]

    def forget(self, replica: str) -> None:
        """Forget a replica that was wiped and rejoins as a new incarnation."""
        known: Any
        for known in (
            self._logs,
            self._boots,
            self._held,
            self._installed,
            self._truncating,
            self._terms,
            self._votes,
        ):
            known.pop(replica, None)

    def violated(self, rule: str, text: str) -> None:
        """Record a violation. Only the first 20 are kept."""
        if len(self.violations) < 20:
            at_s = self._loop.time() - self._start_s
            self.violations.append(Violation(rule, round(at_s, 4), text))

    def applied(self, process: str, before: int, entries: Sequence[Any]) -> None:
        """Check that entries are applied in order and match on all replicas."""
        expected = max(before, 1) + 1
        replica = process.partition("#")[0]
        committed = self._generation(replica).committed
        newest = None
        for entry in entries:
            index = entry.index
            if index != expected:
                self.violated("apply-order", f"{process} applied {index} instead of {expected}")
            expected = index + 1
            crc = crc32(entry.body)
            known = committed.get(index)
            if known is None:
                committed[index] = (entry.term, crc, process, self._term_of(process))
                self.applied_count += 1
                newest = entry
            elif known[0] != entry.term or known[1] != crc:
                self.violated(
                    "log-agreement",
                    f"entry {index} is of term {known[0]} on {known[2]} "
                    f"but of term {entry.term} on {process}",
                )
        # The replicas that stored an entry of a former generation may have left it since.
        if newest is not None and not self.is_outdated(replica):
            self._check_majority(newest.index, newest.term, f"{process} applied")

    def serving(self, process: str, replica: str, term: int, node: Any, log: Any) -> None:
        """Check Election Safety and Leader Completeness when a leader starts serving."""
        self.elections += 1
        self.serving_generation = max(self.serving_generation, self.generation_of(replica))
        other = self._generation(replica).leaders.setdefault(term, replica)
        if other != replica:
            self.violated("one-leader", f"{other} and {replica} lead in term {term}")
        # A paused leader may learn of its election late. It must have the entries acknowledged in
        # earlier terms, but cannot have those of later terms.
        index = max((at for of, at in self._acknowledged.items() if of < term), default=0)
        if index > log.last_index:
            self.violated(
                "leader-complete",
                f"{process} leads term {term} with a log up to {log.last_index}, "
                f"but {index} was acknowledged",
            )
            return
        known = self._generation(replica).committed.get(index)
        if known is not None and log.term_at(index) not in (None, known[0]):
            self.violated("leader-complete", f"{process} leads with another entry {index}")

    def voted(self, replica: str, term: int, candidate: str) -> None:
        """Check that a replica votes for at most one candidate per term."""
        before = self._votes.get(replica, (term, candidate))
        if before[0] > term or (before[0] == term and before[1] != candidate):
            text = f"{replica} votes for {candidate} in term {term} after {before}"
            self.violated("voted-twice", text)
        self._votes[replica] = term, candidate

    def sent(self, replica: str, peer: str, previous: int = 0) -> None:
        """Count a message and detect resend storms.

        The first append with a given `previous` index in each second is not counted.
        """
        now = self._loop.time()
        if now >= self._sent_until:
            self._sent.clear()
            self._appends.clear()
            self._sent_until = int(now) + 1
        if previous and (append := (replica, peer, previous)) not in self._appends:
            self._appends.add(append)
            return
        pair = replica, peer
        count = self._sent[pair] = self._sent.get(pair, 0) + 1
        if count == MESSAGES_MAX:
            self.violated("storm", f"{replica} sends {peer} {count} messages within a second")

    def opened(
        self, process: str, replica: str, log: Any, *, is_damaged: bool, boots: int = 0
    ) -> None:
        """Check that a reopened log kept its durable entries and vote, and start tracking it.

        Args:
            process: The process that opened the log.
            replica: The replica that owns the log.
            log: The log.
            is_damaged: Whether bits were flipped on disk, which waives the check of entries.
            boots: The host's number of power failures. A new one may lose unsynced entries.
        """
        before, held = self._logs.get(replica), self._held.setdefault(replica, {})
        if before is not None and not is_damaged:
            is_cut = boots != self._boots.get(replica, 0)
            last = before.synced_index if is_cut else before.durable_index
            last = min(last, self._truncating.get(replica, last))
            term = held.get(last)
            if last >= log.first_index and term is not None and log.term_at(last) != term:
                self.violated(
                    "durable-lost",
                    f"{process} has {log.last_index} entries; {last} of term {term} was durable",
                )
        vote = self._votes.get(replica)
        if vote is not None and (
            log.term < vote[0] or (log.term == vote[0] and log.voted_for != vote[1])
        ):
            text = f"{process} has voted for {vote[1]} in term {vote[0]}, and knows of"
            self.violated("vote-lost", f"{text} {log.voted_for} in term {log.term}")
        if before is None and log.last_index > 1:  # a restored log
            held.update({at: log.term_at(at) for at in range(log.first_index, log.last_index + 1)})
        for index in [index for index in held if index > log.last_index]:
            del held[index]
        self._logs[replica] = log
        self._boots[replica] = boots
        self._truncating.pop(replica, None)
        self._watch(process, replica, log, held)

    def _watch(self, process: str, replica: str, log: Any, held: dict[int, int]) -> None:
        """Wrap a log's write methods to track its contents, even after its process dies."""
        append, append_records = log.append, log.append_records
        truncate, reset = log.truncate_from, log.reset_to

        def noted_append(index: int, term: int, body: Any) -> None:
            append(index, term, body)
            self._note(replica, index, term, body, held)

        def noted_append_records(entries: Sequence[Any]) -> None:
            append_records(entries)
            for entry in entries:
                self._note(replica, entry.index, entry.term, entry.body, held)

        def truncate_from(index: int) -> None:
            for at in range(index, log.last_index + 1):
                known = self._generation(replica).committed.get(at)
                # A replica still in an earlier term was not part of the committing quorum. It may
                # drop the entry and will receive it again.
                if known is not None and log.term_at(at) == known[0] and log.term >= known[3]:
                    self.violated("committed-dropped", f"{process} drops the committed entry {at}")
                    break
            self._truncating[replica] = index - 1
            truncate(index)
            self._truncating.pop(replica, None)
            for at in [at for at in held if at >= index]:
                del held[at]

        def reset_to(record: bytes) -> None:
            self._truncating[replica] = 0
            reset(record)
            self._truncating.pop(replica, None)
            held.clear()
            held[log.last_index] = log.last_term

        log.append, log.append_records = noted_append, noted_append_records
        log.truncate_from, log.reset_to = truncate_from, reset_to

    def _term_of(self, process: str) -> int:
        """Return a process's current term."""
        log = self._logs.get(process.partition("#")[0])
        return 0 if log is None else log.term

    def _note(self, replica: str, index: int, term: int, body: Any, held: dict[int, int]) -> None:
        """Record a written entry, and its voters if it is a configuration."""
        held[index] = term
        if body[0] == CONFIGURATION_TYPE:
            self._generation(replica).voters[index, term] = decode_entry(body, index, term).voters

    def _electorates(self, index: int, term: int) -> list[tuple[str, ...]]:
        """Return the voter sets of which at least one must have committed an entry.

        These are the latest committed configuration and any later configuration in a log that holds
        the entry, because a configuration takes effect as soon as it is written.
        """
        latest = self._generations[max(self._generations)]
        committed = latest.committed
        places = [at for at in latest.voters if committed.get(at[0], (None,))[0] == at[1]]
        newest = max(places, default=None)
        found = [self._initial_voters if newest is None else latest.voters[newest]]
        for held in self._held.values():
            if held.get(index) == term:
                found += [
                    voters
                    for (at, of), voters in latest.voters.items()
                    if held.get(at) == of and (newest is None or at > newest[0])
                ]
        return found

    def _check_majority(self, index: int, term: int, what: str) -> None:
        """Check that an entry treated as committed is durable on a majority right now."""
        if not self._logs:
            return  # the stock library's logs are not tracked
        holders = [
            replica
            for replica, log in self._logs.items()
            if not self.is_outdated(replica)
            if index < log.first_index
            or (log.durable_index >= index and self._held[replica].get(index) == term)
        ]
        if not any(
            2 * len(set(holders) & set(voters)) > len(voters)
            for voters in self._electorates(index, term)
        ):
            self.violated(
                "majority-durable",
                f"{what} entry {index} of term {term}, durable only on {holders}",
            )

    def installed(self, replica: str, applied_index: int, *, is_new: bool = True) -> None:
        """Record that a replica installed a snapshot, so its state may be ahead of its log."""
        self._installed[replica] = applied_index
        self.installations += is_new

    def acknowledged(self, index: int, log: Any) -> None:
        """Check and record an entry that was acknowledged to a client. `log` is the leader's."""
        known = self._generations[0].committed.get(index)
        if known is not None:
            term = known[0]
        else:
            found = log.term_at(index)
            term = -1 if found is None else found
            self._check_majority(index, term, "acknowledged")
        # Only the leader of the entry's own term can acknowledge it.
        self._acknowledged[term] = max(self._acknowledged.get(term, 0), index)

    def observe(self, process: str, replica: str, node: Any, log: Any) -> None:
        """Check that a node's term and commit index never decrease and its indexes are ordered."""
        commit = node.commit_index
        if commit < self._commit.get(process, 0):
            self.violated(
                "commit-falls", f"{process}: {self._commit[process]} then {commit} committed"
            )
        self._commit[process] = commit
        term = node.term
        if term < self._terms.get(replica, 0):
            self.violated("term-falls", f"{process}: term {self._terms[replica]} then {term}")
        # A node that failed to store a new term has halted without revealing that term.
        if not getattr(node, "_stopped", False):
            self._terms[replica] = term
        if node.applied_index > max(commit, 1, self._installed.get(replica, 0)):
            self.violated("applied-ahead", f"{process}: {node.applied_index} over {commit}")
        if log.durable_index > log.last_index:
            self.violated("durable-ahead", f"{process}: {log.durable_index} > {log.last_index}")
