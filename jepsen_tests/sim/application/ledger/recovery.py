"""The rules for `site recover`. `switches` makes the groups owed each recovered message."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Final

from jepsen_tests.sim.application.ledger.journal import LOSING, Copy, Journal, Sent
from jepsen_tests.sim.application.ledger.switches import latest_exports
from jepsen_tests.sim.application.scenario import ReplaceReplica

_LATENESS_S: Final = 3.0
_WITH_IDS: Final = ("dedup-id", "outbox", "ack-and-send")


def counted_together(journal: Journal, sent: Sent) -> list[list[Copy]]:
    """Return the sets of copies that each count as a message stored once.

    The new generation may have got a lost message from its producer, too. Only a deduplication id
    keeps the recovery from storing it once more.
    """
    copies = journal.originals(sent)
    if sent.kind in _WITH_IDS and not sent.has_varying_ids:
        return [copies]
    recovered: dict[bytes, list[Copy]] = {}
    for copy in copies:
        recovered.setdefault(copy.body if copy.is_recovered else b"", []).append(copy)
    return [*recovered.values()]


def only_chosen(journal: Journal) -> Iterator[str]:
    """A recovery sends no discarded message, retry or dead letter."""
    chosen = {each.id for each in journal.exported if each.may_be_sent}
    for message_id, copies in journal.copies.items():
        if message_id not in chosen and any(copy.is_recovered for copy in copies):
            yield f"{message_id} was recovered, although no recovery had it to send"


def identities(journal: Journal) -> Iterator[str]:
    """A recovered message has the ids with which the former generation had stored it."""
    for sent in journal.sent.values():
        copies, former = journal.originals(sent), journal.lost_identities[sent.id]
        if sent.kind in ("single", "batch"):
            is_sent = any(each.is_recovered for each in latest_exports(journal, sent))
            # The timer of a producer's retry may have come before the recovered one.
            copies = copies if sent.status == "recovered" or (is_sent and not sent.delay_s) else []
        else:  # its producer or a check-back may have stored it in the place of the recovery
            copies = [copy for copy in copies if copy.is_recovered and not sent.has_varying_ids]
        if copies and former and former.isdisjoint(copy.identity for copy in copies):
            yield f"{sent.id} was recovered as {copies[-1].identity}, but was {min(former)}"


def order(journal: Journal) -> Iterator[str]:
    """One recovery stores the messages of a sequence in the order of their sends."""
    last: dict[tuple[object, ...], Copy] = {}
    for sent in journal.sent.values():
        copies = journal.originals(sent)
        switches = {each.at_s for each in journal.exported if each.id == sent.id}
        if sent.sequence and sent.status == "recovered" and len(copies) == len(switches) == 1:
            [copy] = copies
            key = sent.sequence, copy.position[:3], copy.is_recovered, *switches
            earlier, last[key] = last.get(key), copy
            if earlier is not None and earlier.position > copy.position:
                yield f"{sent.id} at {copy.position} overtook {earlier.id} at {earlier.position}"


def due_times(journal: Journal) -> Iterator[str]:
    """A recovered message does not begin its delay again. The rule `not-early` covers the rest."""
    if journal.scenario.faults != {"site-loss"} or journal.scenario.may_lack_room:
        return
    for each in (it for it in journal.exported if it.id in journal.sent):  # not Celery's tasks
        sent = journal.sent[each.id]
        is_timed = each.is_recovered and sent.delay_s and sent.kind != "outbox"
        for copy in journal.originals(sent)[:1] if is_timed else ():
            by_s = copy.seen_s - _LATENESS_S
            is_due = each.settled_s < by_s and journal.elapsed_min(sent.end_s, by_s) > sent.delay_s
            during = each.settled_s, copy.seen_s
            if is_due and not journal.find(*LOSING, "switch", "retire", during=during):
                yield f"{sent.id} with a delay of {sent.delay_s:g} s came at {copy.seen_s:.2f} s"


def warnings(journal: Journal) -> Iterator[str]:
    """`doctor` reports lost messages until they are sent or discarded, and no longer."""
    scenario = journal.scenario
    is_replaced = any(isinstance(step, ReplaceReplica) for step in scenario.steps)
    for diagnosis in journal.diagnoses:
        at_s = diagnosis.begin_s
        waiting = [each for each in journal.exported if each.at_s <= at_s < each.settled_s]
        if diagnosis.reports_loss and not waiting:
            yield f"at {at_s:.2f} s, doctor reported lost messages, but none was waiting"
        if diagnosis.reports_loss or scenario.faults != {"site-loss"} or is_replaced:
            continue  # the replica with the export may not have responded, or have a new disk
        since_s = max((each.at_s for each in waiting), default=math.inf)
        if waiting and not journal.find("restore", "retire", during=(since_s, at_s)):
            yield f"at {at_s:.2f} s, doctor did not report the lost {waiting[-1].id}"
