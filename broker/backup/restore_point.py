"""The entry at which a restore to a point in time ends.

Two kinds of evidence place a time in the log. Each backup records the commit index of its own
time, which is right whatever the clocks said. Between two backups, only the times of the dated
entries remain. They decide unless the time goes back anywhere from one backup to the next, or
since the clock first showed the requested time, or the clock has not yet made up for an earlier
step back, or one of these backups found that the clocks differed: one clock was wrong then, and
nothing shows which, or by how much.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from heapq import merge
from typing import Final, NamedTuple

import msgspec

from broker.backup.files import BackupError, moment_text
from broker.backup.forwarded_outputs import SKEW_MAX_MS
from broker.backup.manifest import CommitRange, Manifest
from broker.backup.point_in_time import (
    OutOfReachError,
    dated_entries,
    index_after,
    last_dated_index,
)
from broker.disk.segment_age import TIME_INTERVAL_MS
from dledger.group_origin import ForcedSwitch, GroupOrigin
from store.log.commit_log import CommitLog

_UNDATED_MS_MAX: Final = 2 * TIME_INTERVAL_MS  # between two dated entries of a running leader


class WrongClockError(BackupError):
    """A clock was wrong, so the requested time has no certain place in the log."""


class _Record(NamedTuple):
    """The time of a backup, and the commit index at that time."""

    time_ms: int
    committed: CommitRange


def first_dropped(
    manifest: Manifest, log: CommitLog, until_ms: int, *, ignores_clock_errors: bool = False
) -> int:
    """Return the index of the first entry that a restore to a time drops.

    Raises:
        WrongClockError: The times around `until_ms` contradict each other. A backup's own time is
            never refused.
    """
    ranges = manifest.commit_ranges()
    if (exact := ranges.get(until_ms)) is not None:
        return index_after(log, until_ms, exact.low + 1, exact.high)
    records = [_Record(*each) for each in ranges.items() if each[1].low <= log.last_index]
    before = max((each for each in records if each.time_ms < until_ms), key=_order, default=None)
    after = min((each for each in records if each.time_ms > until_ms), key=_order, default=None)
    low = 0 if before is None else before.committed.low
    high = log.last_index if after is None else after.committed.high
    if not ignores_clock_errors:
        start = _first_passing(log, until_ms, min(low, high))
        earlier = [each for each in records if each.time_ms < until_ms]
        first = max(
            (each for each in earlier if each.committed.low <= start), key=_order, default=None
        )
        around = [each for each in dict.fromkeys((first, before, after)) if each is not None]
        latest = [max(earlier)] if earlier else []
        error_ms = max(
            _setback_ms(_timeline(log, around, start, max(low, high))),
            _arrears_ms(_timeline(log, around + latest, 0, max(low, high)), until_ms),
            *(manifest.clock_errors.get(each.time_ms, 0) for each in around),
        )
        if low > high or error_ms > SKEW_MAX_MS:
            backups_ms = [each.time_ms for each in around]
            raise WrongClockError(_refusal(manifest.broker_name, error_ms, backups_ms))
    return index_after(log, until_ms, min(low, high) + 1, high)


def check_generations(manifests: Sequence[Manifest], until_ms: int) -> None:
    """Check that the backups' times place a time in one generation. The oldest comes first.

    Raises:
        WrongClockError: The first backup after `until_ms` is dated after one of a later generation.
    """
    seen: set[int] = set()  # a generation may repeat the records of the previous one
    after_ms = None
    for manifest in manifests:
        times = sorted((manifest.commit_ranges().keys() or {manifest.taken_ms}) - seen)
        if after_ms is not None and times and after_ms - times[0] > SKEW_MAX_MS:
            raise WrongClockError(
                _refusal(manifest.broker_name, after_ms - times[0], [after_ms, times[0]])
            )
        seen.update(times)
        if after_ms is None and manifest.taken_ms >= until_ms:
            after_ms = next((each for each in times if each >= until_ms), manifest.taken_ms)


def with_earlier_records(manifest: Manifest, previous: Manifest, until_ms: int) -> Manifest:
    """Add an earlier generation's records that precede both a generation's log and a time."""
    if _restore_id(previous) != _restore_id(manifest):
        return manifest  # the indexes are of another history
    # A site that was cut off ran on beside this log, so its later records do not precede it.
    end_ms = min([until_ms, *(each.at_ms for each in _missed_switches(previous, [manifest]))])
    earlier = {
        at_ms: committed
        for at_ms, committed in previous.commit_ranges().items()
        if at_ms < end_ms and committed.high < manifest.first_index
    }
    return msgspec.structs.replace(
        manifest,
        copies=earlier | manifest.copies,
        clock_errors=previous.clock_errors | manifest.clock_errors,
    )


def check_history(manifest: Manifest, previous: Manifest, log: CommitLog, low: int) -> None:
    """Check that a restored cluster's generation does not stand for a time of the former cluster.

    Args:
        manifest, previous: Those of the generation, and of the one before it.
        log: The generation's log.
        low: The first entry to drop, for a time after the previous generation.

    Raises:
        OutOfReachError: Only restored entries would remain, and the former cluster had more.
    """
    origin = _origin(manifest)
    term = log.term_at(low - 1)
    is_inherited = term is not None and term <= origin.restored_term
    if is_inherited and origin.restore_id != _restore_id(previous) and previous.last_index >= low:
        last_ms = max(previous.commit_ranges(), default=previous.taken_ms)
        raise OutOfReachError(
            "the requested time lies between the last backup of the former cluster and the start "
            f"of the restored one: choose a time up to {moment_text(last_ms)}, or after that start"
        )


def check_lost_entries(manifest: Manifest, previous: Manifest, until_ms: int) -> None:
    """Check that the log after a forced switch does not stand for a time before that switch.

    Args:
        manifest, previous: Those of the generation, and of the one before it.
        until_ms: A time after the previous generation.

    Raises:
        OutOfReachError: The previous generation has entries that were lost only after that time.
    """
    own = _origin(previous)
    # Since an overruled switch, both sites have assigned terms and indexes, so these show nothing.
    is_overruled = any(each in own.switches for each in _origin(manifest).switches_apart(own))
    for switch in _missed_switches(previous, [manifest]):
        is_lost = (previous.last_term, previous.last_index) > (switch.kept.term, switch.kept.index)
        if (is_lost or is_overruled) and until_ms < switch.at_ms:
            last_ms = max(previous.commit_ranges(), default=previous.taken_ms)
            raise OutOfReachError(
                "the requested time lies between the last backup of the old site and a forced "
                f"switch that lost some of its entries: choose a time up to {moment_text(last_ms)}"
                f", or from {moment_text(switch.at_ms)}"
            )


def is_abandoned(manifest: Manifest, later: Sequence[Manifest], until_ms: int) -> bool:
    """Return whether a forced switch had left a generation's log behind by a time.

    A site that is cut off keeps running, so its backups can be dated after the switch.
    """
    return any(switch.at_ms <= until_ms for switch in _missed_switches(manifest, later))


def _missed_switches(manifest: Manifest, later: Sequence[Manifest]) -> list[ForcedSwitch]:
    """Return the forced switches of a generation's broker group that only later ones record."""
    own = _origin(manifest)
    return [
        switch
        for origin in map(_origin, later)
        for switch in origin.switches
        if origin.restore_id == own.restore_id and switch.at_ms > own.switched_ms
    ]


def _origin(manifest: Manifest) -> GroupOrigin:
    return manifest.configuration.origin or GroupOrigin()


def _restore_id(manifest: Manifest) -> str:
    return _origin(manifest).restore_id


def _order(record: _Record) -> tuple[CommitRange, int]:
    return record.committed, record.time_ms


def _first_passing(log: CommitLog, until_ms: int, last: int) -> int:
    """Return the first index at which the leader's clock has just passed a time, at most `last`.

    A clock that is set back passes a time twice. One that jumps over it does not count.
    """
    dated = dated_entries(log, log.first_index, last)
    return next((index for index, at_ms in dated if 0 < at_ms - until_ms <= _UNDATED_MS_MAX), last)


def _timeline(log: CommitLog, records: list[_Record], low: int, high: int) -> Iterator[int]:
    """Yield the times of backups and of the dated entries that span two indexes, in log order."""

    def entries() -> Iterator[tuple[int, bool, int]]:
        for index, at_ms in dated_entries(log, last_dated_index(log, low) or low):
            # An entry within a backup's range may precede or follow that backup's time.
            if not any(each.committed.low < index <= each.committed.high for each in records):
                yield index, False, at_ms
            if index > high:
                return

    backups = sorted((each.committed.low, True, each.time_ms) for each in records)
    return (at_ms for _, _, at_ms in merge(entries(), backups))


def _setback_ms(times: Iterator[int]) -> int:
    """Return how far the times go back at most."""
    setback_ms = newest_ms = 0
    for at_ms in times:
        newest_ms = max(newest_ms, at_ms)
        setback_ms = max(setback_ms, newest_ms - at_ms)
    return setback_ms


def _arrears_ms(times: Iterator[int], until_ms: int) -> int:
    """Return how far the last of the times up to `until_ms` lies behind the greatest of them."""
    newest_ms = last_ms = 0
    for at_ms in times:
        if at_ms <= until_ms:
            newest_ms, last_ms = max(newest_ms, at_ms), at_ms
    return newest_ms - last_ms


def _refusal(broker_name: str, error_ms: int, backups_ms: Sequence[int]) -> str:
    times = " or ".join(map(moment_text, backups_ms))
    remedy = f"restore to the time of a backup, {times}" if times else "omit --until"
    return (
        f"a clock of {broker_name} or of its backups was wrong by at least {error_ms / 1000:.1f} s "
        "around the requested time, so the restore could lack earlier messages or include later "
        f"deletions: {remedy}, or accept that with --ignore-clock-errors"
    )
