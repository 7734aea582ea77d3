"""The effect of a restore on the journal: what happened after the restored instant is void."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from jepsen_tests.sim.application.ledger.journal import (
    DEAD_LETTERS,
    Copy,
    Delivery,
    Journal,
    Removal,
    Sent,
)
from jepsen_tests.sim.application.ledger.outcomes import SEEN_WITHIN_S


def rewind(
    journal: Journal,
    earliest_s: float,
    latest_s: float,
    outbox: Collection[str],
    running: Collection[str] = (),
) -> None:
    """Return to an instant between two times.

    Every stored message counts as lost until the census finds it in the restored cluster.

    Args:
        journal: The journal to change.
        earliest_s: Everything up to this time must be restored.
        latest_s: Nothing after this time may be restored.
        outbox: The messages that are still in the outbox.
        running: The consumer groups with a member that keeps running.
    """
    for key, deliveries in journal.deliveries.items():
        valid = [each for each in deliveries if _is_valid(journal, each, latest_s, running)]
        if key[0] in running and len(valid) < len(deliveries):
            journal.voided[key] += len(deliveries) - len(valid)
            journal.undone.add(key)
        deliveries[:] = valid
    lost = Removal(at_s=journal.now(), cause="restore")
    groups = [it.name for it in journal.scenario.groups if it.name in running or it.keeps_offsets]
    for message_id, copies in journal.copies.items():
        if any(_is_ended_after(copy, earliest_s) for copy in copies):
            journal.undone.update((name, message_id) for name in groups)
        copies[:] = [copy for copy in copies if copy.seen_s <= earliest_s]
        for copy in copies:
            if copy.removal is None:
                copy.removal = lost
            elif copy.removal.at_s > earliest_s:
                copy.removal = replace(copy.removal, offsets={})  # those commits are void
    for (name, _), starts in journal.starts.items():
        again = [journal.now()] if starts and name in running else []
        starts[:] = [at_s for at_s in starts if at_s <= earliest_s] + again
    for sent in journal.sent.values():
        if sent.begin_s > latest_s and sent.kind in ("single", "batch"):
            sent.status, sent.error = "refused", "it was sent after the restored time"
        elif sent.status == "acknowledged" and not _is_safe(journal, sent, earliest_s, outbox):
            sent.status = "unknown"


def _is_ended_after(copy: Copy, at_s: float) -> bool:
    """Return whether a message was deleted, or became a dead letter, after some time."""
    is_letter = copy.position.topic.startswith(DEAD_LETTERS) and copy.seen_s > at_s
    return is_letter or (copy.removal is not None and copy.removal.at_s > at_s)


def _is_valid(
    journal: Journal, delivery: Delivery, latest_s: float, running: Collection[str]
) -> bool:
    """A consumer with its own position does not go back over the messages that are restored."""
    if delivery.begin_s <= latest_s:
        return True
    group = journal.scenario.group(delivery.group)
    is_pulling = group.kind == "pull" and group.name in running
    return (group.kind == "broadcasting" or group.keeps_offsets or is_pulling) and any(
        copy.position == delivery.position and copy.seen_s <= latest_s + SEEN_WITHIN_S
        for copy in journal.copies[delivery.id]
    )


def _is_safe(journal: Journal, sent: Sent, earliest_s: float, outbox: Collection[str]) -> bool:
    if sent.kind == "outbox":
        return sent.id in outbox or bool(journal.originals(sent))
    return sent.end_s <= earliest_s
