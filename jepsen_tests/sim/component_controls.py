"""Planted faults in single components that the broker layer must also detect.

Most of them duplicate an effect, undo an effect or cause an effect too early.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from broker.append.appender import Appender
from broker.delays.delivery import TimerDelivery
from broker.disk.snapshot_scheduler import Snapshotter
from broker.monitoring.topic_findings import TopicFindings
from broker.offsets.commit_batcher import Committed, OffsetCommits
from broker.pop.lease_batcher import Done, LeaseBatcher
from broker.pop.pending_changes import PendingChanges, PoppedMessageKey
from broker.replicated.group_clock import GroupClock
from broker.replicated.pop_commands import Ack, Acked, Pop, Popped, _AckedQueue, _Checked
from broker.replicated.pop_table import RunKey, offsets_of, pack_bits, run_row, unpack_bits
from broker.replicated.pop_table import runs_by_time as runs_of
from broker.topics.queue_changes import TopicChanges
from broker.transactions.service import TransactionService
from dledger.errors import DLedgerError
from jepsen_tests.sim.regression_controls import (
    FORGETFUL,
    Regression,
    aimed,
    application_fault,
    patched,
)
from store.log.commit_log import CommitLog
from store.state.snapshots import SnapshotInfo
from store.state.timer_table import Timer

_RUNS_MAX = 100

# --- duplicated effects ---------------------------------------------------------------------------

_end_once: Any = TransactionService._propose_end


async def _end_again(self: TransactionService, half_offset: int, propose: Any) -> None:
    """Forget a commit or rollback with an unknown outcome, allowing a second one."""
    try:
        await _end_once(self, half_offset, propose)
    except DLedgerError:
        self._ending.pop(half_offset, None)
        raise


_record_outcome: Any = TimerDelivery._record_outcome


def _ignore_timer_error(
    self: TimerDelivery,
    term: int | None,
    timer_keys: Sequence[bytes],
    _error: DLedgerError | None = None,
) -> None:
    """Deliver timers again after a delivery with an unknown outcome."""
    _record_outcome(self, term, timer_keys)


_end_known: Any = PendingChanges.end


def _ignore_pop_error(
    self: PendingChanges, places: Sequence[PoppedMessageKey], _error: DLedgerError | None = None
) -> None:
    """Forget a pending change to a popped message even if its outcome is unknown."""
    _end_known(self, places)


# --- undone effects -------------------------------------------------------------------------------

_add: Any = OffsetCommits.add


def _add_first(
    self: OffsetCommits,
    group: str,
    topic: str,
    queue_id: int,
    offset: int,
    callback: Committed | None = None,
) -> None:
    """Keep the first pending offset commit of a queue instead of the last."""
    _add(
        self, group, topic, queue_id, self._offsets.get((group, topic, queue_id), offset), callback
    )


_acknowledge: Any = _AckedQueue.acknowledge


def _acknowledge_any(self: _AckedQueue, ack: Ack) -> Acked:
    """Accept a stale receipt handle while another consumer has the lease."""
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
    """Let a redelivery reuse a pop time after the clock has moved back."""
    fits = _fits(self)
    self.pop_ms_min = max([0, *(pick.key.pop_ms for pick in self.part.taken)])
    return bool(fits)


_batch_ack: Any = LeaseBatcher.ack
_batch_pop: Any = LeaseBatcher.pop


def _confirm_ack_at_once(self: LeaseBatcher, ack: Ack, callback: Done[int], *linger: float) -> None:
    _batch_ack(self, ack, lambda *_outcome: None, *linger)
    callback(Acked.DONE, None)


def _deliver_refused_pop(
    self: LeaseBatcher, pop: Pop, size_bytes: int, callback: Done[Popped]
) -> None:
    """Deliver a selection even if its entry fails or its queue has changed."""

    def done(popped: Popped | None, _error: DLedgerError | None) -> None:
        pop_ms = popped.pop_ms if popped else self._context.clock.wall_ms()
        callback(Popped(pop_ms, (True,) * len(pop.parts)), None)

    _batch_pop(self, pop, size_bytes, done)


_cancel: Any = TimerDelivery.cancel


def _cancel_early(
    self: TimerDelivery,
    timers: Sequence[Timer],
    callback: Callable[[int, DLedgerError | None], None],
) -> None:
    """Acknowledge a recall as soon as it is proposed."""
    _cancel(self, timers, lambda _count, _error: None)
    callback(len(timers), None)


# --- premature effects ----------------------------------------------------------------------------


async def _cover_nothing(self: Snapshotter, _index: int) -> SnapshotInfo:
    """Return the newest snapshot even if it does not cover the index."""
    return self._stores.snapshots.newest or await self.take()


_propose: Any = Appender._propose


def _ack_when_proposed(self: Appender, gathering: Any) -> None:
    """Acknowledge a send as soon as it is proposed."""
    _propose(self, gathering)
    self._respond_early(gathering)


_release_front: Any = CommitLog.detach_old_segments


def _release_all(self: CommitLog, physical_offset: int, _index_max: int) -> Any:
    """Release segments that recovery still needs."""
    return _release_front(self, physical_offset, self.last_index)


def _read_wall(self: GroupClock) -> int:
    return self._clock.wall_ms()


# The leader keeps leading while its proposals time out with an unknown outcome.
async def _pretend_to_check_back(*_: Any) -> bool:
    return True


_UNKNOWN: dict[str, Any] = {"weights": {"stall": 1.0}, "proposal_timeout_ms": 400}


async def _no_findings(*_: Any) -> list[Any]:
    return []


COMPONENT_FAULTS: dict[str, Regression] = {
    "never-checks-back": application_fault(
        "the broker counts check-backs without sending them",
        "transaction",
        (TransactionService, "_send_check_back", _pretend_to_check_back),
    ),
    "doctor-is-silent": application_fault(
        "`doctor` does not report a topic that refuses sends",
        "backlog-limit offline-members diagnosis",
        (TopicFindings, "_backlog", _no_findings),
    ),
    "transaction-ends-again": Regression(
        text="a commit or rollback is proposed again after an unknown outcome",
        patches=patched((TransactionService, "_propose_end", _end_again)),
        aim=aimed(features=("transactions",), **_UNKNOWN),
    ),
    "timer-again": Regression(
        text="a timer delivery is proposed again after an unknown outcome",
        patches=patched((TimerDelivery, "_record_outcome", _ignore_timer_error)),
        aim=aimed(features=("delays",), **_UNKNOWN),
    ),
    "dead-letter-again": Regression(
        text="a message is dead-lettered or delivered again after an unknown outcome",
        patches=patched((PendingChanges, "end", _ignore_pop_error)),
        aim=aimed(features=("pops",), **_UNKNOWN),
    ),
    "old-handle": Regression(
        text="a stale receipt handle acknowledges the next delivery",
        patches=patched((_AckedQueue, "acknowledge", _acknowledge_any)),
        aim=aimed(features=("pops",)),
    ),
    "handle-again": Regression(
        text="two deliveries of a message have the same receipt handle",
        patches=patched((_Checked, "_fits", _fits_at_any_time)),
        aim=aimed(features=("pops",), weights={"clock-jump": 1.0}),
    ),
    "ack-before-round": Regression(
        text="an acknowledgement is confirmed while it waits for the next round of entries",
        patches=patched((LeaseBatcher, "ack", _confirm_ack_at_once)),
        aim=aimed(features=("pops",)),
    ),
    "refused-pop-delivered": Regression(
        text="a pop of a batch is delivered although its lease was not stored",
        patches=patched((LeaseBatcher, "pop", _deliver_refused_pop)),
        aim=aimed(features=("pops",)),
    ),
    "first-commit": Regression(
        text="the first of several batched offset commits wins",
        patches=patched((OffsetCommits, "add", _add_first)),
        aim=aimed(features=("resets",)),
    ),
    "files-early": Regression(
        text="log segments are deleted before a snapshot covers them",
        patches=patched(
            (Snapshotter, "covering", _cover_nothing),
            (CommitLog, "detach_old_segments", _release_all),
        ),
    ),
    "wall-clock-ages": Regression(
        text="message age is measured with the leader's wall clock",
        patches=patched((GroupClock, "now_ms", _read_wall)),
        aim=aimed(weights={"wrong-days": 1.0, "kill-leader": 1.0}, **FORGETFUL),
    ),
    "unread-queue-goes": Regression(
        text="queues are removed before a consumer group has consumed them",
        patches=patched(
            (TopicChanges, "_is_consumed", lambda *_: True),
            (TopicChanges, "_is_stray", lambda *_: False),  # which would restore them
        ),
        aim=aimed(features=("topics",)),
    ),
    "send-early": Regression(
        text="a send is acknowledged before it is replicated",
        patches=patched((Appender, "_propose", _ack_when_proposed)),
        aim=aimed(weights={"power-majority": 1.0}),
    ),
    "recall-early": Regression(
        text="a recall is acknowledged before it is replicated",
        patches=patched((TimerDelivery, "cancel", _cancel_early)),
        aim=aimed(weights={"power-majority": 1.0}, features=("delays",), rate=1.0),
    ),
}
