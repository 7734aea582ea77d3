"""Positive controls: planted faults that the simulation must detect.

They prove that the checks can fail. Production code has no switches for them: engines, logs, state
machines, disks and clients are replaced by subclasses that each break one rule.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from dledger.errors import DLedgerError
from dledger.raft.engine import Engine
from dledger.raft.node import RaftNode
from jepsen_tests.history import Append
from jepsen_tests.sim.application.controls import APPLICATION_FAULTS
from jepsen_tests.sim.broker_controls import (
    ForgetsProducers,
    PatchContext,
    commits_early,
    delivers_early,
    exposes_half_messages,
)
from jepsen_tests.sim.component_controls import COMPONENT_FAULTS
from jepsen_tests.sim.host import Host
from jepsen_tests.sim.lite_controls import LITE_FAULTS
from jepsen_tests.sim.pipeline_controls import PIPELINE_FAULTS
from jepsen_tests.sim.plan import Plan
from jepsen_tests.sim.raft_layer import (
    QUEUE,
    ListMachine,
    RaftClients,
    RaftServer,
)
from jepsen_tests.sim.regression_controls import REGRESSIONS, aimed, patched
from jepsen_tests.sim.scenario import Layer, Settings
from jepsen_tests.sim.stock_layer import StockServer, repeatable
from jepsen_tests.sim.storage_controls import STORAGE_FAULTS
from jepsen_tests.sim.timer_controls import TIMER_FAULTS
from jepsen_tests.sim.world import definite
from store.log import record
from store.log.commit_log import CommitLog
from store.log.vote_file import Vote


@dataclass(frozen=True)
class Control:
    """A planted fault. The seed still determines the network and machine faults of a run.

    `aim` adjusts the plan if the fault shows only under rare conditions. In the application
    layer, seeds run only if they have the features in `needs`, and no other faults.
    """

    text: str
    plant: Callable[[Settings], None]
    layer: Layer = "raft"
    aim: Callable[[Plan], Plan] = lambda plan: plan
    needs: frozenset[str] = frozenset()


# --- Engines that break one rule (see dledger.raft.engine) --------------------------------------


class NextIndexGoesBack(Engine):
    """Without rule (a): a success response moves `next_index` back over in-flight entries."""

    def _on_success(self, node: Any, progress: Any, index: int, now: float) -> None:
        progress.confirmed(index, now)
        self._advance_match_index(node)
        self.next_index[node] = index + 1


class TruncatesOnEveryAppend(Engine):
    """Without rule (b): a duplicate append truncates the log and rewrites its entries."""

    def _entries_to_write(self, entries: Any) -> Any:
        return entries

    def _truncate_log(self, index: int) -> None:
        self._log.truncate_from(index)


class CommitsUnmatched(Engine):
    """Without rule (c): the leader's commit index also covers unmatched local entries."""

    def _clamped_commit(self, message: dict[str, Any]) -> int:
        return int(min(message["commit_index"], self._log.last_index))


class GoesBackOneByOne(Engine):
    """Without rule (d): after a mismatch the leader goes back one index per heartbeat."""

    def _mismatch_hint(self, previous: int) -> int:
        return previous

    def _on_append_response(self, node: Any, message: dict[str, Any]) -> None:
        if message["reset"] and message["term"] == self.current_term:
            send = self._send_to
            self.__dict__["_send_to"] = lambda _node: False
            try:
                super()._on_append_response(node, message)
            finally:
                self.__dict__["_send_to"] = send
        else:
            super()._on_append_response(node, message)


class BelievesOldReplies(Engine):
    """Without rule (e): responses from earlier terms are counted."""

    def _is_current(self, message: dict[str, Any]) -> bool:
        return True


class CommitsWithPieces(Engine):
    """Without rule (f): a snapshot piece advances the commit index, as in pysyncobj."""

    def _on_snapshot_piece(self, node: Any, message: dict[str, Any]) -> None:
        super()._on_snapshot_piece(node, message)
        if message["term"] == self.current_term:
            # pysyncobj sends its commit index here. The applied index is a lower bound for it.
            self._advance_commit(min(message["applied_index"], self._log.last_index))


class ConfirmsBeforeDurable(Engine):
    """A follower that acknowledges entries before they are durable."""

    def _send_ack(self) -> None:
        ack = self._ack
        if ack is not None and self.leader == ack["node"]:
            self._send_append_response(
                ack["node"], ack, next_index=self._matched_index + 1, success=True
            )

    def _on_append(self, node: Any, message: Any) -> None:
        super()._on_append(node, message)
        self._send_ack()


class CountsItselfUnsynced(Engine):
    """A leader that counts itself in the quorum before its own log is durable."""

    def _advance_match_index(self, node: Any) -> None:
        match = self.match_index
        match[node] = max(match[node], self._progress[node.id].acked)


class VotesForAnyone(Engine):
    """A voter that grants votes and pre-votes to candidates with outdated logs."""

    def _on_message(self, node: Any, message: dict[str, Any]) -> None:
        if message["type"] in ("pre_vote", "request_vote"):
            message = {**message, "last_log_index": 1 << 60, "last_log_term": 1 << 60}
        super()._on_message(node, message)


# --- Nodes, logs and state machines -------------------------------------------------------------


class EagerNode(RaftNode):
    """A leader that acknowledges a write without waiting for a quorum."""

    async def submit(self, command: Any) -> object:
        self.propose(command, lambda _result, _error: None)
        machine: Any = self._machine
        waiting = sum(1 for proposal in self._pending if proposal.index > machine.applied_index)
        return len(machine.state.values) + waiting - 1, self._log.last_index


class EarlyOffsets(RaftNode):
    """A leader that assigns offsets before replication and keeps those of lost proposals."""

    _next_offset: int | None = None

    async def submit(self, command: Any) -> object:
        machine: Any = self._machine
        if self._next_offset is None or not self._pending:
            self._next_offset = max(self._next_offset or 0, len(machine.state.values))
        offset, self._next_offset = self._next_offset, self._next_offset + 1
        result: Any = await super().submit(command)
        return offset, result[1]


_notify_committed = RaftNode.notify_committed


def _notify_uncommitted(self: RaftNode, applied: int, _ready: int) -> bool:
    """Notify proposers up to the end of the log instead of the commit index."""
    return _notify_committed(self, applied, self._log.last_index)


def _no_checksum(_data: Any, _start: int = 0) -> int:
    """Return a constant, so that every checksum matches."""
    return 0


@contextmanager
def without_checksums() -> Iterator[None]:
    """Disable record checksums for both writing and reading."""
    module: Any = record
    real, module.crc32 = module.crc32, _no_checksum
    try:
        yield
    finally:
        module.crc32 = real


class EagerServer(RaftServer):
    """A server that runs an `EagerNode`."""

    node_class = EagerNode


class EarlyOffsetsServer(RaftServer):
    """A server that runs an `EarlyOffsets` node."""

    node_class = EarlyOffsets


class ForgetsVote(RaftServer):
    """A server that loses its term and vote on restart."""

    def open_log(self) -> CommitLog:
        log = super().open_log()
        log._vote = Vote(log.last_term, None)
        return log


class ForgetsTail(RaftServer):
    """A server that loses its newest entries on restart."""

    def open_log(self) -> CommitLog:
        log = super().open_log()
        first = max(log.last_index - 4, self.state().applied_index + 1, 2)
        if first <= log.last_index:
            log.truncate_from(first)
        return log


class SwapsNeighbours(ListMachine):
    """A state machine that swaps the last two entries of a batch, on one replica only."""

    def apply(self, entries: Sequence[Any]) -> list[object]:
        results = super().apply(entries)
        values = self.state.values
        if self._process.startswith("r1") and len(entries) > 1 and len(values) > 1:
            values[-1], values[-2] = values[-2], values[-1]
        return results


class SwappingServer(RaftServer):
    """A server that runs a `SwapsNeighbours` state machine."""

    machine_class = SwapsNeighbours


# --- Clients ------------------------------------------------------------------------------------


class ReadsLocally(RaftClients):
    """Clients that read from any self-declared leader without a read barrier."""

    async def barrier(self, node: RaftNode) -> None:
        if not node.is_serving:
            raise DLedgerError("does not serve")


class CallsUnknownFailed(RaftClients):
    """Clients that report an unknown outcome as a definite failure."""

    async def append(self, host: Host, process: int, value: int, padding: int) -> bool:
        known = await super().append(host, process, value, padding)
        last = self._world.history[-1]
        if not known and isinstance(last, Append):
            last.status = "fail"
        return known


class RetriesBlindly(RaftClients):
    """Clients that retry after an unknown outcome without deduplication."""

    async def append(self, host: Host, process: int, value: int, padding: int) -> bool:
        history = self._world.history
        known = await super().append(host, process, value, padding)
        leader = self._world.leader()
        if known or leader is None:
            return known
        first = history.pop()
        known = await super().append(leader, process, value, padding)
        last = history[-1]
        if isinstance(first, Append) and isinstance(last, Append):
            last.inv = first.inv
            if last.status == "fail":
                last.status = "info"  # the first attempt may have succeeded
        return known


def _engine(engine_class: type[Engine]) -> Callable[[Settings], None]:
    def plant(settings: Settings) -> None:
        settings.engine_class = engine_class

    return plant


def _server(server_class: type[Any]) -> Callable[[Settings], None]:
    def plant(settings: Settings) -> None:
        settings.server_class = server_class

    return plant


def _clients(clients_class: type[Any]) -> Callable[[Settings], None]:
    def plant(settings: Settings) -> None:
        settings.clients_class = clients_class

    return plant


def _ignore_syncs(settings: Settings) -> None:
    settings.ignores_sync = True


def _no_checksums(settings: Settings) -> None:
    settings.patches = without_checksums


def _around(patches: PatchContext) -> Callable[[Settings], None]:
    def plant(settings: Settings) -> None:
        settings.patches = patches

    return plant


def _forget_producers(settings: Settings) -> None:
    settings.server_class = ForgetsProducers


def _stock(settings: Settings) -> None:
    settings.server_class = StockServer
    settings.patches = repeatable


CONTROLS: dict[str, Control] = {
    "stock-pysyncobj": Control("K4: unmodified pysyncobj 0.3.17 in place of our engine", _stock),
    "answers-uncommitted": Control(
        "uncommitted sends are acknowledged along with a committed one",
        _around(patched((RaftNode, "notify_committed", _notify_uncommitted))),
        "broker",
    ),
    "rule-a": Control("(a): a success response moves next_index back", _engine(NextIndexGoesBack)),
    "rule-b": Control("(b): every append truncates the log", _engine(TruncatesOnEveryAppend)),
    "rule-c": Control("(c): unmatched entries are committed", _engine(CommitsUnmatched)),
    "rule-d": Control(
        "(d): log repair goes back one index per heartbeat", _engine(GoesBackOneByOne)
    ),
    "rule-e": Control(
        "(e): responses from earlier terms are counted",
        _engine(BelievesOldReplies),
        aim=aimed(weights={"return": 1.0}, replicas=5, heartbeat_ms=75, seconds=15.0),
    ),
    "rule-f": Control("(f): a snapshot piece moves the commit index", _engine(CommitsWithPieces)),
    "confirm-unsynced": Control(
        "followers acknowledge entries before they are durable", _engine(ConfirmsBeforeDurable)
    ),
    "count-unsynced": Control(
        "the leader counts itself before its log is durable", _engine(CountsItselfUnsynced)
    ),
    "vote-anyone": Control(
        "votes are granted regardless of the candidate's log", _engine(VotesForAnyone)
    ),
    "ack-before-quorum": Control(
        "K1: writes are acknowledged without a quorum", _server(EagerServer)
    ),
    "local-read": Control("K2: reads without a barrier", _clients(ReadsLocally)),
    "vote-forgotten": Control("K5: term and vote are lost on restart", _server(ForgetsVote)),
    "sync-swallowed": Control("K6: disks ignore syncs", _ignore_syncs),
    "no-checksums": Control("K7: records without CRC", _no_checksums),
    "tail-forgotten": Control("K8: the newest entries are lost on restart", _server(ForgetsTail)),
    "blind-retry": Control("K9: retries are not deduplicated", _clients(RetriesBlindly)),
    "offset-reuse": Control(
        "K10: offsets are assigned before replication", _server(EarlyOffsetsServer)
    ),
    "swapped": Control("K11: one replica swaps adjacent entries", _server(SwappingServer)),
    "unknown-as-failed": Control(
        "K12: unknown outcomes are reported as failures", _clients(CallsUnknownFailed)
    ),
    "producers-forgotten": Control(
        "K9: producer state is lost on a leader change",
        _forget_producers,
        "broker",
    ),
    "commit-early": Control(
        "K14: an offset commit is acknowledged before it is replicated",
        _around(commits_early),
        "broker",
    ),
    "half-visible": Control(
        "K16: one half message in eight is stored as an ordinary message",
        _around(exposes_half_messages),
        "broker",
    ),
    "delay-early": Control(
        "K17: the leader fires timers 400 ms early", _around(delivers_early), "broker"
    ),
}

for _name, _fault in {
    **REGRESSIONS,
    **COMPONENT_FAULTS,
    **STORAGE_FAULTS,
    **PIPELINE_FAULTS,
    **LITE_FAULTS,
    **TIMER_FAULTS,
    **APPLICATION_FAULTS,
}.items():
    _plant = _engine(_fault.engine) if _fault.engine is not None else _around(_fault.patches)
    CONTROLS[_name] = Control(_fault.text, _plant, _fault.layer, _fault.aim, _fault.needs)

__all__ = ["CONTROLS", "QUEUE", "Control", "definite"]
