"""Faults that the product has had, planted again: each must be found, and by the rule it broke."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from broker.disk import retention
from broker.offsets.handlers import OffsetProcessor
from broker.offsets.resets import ResetProcessor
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

Surroundings = Callable[[], AbstractContextManager[None]]


def exchanged(*parts: tuple[Any, str, Any]) -> Surroundings:
    """Returns surroundings in which parts, each named by owner and name, are other ones."""

    @contextmanager
    def exchange() -> Iterator[None]:
        with ExitStack() as stack:
            for owner, name, part in parts:
                stack.callback(setattr, owner, name, owner.__dict__[name])
                setattr(owner, name, part)
            yield

    return exchange


# --- disk and recovery --------------------------------------------------------------------------

_open: Any = StateStore.open.__func__  # type: ignore[attr-defined]


@classmethod  # type: ignore[misc]
def _open_without_restoring(cls: Any, path: Path, **settings: Any) -> StateStore:
    """An emptied state that was not restored yet is taken for a new one."""
    if (path / MARK_FILE).exists() and not (path / DATA_FILE).exists():
        settings.update(restore=None, applied_min=0)
    return _open(cls, path, **settings)  # type: ignore[no-any-return]


async def _keep_nothing(_context: Any, _boundary: int) -> None:
    pass


# --- raft ---------------------------------------------------------------------------------------


class KeepsConfirmed(Engine):
    """Goes on behind what a follower has confirmed, though the follower says that it lacks it."""

    def _retract_ack(self, node: Any, progress: Any, index: int) -> None:
        pass

    def _on_append_response(self, node: Any, message: dict[str, Any]) -> None:
        if message["reset"] and node in self.match_index:
            least = self.match_index[node] + 1
            message = {**message, "next_node_idx": max(least, message["next_node_idx"])}
        super()._on_append_response(node, message)


class AsksBefore(Engine):
    """Takes answers to the broadcast before the read for answers to the read's."""

    def round_confirmed(self, number: int) -> bool:  # noqa: D102 - as `Quorum`
        return super().round_confirmed(number - 1)


def _repeats_any_round(_self: Any, message: dict[str, Any]) -> int:
    return int(message["round"])


_save_vote: Any = CommitLog.save_vote


def _save_own_vote(self: CommitLog, term: int, voted_for: str | None) -> None:
    """A vote for somebody else, who asks in a term that is known, stays in memory."""
    if term == self.term and voted_for is not None:
        self._vote = Vote(term, voted_for)
    else:
        _save_vote(self, term, voted_for)


_on_replaced: Any = RowReader.on_replaced


def _tell_all_but_resets(self: RowReader, callback: Any) -> None:
    if not isinstance(getattr(callback, "__self__", None), PendingResets):
        _on_replaced(self, callback)


_make_resets: Any = ResetProcessor.__init__


def _make_hasty_resets(self: ResetProcessor, *parts: Any) -> None:
    """Resets that do not wait for the commits which have gathered."""
    _make_resets(self, *parts)
    hasty: Any = SimpleNamespace(flush=lambda: None, overtaken=self._commits.overtaken)
    self._commits = hasty


def _commit_any(self: OffsetProcessor, group: str, topic: str, queue_id: int, offset: int) -> None:
    """Takes whatever offset a pull carries."""
    if self._context.raft.is_serving and self._context.store.group(group) is not None:
        self._commits.add(group, topic, queue_id, offset)


class _DiesOfStrangers(transport._Outgoing):
    def data_received(self, data: bytes) -> None:
        if len(self._answer) + len(data) > HELLO_BYTES_MAX:
            self.accepted.cancel()
        else:
            super().data_received(data)


@dataclass(frozen=True, kw_only=True)
class Mended:
    """A fault that was mended: what it was, and how it is planted again."""

    text: str
    layer: Layer = "broker"
    engine: type[Engine] | None = None
    surroundings: Surroundings = nullcontext
    aim: Callable[[Plan], Plan] = lambda plan: plan


def aimed(**changes: Any) -> Callable[[Plan], Plan]:
    """Returns what changes a plan so that a fault matters."""
    return lambda plan: replace(plan, **changes)


FORGETFUL = {"retention_s": 0.5, "body_bytes": 3_000, "rate": 20.0, "replicas": 3}

MENDED: dict[str, Mended] = {
    "restore-forgotten": Mended(
        text="a restore that was interrupted is not made again",
        surroundings=exchanged((StateStore, "open", _open_without_restoring)),
        aim=aimed(weights={"bad-start": 1.0}, gap_s=0.5, snapshot_s=0.5, **FORGETFUL),
    ),
    "halves-dropped": Mended(
        text="open transactions lose their messages to retention",
        surroundings=exchanged((retention, "keep_open_halves", _keep_nothing)),
    ),
    "confirmed-kept": Mended(
        text="what a follower has lost still counts as confirmed (flush = async)",
        engine=KeepsConfirmed,
        aim=aimed(weights={"power-follower": 1.0}, flush="async", delay_s=0.001, jitter_s=0.001),
    ),
    "resets-kept": Mended(
        text="what was pending of resets stays so after the installation of a snapshot",
        surroundings=exchanged((RowReader, "on_replaced", _tell_all_but_resets)),
        aim=aimed(
            weights={"absence": 1.0}, seconds=9.0, gap_s=0.5, features=("resets",), **FORGETFUL
        ),
    ),
    "reset-overtaken": Mended(
        text="a commit from before a reset gets into the log behind it",
        surroundings=exchanged(
            (ResetProcessor, "__init__", _make_hasty_resets),
            (state_machine, "without_overtaken", lambda _batch, offsets: offsets),
        ),
    ),
    "pulls-go-back": Mended(
        text="a pull takes an offset back that was committed after it was sent",
        surroundings=exchanged((OffsetProcessor, "commit_from_pull", _commit_any)),
        aim=aimed(features=("resets",)),
    ),
    "replicas-adopted": Mended(
        text="an edited [[replicas]] changes who counts",
        layer="raft",
        surroundings=exchanged(
            (membership, "_moved", lambda _known, told: told),
            (membership, "_founders", lambda _configuration: ()),
        ),
    ),
    "round-of-before": Mended(
        text="a read counts answers to the broadcast before it",
        layer="raft",
        engine=AsksBefore,
    ),
    "round-of-another-life": Mended(
        text="rounds begin at 0 in each life of a leader, and late answers count",
        layer="raft",
        surroundings=exchanged(
            (engine, "ROUNDS_PER_TERM", 0),
            (Engine, "_echoed_round", _repeats_any_round),
        ),
    ),
    "vote-in-memory": Mended(
        text="a vote for another replica is kept in memory only",
        layer="raft",
        surroundings=exchanged((CommitLog, "save_vote", _save_own_vote)),
    ),
    "dialling-ends": Mended(
        text="a stranger at a peer's address ends dialling for good",
        layer="raft",
        surroundings=exchanged((transport, "_Outgoing", _DiesOfStrangers)),
    ),
}
