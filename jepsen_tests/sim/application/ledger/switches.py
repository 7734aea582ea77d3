"""The effect of forced switches and lost majorities. The census has dropped the lost copies.

An acknowledged message may be missing only if it is in an export that no recovery has sent, or if
a survivor had yet to get it. All other rules then apply to the new generation, so a consumer that
skips one of its messages is still owed it.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

from jepsen_tests.sim.application.ledger.journal import (
    GROUP_TOPIC_PREFIXES,
    LOSING,
    Delivery,
    Exported,
    Journal,
    Sent,
)
from jepsen_tests.sim.application.ledger.outcomes import may_be_past_retention


def stored_ids(journal: Journal) -> set[str]:
    """Return the messages that are in the log of their broker group. Call it after a census."""
    return {
        sent.id
        for sent in journal.sent.values()
        if journal.originals(sent)
        or (sent.status == "acknowledged" and sent.kind not in ("outbox", "ack-and-send"))
    }


def void_lost(journal: Journal) -> None:
    """Void what only a former generation has stored or delivered. Call it after a census."""
    for sent in journal.sent.values():
        if sent.status != "acknowledged" or _is_kept(journal, sent):
            continue
        latest = latest_exports(journal, sent)
        is_recovered = any(each.is_recovered for each in latest)
        if is_recovered and not _may_be_trimmed(journal, sent, latest[0].at_s):
            sent.status = "recovered"
        elif _may_be_lost(journal, sent):
            sent.status = "unknown"
    for key, deliveries in journal.deliveries.items():
        valid = [each for each in deliveries if not is_void(journal, each)]
        journal.voided[key] += len(deliveries) - len(valid)
        deliveries[:] = valid


def may_be_undone(journal: Journal, sent: Sent) -> bool:
    """Return whether a switch, a lost majority or a restore may have undone a send."""
    is_restored = journal.find("restore", during=(sent.begin_s, math.inf))
    return bool(is_restored) or _may_be_lost(journal, sent)


def _is_kept(journal: Journal, sent: Sent) -> bool:
    return any(not copy.is_recovered for copy in journal.originals(sent))


def latest_exports(journal: Journal, sent: Sent) -> list[Exported]:
    """Return a message's lines in the exports of the last switch that has lost it."""
    found = [each for each in journal.exported if each.id == sent.id and not each.is_retry]
    return [each for each in found if each.at_s == found[-1].at_s]


def _may_be_lost(journal: Journal, sent: Sent) -> bool:
    if sent.id in journal.unreplicated or latest_exports(journal, sent):
        return True
    if sent.input_id:  # it comes again when the exported input is sent again
        first = journal.sent[sent.input_id]
        if not _is_kept(journal, first) and _may_be_lost(journal, first):
            return True
    return _may_be_trimmed(journal, sent, sent.begin_s)


def _may_be_trimmed(journal: Journal, sent: Sent, since_s: float) -> bool:
    """An export lacks what retention has deleted in the former generation."""
    cluster = journal.scenario.cluster
    is_limited = cluster.retention_bytes or cluster.disk_bytes or journal.scenario.has_full_disk
    return any(
        since_s <= at_s and (is_limited or may_be_past_retention(journal, sent, at_s))
        for at_s in journal.trimmed_s
    )


def is_void(journal: Journal, delivery: Delivery) -> bool:
    """Return whether a delivery is of a lost copy. Its process must have run during the loss."""
    sent = journal.sent.get(delivery.id)
    if sent is None or not journal.find(*LOSING, during=(delivery.started_s, delivery.begin_s)):
        return False
    if delivery.begin_s < journal.lost_s.get(sent.id, 0.0):
        return True
    # The former generation goes on without the census until it learns of the switch.
    return delivery.position.topic == sent.topic and not any(
        it.position == delivery.position and it.is_recovered == delivery.is_recovered
        for it in journal.originals(sent)
    )


def exports(journal: Journal) -> Iterator[str]:
    """An export holds only intact messages that were sent to their topics, or failed there."""
    for each in (it for it in journal.exported if not journal.scenario.is_for_celery(it.topic)):
        sent = journal.sent.get(each.id)
        if sent is None or each.body not in sent.bodies or each.topic not in _topics(journal, sent):
            yield f"an export of {each.topic} holds {each.body[:40]!r}, which nobody has sent there"


def _topics(journal: Journal, sent: Sent) -> set[str]:
    """Return the topic of a message, and the retry and dead-letter topics of its groups.

    Until its heartbeat, even a broadcasting group can have its expired messages dead-lettered.
    """
    groups = [it for it in journal.scenario.groups if sent.topic in it.topics]
    return {sent.topic} | {prefix + it.name for prefix in GROUP_TOPIC_PREFIXES for it in groups}
