"""The rules that the operator's commands take effect. `outcomes` has resets to the start."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Final

from jepsen_tests.sim.application.ledger.journal import ALWAYS, LOSING, Action, Delivery, Journal
from jepsen_tests.sim.application.scenario import LEASING

_RETURNING: Final[list[Action]] = ["reset-earliest", "delete-group", "release", "restore"]
_REPORTED_S: Final = 1.0  # from an election until the replicas have reported what they saw
_UNSTARTED_S: Final = 1.5  # a worker starts or releases a leased message within this time


def resets_to_latest(journal: Journal) -> Iterator[str]:
    """A member that starts after a reset to the latest offset gets no earlier message."""
    for reset in journal.find("reset-latest", during=(0.0, math.inf)):
        if journal.find(*_RETURNING, group=reset.group, during=(reset.begin_s, math.inf)):
            continue
        for sent in journal.sent.values():
            copies = journal.originals(sent) if sent.topic == reset.topic else ()
            skipped = {copy.position for copy in copies if copy.seen_s < reset.begin_s}
            for each in journal.deliveries[reset.group, sent.id]:
                if each.position in skipped and each.started_s > reset.done_s:
                    yield f"{each.group} got {each.id}, which the reset had skipped"


def topic_deletions(journal: Journal) -> Iterator[str]:
    """Deleting a topic deletes its messages."""
    for deletion in journal.find("delete-topic", during=(0.0, math.inf)):
        if journal.find("restore", during=(deletion.begin_s, math.inf)):
            continue
        for sent in journal.sent.values():
            for copy in journal.originals(sent) if sent.topic == deletion.topic else ():
                removed_s = math.inf if copy.removal is None else copy.removal.at_s
                is_timer = sent.delay_s and sent.kind == "single" and sent.status == "acknowledged"
                replays = journal.find("replay-topic", during=(deletion.end_s, copy.seen_s))
                is_first = copy is journal.originals(sent)[0]
                is_timer = is_timer and (is_first or not replays)  # else a dead letter has returned
                stored_s = min(copy.seen_s, sent.end_s) if is_timer else copy.seen_s
                if stored_s < deletion.begin_s and removed_s > deletion.end_s:
                    yield f"{sent.id} at {copy.position} outlived the deletion of its topic"


def protections(journal: Journal) -> Iterator[str]:
    """No deletion or purge of a protected topic succeeds. `retention` covers those that fail."""
    for each in journal.find("mistake", during=ALWAYS):
        if each.done_s < math.inf:
            yield f"{each.topic} is protected, but was deleted or purged at {each.done_s:.2f} s"


def purges(journal: Journal) -> Iterator[str]:
    """No receive that begins after a purge gets an earlier message of that lite topic."""
    for (name, message_id), deliveries in journal.deliveries.items():
        sent = journal.sent[message_id]
        for purge in journal.purges(name, sent):
            if journal.find("restore", during=(purge.begin_s, math.inf)):
                continue
            purged = {c.position for c in journal.originals(sent) if c.seen_s < purge.begin_s}
            for each in deliveries:
                if each.position in purged and max(each.requested_s, each.started_s) > purge.done_s:
                    yield f"{each.group} got {each.id}, which was purged at {purge.done_s:.2f} s"


def _read_s(journal: Journal, delivery: Delivery) -> float:
    """Return the earliest time at which a broker can have sent a delivery."""
    times = [delivery.requested_s, delivery.started_s, journal.sent[delivery.id].begin_s]
    group = journal.scenario.group(delivery.group)
    # After a crash, a job may wait until it can run alone.
    has_crashed = journal.ends[group.name] or journal.find(
        "skip-time", during=(0.0, delivery.begin_s)
    )
    if group.kind in LEASING and not (journal.scenario.faults or has_crashed):
        times.append(delivery.begin_s - _UNSTARTED_S)
    return max(times)


def cancels(journal: Journal) -> Iterator[str]:
    """A job that was cancelled with success is not leased again."""
    for cancel in journal.find("cancel", during=ALWAYS):
        for each in journal.deliveries.get((cancel.group, cancel.key), ()):
            if each.position == cancel.letter and _read_s(journal, each) > cancel.done_s:
                during = cancel.begin_s, each.begin_s
                if not journal.find(*_RETURNING, *LOSING, group=each.group, during=during):
                    yield f"{each.group} got {each.id}, cancelled at {cancel.done_s:.2f} s"


def pauses(journal: Journal) -> Iterator[str]:
    """The brokers send a paused consumer group nothing."""
    for pause in journal.find("pause", during=ALWAYS):
        for sent in journal.sent.values():
            for each in journal.deliveries[pause.group, sent.id]:
                during = pause.begin_s, each.begin_s
                ends = journal.find(
                    "resume", "delete-group", "restore", group=each.group, during=during
                )
                is_ended = any(it.end_s > pause.begin_s for it in ends)
                if not is_ended and _read_s(journal, each) > pause.done_s:
                    yield f"{each.group} got {each.id} at {each.begin_s:.2f} s, during its pause"


def replays_to_one_group(journal: Journal) -> Iterator[str]:
    """A dead letter that is replayed to one group of lite consumers reaches no other such group."""
    for (name, message_id), deliveries in journal.deliveries.items():
        for copy in journal.originals(journal.sent[message_id]):
            is_foreign = copy.only_for not in ("", name)
            is_lite = journal.scenario.group(name).kind == "lite"
            if is_lite and is_foreign and any(d.position == copy.position for d in deliveries):
                yield f"{name} got {message_id}, which was replayed to {copy.only_for}"


def releases(journal: Journal) -> Iterator[str]:
    """A topic stops waiting for a consumer group that is deleted or released."""
    if journal.scenario.faults:
        return  # a delayed request of a stopped member can enter the group again
    restores = journal.find("restore", during=ALWAYS)
    for each in journal.operations:
        if any(0 <= each.begin_s - restore.done_s < _REPORTED_S for restore in restores):
            continue  # so can its subscription that has waited for the first leader
        for topic in each.waiting:
            if topic != each.group or each.action == "release":  # else it may be a task queue
                yield f"{topic} waits for {each.group} after {each.action} at {each.done_s:.2f} s"
