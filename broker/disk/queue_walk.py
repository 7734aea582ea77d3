"""Iteration over many queues in a retention pass, despite bad queues."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Final

from broker.task_health import FATAL_ERRORS, TaskHealth
from dledger.errors import DLedgerError
from store.state.index_buffer import Queue

TASK: Final = "retention"

Submit = Callable[[Any], Awaitable[object]]  # replicates a command of the pass


@contextlib.contextmanager
def skipping_on_error(health: TaskHealth, queue: Queue) -> Iterator[None]:
    """Report and suppress an error with one queue, so that the pass goes on with the others."""
    try:
        yield
    except FATAL_ERRORS:
        raise
    except DLedgerError as error:
        health.record_failure(TASK, f"cannot read queue {queue[1]} of topic ID {queue[0]}: {error}")
