"""Faults planted in the compaction of pending delayed messages."""

from __future__ import annotations

from typing import Any

from jepsen_tests.sim.regression_controls import FORGETFUL, Regression, aimed, patched
from store.state.timer_table import TimerChanges, TimerReader

_relocate: Any = TimerChanges.relocate


def _relocate_to_the_key(self: TimerChanges, key: bytes, stored: Any, position: int) -> None:
    _relocate(self, key, stored, position - len(key))


_OUTLIVE_THE_LOG = aimed(features=("delays",), seconds=6.0, **FORGETFUL)

TIMER_FAULTS: dict[str, Regression] = {
    "timers-not-moved": Regression(
        text="compaction and TRIM_LOG overlook pending delayed messages",
        patches=patched(
            (TimerReader, "located", lambda *_, **__: []),
            (TimerReader, "log_bytes_before", lambda *_: 0),
            (TimerChanges, "releasable", lambda _, physical_offset: physical_offset),
        ),
        aim=_OUTLIVE_THE_LOG,
    ),
    "timers-misplaced": Regression(
        text="a moved timer refers to the wrong place in the log",
        patches=patched((TimerChanges, "relocate", _relocate_to_the_key)),
        aim=_OUTLIVE_THE_LOG,
    ),
}
