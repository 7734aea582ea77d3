"""The effect of forced switches on the journal. The census has dropped the copies that they lost.

An acknowledged message may be missing only if a replica has exported it. All other rules then
apply to the new generation, so a consumer that skips one of its messages is still owed it.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from jepsen_tests.sim.application.ledger.journal import (
    DEAD_LETTERS,
    LOSING,
    Delivery,
    Journal,
    Sent,
)
from jepsen_tests.sim.application.ledger.outcomes import may_be_past_retention

_GROUP_TOPIC_PREFIXES: Final = ("%RETRY%", DEAD_LETTERS)


def void_lost(journal: Journal) -> None:
    """Void what only a former generation has stored or delivered. Call it after a census."""
    originals = (it for it in journal.exported if not it.topic.startswith(_GROUP_TOPIC_PREFIXES))
    exported = {each.id for each in originals}
    for sent in journal.sent.values():
        is_missing = sent.status == "acknowledged" and not journal.originals(sent)
        if is_missing and _may_be_lost(journal, sent, exported):
            sent.status = "unknown"
    for key, deliveries in journal.deliveries.items():
        valid = [each for each in deliveries if not _is_void(journal, each)]
        journal.voided[key] += len(deliveries) - len(valid)
        deliveries[:] = valid


def _may_be_lost(journal: Journal, sent: Sent, exported: set[str]) -> bool:
    if sent.id in exported:
        return True
    if sent.input_id:  # it comes again when the exported input is sent again
        first = journal.sent[sent.input_id]
        if not journal.originals(first) and _may_be_lost(journal, first, exported):
            return True
    # An export lacks what retention has deleted in the former generation.
    cluster = journal.scenario.cluster
    is_limited = cluster.retention_bytes or cluster.disk_bytes or journal.scenario.has_full_disk
    return any(
        sent.begin_s <= at_s and (is_limited or may_be_past_retention(journal, sent, at_s))
        for at_s in journal.trimmed_s
    )


def _is_void(journal: Journal, delivery: Delivery) -> bool:
    sent = journal.sent.get(delivery.id)
    if sent is None or not journal.find(*LOSING, during=(0.0, delivery.begin_s)):
        return False
    if delivery.begin_s < journal.lost_s.get(sent.id, 0.0):
        return True
    # The former generation goes on without the census until it learns of the switch.
    is_original = delivery.position.topic == sent.topic
    return is_original and all(it.position != delivery.position for it in journal.originals(sent))


def exports(journal: Journal) -> Iterator[str]:
    """An export holds only intact messages that were sent to their topics, or failed there."""
    for each in journal.exported:
        sent = journal.sent.get(each.id)
        if sent is None or each.body not in sent.bodies or each.topic not in _topics(journal, sent):
            yield f"an export of {each.topic} holds {each.body[:40]!r}, which nobody has sent there"


def _topics(journal: Journal, sent: Sent) -> set[str]:
    """Return the topic of a message, and the retry and dead-letter topics of its groups.

    Until its heartbeat, even a broadcasting group can have its expired messages dead-lettered.
    """
    groups = [it for it in journal.scenario.groups if sent.topic in it.topics]
    return {sent.topic} | {prefix + it.name for prefix in _GROUP_TOPIC_PREFIXES for it in groups}
