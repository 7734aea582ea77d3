"""The only module that depends on pysyncobj's internals.

It adapts the library's private members, journal, transport, clock and settings for
`dledger.raft.engine`. The library version is pinned, and `check_upstream` and `check_fields` fail
at start-up if a required private member is missing.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from operator import attrgetter
from typing import Any, Self

import pysyncobj.journal
import pysyncobj.syncobj as library
from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.journal import Journal
from pysyncobj.node import Node
from pysyncobj.transport import Transport
from pysyncobj.version import VERSION as LIBRARY_VERSION

from dledger.clock import Clock
from dledger.errors import InvariantError, invariant
from dledger.raft.config import RaftConfig
from dledger.raft.interfaces import LogStorage

_EntryTuple = tuple[bytes, int, int]


class LogJournal(Journal):  # type: ignore[misc]
    """A `LogStorage` presented as pysyncobj's journal, so the CommitLog is the Raft log.

    The library reads only the first and last entry through the journal. The engine reads ranges
    from the log directly, so the log is never held in memory.
    """

    def __init__(self, log: LogStorage) -> None:
        self._log = log

    def add(self, command: Any, idx: int, term: int) -> None:
        """Write an entry. A `StampedCommand` is first encoded with its physical offset."""
        encode = getattr(command, "encode", None)
        if encode is not None:
            command = encode(self._log.offset_end + self._log.record_header_bytes)
        self._log.append(idx, term, command)

    def __len__(self) -> int:
        return self._log.last_index - self._log.first_index + 1

    def __getitem__(self, item: Any) -> _EntryTuple:
        log = self._log
        if item == -1:
            return (b"", log.last_index, log.last_term)
        if item == 0:
            return (b"", log.first_index, 0)  # the library uses only the index
        raise InvariantError(
            f"pysyncobj requested journal item {item!r}: only 0 and -1 are supported"
        )

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:
        """Store the term and vote durably, before any message that depends on them is sent."""
        self._log.save_vote(term, votedForNodeId)

    def getCurrentTerm(self) -> int:
        """Return the stored term."""
        return self._log.term

    def getVotedForNodeId(self) -> str | None:
        """Return the stored vote."""
        return self._log.voted_for

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:
        """Do nothing: after a restart the commit index is restored from the applied index."""

    def getRaftCommitIndex(self) -> int:
        """Return 1. `Engine.restore` then raises the commit index to the applied index."""
        return 1

    def _destroy(self) -> None:
        """Do nothing: the broker owns the log."""


FOLLOWER, CANDIDATE, LEADER = 0, 1, 2

LIBRARY_VERSION_EXPECTED = "0.3.17"
# Private methods of SyncObj that `SyncObjAdapter` calls or overrides.
LIBRARY_METHODS = (
    "__onMessageReceived",
    "__sendAppendEntries",
    "__onBecomeLeader",
    "__generateRaftTimeout",
    "__setState",
    "__setCurrentTerm",
)
# Private fields of SyncObj, and the attribute of `SyncObjAdapter` that stores each one.
LIBRARY_FIELDS = {
    "__raftState": "role",
    "__raftCurrentTerm": "current_term",
    "__raftLeader": "leader",
    "__raftElectionDeadline": "election_deadline",
    "__raftCommitIndex": "commit_index",
    "__raftLastApplied": "last_applied",
    "__raftNextIndex": "next_index",
    "__raftMatchIndex": "match_index",
    "__lastResponseTime": "last_response_time",
    "__noopIDx": "no_op_index",
    "__otherNodes": "other_voters",
    "__readonlyNodes": "learners",
    "__connectedNodes": "connected_peers",
    "__newAppendEntriesTime": "heartbeat_deadline",
    "__raftLog": "journal",
    "__votesCount": "votes_granted",
}

# The clock of the running engine. pysyncobj calls a module-level time function, but the simulation
# runs several engines with separate clocks in one process.
engine_clock: ContextVar[Clock | FrozenClock | None] = ContextVar(
    "dledgerengine_clock", default=None
)


class FrozenClock:
    """A clock that stays fixed for the duration of one call into the engine."""

    def __init__(self, now: float) -> None:
        self.now = now

    def monotonic(self) -> float:
        """Return the fixed time."""
        return self.now


_library_time = library.monotonicTime
_library_create_journal = library.createJournal


def _time_of_engine() -> float:
    clock = engine_clock.get()
    return _library_time() if clock is None else clock.monotonic()  # type: ignore[no-any-return]


def _journal_of_engine(journal_file: Any = None) -> Any:
    if isinstance(journal_file, pysyncobj.journal.Journal):
        return journal_file
    return _library_create_journal(journal_file)


# Both patches keep the original behaviour for other users of pysyncobj in this process.
library.monotonicTime = _time_of_engine
library.createJournal = _journal_of_engine


def check_fields(engine: Any) -> None:
    """Raise InvariantError if the library's constructor did not set a required private field."""
    missing = [name for name, alias in LIBRARY_FIELDS.items() if not hasattr(engine, alias)]
    invariant(not missing, "pysyncobj renamed private fields", missing=missing)


def check_upstream() -> None:
    """Raise InvariantError if pysyncobj has the wrong version or lacks a required method."""
    invariant(
        LIBRARY_VERSION == LIBRARY_VERSION_EXPECTED,
        "pysyncobj has another version than the one dledger.raft was written for",
        found=LIBRARY_VERSION,
        expected=LIBRARY_VERSION_EXPECTED,
    )
    missing = [name for name in LIBRARY_METHODS if not hasattr(SyncObj, f"_SyncObj{name}")]
    invariant(not missing, "pysyncobj renamed private methods", missing=missing)


class Peer(int, Node):  # type: ignore[misc]
    """A pysyncobj node that identifies a replica.

    Its integer value encodes the replica ID. Hashing and comparison, which happen dozens of times
    per entry, therefore run in C. The hash is also equal in every process, which keeps simulations
    reproducible.
    """

    id: str = ""  # shadows the library's property

    def __new__(cls, id: str) -> Self:  # noqa: A002
        """Create the peer for a replica ID."""
        peer = super().__new__(cls, int.from_bytes(id.encode()))
        object.__setattr__(peer, "id", id)
        return peer

    def __getnewargs__(self) -> tuple[Any]:
        return (self.id,)

    def __repr__(self) -> str:
        return f"Peer({self.id!r})"


class LinkTransport(Transport):  # type: ignore[misc]
    """A pysyncobj transport that forwards to the node's `send`."""

    def __init__(self, send: Callable[[str, dict[str, Any]], bool]) -> None:
        super().__init__(None, None, [])
        self._send = send

    def send(self, node: Node, message: dict[str, Any]) -> bool:
        """Send a message to a peer."""
        return self._send(node.id, message)


def library_settings(config: RaftConfig, log: LogStorage) -> SyncObjConf:
    """Build pysyncobj's settings. Take care: the library ignores misspelled names."""
    return SyncObjConf(
        autoTick=False,
        journalFile=LogJournal(log),
        appendEntriesPeriod=config.heartbeat_ms / 1000,
        raftMinTimeout=config.election_timeout_min_ms / 1000,
        raftMaxTimeout=config.election_timeout_max_ms / 1000,
        leaderFallbackTimeout=config.check_quorum_ms / 1000,
        connectionTimeout=max(3.5, config.election_timeout_max_ms / 1000),
        commandsWaitLeader=False,
        appendEntriesBatchSizeBytes=1 << 30,  # disables the library's pickled chunks
        dynamicMembershipChange=False,
        useFork=False,
    )


class SyncObjAdapter(SyncObj):  # type: ignore[misc]
    """`SyncObj` with its private members exposed under the names of the Raft paper.

    The state lives in the plain attributes below, so the engine's hot path makes no property calls.
    The library's mangled names are properties that forward to these attributes; the library uses
    them only at start-up and in elections. Its constructor assigns every attribute, so an attribute
    that is missing afterwards reveals a renamed field.
    """

    role: int  # FOLLOWER, CANDIDATE or LEADER
    current_term: int
    leader: Peer | None
    votes_granted: int  # in the current election, including this replica's own
    election_deadline: float
    commit_index: int
    last_applied: int
    journal: LogJournal
    other_voters: set[Peer]
    learners: set[Peer]
    connected_peers: set[Peer]

    # Leader state, reinitialized after each election.
    next_index: dict[Peer, int]
    match_index: dict[Peer, int]
    last_response_time: dict[Peer, float]
    heartbeat_deadline: float
    no_op_index: int | None  # first entry of the leader's term

    def __init__(
        self,
        replica_id: str,
        config: RaftConfig,
        log: LogStorage,
        send: Callable[[str, dict[str, Any]], bool],
    ) -> None:
        check_upstream()
        super().__init__(
            Peer(replica_id),
            [],
            conf=library_settings(config, log),
            nodeClass=Peer,
            transport=LinkTransport(send),
        )
        check_fields(self)
        self.conf.onStateChanged = self._on_role_changed

    def __dir__(self) -> list[str]:
        """Return no names, which skips the library's slow scan for `@replicated` methods."""
        return []

    # --- Library methods that the engine calls --------------------------------------------------

    def _set_role(self, role: int) -> None:
        """Set the role, and call `_on_role_changed` if it differs."""
        self._SyncObj__setState(role)

    def _set_term_and_vote(self, term: int, voted_for: str | None) -> None:
        """Set the current term and vote, and make both durable before returning."""
        self._SyncObj__setCurrentTerm(term, voted_for)

    def _on_vote_message(self, node: Peer, message: dict[str, Any]) -> None:
        """Grant or count a vote. Other message types must not reach the library's handler."""
        super()._SyncObj__onMessageReceived(node, message)

    def _start_leader_term(self) -> None:
        """Take the leader role, reset the leader state, and append and broadcast a no-op."""
        super()._SyncObj__onBecomeLeader()

    # --- Library methods that the engine replaces -----------------------------------------------

    def _onTick(self, timeToWait: float = 0.0) -> None:
        self.tick()  # the library's own tick would unpickle the entries it applies

    def _SyncObj__onMessageReceived(self, node: Peer, message: dict[str, Any]) -> None:
        self._on_message(node, message)

    def _SyncObj__sendAppendEntries(self) -> None:
        self._broadcast_append()

    def _SyncObj__onBecomeLeader(self) -> None:
        self._become_leader()

    def _SyncObj__generateRaftTimeout(self) -> float:
        return self._election_timeout()

    def tick(self) -> None:
        """Run the timeouts and any pending work once."""
        raise NotImplementedError

    def _on_message(self, node: Peer, message: dict[str, Any]) -> None:
        raise NotImplementedError

    def _broadcast_append(self) -> None:
        raise NotImplementedError

    def _become_leader(self) -> None:
        raise NotImplementedError

    def _election_timeout(self) -> float:
        raise NotImplementedError

    def _on_role_changed(self, _old: int, _new: int) -> None:
        raise NotImplementedError


def _forward_to(attribute: str) -> property:
    """Return a property that reads and writes another attribute of the same object."""
    return property(attrgetter(attribute), lambda self, value: setattr(self, attribute, value))


for _field, _attribute in LIBRARY_FIELDS.items():
    setattr(SyncObjAdapter, f"_SyncObj{_field}", _forward_to(_attribute))
