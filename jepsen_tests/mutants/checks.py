"""In-process runner for the checks that kill mutants: tests and simulation seeds."""

from __future__ import annotations

import contextlib
import gc
import importlib
import io
import itertools
import re
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import pytest

from jepsen_tests.sim.explorer import Job, run_seed

SIMULATION: Final = "simulation"
_QUIET: Final = (
    *("--assert=plain", "--capture=no", "--continue-on-collection-errors", "-o", "timeout=0"),
    *("-p", "no:cacheprovider", "-p", "no:xdist", "-p", "no:terminal"),
    *("-W", "ignore:Module already imported:pytest.PytestAssertRewriteWarning"),
)


class Checks:
    """The collected pytest tests and the simulation seeds, addressed by name."""

    def __init__(self, items: Sequence[pytest.Item]) -> None:
        self._items = {item.nodeid: item for item in items}
        self._failed: list[str] = []
        for item in items[:1]:
            item.config.pluginmanager.register(self)

    def groups(self, seeds: int) -> dict[str, list[str]]:
        """Return the check names, grouped by test file or simulation layer."""
        groups: dict[str, list[str]] = {}
        for name in self._items:
            groups.setdefault(name.partition("::")[0], []).append(name)
        for layer in ("raft", "broker"):
            names = [f"{SIMULATION}::{layer}::{seed}" for seed in range(seeds)]
            groups[f"{SIMULATION}::{layer}"] = names
        return groups

    def run(self, names: Sequence[str]) -> Iterator[tuple[str, float, str]]:
        """Run checks and yield (name, CPU seconds, failure); failure is "" on success."""
        gc.freeze()  # keeps the collector from rescanning everything loaded so far
        items = [self._items[name] for name in names if name in self._items]
        following = dict(itertools.pairwise(items))
        for name in names:
            began_s = time.process_time()
            if name.startswith(SIMULATION):
                found = _seed_failure(name)
            else:
                self._failed.clear()
                item = self._items[name]
                hook = item.config.hook
                hook.pytest_runtest_protocol(item=item, nextitem=following.get(item))
                found = self._failed[0] if self._failed else ""
            yield name, time.process_time() - began_s, found

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Record a failed test (pytest hook)."""
        if report.failed:
            self._failed.append(report.nodeid)


def _seed_failure(name: str) -> str:
    _, layer, seed = name.split("::")
    with contextlib.redirect_stderr(io.StringIO()):
        result = run_seed(Job(layer=layer), int(seed))  # type: ignore[arg-type]
    return "" if result.is_valid else f"{name} {result.violations[0].rule}"


def with_checks(files: Sequence[str], places: Sequence[str], then: Callable[[Checks], None]) -> int:
    """Collect tests, preload modules for the children, and call `then` inside pytest."""
    from hypothesis import Phase, settings

    # Use deterministic examples and skip shrinking.
    phases = (Phase.explicit, Phase.generate)
    settings.register_profile(
        "mutants", deadline=None, derandomize=True, database=None, phases=phases
    )
    settings.load_profile("mutants")

    class Loop:
        def pytest_runtestloop(self, session: pytest.Session) -> bool:
            for path in sources(places):
                importlib.import_module(re.sub(r"/", ".", path.removesuffix(".py")))
            for layer in ("raft", "broker"):
                _seed_failure(f"{SIMULATION}::{layer}::0")
            then(Checks(session.items))
            return True

    return int(pytest.main([*_QUIET, *files], plugins=[Loop()]))


def sources(places: Sequence[str]) -> list[str]:
    """Expand directories and files into a list of module paths."""
    found: list[Any] = []
    for place in map(Path, places):
        found += sorted(place.rglob("*.py")) if place.is_dir() else [place]
    return [str(path) for path in found]
