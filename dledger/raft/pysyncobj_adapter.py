"""The seams of pysyncobj: its module-level names, its private members and its settings.

pysyncobj is pinned exactly. `check_upstream` and `check_fields` fail loudly if a private member
that `dledger.raft.engine` relies on is gone.

pysyncobj's journal seam over our log: the CommitLog itself is the Raft log.

The library only ever asks for the first and the last entry through this object; ranges are
answered by the engine from the log directly, so no list of the log exists in memory.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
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
    """Presents a `LogStorage` as the library's journal."""

    def __init__(self, log: LogStorage) -> None:
        self._log = log

    def add(self, command: Any, idx: int, term: int) -> None:
        """Writes one entry; a stamped command is encoded for the place it gets."""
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
            first = log.first_index
            return (b"", first, log.term_at(first) or 0)
        raise InvariantError(f"the library asked the journal for {item!r}")

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:
        """Stores term and vote; durable before any message that reflects them leaves."""
        self._log.save_vote(term, votedForNodeId)

    def getCurrentTerm(self) -> int:
        """Returns the stored term."""
        return self._log.term

    def getVotedForNodeId(self) -> str | None:
        """Returns the stored vote."""
        return self._log.voted_for

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:
        """Does nothing: after a restart the state machine's applied index takes its place."""

    def getRaftCommitIndex(self) -> int:
        """Returns the first index; the engine raises it to the applied index at once."""
        return 1

    def _destroy(self) -> None:
        """Does nothing: the log belongs to the broker."""


FOLLOWER, CANDIDATE, LEADER = 0, 1, 2

LIBRARY_VERSION_EXPECTED = "0.3.17"
# Private members of SyncObj that this module reads, sets or overrides.
LIBRARY_METHODS = (
    "__onMessageReceived",
    "__sendAppendEntries",
    "__onBecomeLeader",
    "__generateRaftTimeout",
    "__setState",
    "__setCurrentTerm",
)
LIBRARY_FIELDS = (
    "__raftState",
    "__raftCurrentTerm",
    "__raftLeader",
    "__raftElectionDeadline",
    "__raftCommitIndex",
    "__raftLastApplied",
    "__raftNextIndex",
    "__raftMatchIndex",
    "__lastResponseTime",
    "__noopIDx",
    "__otherNodes",
    "__readonlyNodes",
    "__connectedNodes",
    "__newAppendEntriesTime",
    "__raftLog",
    "__votesCount",
)

# The clock of the engine that is running now. pysyncobj reads a module-level function; the
# simulation runs several engines, each with a clock of its own, in one process.
engine_clock: ContextVar[Clock | Moment | None] = ContextVar("dledgerengine_clock", default=None)


class Moment:
    """A clock that stands still while an engine does something."""

    def __init__(self, now: float) -> None:
        self.now = now

    def monotonic(self) -> float:
        """Returns the time that it was set to."""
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


# Both stand-ins behave as the originals for any other user of the library in this process.
library.monotonicTime = _time_of_engine
library.createJournal = _journal_of_engine


def check_fields(engine: Any) -> None:
    """Raises InvariantError if a private field that we use is not there."""
    missing = [name for name in LIBRARY_FIELDS if f"_SyncObj{name}" not in vars(engine)]
    invariant(not missing, "pysyncobj renamed private fields", missing=missing)


def check_upstream() -> None:
    """Raises InvariantError if pysyncobj is not the version whose private members we know."""
    invariant(
        LIBRARY_VERSION == LIBRARY_VERSION_EXPECTED,
        "pysyncobj has another version than the one dledger.raft was written for",
        found=LIBRARY_VERSION,
        expected=LIBRARY_VERSION_EXPECTED,
    )
    missing = [name for name in LIBRARY_METHODS if not hasattr(SyncObj, f"_SyncObj{name}")]
    invariant(not missing, "pysyncobj renamed private methods", missing=missing)


class Peer(int, Node):  # type: ignore[misc]
    """A replica of the group.

    It is its name as a number: that is hashed and compared without a call into Python, dozens of
    times for each entry, and alike in every process, so that seeds repeat exactly.
    """

    id: str = ""  # in place of the library's property

    def __new__(cls, id: str) -> Self:  # noqa: A002
        """Makes the peer of a name."""
        peer = super().__new__(cls, int.from_bytes(id.encode()))
        object.__setattr__(peer, "id", id)
        return peer

    def __getnewargs__(self) -> tuple[Any]:
        return (self.id,)

    def __repr__(self) -> str:
        return f"Peer({self.id!r})"


class LinkTransport(Transport):  # type: ignore[misc]
    """The library's transport seam over ours."""

    def __init__(self, send: Callable[[str, dict[str, Any]], bool]) -> None:
        super().__init__(None, None, [])
        self._send = send

    def send(self, node: Node, message: dict[str, Any]) -> bool:
        """Sends a message to a peer."""
        return self._send(node.id, message)


def library_settings(config: RaftConfig, log: LogStorage) -> SyncObjConf:
    """Returns the library's configuration. It ignores misspelt names, hence the one place."""
    return SyncObjConf(
        autoTick=False,
        journalFile=LogJournal(log),
        appendEntriesPeriod=config.heartbeat_ms / 1000,
        raftMinTimeout=config.election_timeout_min_ms / 1000,
        raftMaxTimeout=config.election_timeout_max_ms / 1000,
        leaderFallbackTimeout=config.check_quorum_ms / 1000,
        connectionTimeout=max(3.5, config.election_timeout_max_ms / 1000),
        commandsWaitLeader=False,
        appendEntriesBatchSizeBytes=1 << 30,  # no chunked, pickled path (defect 11)
        dynamicMembershipChange=False,
        useFork=False,
    )
