"""pytest plugin that runs property tests with many more, randomized examples.

Run it with `make test-properties TIMES=50` to find bugs that need thousands of examples. Add each
failing example to its test as an `@example`, so that every run covers it.
"""

from __future__ import annotations

import os
from typing import Any

from hypothesis import settings

TIMES = int(os.environ.get("TIMES", "50"))
_EXAMPLES = 100  # Hypothesis's own default
_set_up: Any = settings.__init__


def _set_up_more(self: settings, parent: settings | None = None, **values: Any) -> None:
    if "max_examples" in values:
        values["max_examples"] *= TIMES
    if "derandomize" in values:
        values["derandomize"] = False
    _set_up(self, parent, **values)


def pytest_configure() -> None:
    """Load the profile and patch `settings` before the test modules create their own."""
    settings.register_profile(
        "more",
        settings.get_profile("default"),
        max_examples=_EXAMPLES * TIMES,
        deadline=None,
        print_blob=True,
    )
    settings.load_profile("more")
    settings.__init__ = _set_up_more  # type: ignore[method-assign]
