"""Evidence that a feature has acted in a run. Each function returns the topics on which it has."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable

from jepsen_tests.sim.application.ledger import outcomes
from jepsen_tests.sim.application.ledger.journal import (
    DEAD_LETTERS,
    Action,
    Copy,
    Delivery,
    Journal,
    Sent,
)
from jepsen_tests.sim.application.ledger.outcomes import Outcome
from jepsen_tests.sim.application.scenario import Fault, Group, Step, Topic

Evidence = Callable[[Journal], Iterable[str]]


def stored(matches: Callable[[Sent], object]) -> Evidence:
    """A matching message has entered the topic."""
    return lambda journal: {
        sent.topic for sent in journal.sent.values() if journal.originals(sent) and matches(sent)
    }


def topics(matches: Callable[[Topic], object]) -> Evidence:
    """A matching topic has stored a message."""
    return lambda journal: {
        name for name in stored(bool)(journal) if matches(journal.scenario.topic(name))
    }


def refused(text: str) -> Evidence:
    """The topic has refused a send with an error that contains a text."""
    return lambda journal: {
        sent.topic
        for sent in journal.sent.values()
        if text in sent.error or any(text in each.error for each in sent.failures)
    }


def delivered(matches: Callable[[Group, Delivery], object]) -> Evidence:
    """A consumer group has got one of the topic's messages, or sent an output to it."""

    def evidence(journal: Journal) -> Iterable[str]:
        for each in itertools.chain.from_iterable(journal.deliveries.values()):
            if matches(journal.scenario.group(each.group), each):
                yield journal.sent[each.id].topic

    return evidence


def copies(matches: Callable[[Journal, Copy], object]) -> Evidence:
    """One of the topic's messages has a matching copy in it."""
    return lambda journal: {
        sent.topic
        for sent in journal.sent.values()
        if any(matches(journal, copy) for copy in journal.originals(sent))
    }


def expired(matches: Callable[[Journal, Sent], object]) -> Evidence:
    """A consumer group has passed a matching message, without getting it, for its time to live."""
    return lambda journal: {
        sent.topic
        for group, sent in outcomes.debts(journal)
        if not journal.deliveries[group.name, sent.id]
        and outcomes.outcome(journal, group, sent) in (Outcome.EXPIRED, Outcome.DEAD_LETTER)
        and outcomes.may_have_expired(journal, sent, journal.now())
        and matches(journal, sent)
    }


def is_dead_letter(journal: Journal, sent: Sent) -> bool:
    """Return whether a message has been a dead letter."""
    return any(DEAD_LETTERS in copy.position.topic for copy in journal.copies[sent.id])


def has_outlived_retention(journal: Journal, copy: Copy) -> bool:
    """Return whether a kept message was older than its retention time when a group passed it."""
    sent = journal.sent[copy.id]
    return any(
        outcomes.is_kept(journal, sent, at_s)
        and outcomes.may_be_past_retention(journal, sent, at_s)
        for at_s in copy.passed_s.values()
    )


def is_deleted_early(journal: Journal, copy: Copy) -> bool:
    """Return whether retention has deleted a message before its time."""
    removal = copy.removal
    if removal is None or removal.cause != "retention":
        return False
    return not outcomes.may_be_past_retention(journal, journal.sent[copy.id], removal.at_s)


def either(*kinds: Evidence) -> Evidence:
    """There is one of several kinds of evidence."""
    return lambda journal: {topic for kind in kinds for topic in kind(journal)}


def both(first: Evidence, second: Evidence) -> Evidence:
    """There are two kinds of evidence on one topic."""
    return lambda journal: {*first(journal)} & {*second(journal)}


def operated(*actions: Action) -> Evidence:
    """The operator has done something to the topic, to one of its groups, or to the cluster."""
    return lambda journal: {
        topic
        for each in journal.operations
        if each.action in actions and each.begin_s < journal.drain_s
        for topic in _affected(journal, each.topic, each.group)
    }


def handed_off(journal: Journal) -> set[str]:
    """A broker group has got a deletion of the topic that it had missed."""
    return {each.topic for each in journal.operations if each.handoff_s}


def done(step_class: type[Step], kinds: Iterable[str] = ()) -> Evidence:
    """A step has run for the topic, for one of its groups, or for the cluster."""
    return lambda journal: {
        topic
        for step in journal.done
        if isinstance(step, step_class) and (not isinstance(step, Fault) or step.kind in kinds)
        for topic in _affected(journal, getattr(step, "topic", ""), getattr(step, "group", ""))
    }


def _affected(journal: Journal, topic: str, group: str) -> set[str]:
    used = set(stored(bool)(journal))
    if topic or group:
        return used & ({topic} if topic else set(journal.scenario.group(group).topics))
    return used
