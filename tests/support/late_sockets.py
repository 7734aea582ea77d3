"""pytest plugin that randomly delays socket readiness events.

Run it with `make test-late-sockets SEED=1`. Connections, data and thread results are reordered as
on a busy machine, but much more often. A test that fails either relies on an order that is not
guaranteed or has found a race in the product. Subprocesses are not affected.
"""

from __future__ import annotations

import os
import random
import selectors
import time
from typing import Any
from weakref import WeakKeyDictionary

import pytest

SEED = int(os.environ.get("SEED", "1"))
DELAY_MAX_S = 0.08  # below the shortest election timeout of the tests
FIRST_CHANCE = 0.5  # probability of delaying a socket's first event
LATER_CHANCE = 0.01
_POLL_S = 0.001

_random = random.Random()
_select: Any = selectors.DefaultSelector.select
_due: WeakKeyDictionary[selectors.BaseSelector, dict[int, float]] = WeakKeyDictionary()


def _select_late(self: selectors.BaseSelector, timeout: float | None = None) -> list[Any]:
    ready = _select(self, timeout)
    due, now = _due.setdefault(self, {}), time.monotonic()
    for descriptor in due.keys() - self.get_map().keys():
        del due[descriptor]
    shown = [event for event in ready if _is_due(due, event[0].fd, now)]
    if ready and not shown:
        time.sleep(_POLL_S if timeout is None else max(0.0, min(timeout, _POLL_S)))
    return shown


def _is_due(due: dict[int, float], descriptor: int, now: float) -> bool:
    """Return whether an event is due, drawing a delay if it is new (0 or absent in `due`)."""
    if not due.get(descriptor):
        chance = LATER_CHANCE if descriptor in due else FIRST_CHANCE
        due[descriptor] = now + _random.uniform(0, DELAY_MAX_S) * (_random.random() < chance)
    if now < due[descriptor]:
        return False
    due[descriptor] = 0
    return True


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Seed the delays per test, so that they do not depend on test order."""
    _random.seed(f"{SEED} {item.nodeid}")
    is_prompt = item.get_closest_marker("counts_turns") is not None
    selectors.DefaultSelector.select = _select if is_prompt else _select_late


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print the seed needed to reproduce the run."""
    terminalreporter.write_line(f"late sockets: SEED={SEED}")
