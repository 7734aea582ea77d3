"""The rules for the queue offsets that clients see, which hold across switches and restores."""

from __future__ import annotations

from collections.abc import Iterator

from jepsen_tests.sim.application.ledger.journal import Journal
from jepsen_tests.sim.application.ledger.outcomes import SEEN_WITHIN_S, may_have_expired


def never_reused(journal: Journal) -> Iterator[str]:
    """No offset that a producer or a consumer has seen names two messages."""
    for position, ids in journal.named.items():
        if len(ids) > 1:
            yield f"clients saw {' and '.join(sorted(ids))} at {position}"


def seeks(journal: Journal) -> Iterator[str]:
    """A seek to the offset that a message has had finds that message, while it is stored."""
    for seek in journal.seeks:
        sent = journal.sent[seek.wanted]
        if seek.found == sent.id or may_have_expired(journal, sent, seek.at_s):
            continue
        for copy in journal.originals(sent):
            is_stored = copy.removal is None or copy.removal.at_s > seek.at_s
            is_same = copy.seen_s <= seek.read_s + SEEN_WITHIN_S  # not stored again after a loss
            if copy.position == seek.position and is_stored and is_same:
                yield f"a seek to {sent.id} at {seek.position} found {seek.found}"
