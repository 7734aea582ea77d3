"""Open files of a server: every connection takes one, and so does what it stores."""

from __future__ import annotations

import resource
from typing import Final

# Of those that a process may have, so many are not for connections.
RESERVED: Final = 128
_WANTED: Final = 1 << 20
_LEAST: Final = 10_240  # what macOS allows where it says "no limit"


def raise_limit() -> int:
    """Lets this process open as many files as it may at all; returns how many that are.

    The usual limit of 1,024 is there for programs that use `select`, which we do not.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    for wanted in (_WANTED, _LEAST):
        if hard != resource.RLIM_INFINITY:
            wanted = min(wanted, hard)
        if soft == resource.RLIM_INFINITY or wanted <= soft:
            break
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        except (OSError, ValueError):
            continue
        return wanted
    return soft


def is_reserved(descriptor: int) -> bool:
    """Whether a new connection took one of the descriptors that are not for connections.

    The system gives the lowest free number, so that only the last ones are left by then.
    """
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return False
    return descriptor >= soft - min(RESERVED, soft // 8)  # macOS begins with 256
