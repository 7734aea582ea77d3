"""The rules for what the diagnostic tools claim. "Unknown" never contradicts the ledger."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator
from typing import Final

from jepsen_tests.sim.application.ledger.journal import (
    DEAD_LETTERS,
    LOSING,
    UNEXPLAINED,
    Action,
    Explanation,
    Journal,
)
from jepsen_tests.sim.application.ledger.outcomes import is_untouched

_UNFINISHED: Final = (
    "Queued",
    "In flight",
    "No consumer",
    "Failing",
    "Retry scheduled",
    "Crash loop",
    "Withheld",
)
_UNLISTED: Final = ("broadcasting", "pull")  # their start stores no offsets
_FORGETTING: Final[list[Action]] = [
    *("reset-latest", "delete-group", "delete-topic", "release", "retire", "restore")
]
_ORDERED: Final = frozenset({"Skipped", "Routed", "Paused", "Disabled"})  # by an operator
_REFUSING: Final[list[Action]] = ["delete-group", "delete-topic", "retire", "restore"]
_NARROWER_FILTER: Final = "dledger consumer filter"
_DELIVERY_QUOTA: Final = "delivery_messages_per_second"
_ANSWERED_S: Final = 0.5  # the first attempt of a send has its response by then
_SETTLED_S: Final = 2.0  # after this time, every replica shows an acknowledgement


def explanations(journal: Journal) -> Iterator[str]:
    """`message explain` agrees with what has happened to a message."""
    for claim in journal.explanations:
        if fact := _contradiction(journal, claim):
            yield (
                f"at {claim.end_s:.2f} s, {claim.id} in {claim.group} was explained as "
                f"{claim.text!r}, but {fact}"
            )


def _contradiction(journal: Journal, claim: Explanation) -> str:
    group, sent = journal.scenario.group(claim.group), journal.sent[claim.id]
    deliveries = [d for d in journal.deliveries[group.name, sent.id] if d.begin_s <= claim.end_s]
    before = 0.0, claim.end_s
    if journal.find("restore", during=(claim.begin_s, math.inf)):
        return ""  # the restore has voided the facts
    if claim.cause == "Acknowledged":
        # A call of ack-and-send can succeed without the handler learning of it.
        is_done = any(each.processed_s <= claim.end_s or group.output for each in deliveries)
        return "" if is_done else "no handler had processed it"
    if claim.cause == "Dead letter":
        return "" if journal.copies_in(DEAD_LETTERS + group.name, sent.id) else "it never was one"
    if claim.cause == "Filtered out":
        return "" if group.tag not in ("*", sent.tag) else "it matches the filter"
    if claim.cause == "Skipped by reset":
        resets = journal.find("reset-latest", "reset-earliest", group=group.name, during=before)
        return "" if resets else "there was no reset"
    if claim.cause in _ORDERED:
        is_ordered = {
            "Skipped": journal.cancels(group.name, sent, claim.end_s),
            "Paused": _may_be_paused(journal, group.name, claim.begin_s, claim.end_s),
        }.get(claim.cause)
        return "" if is_ordered else "the operator had not done that"
    if claim.cause == "Refused" and _DELIVERY_QUOTA in claim.text:
        return "" if _may_be_throttled(journal, claim.begin_s) else "there was no such quota"
    if claim.cause == "Refused" and _NARROWER_FILTER in claim.text:
        return "" if group.old_version_s else "all members have the same filter"
    if claim.cause in (UNEXPLAINED, "Refused"):
        is_deleted = any(copy.removal for copy in journal.copies[sent.id])
        is_disturbed = journal.scenario.faults or journal.find(*_REFUSING, during=before)
        return "" if is_deleted or is_disturbed else "nothing was wrong"
    if claim.cause == "Replayed":
        replays = journal.find("replay-group", "replay-topic", group=group.name, during=before)
        return "" if replays or len(journal.originals(sent)) > 1 else "there was no replay"
    if claim.cause == "Before start":
        return "" if group.consume_from != "earliest" else "the group starts at the oldest message"
    if claim.cause in _UNFINISHED and len(journal.copies[sent.id]) == 1:
        has_retry = group.output or any(each.troubles for each in deliveries)
        times = [each.acknowledged_s for each in deliveries]
        if group.kind in ("pull", "ordered") or (group.kind == "push" and not has_retry):
            times += (journal.copies[sent.id][0].passed_s.get(group.name, math.inf),)
        is_done = min(times, default=math.inf) <= claim.begin_s - _SETTLED_S
        moves = journal.find("reset-earliest", "delete-group", "restore", during=before)
        return (
            "it was acknowledged" if is_done and not moves and not journal.scenario.faults else ""
        )
    return ""


def _may_be_paused(journal: Journal, group: str, begin_s: float, end_s: float) -> bool:
    resumes = journal.find("resume", group=group, during=(0.0, begin_s))
    since_s = max((it.begin_s for it in resumes if it.done_s <= begin_s - _SETTLED_S), default=0.0)
    if journal.scenario.faults or journal.find("restore", during=(since_s, end_s)):
        since_s = 0.0
    return bool(journal.find("pause", group=group, during=(since_s, end_s)))


def _may_be_throttled(journal: Journal, at_s: float) -> bool:
    """Return whether the team has a quota of deliveries that the operator has yet to raise."""
    raises = journal.find("raise-team-quota", during=(0.0, at_s))
    is_raised = any(each.done_s <= at_s - _SETTLED_S for each in raises)
    is_undone = journal.find(*LOSING, during=(0.0, at_s))
    return journal.scenario.cluster.team_quota == _DELIVERY_QUOTA and bool(
        is_undone or not is_raised
    )


def lags(journal: Journal) -> Iterator[str]:
    """`consumer why` names each topic with a message that a consumer group has yet to get."""
    if journal.scenario.faults or journal.find(*_FORGETTING, during=(0.0, math.inf)):
        return
    for report, sent in itertools.product(journal.lag_reports, journal.sent.values()):
        group, by_s = journal.scenario.group(report.group), report.begin_s - _SETTLED_S
        has_started = min(journal.starts[group.name, sent.topic], default=math.inf) <= by_s
        if sent.topic in report.topics or group.kind in _UNLISTED or not has_started:
            continue
        for copy in journal.originals(sent):
            if copy.seen_s <= by_s and is_untouched(journal, sent, copy, [group], report.end_s):
                yield f"at {report.end_s:.2f} s, {group.name} had no lag, but lacked {sent.id}"


def causes(journal: Journal) -> Iterator[str]:
    """`consumer why` names no cause that the scenario lacks."""
    for report in journal.lag_reports:
        is_paused = _may_be_paused(journal, report.group, report.begin_s, report.end_s)
        for cause in sorted(report.causes & (_ORDERED - {"Paused"} if is_paused else _ORDERED)):
            yield f"at {report.end_s:.2f} s, the lag of {report.group} was explained as {cause!r}"


def diagnoses(journal: Journal) -> Iterator[str]:
    """`doctor` reports a problem while a topic refuses sends for its backlog."""
    if journal.scenario.faults:
        return  # the leader may not have responded to `doctor`
    if journal.scenario.may_lack_room:
        return  # a send may wait behind one that another limit refuses, and not be repeated
    refusals = journal.failures("would exceed backlog")
    for diagnosis, (sent, refusal) in itertools.product(journal.diagnoses, refusals):
        topic, at_s = sent.topic, diagnosis.begin_s
        is_refusing = refusal.begin_s + _ANSWERED_S <= at_s <= refusal.end_s - _ANSWERED_S
        if not is_refusing or any(topic in text for _, text in diagnosis.problems):
            continue
        since_s = refusal.begin_s - _SETTLED_S
        is_changed = any(
            each.begin_s <= at_s and each.end_s >= since_s for each in journal.operations
        )
        if not is_changed and not _has_accepted(journal, topic, refusal.begin_s, at_s + 1.0):
            yield f"doctor found no problem at {at_s:.2f} s, despite: {refusal.error}"


def _has_accepted(journal: Journal, topic: str, begin_s: float, end_s: float) -> bool:
    copies = (copy for each in journal.copies.values() for copy in each)
    return any(copy.position.topic == topic and begin_s <= copy.seen_s <= end_s for copy in copies)
