"""How much of a broker group's kept share moved messages take. No I/O.

See `broker.append.kept_share`. Moves get no allowance: the messages are safe where they are.
"""

from __future__ import annotations

from dataclasses import replace

from broker.append.kept_share import SHARE, KeptShare


def room_bytes(kept: KeptShare) -> int:
    """Return what is left of the producers' share."""
    return max(0, int(SHARE * kept.usable_bytes) - kept.total_bytes)


def delayed_room_bytes(size_bytes: int) -> int:
    """Return the room that delayed messages take. The space for their delivery is not usable."""
    return size_bytes + int(SHARE * size_bytes)


def grown(kept: KeptShare, stored_bytes: int, delayed_bytes: int) -> KeptShare:
    """Return the measurement as it would be with these messages."""
    return replace(
        kept,
        usable_bytes=kept.usable_bytes - delayed_bytes,
        total_bytes=kept.total_bytes + stored_bytes + delayed_bytes,
    )
