"""Fixed bugs, planted again as positive controls. Each must trip the rule that it broke."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from broker.disk import retention
from broker.offsets.handlers import OffsetHandlers
from broker.offsets.resets import ResetHandlers
from broker.replicated import state_machine
from broker.replicated.offset_resets import PendingResets
from dledger.raft import engine, membership, transport
from dledger.raft.engine import Engine
from dledger.raft.transport import HELLO_BYTES_MAX
from jepsen_tests.sim.plan import Plan
from jepsen_tests.sim.scenario import Layer
from store.log.commit_log import CommitLog
from store.log.vote_file import Vote
from store.state.feature_tables import RowReader
from store.state.lmdb_env import DATA_FILE
from store.state.state_store import MARK_FILE, StateStore

PatchContext = Callable[[], AbstractContextManager[None]]


def patched(*parts: tuple[Any, str, Any]) -> PatchContext:
    """Return a context manager factory that applies `(owner, name, replacement)` patches."""

    @contextmanager
    def exchange() -> Iterator[None]:
        with ExitStack() as stack:
            for owner, name, part in parts:
                stack.callback(setattr, owner, name, owner.__dict__[name])
                setattr(owner, name, part)
            yield

    return exchange


# --- Disk and recovery --------------------------------------------------------------------------

_open: Any = StateStore.open.__func__  # type: ignore[attr-defined]


@classmethod  # type: ignore[misc]
def _open_without_restoring(cls: Any, path: Path, **settings: Any) -> StateStore:
    """Open the store, mistaking an emptied but unrestored state for a new one."""
    if (path / MARK_FILE).exists() and not (path / DATA_FILE).exists():
        settings.update(restore=None, applied_min=0)
    return _open(cls, path, **settings)  # type: ignore[no-any-return]


async def _keep_nothing(_context: Any, _boundary: int) -> None:
    pass


# --- Raft ---------------------------------------------------------------------------------------


class KeepsConfirmed(Engine):
    """A leader that never resends acknowledged entries, even if the follower has lost them."""

    def _retract_ack(self, node: Any, progress: Any, index: int) -> None:
        pass

    def _on_append_response(self, node: Any, message: dict[str, Any]) -> None:
        if message["reset"] and node in self.match_index:
            least = self.match_index[node] + 1
            message = {**message, "next_node_idx": max(least, message["next_node_idx"])}
        super()._on_append_response(node, message)


class AcceptsPreviousRound(Engine):
    """A leader that confirms a read with responses to the previous heartbeat round."""

    def round_confirmed(self, number: int) -> bool:  # noqa: D102
        return super().round_confirmed(number - 1)


def _repeats_any_round(_self: Any, message: dict[str, Any]) -> int:
    return int(message["round"])


_save_vote: Any = CommitLog.save_vote


def _save_own_vote(self: CommitLog, term: int, voted_for: str | None) -> None:
    """Save a vote, but only in memory if the term is unchanged."""
    if term == self.term and voted_for is not None:
        self._vote = Vote(term, voted_for)
    else:
        _save_vote(self, term, voted_for)


_on_replaced: Any = RowReader.on_replaced


def _subscribe_all_but_resets(self: RowReader, callback: Any) -> None:
    if not isinstance(getattr(callback, "__self__", None), PendingResets):
        _on_replaced(self, callback)


_make_resets: Any = ResetHandlers.__init__


def _make_hasty_resets(self: ResetHandlers, *parts: Any) -> None:
    """Initialize a reset handler that does not flush pending offset commits first."""
    _make_resets(self, *parts)
    hasty: Any = SimpleNamespace(
        flush=lambda: None,
        discard_proposed=self._commits.discard_proposed,
        latest=self._commits.latest,
    )
    self._commits = hasty


def _commit_any(self: OffsetHandlers, group: str, topic: str, queue_id: int, offset: int) -> None:
    """Commit the offset of a pull without checking whether it is stale."""
    if self._context.raft.is_serving and self._context.store.group(group) is not None:
        self._commits.add(group, topic, queue_id, offset)


class _CancelsOnForeignServer(transport._Outgoing):
    def data_received(self, data: bytes) -> None:
        if len(self._response) + len(data) > HELLO_BYTES_MAX:
            self.accepted.cancel()
        else:
            super().data_received(data)


@dataclass(frozen=True, kw_only=True)
class Regression:
    """A fixed bug: its description and how to plant it again."""

    text: str
    layer: Layer = "broker"
    engine: type[Engine] | None = None
    patches: PatchContext = nullcontext
    aim: Callable[[Plan], Plan] = lambda plan: plan
    needs: frozenset[str] = frozenset()


def application_fault(text: str, needs: str, *parts: tuple[Any, str, Any]) -> Regression:
    """Return a fault of the application layer. `needs` has names of features, with spaces."""
    return Regression(
        text=text, layer="application", patches=patched(*parts), needs=frozenset(needs.split())
    )


def aimed(**changes: Any) -> Callable[[Plan], Plan]:
    """Return a function that overrides plan fields so that a fault can show."""
    return lambda plan: replace(plan, **changes)


FORGETFUL = {"retention_s": 0.5, "body_bytes": 3_000, "rate": 20.0, "replicas": 3}

REGRESSIONS: dict[str, Regression] = {
    "restore-forgotten": Regression(
        text="an interrupted restore is not resumed",
        patches=patched((StateStore, "open", _open_without_restoring)),
        aim=aimed(weights={"bad-start": 1.0}, gap_s=0.5, snapshot_s=0.5, **FORGETFUL),
    ),
    "halves-dropped": Regression(
        text="open transactions lose their messages to retention",
        patches=patched((retention, "preserve_half_messages", _keep_nothing)),
        aim=aimed(features=("transactions",), **FORGETFUL),
    ),
    "confirmed-kept": Regression(
        text="entries that a follower lost still count as acknowledged (flush = async)",
        engine=KeepsConfirmed,
        aim=aimed(weights={"power-follower": 1.0}, flush="async", delay_s=0.001, jitter_s=0.001),
    ),
    "resets-kept": Regression(
        text="stale pending resets survive a snapshot installation",
        patches=patched((RowReader, "on_replaced", _subscribe_all_but_resets)),
        aim=aimed(
            weights={"absence": 1.0}, seconds=9.0, gap_s=0.5, features=("resets",), **FORGETFUL
        ),
    ),
    "reset-overtaken": Regression(
        text="an offset commit from before a reset is appended after it",
        patches=patched(
            (ResetHandlers, "__init__", _make_hasty_resets),
            (state_machine, "without_stale_commits", lambda _batch, offsets: offsets),
        ),
    ),
    "pulls-go-back": Regression(
        text="a delayed pull rewinds a newer committed offset",
        patches=patched((OffsetHandlers, "commit_from_pull", _commit_any)),
        aim=aimed(features=("resets",)),
    ),
    "replicas-adopted": Regression(
        text="editing [[replicas]] changes the voters",
        layer="raft",
        patches=patched(
            (membership, "_with_configured_addresses", lambda _known, configured: configured),
            (membership, "_founders", lambda _configuration: ()),
        ),
    ),
    "round-of-before": Regression(
        text="a read is confirmed by the previous heartbeat round",
        layer="raft",
        engine=AcceptsPreviousRound,
    ),
    "round-of-another-life": Regression(
        text="heartbeat rounds restart at 0 with the leader, and late responses count",
        layer="raft",
        patches=patched(
            (engine, "ROUNDS_PER_TERM", 0),
            (Engine, "_echoed_round", _repeats_any_round),
        ),
    ),
    "vote-in-memory": Regression(
        text="a vote for another replica is kept in memory only",
        layer="raft",
        patches=patched((CommitLog, "save_vote", _save_own_vote)),
    ),
    "dialling-ends": Regression(
        text="a foreign server at a peer's address stops reconnection permanently",
        layer="raft",
        patches=patched((transport, "_Outgoing", _CancelsOnForeignServer)),
    ),
}
