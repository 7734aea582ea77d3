"""The rules for limits: each is enforced, and refuses a send only when it is reached."""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Iterator
from typing import Final

from jepsen_tests.sim.application.ledger.journal import ALWAYS, Action, Copy, Failure, Journal, Sent
from jepsen_tests.sim.application.ledger.outcomes import age_max, is_untouched
from jepsen_tests.sim.application.scenario import TEAM_LIMITS

SIZE_REFUSAL: Final = "exceeds message.bytes.max"
_BACKLOG: Final = re.compile(r"its backlog of (\d+) plus")
_EXCESS: Final = re.compile(r"its backlog of (\d+) plus (\d+) would exceed backlog.messages")
_BACKLOG_LAG_S: Final = 2.0  # how old the measurement behind a refusal may be
_IDS: Final = re.compile(r"limits.dedup_ids_max = (\d+) is reached")
_IDS_PER_OUTPUT: Final = 2  # the input's and its own
_ATTEMPTS_MAX: Final = 2  # that store a message with an id, if its window ends between them
_ID_LATENESS: Final = 1.02  # of the window
_ID_LAG_S: Final = 2.0  # until a leader has deleted expired ids


def backlog_limit(journal: Journal) -> Iterator[str]:
    """A topic accepts no send that takes its backlog in a broker group over the limit."""
    if journal.find("reset-latest", "retire", "restore", during=ALWAYS):
        return
    accepted: dict[tuple[str, str], list[tuple[Sent, Copy]]] = defaultdict(list)
    for sent in sorted(journal.sent.values(), key=lambda each: each.end_s):
        copies = journal.originals(sent)
        is_direct = sent.kind in ("single", "batch") and not sent.delay_s
        if not is_direct or sent.status != "acknowledged" or len(copies) != 1:
            continue
        earlier = accepted[copies[0].position[:2]]
        earlier.append((sent, copies[0]))
        groups = journal.scenario.sharing_groups(sent.topic)
        waiting = [pair for pair in earlier if is_untouched(journal, *pair, groups, sent.end_s)]
        # An empty backlog takes any one request.
        if len({copy.seen_s for _, copy in waiting}) > 1:
            during = min(each.begin_s for each, _ in waiting), sent.end_s
            limit = max(journal.values(sent.topic, "backlog_messages_max", *during))
            if len(waiting) > limit:
                names = ", ".join(each.id for each, _ in waiting)
                yield f"{sent.topic} has a limit of {limit:g}, but held {names}"


def backlog_refusals(journal: Journal) -> Iterator[str]:
    """A backlog limit counts only messages that may be unacknowledged."""
    moves: list[Action] = ["reset-earliest", "replay-topic", "retire", "restore"]
    moves += ["delete-group", "release"]  # without a group, every stored message counts
    if journal.scenario.faults or journal.find(*moves, during=ALWAYS):
        return
    for sent in journal.sent.values():
        claim = _BACKLOG.search(sent.error)
        if claim and int(claim[1]) > (count := _backlog_max(journal, sent.topic, sent.end_s)):
            yield f"at most {count} messages counted at {sent.end_s:.2f} s, but: {sent.error}"


def backlog_reached(journal: Journal) -> Iterator[str]:
    """A refusal names a backlog that would exceed a limit which was in effect."""
    for sent in journal.sent.values():
        if claim := _EXCESS.search(sent.error):
            limits = journal.values(sent.topic, "backlog_messages_max", sent.begin_s, sent.end_s)
            if int(claim[1]) + int(claim[2]) <= min(limits):
                yield f"the limit was not reached: {sent.error}"


def size_limit(journal: Journal) -> Iterator[str]:
    """A topic stores no message above its size limit, and refuses no other for its size."""
    for sent in journal.sent.values():
        limits = [*journal.values(sent.topic, "message_bytes_max", sent.begin_s, sent.end_s)]
        sizes = [len(body) for body in sent.bodies] or [0]
        if min(sizes) > max(limits) and journal.originals(sent):
            yield f"{sent.topic} has a limit of {max(limits):g}, but stored {min(sizes)} bytes"
        # Sends that pile up during an outage share a request, which a retry must not split.
        has_outage = journal.scenario.faults or journal.scenario.cluster.standbys
        is_bound = sent.status == "unknown" and has_outage
        if SIZE_REFUSAL in sent.error and max(sizes) <= min(limits) and not is_bound:
            yield f"{sent.id} has {max(sizes)} bytes, but: {sent.error}"


def _backlog_max(journal: Journal, topic: str, at_s: float) -> int:
    """Return the most that a measurement of a topic's backlog can have found."""
    by_s = at_s - _BACKLOG_LAG_S
    groups = [group.name for group in journal.scenario.sharing_groups(topic)]

    def is_acknowledged(group: str, sent: Sent) -> bool:
        times = [each.acknowledged_s for each in journal.deliveries[group, sent.id]]
        times += [copy.passed_s.get(group, math.inf) for copy in journal.originals(sent)]
        return min(times, default=math.inf) <= by_s

    def count(sent: Sent) -> int:
        if (copies := len(journal.originals(sent))) > 1:
            return copies
        is_done = journal.scenario.is_consumed(topic) and all(
            is_acknowledged(group, sent) for group in groups
        )
        return sent.status != "refused" and not is_done

    return sum(
        count(sent)
        for sent in journal.sent.values()
        if sent.topic == topic and sent.begin_s <= at_s
    )


def id_refusals(journal: Journal) -> Iterator[str]:
    """The limit on deduplication ids counts only those of existing topics, within their windows."""
    if journal.find("retire", "restore", during=ALWAYS):
        return
    for _, refused in journal.failures("limits.dedup_ids_max"):
        if claim := _IDS.search(refused.error):
            count = sum(_ids_max(journal, each, refused) for each in journal.sent.values())
            count += len({(it.id, it.at_s) for it in journal.exported if it.may_be_sent})
            if count <= _least_refused(int(claim[1]), refused):
                yield f"at most {count} ids counted at {refused.end_s:.2f} s, but: {refused.error}"


def _least_refused(limit: int, refused: Failure) -> int:
    """Return the count that a refused send must exceed. A fair share spares a fifth."""
    return limit - limit // 5 if "fair share" in refused.error else limit


def _ids_max(journal: Journal, sent: Sent, refused: Failure) -> int:
    """Return the most ids that a message has taken, or has requested along with a refused one."""
    if sent.begin_s > refused.end_s:
        return 0
    if sent.kind == "ack-and-send":
        return _IDS_PER_OUTPUT * len(sent.bodies)
    if sent.kind not in ("dedup-id", "outbox"):
        return 0
    copies = journal.originals(sent)
    count = sum(_may_count(journal, sent, copy.seen_s, refused.begin_s) for copy in copies)
    is_unseen = not copies and sent.status != "refused"
    is_in_request = any(
        each.begin_s <= refused.end_s and each.end_s >= refused.begin_s for each in sent.failures
    )
    return max(count, is_unseen, is_in_request)


def _may_count(journal: Journal, sent: Sent, stored_s: float, at_s: float) -> bool:
    """Return whether an id that was stored by one time may still count at another."""
    deletions = journal.find("delete-topic", topic=sent.topic, during=ALWAYS)
    is_deleted = any(stored_s <= each.begin_s and each.done_s <= at_s for each in deletions)
    if is_deleted and journal.scenario.cluster.old_level != 3:  # its ids outlive their topics
        return False
    window_s = max(journal.values(sent.topic, "dedup_window_s", sent.begin_s, stored_s))
    return journal.elapsed_min(stored_s, at_s - _ID_LAG_S) <= window_s * _ID_LATENESS


def _tightest(journal: Journal, own_limit: int, quota: str) -> int:
    """Return the lower of the cluster's limit and the team's, for all broker groups; 0 if none."""
    count = journal.count_storing()
    # One request can take a broker group beyond a quota, so a sum says nothing about the other.
    cluster = journal.scenario.cluster
    if cluster.team_quota == quota and not journal.scenario.has_several_broker_groups:
        return min(filter(None, (own_limit, TEAM_LIMITS[quota])))
    return own_limit * count


def timer_limit(journal: Journal) -> Iterator[str]:
    """A delayed message is refused while the broker groups have their limit of pending ones."""
    limit = _tightest(journal, journal.scenario.cluster.timers_max, "delayed_messages")
    if not limit or not journal.has_steady_clocks:
        return
    if journal.find("delete-topic", "retire", "restore", during=ALWAYS):
        return
    raises = journal.find("raise-team-quota", during=ALWAYS)
    until_s = min((each.begin_s for each in raises), default=math.inf)
    accepted = [
        sent
        for sent in journal.sent.values()
        if sent.delay_s
        and sent.kind != "outbox"
        and sent.status == "acknowledged"
        and sent.end_s < until_s
    ]
    for sent in accepted:
        pending = [
            each.id
            for each in accepted
            if each.end_s < sent.begin_s and age_max(journal, each, sent.end_s) < 0
        ]
        if len(pending) >= limit:
            yield f"{sent.id} was accepted while {', '.join(pending)} were pending"


def timer_refusals(journal: Journal) -> Iterator[str]:
    """The limit on timers refuses a send only if that many can have been requested."""
    retries = sum(
        len(each) for each in journal.deliveries.values() if any(d.troubles for d in each)
    )
    for _, refused in journal.failures("timers.pending_max"):
        count = retries + sum(
            _ATTEMPTS_MAX if sent.kind in ("dedup-id", "outbox") else sent.copies_max
            for sent in journal.sent.values()
            if sent.delay_s and sent.begin_s <= refused.end_s
        )
        if count <= _least_refused(journal.scenario.cluster.timers_max, refused):
            yield f"at most {count} timers counted at {refused.end_s:.2f} s: {refused.error}"


def id_limit(journal: Journal) -> Iterator[str]:
    """A message with a new id is refused while the broker groups have their limit of ids."""
    limit = _tightest(journal, journal.scenario.cluster.ids_max, "dedup_ids")
    changes = journal.find(
        "delete-topic", "retire", "restore", "raise-id-limit", "raise-team-quota", during=ALWAYS
    )
    until_s = min((each.begin_s for each in changes), default=math.inf)
    accepted = [
        sent
        for sent in journal.sent.values()
        if sent.kind == "dedup-id" and sent.status == "acknowledged" and sent.end_s < until_s
    ]
    for sent in accepted if limit and journal.has_steady_clocks else ():
        known = [
            each.id
            for each in accepted
            if each.end_s < sent.begin_s
            and journal.elapsed_max(each.begin_s, sent.end_s)
            < min(journal.values(each.topic, "dedup_window_s", each.begin_s, sent.end_s))
        ]
        if len(known) >= limit:
            yield f"{sent.id} was accepted while the ids of {', '.join(known)} were known"
