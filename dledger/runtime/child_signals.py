"""The default action of SIGTERM in the forked children of a process that handles it.

A child would inherit the handler and ignore `terminate()`, for which `multiprocessing.Pool` waits.
With asyncio, it would also pass the signal on to its parent.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

_HANDLING: Final[list[int]] = []  # the process ID, once for each open block
_OLD_MASK: Final = ContextVar[set[int] | None]("signal mask before the fork", default=None)


@contextmanager
def terminable_children() -> Iterator[None]:
    """Let SIGTERM end the children that are forked during the block."""
    _HANDLING.append(pid := os.getpid())
    try:
        yield
    finally:
        _HANDLING.remove(pid)


def _before_fork() -> None:
    if sys.platform != "win32" and os.getpid() in _HANDLING:
        # Otherwise the inherited handler could take an early signal.
        _OLD_MASK.set(signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM]))


def _restore_mask() -> None:
    if sys.platform != "win32" and (mask := _OLD_MASK.get()) is not None:
        _OLD_MASK.set(None)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _in_child() -> None:
    if _OLD_MASK.get() is not None:
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        _restore_mask()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_before_fork, after_in_parent=_restore_mask, after_in_child=_in_child
    )
