"""The outcome of each message in each consumer group.

A group is owed every acknowledged message of its topics. The debt ends when the handler has
processed the message, when it waits as a dead letter, or when a rule that the user configured has
allowed the group to miss it.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from enum import Enum
from typing import Final

from jepsen_tests.sim.application.ledger.journal import (
    ABANDONED,
    DEAD_LETTERS,
    LOSING,
    TASKS_ONLY,
    TRUNCATING,
    Action,
    Copy,
    Journal,
    Removal,
    Sent,
)
from jepsen_tests.sim.application.scenario import Group, fault_of

ROUNDING_S: Final = 0.005
SEEN_WITHIN_S: Final = 0.5  # how late the census sees a copy while a leader serves
TRANSACTION_CHECKS_S: Final = 30.0  # 15 checks, 2 s apart
_DELIVERING_ANEW: Final[list[Action]] = [
    *("replay-group", "replay-topic", "reset-earliest", "retire", *LOSING)
]
_RELEASING: Final[list[Action]] = ["release", "delete-group", "delete-topic"]


class Outcome(Enum):
    """What has become of a message in a consumer group."""

    OWED = "still owed"
    PROCESSED = "processed"
    DEAD_LETTER = "a dead letter"
    FILTERED = "rejected by the filter"
    EXPIRED = "expired"
    DELETED = "deleted"
    SKIPPED = "skipped by the operator, or sent before the group started"


def output_id(group: Group, message_id: str) -> str:
    """Return the id of the message that a group's handler sends for an input."""
    return f"{message_id}>{group.name}"


def debts(journal: Journal) -> Iterator[tuple[Group, Sent]]:
    """Yield each consumer group with each acknowledged or stored message of its topics."""
    for group in journal.scenario.groups:
        topics = group.topics
        for sent in journal.sent.values():
            if sent.topic in topics and (sent.is_promised or journal.originals(sent)):
                yield group, sent


def owed(journal: Journal) -> Iterator[tuple[Group, Sent]]:
    """Yield the deliveries that are still owed."""
    for group, sent in debts(journal):
        if outcome(journal, group, sent) is Outcome.OWED or _is_owed_again(journal, group, sent):
            yield group, sent


def missing(journal: Journal) -> Iterator[Sent]:
    """Yield the acknowledged messages that have yet to enter their topics."""
    for sent in journal.sent.values():
        if sent.is_promised and not journal.originals(sent):
            is_deleted = journal.find("delete-topic", topic=sent.topic, during=_since(sent))
            if not is_deleted and not _is_abandoned(journal, sent):
                yield sent


def describe(journal: Journal, group: Group, sent: Sent) -> str:
    """Return what is known about a message in a consumer group."""
    facts = [f"{group.name} is owed {sent.id}, sent at {sent.begin_s:.2f} s"]
    for copy in journal.copies[sent.id]:
        facts.append(f"stored at {copy.position}")
        if group.name in copy.passed_s:
            facts[-1] += f", passed at {copy.passed_s[group.name]:.2f} s"
        if copy.removal is not None:
            facts[-1] += f", removed at {copy.removal.at_s:.2f} s ({copy.removal.cause})"
    facts += [f"delivered at {d.begin_s:.2f} s" for d in journal.deliveries[group.name, sent.id]]
    return "; ".join(facts)


def outcome(journal: Journal, group: Group, sent: Sent) -> Outcome:
    """Return what has become of a message in a consumer group so far."""
    if group.tag not in ("*", sent.tag):
        return Outcome.FILTERED
    if _is_processed(journal, group, sent):
        return Outcome.PROCESSED
    letters = journal.copies_in(DEAD_LETTERS + group.name, sent.id)
    replays = journal.find("replay-group", "replay-topic", group=group.name, during=_since(sent))
    replays = [each for each in replays if any(each.letter == c.position for c in letters)]
    replayed = {each.letter for each in replays if each.done_s < math.inf}
    if any(copy.position not in replayed and _has_stayed(journal, copy) for copy in letters):
        return Outcome.DEAD_LETTER
    if journal.find("delete-topic", topic=sent.topic, during=_since(sent)) and all(
        copy.removal is not None for copy in journal.originals(sent)
    ):
        return Outcome.DELETED
    # Deleting a group deletes its retries and dead letters.
    received = [each.begin_s for each in journal.deliveries[group.name, sent.id]]
    received += [copy.seen_s - SEEN_WITHIN_S for copy in letters]
    if received and journal.find(
        "delete-group", group=group.name, during=(min(received), math.inf)
    ):
        return Outcome.SKIPPED
    if _is_before_start(journal, group, sent):
        return Outcome.SKIPPED
    copies = _copies_for(journal, group, sent)
    if not copies:
        return Outcome.DELETED if _is_abandoned(journal, sent) else Outcome.OWED
    if to_topic := [each.begin_s for each in replays if each.action == "replay-topic"]:
        copies = [copy for copy in copies if copy.seen_s >= max(to_topic)]
    found = [_outcome_of_copy(journal, group, sent, copy) for copy in copies]
    return Outcome.OWED if not found or Outcome.OWED in found else found[-1]


def may_have_expired(journal: Journal, sent: Sent, by_s: float) -> bool:
    """Return whether a message's time to live can have ended."""
    ttl_s = sent.ttl_s or min(journal.values(sent.topic, "ttl_s", sent.begin_s, by_s))
    return age_max(journal, sent, by_s) >= ttl_s


def age_max(journal: Journal, sent: Sent, at_s: float) -> float:
    """Return the longest time for which a message can have been in its topic."""
    delay_s = sent.delay_s if journal.has_steady_clocks else 0.0
    return journal.elapsed_max(sent.begin_s, at_s) - delay_s + ROUNDING_S


def may_be_past_retention(journal: Journal, sent: Sent, at_s: float) -> bool:
    """Return whether a message can be as old as its retention time."""
    retention_s = min(journal.values(sent.topic, "retention_s", at_s, at_s))
    return age_max(journal, sent, at_s) >= retention_s


def is_kept(journal: Journal, sent: Sent, at_s: float) -> bool:
    """Return whether a message was certainly kept until consumed."""
    least = min(journal.values(sent.topic, "keep_until_consumed", at_s, at_s))
    return least >= (TASKS_ONLY if sent.is_task else True)


def kept_bytes_max(journal: Journal, broker_name: str) -> int:
    """Return the size of the dead letters and the kept messages that may stay after the drain."""
    return sum(
        copy.size_bytes
        for sent in journal.sent.values()
        for copy in journal.copies[sent.id]
        if copy.removal is None and copy.position.broker_name == broker_name
        if copy.position.topic != sent.topic or may_stay(journal, sent)
    )


def may_stay(journal: Journal, sent: Sent) -> bool:
    """Return whether a message may be kept for a consumer group that never comes."""
    may_be_kept = any(journal.values(sent.topic, "keep_until_consumed", 0.0, math.inf))
    return may_be_kept and not journal.scenario.is_consumed(sent.topic)


def is_untouched(
    journal: Journal, sent: Sent, copy: Copy, groups: Iterable[Group], at_s: float
) -> bool:
    """Return whether a message is stored, and none of some groups can have got or skipped it."""
    if copy.removal is not None and copy.removal.at_s <= at_s:
        return False
    if len(journal.copies[sent.id]) > 1 or may_have_expired(journal, sent, at_s):
        return False
    return all(
        group.tag in ("*", sent.tag)
        and not journal.purges(group.name, sent, at_s)
        and not journal.cancels(group.name, sent, at_s)
        and group.consume_from == "earliest"
        and copy.passed_s.get(group.name, math.inf) > at_s + SEEN_WITHIN_S
        and all(each.begin_s > at_s for each in journal.deliveries[group.name, sent.id])
        for group in groups
    )


def _copies_for(journal: Journal, group: Group, sent: Sent) -> list[Copy]:
    copies = journal.originals(sent)
    return [copy for copy in copies if group.kind != "lite" or copy.only_for in ("", group.name)]


def _since(sent: Sent) -> tuple[float, float]:
    return sent.begin_s, math.inf


def _is_processed(journal: Journal, group: Group, sent: Sent) -> bool:
    if group.output and journal.copies_in(group.output, output_id(group, sent.id)):
        return True  # whatever the call of ack-and-send has returned
    if (group.output, output_id(group, sent.id)) in journal.lost_copies_s:
        return True  # the input stays acknowledged if only the output's broker group loses data
    return any(each.processed_s < math.inf for each in journal.deliveries[group.name, sent.id])


def _has_stayed(journal: Journal, letter: Copy) -> bool:
    """Return whether a dead letter is stored, or was until the operator deleted it."""
    if letter.removal is None:
        return True
    return bool(journal.find("delete-letters", during=(letter.seen_s, letter.removal.at_s)))


def _is_abandoned(journal: Journal, sent: Sent) -> bool:
    """Return whether the broker has given up a transaction whose producer may have been unheard."""
    scenario = journal.scenario
    return any(
        journal.elapsed_max(sent.begin_s, copy.seen_s) >= TRANSACTION_CHECKS_S
        and (
            scenario.faults
            or journal.find("skip-time", "restore", during=(sent.begin_s, copy.seen_s))
        )
        for copy in journal.copies_in(ABANDONED, sent.id)
    )


def _is_first_of_kept_topic(journal: Journal, group: Group, sent: Sent) -> bool:
    """Return whether a group without a setting is the only one of a topic that has stayed kept."""
    others = (each for each in journal.scenario.groups if each.kind != "broadcasting")
    return (
        group.consume_from is None
        and [each for each in others if sent.topic in each.topics] == [group]
        and min(journal.values(sent.topic, "keep_until_consumed", *_since(sent))) >= True
    )


def _is_before_start(journal: Journal, group: Group, sent: Sent) -> bool:
    """Return whether a group that starts from the latest offset may have started after a send."""
    if group.consume_from == "earliest" or _is_first_of_kept_topic(journal, group, sent):
        return False
    seen_s = max((copy.seen_s for copy in journal.originals(sent)), default=sent.begin_s)
    # A released group is new to a topic that is created again.
    passes = (copy.passed_s.get(group.name, math.inf) for copy in journal.originals(sent))
    during = 0.0, max(passes, default=math.inf)
    deletions = journal.find("delete-group", "release", group=group.name, during=during)
    created_s = max((each.end_s for each in deletions), default=0.0)
    starts = [at_s for at_s in journal.starts[group.name, sent.topic] if at_s >= created_s]
    faults = (step.at_s for step in journal.scenario.steps if fault_of(step))
    if min(faults, default=math.inf) < min(starts, default=math.inf):
        # Without a leader, the promise depends on how long the first member stays alive.
        starts = [
            each.begin_s
            for (name, _), deliveries in journal.deliveries.items()
            for each in deliveries
            if name == group.name
            and any(each.position[:3] == copy.position[:3] for copy in journal.originals(sent))
        ]
    first_s = min((at_s for at_s in starts if at_s >= created_s), default=math.inf)
    return min(sent.begin_s, seen_s) <= first_s


def _outcome_of_copy(journal: Journal, group: Group, sent: Sent, copy: Copy) -> Outcome:
    is_broadcasting = group.kind == "broadcasting"
    passed_s = journal.now() if is_broadcasting else copy.passed_s.get(group.name)
    if passed_s is not None and _expires(journal, group, sent, passed_s):
        return Outcome.EXPIRED
    stored = _since(sent) if journal.scenario.faults else (copy.seen_s - SEEN_WITHIN_S, math.inf)
    resets = journal.find("reset-latest", topic=sent.topic, group=group.name, during=stored)
    is_purged = any(each.end_s >= stored[0] for each in journal.purges(group.name, sent))
    is_cancelled = any(
        it.letter in (None, copy.position) for it in journal.cancels(group.name, sent)
    )
    if is_purged or is_cancelled or (resets and passed_s is not None):
        return Outcome.SKIPPED
    removal = copy.removal
    if removal is None:
        return Outcome.OWED
    if removal.cause == "topic-deleted":
        return Outcome.DELETED
    if removal.cause == "retired" and copy is not journal.originals(sent)[-1]:
        return Outcome.DELETED  # it was moved, and the group is owed the new copy
    # The offset in a parent does not cover the lite topics that only other groups read.
    is_passed = removal.offsets.get(group.name, -1) > copy.position.offset
    if group.kind != "lite" and is_passed and not _may_have_reappeared(journal, group, sent):
        return Outcome.OWED  # the group has skipped it, or waits for its retry
    must_wait = removal.cause == "retired" or is_kept(journal, sent, removal.at_s)
    if must_wait and _is_waited_for(journal, group, sent, removal):
        return Outcome.OWED
    return Outcome.DELETED


def _may_have_reappeared(journal: Journal, group: Group, sent: Sent) -> bool:
    """Return whether a pull consumer may have passed a message whose deletion was then lost."""
    if group.kind != "pull":
        return False
    return (group.name, sent.id) in journal.undone or any(
        may_be_past_retention(journal, sent, min(each.end_s, journal.now()))
        for each in journal.find(*TRUNCATING, during=_since(sent))
    )


def _expires(journal: Journal, group: Group, sent: Sent, passed_s: float) -> bool:
    """Return whether a group may have passed a message because of its time to live."""
    if not may_have_expired(journal, sent, passed_s):
        return False
    if group.kind == "broadcasting":
        return True
    is_leased = group.kind == "simple" and journal.deliveries[group.name, sent.id]
    if is_leased and not journal.find(*_DELIVERING_ANEW, group=group.name, during=_since(sent)):
        return False  # the time to live limits only the wait for the first delivery
    return not all(journal.values(sent.topic, "dead_letter_expired", sent.begin_s, passed_s))


def _is_waited_for(journal: Journal, group: Group, sent: Sent, removal: Removal) -> bool:
    """Return whether a message's topic certainly had to wait for a consumer group."""
    topic = sent.topic
    if group.kind == "broadcasting":
        return False
    uses = [
        each.begin_s
        for (name, message_id), deliveries in journal.deliveries.items()
        if name == group.name and journal.sent[message_id].topic == topic
        for each in deliveries
        if each.begin_s <= removal.at_s and each.position.topic == topic
    ]
    if group.kind != "pull" and not journal.scenario.faults:  # its subscription has arrived
        uses += [at_s for at_s in journal.starts[group.name, topic] if at_s + 1.0 <= removal.at_s]
    # A forced switch may have lost the record that the group reads this topic.
    uses = [at_s for at_s in uses if not journal.find(*TRUNCATING, during=(at_s, at_s))]
    if sent.is_task and group.name == topic and removal.cause != "retired":
        uses.append(0.0)  # a task queue waits for the group of its own name
    if not uses:
        return False
    during = max(uses) - group.lease_s, removal.at_s
    return not journal.find(*_RELEASING, topic=topic, group=group.name, during=during)


def _is_owed_again(journal: Journal, group: Group, sent: Sent) -> bool:
    """Return whether a reset to the earliest offset has yet to deliver a stored message again."""
    now_s, name = journal.now(), group.name
    resets = journal.find("reset-earliest", topic=sent.topic, group=name, during=_since(sent))
    if not resets or group.tag not in ("*", sent.tag) or may_have_expired(journal, sent, now_s):
        return False
    reset = resets[-1]
    during = reset.begin_s, now_s
    if journal.find("reset-latest", "delete-group", topic=sent.topic, group=name, during=during):
        return False
    for cancel in journal.cancels(name, sent):
        is_early = cancel.key == sent.id and not journal.deliveries[name, sent.id]
        if is_early or cancel.end_s >= reset.begin_s:  # an early cancellation outlasts the reset
            return False
    copies = [] if journal.purges(name, sent) else _copies_for(journal, group, sent)
    if not any(c.removal is None and c.seen_s < reset.begin_s for c in copies):
        return False
    letters = journal.copies_in(DEAD_LETTERS + name, sent.id)
    return not any(copy.seen_s >= reset.begin_s for copy in letters) and not any(
        each.end_s >= reset.begin_s for each in journal.deliveries[name, sent.id]
    )
