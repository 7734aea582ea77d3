"""Counts of Python function calls, as a measure of CPU cost that needs no clock."""

import contextlib
import gc
import sys
from collections import Counter
from contextvars import ContextVar
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
_UNCOUNTED = (str(ROOT / "tests"), str(ROOT / "jepsen_tests"))  # the simulated loop and network
_SIDE = ContextVar("side", default=None)


@contextlib.contextmanager
def on_side(name):
    """Attribute this block to a side, and also the tasks, callbacks and sockets that it starts."""
    token = _SIDE.set(name)
    try:
        yield
    finally:
        _SIDE.reset(token)


class CallCounts:
    """The calls that this thread makes within a `with` block. Resuming a coroutine is a call."""

    def __init__(self):
        self._calls = Counter()

    def __enter__(self):
        gc.collect()  # or the finalizers of earlier tests would count
        self._previous = sys.getprofile()
        sys.setprofile(self._record)
        return self

    def __exit__(self, *_):
        sys.setprofile(self._previous)

    def _record(self, frame, event, _):
        if event == "call":
            self._calls[_SIDE.get(), frame.f_code] += 1

    def by_function(self, side):
        found = Counter()
        for (each, code), count in self._calls.items():
            if each == side and not code.co_filename.startswith(_UNCOUNTED):
                found[f"{Path(code.co_filename).stem}.{code.co_qualname}"] += count
        return found
