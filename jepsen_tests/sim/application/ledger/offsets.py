"""The rules for the queue offsets that clients see, which hold across switches and restores."""

from __future__ import annotations

from collections.abc import Iterator

from jepsen_tests.sim.application.ledger.journal import LOSING, Journal, Seek, Sent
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
        if _is_repeating(journal, seek, sent) or _is_in_rival_generation(journal, seek):
            continue
        if journal.may_be_overruled(seek.read_s) and _has_found_earlier(journal, seek):
            continue  # an offset of a replaced generation leads to an earlier message
        for copy in journal.originals(sent):
            is_stored = copy.removal is None or copy.removal.at_s > seek.at_s
            is_same = copy.seen_s <= seek.read_s + SEEN_WITHIN_S  # not stored again after a loss
            if copy.position == seek.position and is_stored and is_same:
                yield f"a seek to {sent.id} at {seek.position} found {seek.found}"


def _is_in_rival_generation(journal: Journal, seek: Seek) -> bool:
    """The generation that served the seek may have lost the message, and been overruled since."""
    switches = journal.find("force-switch", during=(seek.at_s, seek.at_s))
    is_unreplicated = any(each.begin_s <= seek.read_s for each in switches)
    return is_unreplicated and any(each.id == seek.found for each in journal.exported)


def _has_found_earlier(journal: Journal, seek: Seek) -> bool:
    found = (copy.position for copy in journal.copies[seek.found])
    return any(it[:3] == seek.position[:3] and it < seek.position for it in found)


def _is_repeating(journal: Journal, seek: Seek, sent: Sent) -> bool:
    """In a topic that dead-letters expired messages, a former offset leads to the group's own."""
    is_set = any(journal.values(sent.topic, "dead_letter_expired", seek.at_s, seek.at_s))
    if not is_set or not journal.find(*LOSING, during=(seek.read_s, seek.at_s)):
        return False
    return _has_found_earlier(journal, seek)
