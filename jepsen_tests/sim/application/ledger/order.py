"""The rules for the order of messages, from their sends to their handlers."""

from __future__ import annotations

import itertools
import math
from collections import defaultdict
from collections.abc import Iterator
from typing import Final

from jepsen_tests.sim.application.ledger.journal import (
    ALWAYS,
    DEAD_LETTERS,
    LOSING,
    MOVING_OFFSETS,
    TRUNCATING,
    Copy,
    Delivery,
    Journal,
    Sent,
)
from jepsen_tests.sim.application.ledger.outcomes import may_have_expired, output_id
from jepsen_tests.sim.application.ledger.switches import is_void
from jepsen_tests.sim.application.scenario import (
    DRAIN_TIMEOUT_S,
    AddBrokerGroup,
    ExtendTopic,
    Fault,
    Install,
    RecreateTopic,
    Restore,
    RetireBrokerGroup,
    Step,
    SwitchSite,
)

_DUE_ERROR_S: Final = 0.05
_REORDERING: Final = [action for action in MOVING_OFFSETS if action not in LOSING]


def _in_sequences(journal: Journal) -> Iterator[tuple[Sent, Copy]]:
    """Yield the messages whose order is promised, in the order of their sends."""
    for sent in journal.sent.values():
        copies = journal.originals(sent)
        if sent.sequence and sent.status == "acknowledged" and len(copies) == 1:
            yield sent, copies[0]


def one_queue(journal: Journal) -> Iterator[str]:
    """The messages of one sequence enter one queue, unless the list of queues changes."""
    changes: tuple[type[Step], ...] = AddBrokerGroup, RetireBrokerGroup, ExtendTopic, RecreateTopic
    if journal.scenario.cluster.broker_groups > 1:
        changes += Fault, Install, Restore  # a route lacks a broker group that is not registered
        if journal.scenario.faults:
            changes += (SwitchSite,)
    if any(isinstance(step, changes) for step in journal.scenario.steps):
        return
    first: dict[tuple[str, str], Copy] = {}
    for sent, copy in _in_sequences(journal):
        earlier = first.setdefault((sent.topic, sent.sequence), copy)
        if earlier.position[:3] != copy.position[:3]:
            yield f"{sent.id} is at {copy.position}, but {earlier.id} at {earlier.position}"


def queue_order(journal: Journal) -> Iterator[str]:
    """The messages of one sequence enter a queue in the order in which they were sent."""
    last: dict[tuple[object, ...], Copy] = {}
    for sent, copy in _in_sequences(journal):
        queue = sent.sequence, *copy.position[:3]
        earlier, last[queue] = last.get(queue), copy
        if earlier is not None and earlier.position.offset > copy.position.offset:
            yield f"{sent.id} at {copy.position} overtook {earlier.id} at {earlier.position}"


def delivery_order(journal: Journal) -> Iterator[str]:
    """An ordered or lite consumer gets a message only after it has finished the earlier ones."""
    sequences: dict[tuple[object, ...], list[Delivery]] = defaultdict(list)
    for (name, message_id), deliveries in journal.deliveries.items():
        kind, sent = journal.scenario.group(name).kind, journal.sent[message_id]
        for each in deliveries if kind in ("ordered", "lite") else ():
            if each.position.topic == sent.topic and not is_void(journal, each):
                sequences[name, each.position[:3], kind == "lite" and sent.key].append(each)
    for deliveries in sequences.values():
        deliveries.sort(key=lambda each: (each.position, each.begin_s))
        firsts = [next(same) for _, same in itertools.groupby(deliveries, lambda d: d.position)]
        for earlier, later in itertools.combinations(firsts, 2):
            if journal.may_be_overruled(later.begin_s):
                continue  # its positions are those of another log
            if not _may_be_finished(journal, earlier, later.begin_s):
                yield (
                    f"{later.group} got {later.id} at {later.begin_s:.2f} s, before it had "
                    f"finished {earlier.id}, which came at {earlier.begin_s:.2f} s"
                )
                break


def _may_be_finished(journal: Journal, first: Delivery, at_s: float) -> bool:
    """Return whether a message, given by its first delivery, may no longer block later ones."""
    name, sent = first.group, journal.sent[first.id]
    if any(each.processed_s <= at_s for each in journal.deliveries[name, sent.id]):
        return True
    # A call of ack-and-send can succeed without the handler learning of it.
    output = journal.sent.get(output_id(journal.scenario.group(name), sent.id))
    removals = [copy.removal.at_s for copy in journal.originals(sent) if copy.removal]
    return bool(
        (output is not None and output.begin_s <= at_s)
        or journal.copies_in(DEAD_LETTERS + name, sent.id)
        or _may_have_lost_end(journal, first, at_s)
        or journal.find(*_REORDERING, group=name, during=(sent.begin_s, max(at_s, first.begin_s)))
        or journal.purges(name, sent, at_s)
        or journal.cancels(name, sent, at_s)
        or min(removals, default=math.inf) <= at_s
        or may_have_expired(journal, sent, at_s)
    )


def _may_have_lost_end(journal: Journal, first: Delivery, at_s: float) -> bool:
    """Return whether a message may have ended in a generation that has served a later delivery."""
    name, retry_max = first.group, journal.scenario.group(first.group).retry_max
    if (name, first.id) in journal.undone:
        return True
    if first.begin_s < journal.lost_copies_s.get((first.position.topic, first.id), 0) <= at_s:
        return True  # the message itself was lost
    count = sum(each.begin_s <= at_s for each in journal.deliveries[name, first.id])
    # The census cannot see the dead letters of a generation that it has already left.
    is_given_up = 0 <= retry_max < count and journal.find(*TRUNCATING, during=(at_s, at_s))
    return bool(is_given_up) or at_s < journal.lost_copies_s.get((DEAD_LETTERS + name, first.id), 0)


def one_at_a_time(journal: Journal) -> Iterator[str]:
    """The members of an ordered group never process two messages of a queue at once."""
    if journal.scenario.faults:
        return  # a member that is cut off loses its lock
    queues: dict[tuple[object, ...], list[Delivery]] = defaultdict(list)
    for each in itertools.chain.from_iterable(journal.deliveries.values()):
        if journal.scenario.group(each.group).kind == "ordered":
            queues[each.group, each.position[:3]].append(each)
    for deliveries in queues.values():
        deliveries.sort(key=lambda each: each.begin_s)
        for first, second in itertools.pairwise(deliveries):
            during = first.begin_s, second.begin_s
            # An ack-and-send ends the message before its handler returns.
            is_running = second.begin_s < first.processed_s < math.inf
            if not is_running or journal.scenario.group(first.group).output:
                continue
            is_moved = journal.find(*MOVING_OFFSETS, "delete-topic", during=during)
            if not is_moved and second.begin_s - first.begin_s < DRAIN_TIMEOUT_S:
                yield f"{first.group} got {second.id} at {second.begin_s:.2f} s, during {first.id}"


def due_order(journal: Journal) -> Iterator[str]:
    """Delayed messages enter a queue in the order of their due times, unless one is damaged."""
    if not journal.scenario.faults.isdisjoint({"bit-flip", "bit-rot"}):
        return
    if not journal.has_steady_clocks or journal.find("retire", "restore", during=ALWAYS):
        return
    delayed = [
        (sent, copies[0])
        for sent in journal.sent.values()
        if sent.delay_s and sent.kind == "single" and sent.status == "acknowledged"
        if len(copies := journal.originals(sent)) == 1
    ]
    for (first, at), (second, other) in itertools.permutations(delayed, 2):
        if at.position[:3] != other.position[:3] or at.position < other.position:
            continue
        if first.end_s <= second.begin_s:
            lead_s = journal.elapsed_min(first.end_s, second.begin_s)
        else:
            lead_s = -journal.elapsed_max(second.begin_s, first.end_s)
        if lead_s + second.delay_s - first.delay_s > _DUE_ERROR_S:
            yield f"{second.id} at {other.position} overtook {first.id}, which was due earlier"


def priorities(journal: Journal) -> Iterator[str]:
    """A lone simple consumer gets a broker group's messages with higher priorities first."""
    if journal.scenario.faults or journal.find(*MOVING_OFFSETS, "delete-topic", during=ALWAYS):
        return
    firsts = [
        deliveries[0]
        for (name, message_id), deliveries in journal.deliveries.items()
        if deliveries and (group := journal.scenario.group(name)).kind == "simple"
        if len(group.members) == 1 and not journal.ends[name]
        if journal.scenario.topic(journal.sent[message_id].topic).kind == "priority"
    ]
    for low, high in itertools.permutations(firsts, 2):
        is_same_source = low.group == high.group and low.position[:2] == high.position[:2]
        if is_same_source and low.position.queue_id < high.position.queue_id:
            stored = (c.seen_s for c in journal.copies[high.id] if c.position == high.position)
            if max(stored, default=math.inf) < low.requested_s < high.requested_s:
                yield f"{low.group} got {low.id} before {high.id}, which has a higher priority"
