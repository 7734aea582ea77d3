"""Message bodies, which begin with the message's id."""

from __future__ import annotations

from random import Random
from typing import Final

ORIGIN: Final = "origin"  # the name of a user property


def body_of(message_id: str, size_bytes: int = 0, variant: int = 0) -> bytes:
    """Return a body with padding that does not compress. Each variant has other padding."""
    return b"%s\n%d\n" % (message_id.encode(), variant) + Random(message_id).randbytes(size_bytes)


def id_of(body: bytes) -> str:
    """Return the id at the beginning of a body."""
    return body.partition(b"\n")[0].decode(errors="replace")
