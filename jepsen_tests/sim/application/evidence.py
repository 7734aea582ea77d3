"""Evidence that a feature has acted in a run. Each function returns the topics on which it has."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable

from jepsen_tests.sim.application.ledger.journal import Action, Copy, Delivery, Journal, Sent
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
    return lambda journal: {sent.topic for sent in journal.sent.values() if text in sent.error}


def delivered(matches: Callable[[Group, Delivery], object]) -> Evidence:
    """A consumer group has got one of the topic's messages, or sent an output to it."""

    def evidence(journal: Journal) -> Iterable[str]:
        for each in itertools.chain.from_iterable(journal.deliveries.values()):
            if matches(journal.scenario.group(each.group), each):
                yield journal.sent[each.id].topic

    return evidence


def copies(matches: Callable[[Journal, Copy], object]) -> Evidence:
    """One of the topic's messages has a matching copy."""
    return lambda journal: {
        sent.topic
        for sent in journal.sent.values()
        if any(matches(journal, copy) for copy in journal.copies[sent.id])
    }


def operated(*actions: Action) -> Evidence:
    """The operator has done something to the topic, to one of its groups, or to the cluster."""
    return lambda journal: {
        topic
        for each in journal.operations
        if each.action in actions and each.begin_s < journal.drain_s
        for topic in _affected(journal, each.topic, each.group)
    }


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
