"""The rules for repeated deliveries: leases, the limit on retries, and dead letters."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator
from typing import Final

from jepsen_tests.sim.application.ledger.journal import (
    DEAD_LETTERS,
    MOVING_OFFSETS,
    Action,
    Copy,
    Delivery,
    Journal,
    Sent,
)
from jepsen_tests.sim.application.ledger.outcomes import ROUNDING_S, SEEN_WITHIN_S, may_have_expired
from jepsen_tests.sim.application.scenario import LEASING, Group

_REPEATING: Final[list[Action]] = [
    *MOVING_OFFSETS,
    *("replay-group", "replay-topic", "retire", "delete-topic"),
]
_FAILURES: Final = frozenset({"failed", "timed-out"})
_CRASHES: Final = frozenset({"crashed", "killed"})
_LATENCY_S: Final = 0.5  # the most by which a lease begins before its delivery, without faults
_LOST_RESPONSES_MAX: Final = 8  # with one message, while faults last


def dead_letters(journal: Journal) -> Iterator[str]:
    """A message becomes a dead letter only if it has used up its retries, or has expired."""
    for group, sent in itertools.product(journal.scenario.groups, journal.sent.values()):
        letters = journal.copies_in(DEAD_LETTERS + group.name, sent.id)
        if letters and not _may_be_dead_letter(journal, group, sent, letters[0].seen_s):
            yield f"{sent.id} became a dead letter of {group.name} at {letters[0].seen_s:.2f} s"
        elif len(letters) > 1 and not _may_repeat_letter(journal, group, sent, letters):
            yield f"{sent.id} became a dead letter of {group.name} {len(letters)} times"


def _may_repeat_letter(journal: Journal, group: Group, sent: Sent, letters: list[Copy]) -> bool:
    """Only an expired lease ends atomically with its dead letter.

    A client stores the dead letter and then acknowledges. Skipped time can end the lease between.
    """
    during = sent.begin_s, math.inf
    skips = journal.find("skip-time", during=(letters[0].seen_s - SEEN_WITHIN_S, letters[1].seen_s))
    is_interrupted = journal.scenario.faults or journal.ends[group.name] or skips
    return bool(
        group.kind not in LEASING
        or ((group.automatic or group.has_blocks) and is_interrupted)
        or len(journal.originals(sent)) > 1
        or may_have_expired(journal, sent, journal.now())
        or journal.find(*MOVING_OFFSETS, "replay-group", "retire", group=group.name, during=during)
    )


def _may_be_dead_letter(journal: Journal, group: Group, sent: Sent, at_s: float) -> bool:
    is_set = any(journal.values(sent.topic, "dead_letter_expired", sent.begin_s, at_s))
    if is_set and may_have_expired(journal, sent, at_s):
        return True
    if group.retry_max < 0 or group.kind in ("pull", "broadcasting"):
        return False
    deliveries = journal.deliveries[group.name, sent.id]
    # A consumer that has failed a lost message sends it to the retry topic itself.
    voided = journal.voided[group.name, sent.id]
    is_innocent = not voided and all(each.troubles <= {"hung", "crashed"} for each in deliveries)
    if group.kind not in LEASING:  # its neighbours' crashes, or a single one, do not count
        return not (group.fatal_max and is_innocent) and len(deliveries) + voided > group.retry_max
    counted = [
        it for it in deliveries if not ("snoozed" in it.troubles and _is_reported(journal, it))
    ]
    # A lease counts, even if its response never reached a handler.
    lost = journal.ends[group.name] + voided
    lost += _LOST_RESPONSES_MAX if journal.scenario.cluster.has_followers else 0
    if not group.automatic or journal.scenario.cluster.old_level:  # isolation needs level 5
        return len(counted) + lost > group.retry_max
    # Skipped time ends a running handler's lease, and it gets the next.
    skips = sum(
        len(journal.find("skip-time", during=(each.begin_s, min(each.end_s, at_s))))
        for each in deliveries
    )
    failures = sum(bool(group.output or it.troubles & _FAILURES) for it in counted) + voided
    if failures > group.retry_max:
        return True
    # Else a worker's job has crashed twice, the second time alone: not by a neighbour's fault.
    kills = (
        it for (name, _), each in journal.deliveries.items() if name == group.name for it in each
    )
    by_others = sum(it.id != sent.id and not it.troubles.isdisjoint(_CRASHES) for it in kills)
    lost += skips
    return lost > max(1, by_others) and len(counted) + lost > group.retry_max


def _is_reported(journal: Journal, delivery: Delivery) -> bool:
    """Return whether a job's outcome has certainly reached the broker within its lease."""
    scenario, group = journal.scenario, journal.scenario.group(delivery.group)
    begin_s, end_s = delivery.begin_s - _LATENCY_S, delivery.end_s + _LATENCY_S
    if scenario.faults or scenario.may_lack_room or delivery.exit_s <= end_s:
        return False
    is_leased = group.automatic or end_s - begin_s < group.lease_s
    return bool(is_leased) and not journal.find("skip-time", "switch", during=(begin_s, end_s))


def _is_counted_failure(journal: Journal, delivery: Delivery) -> bool:
    """A lease that expires before the report of a failure is a crash, which a worker gets back."""
    group, troubles = journal.scenario.group(delivery.group), delivery.troubles
    may_be_refunded = group.kind in LEASING and (group.automatic or group.has_blocks)
    has_failed = "failed" in troubles or troubles >= {"hung", "timed-out"}
    return has_failed and (not may_be_refunded or _is_reported(journal, delivery))


def _leases(journal: Journal) -> Iterator[tuple[Group, Delivery, Delivery]]:
    """Yield the successive leases of each stored copy, unless the operator came between them."""
    for (name, _), deliveries in journal.deliveries.items():
        group = journal.scenario.group(name)
        for first, second in itertools.pairwise(deliveries if group.kind in LEASING else ()):
            during = first.begin_s - _LATENCY_S, second.begin_s
            if first.position == second.position and not journal.find(
                *MOVING_OFFSETS, group=name, during=during
            ):
                yield group, first, second


def retry_limit(journal: Journal) -> Iterator[str]:
    """A group without retries does not get a leased message again after its handler has failed."""
    for group, first, second in _leases(journal):
        if group.retry_max == 0 and _is_counted_failure(journal, first):
            yield f"{group.name} has no retries, but got {first.id} again at {second.begin_s:.2f} s"


def retry_count(journal: Journal) -> Iterator[str]:
    """A lone, undisturbed member does not get a message again that has used up its retries."""
    if journal.scenario.faults or journal.scenario.may_lack_room:
        return
    for (name, message_id), deliveries in journal.deliveries.items():
        group, sent = journal.scenario.group(name), journal.sent[message_id]
        is_limited = group.retry_max >= 0 and group.kind not in ("pull", "broadcasting")
        if not is_limited or len(group.members) > 1 or len(journal.originals(sent)) > 1:
            continue
        operations = journal.find(*_REPEATING, during=(sent.begin_s, math.inf))
        until_s = min((each.begin_s for each in operations), default=math.inf)
        counted = [
            each
            for each in deliveries
            if each.started_s == deliveries[0].started_s and each.begin_s < until_s
        ]
        if sum(_is_counted_failure(journal, each) for each in counted[:-1]) > group.retry_max:
            yield f"{name} has {group.retry_max} retries, but got {sent.id} {len(counted)} times"


def receipts(journal: Journal) -> Iterator[str]:
    """A receipt handle is valid until its lease ends, also after a failover."""
    for each in itertools.chain.from_iterable(journal.deliveries.values()):
        if each.refused_s == math.inf or not journal.has_steady_clocks:
            continue
        during = each.requested_s, each.refused_s
        copies = journal.copies[each.id]
        is_void = journal.find(*_REPEATING, "release", "purge", during=during) or any(
            copy.removal is not None and copy.removal.at_s <= each.refused_s for copy in copies
        )
        lease_s = journal.scenario.group(each.group).lease_s
        if not is_void and journal.elapsed_max(*during) + _LATENCY_S < lease_s:
            yield f"{each.group} could not acknowledge {each.id} at {each.refused_s:.2f} s"


def leases(journal: Journal) -> Iterator[str]:
    """A message does not come again during its lease, or after an acknowledgement within it."""
    if journal.scenario.faults:
        return  # a response may have taken as long as the lease
    for group, first, second in _leases(journal):
        begin_s, lease_s = first.begin_s - _LATENCY_S, group.lease_s
        is_acknowledged = first.acknowledged_s < second.begin_s
        if is_acknowledged and journal.elapsed_max(begin_s, first.acknowledged_s) < lease_s:
            yield f"{group.name} got {first.id} at {second.begin_s:.2f} s, after acknowledging it"
        is_running = second.begin_s < first.processed_s < math.inf
        if group.automatic:  # the lease is renewed, except while time is skipped
            lease_s += second.begin_s - begin_s
        if is_running and journal.elapsed_max(begin_s, second.begin_s) < lease_s:
            yield f"{group.name} got {first.id} at {second.begin_s:.2f} s, during its lease"


def succeeds_once(journal: Journal) -> Iterator[str]:
    """A job whose success has reached the broker does not succeed again, even after a retry now."""
    for (name, message_id), deliveries in journal.deliveries.items():
        sent, done = (
            journal.sent[message_id],
            [it for it in deliveries if it.processed_s < math.inf],
        )
        group = journal.scenario.group(name)
        if group.kind not in LEASING or len(journal.originals(sent)) > 1:
            continue
        for first, second in itertools.pairwise(done):
            during = sent.begin_s, second.begin_s
            is_repeated = journal.find(*_REPEATING, "release", group=name, during=during)
            is_acknowledged = group.automatic or group.has_blocks or first.acknowledged_s < math.inf
            if is_acknowledged and _is_reported(journal, first) and not is_repeated:
                yield f"{name} processed {sent.id} again at {second.begin_s:.2f} s"


def time_limit(journal: Journal) -> Iterator[str]:
    """A handler is cancelled at its time limit."""
    for each in itertools.chain.from_iterable(journal.deliveries.values()):
        limit_s = journal.scenario.group(each.group).timeout_s or math.inf
        if min(each.end_s, each.exit_s, journal.now()) - each.begin_s > limit_s + ROUNDING_S:
            yield f"{each.group} ran {each.id} from {each.begin_s:.2f} s beyond its time limit"


def commits(journal: Journal) -> Iterator[str]:
    """A member that starts later does not get a message that its group's offset has passed."""
    for (name, message_id), deliveries in journal.deliveries.items():
        if journal.scenario.group(name).kind == "lite":
            continue  # the offset in a parent does not cover every lite topic
        passes = {copy.position: copy.passed_s.get(name) for copy in journal.copies[message_id]}
        for each in deliveries:
            passed_s = passes.get(each.position)
            if passed_s is not None and passed_s < each.started_s:
                during = passed_s - SEEN_WITHIN_S, math.inf
                if not journal.find(*MOVING_OFFSETS, "release", group=name, during=during):
                    yield f"{name} got {each.id} again, after a commit at {passed_s:.2f} s"
