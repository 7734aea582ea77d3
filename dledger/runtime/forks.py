"""Fork handling for objects that own threads or connections.

A fork copies all objects but only the calling thread, and both processes share the sockets.
Registered objects are notified in the child before any other code runs. They release the parent's
resources, and either reinitialize or raise a helpful error when used.
"""

from __future__ import annotations

import functools
import logging
import os
import sys
import weakref
from collections.abc import Callable
from importlib import import_module
from typing import Final, Protocol

logger = logging.getLogger(__name__)

USED_AFTER_FORK: Final = (
    "it was started before this process was forked and works in the parent only: "
    "create and start a new one after the fork"
)


class Forked(Protocol):
    """An object that is notified of forks."""

    def forked(self) -> None:
        """Handle a fork. Called in the child's only thread; must not block."""
        ...


_owners: weakref.WeakSet[Forked] = weakref.WeakSet()


def register_fork_handler(owner: Forked) -> None:
    """Call `owner.forked` in every forked child. The owner is referenced weakly."""
    _owners.add(owner)


def at_child_exit(callback: Callable[[], None]) -> None:
    """Call `callback` once when this process ends, if it is a child of `multiprocessing`.

    Such a child may skip the `atexit` handlers.
    """
    multiprocessing = sys.modules.get("multiprocessing")
    if multiprocessing is not None and multiprocessing.parent_process() is not None:
        _register_finalizer(callback, os.getpid())


@functools.cache
def _register_finalizer(callback: Callable[[], None], _pid: int) -> None:
    import_module("multiprocessing.util").Finalize(None, callback, exitpriority=0)


def release_descriptor(descriptor: int) -> None:
    """Release an inherited file descriptor in a forked child, leaving the parent's copy open.

    A connection closes only when every process has closed it. The descriptor is redirected to the
    null device instead of being closed, because the object that owns it may still close it later.
    """
    null = os.open(os.devnull, os.O_RDWR)
    try:
        os.dup2(null, descriptor, inheritable=False)
    finally:
        os.close(null)


def _notify_all() -> None:
    for owner in list(_owners):
        try:
            owner.forked()
        except Exception:
            logger.exception("fork handler failed: handler=%r", owner)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_notify_all)
