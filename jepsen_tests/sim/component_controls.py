"""Slips that tests of one part would notice: planted here, for whole brokers must notice them too.

Most are about effects: one that happens twice, one that is undone, one that comes too early.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from broker.append.appender import Appender
from broker.delays.delivery import TimerDelivery
from broker.disk.snapshot_scheduler import Snapshotter
from broker.offsets.commit_batcher import Committed, OffsetCommits
from broker.pop.pending_acks import PoppedMessageKey, UnderWay
from broker.replicated.group_clock import GroupClock
from broker.replicated.pop_commands import Ack, Acked, _AckedQueue, _Checked
from broker.replicated.pop_table import RunKey, offsets_of, pack_bits, run_row, unpack_bits
from broker.replicated.pop_table import runs_by_time as runs_of
from broker.topics.changes import TopicChanges
from broker.transactions.service import TransactionService
from dledger.errors import DLedgerError
from jepsen_tests.sim.regression_controls import FORGETFUL, Mended, aimed, exchanged
from store.log.commit_log import CommitLog
from store.state.snapshots import SnapshotInfo
from store.state.timer_table import Timer

_RUNS_MAX = 100

# --- twice ----------------------------------------------------------------------------------------

_end_once: Any = TransactionService._under_way


async def _end_again(self: TransactionService, half_offset: int, propose: Any) -> None:
    """An end of unknown outcome is forgotten, so that another one may follow it."""
    try:
        await _end_once(self, half_offset, propose)
    except DLedgerError:
        self._ending.pop(half_offset, None)
        raise


_arrive: Any = TimerDelivery._arrive


def _arrive_whatever(
    self: TimerDelivery,
    term: int | None,
    timer_keys: Sequence[bytes],
    _error: DLedgerError | None = None,
) -> None:
    """Timers of which nobody knows whether they are delivered are delivered again."""
    _arrive(self, term, timer_keys)


_end_known: Any = UnderWay.end


def _end_whatever(
    self: UnderWay, places: Sequence[PoppedMessageKey], _error: DLedgerError | None = None
) -> None:
    """What may still become of a message that was given out is forgotten."""
    _end_known(self, places)


# --- undone ---------------------------------------------------------------------------------------

_add: Any = OffsetCommits.add


def _add_first(
    self: OffsetCommits,
    group: str,
    topic: str,
    queue_id: int,
    offset: int,
    callback: Committed | None = None,
) -> None:
    """Of the commits that have gathered for a queue the first one counts."""
    _add(
        self, group, topic, queue_id, self._offsets.get((group, topic, queue_id), offset), callback
    )


_acknowledge: Any = _AckedQueue.acknowledge


def _acknowledge_any(self: _AckedQueue, ack: Ack) -> Acked:
    """Whoever has had a message may acknowledge it, also while another one has it."""
    rows: Any = self._batch.rows
    [offset, *_] = offsets_of(ack.key.start, unpack_bits(ack.bits))
    for _, key in runs_of(rows, self._key, _RUNS_MAX):
        run = run_row(rows, self._key, key)
        place = offset - key.start
        if run is not None and place >= 0 and unpack_bits(run.bits) >> place & 1:
            newest = RunKey(key.start, key.pop_ms)
            ack = msgspec.structs.replace(ack, key=newest, bits=pack_bits(1 << place))
    return _acknowledge(self, ack)  # type: ignore[no-any-return]


_fits: Any = _Checked._fits


def _fits_at_any_time(self: _Checked) -> bool:
    """What comes again may get the pop time that it had, if the clock was put back."""
    fits = _fits(self)
    self.pop_ms_min = max([0, *(pick.key.pop_ms for pick in self.part.taken)])
    return bool(fits)


_cancel: Any = TimerDelivery.cancel


def _cancel_early(
    self: TimerDelivery,
    timers: Sequence[Timer],
    callback: Callable[[int, DLedgerError | None], None],
) -> None:
    """A recall is answered as soon as it is proposed."""
    _cancel(self, timers, lambda _count, _error: None)
    callback(len(timers), None)


# --- too early ------------------------------------------------------------------------------------


async def _cover_nothing(self: Snapshotter, _index: int) -> SnapshotInfo:
    """Any snapshot will do."""
    return self._stores.snapshots.newest or await self.take()


_propose: Any = Appender._propose


def _answer_when_proposed(self: Appender, gathering: Any) -> None:
    """A producer hears where its message will be, as if that were certain."""
    _propose(self, gathering)
    self._answer_early(gathering)


_release_front: Any = CommitLog.release_front


def _release_all(self: CommitLog, physical_offset: int, _index_max: int) -> Any:
    """Lets files go that a start would need."""
    return _release_front(self, physical_offset, self.last_index)


def _read_wall(self: GroupClock) -> int:
    return self._clock.wall_ms()


# A leader that goes on leading, and does not know in time what comes of its proposals.
_UNKNOWN: dict[str, Any] = {"weights": {"stall": 1.0}, "proposal_timeout_ms": 400}

SLIPS: dict[str, Mended] = {
    "transaction-ends-again": Mended(
        text="the end of a transaction is proposed again after an unknown outcome",
        surroundings=exchanged((TransactionService, "_under_way", _end_again)),
        aim=aimed(features=("transactions",), **_UNKNOWN),
    ),
    "timer-again": Mended(
        text="the delivery of timers is proposed again after an unknown outcome",
        surroundings=exchanged((TimerDelivery, "_arrive", _arrive_whatever)),
        aim=aimed(features=("delays",), **_UNKNOWN),
    ),
    "dead-letter-again": Mended(
        text="a dead letter is stored again, or its message given out, after an unknown outcome",
        surroundings=exchanged((UnderWay, "end", _end_whatever)),
        aim=aimed(features=("pops",), **_UNKNOWN),
    ),
    "old-handle": Mended(
        text="an old receipt handle acknowledges the next delivery",
        surroundings=exchanged((_AckedQueue, "acknowledge", _acknowledge_any)),
        aim=aimed(features=("pops",)),
    ),
    "handle-again": Mended(
        text="two deliveries of a message have the same receipt handle",
        surroundings=exchanged((_Checked, "_fits", _fits_at_any_time)),
        aim=aimed(features=("pops",), weights={"clock-jump": 1.0}),
    ),
    "first-commit": Mended(
        text="of several gathered commits the first one wins",
        surroundings=exchanged((OffsetCommits, "add", _add_first)),
        aim=aimed(features=("resets",)),
    ),
    "files-early": Mended(
        text="files of the log are deleted before a snapshot covers them",
        surroundings=exchanged(
            (Snapshotter, "covering", _cover_nothing),
            (CommitLog, "release_front", _release_all),
        ),
    ),
    "wall-clock-ages": Mended(
        text="messages get old by the leader's wall clock",
        surroundings=exchanged((GroupClock, "now_ms", _read_wall)),
        aim=aimed(weights={"wrong-days": 1.0, "kill-leader": 1.0}, **FORGETFUL),
    ),
    "unread-queue-goes": Mended(
        text="a topic loses queues that a group has not consumed",
        surroundings=exchanged((TopicChanges, "_is_consumed", lambda *_: True)),
        aim=aimed(features=("topics",)),
    ),
    "send-early": Mended(
        text="a send is answered before it is replicated",
        surroundings=exchanged((Appender, "_propose", _answer_when_proposed)),
        aim=aimed(weights={"power-majority": 1.0}),
    ),
    "recall-early": Mended(
        text="a recall is answered before it is replicated",
        surroundings=exchanged((TimerDelivery, "cancel", _cancel_early)),
        aim=aimed(weights={"power-majority": 1.0}, features=("delays",), rate=1.0),
    ),
}
