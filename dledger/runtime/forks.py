"""Forked processes: what stays with the parent, and how its objects hear of it in the child.

A fork copies every object, but only the thread that forked, and both processes then hold the same
sockets. So whatever has threads or connections is told in the child, before anything else runs
there: it lets go of them, and either begins anew or says what to do.
"""

from __future__ import annotations

import logging
import os
import weakref
from typing import Final, Protocol

logger = logging.getLogger(__name__)

LEFT_BEHIND: Final = (
    "it was started before this process was forked and works in the parent only: "
    "make and start one here, after the fork"
)


class Forked(Protocol):
    """What wants to hear of forks."""

    def forked(self) -> None:
        """Called in the child, whose only thread this is. Must not wait for anybody."""
        ...


_owners: weakref.WeakSet[Forked] = weakref.WeakSet()


def tell_in_child(owner: Forked) -> None:
    """Has `owner.forked` called in every child that this process forks, while the owner lives."""
    _owners.add(owner)


def let_go(descriptor: int) -> None:
    """Gives up a descriptor that the parent goes on using.

    A connection ends only when every process has closed it. The number stays taken, by the null
    device: an object that believes to own it may still close it.
    """
    null = os.open(os.devnull, os.O_RDWR | os.O_CLOEXEC)
    try:
        os.dup2(null, descriptor, inheritable=False)
    finally:
        os.close(null)


def _tell_all() -> None:
    for owner in list(_owners):
        try:
            owner.forked()
        except Exception:
            logger.exception("not ready for a fork: %r", owner)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_tell_all)
