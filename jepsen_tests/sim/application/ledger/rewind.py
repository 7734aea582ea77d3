"""The effect of a restore on the journal: what happened after the restored instant is void."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from jepsen_tests.sim.application.ledger.journal import Journal, Removal, Sent


def rewind(journal: Journal, earliest_s: float, latest_s: float, outbox: Collection[str]) -> None:
    """Return to an instant between two times.

    Every stored message counts as lost until the census finds it in the restored cluster.

    Args:
        journal: The journal to change.
        earliest_s: Everything up to this time must be restored.
        latest_s: Nothing after this time may be restored.
        outbox: The messages that are still in the outbox.
    """
    lost = Removal(at_s=journal.now(), cause="restore")
    for copies in journal.copies.values():
        copies[:] = [copy for copy in copies if copy.seen_s <= earliest_s]
        for copy in copies:
            if copy.removal is None:
                copy.removal = lost
            elif copy.removal.at_s > earliest_s:
                copy.removal = replace(copy.removal, offsets={})  # those commits are void
    for deliveries in journal.deliveries.values():
        deliveries[:] = [each for each in deliveries if each.begin_s <= latest_s]
    for starts in journal.starts.values():
        starts[:] = [at_s for at_s in starts if at_s <= earliest_s]
    for sent in journal.sent.values():
        if sent.begin_s > latest_s and sent.kind in ("single", "batch"):
            sent.status, sent.error = "refused", "it was sent after the restored time"
        elif sent.status == "acknowledged" and not _is_safe(journal, sent, earliest_s, outbox):
            sent.status = "unknown"


def _is_safe(journal: Journal, sent: Sent, earliest_s: float, outbox: Collection[str]) -> bool:
    if sent.kind == "outbox":
        return sent.id in outbox or bool(journal.originals(sent))
    return sent.end_s <= earliest_s
