"""The promises besides delivery. Each rule yields a description of every violation."""

from __future__ import annotations

import itertools
import math
from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Final

from jepsen_tests.sim.application.ledger import (
    attempts,
    claims,
    commands,
    limits,
    offsets,
    order,
    recovery,
    routing,
    switches,
)
from jepsen_tests.sim.application.ledger.journal import (
    DEAD_LETTERS,
    MOVING_OFFSETS,
    ROLLED_BACK,
    TRUNCATING,
    Copy,
    Journal,
    Removal,
    Sent,
)
from jepsen_tests.sim.application.ledger.outcomes import (
    age_max,
    describe,
    is_kept,
    may_be_past_retention,
    may_have_expired,
    may_stay,
    missing,
    output_id,
    owed,
)
from jepsen_tests.sim.application.scenario import DAY_S, SEGMENT_BYTES, Group, LoseOwner

_TTL_LATENESS: Final = 1.03
_TIMER_LATENESS_S: Final = 3.0
_ABANDONED_S: Final = 7 * DAY_S
_RESPONSE_S: Final = 60.0  # from a pop to its delivery
_SHORT_DISK_S: Final = 10.0  # how long a leader may act on a measurement of the disks
_SHORT_LOG_SHARE: Final = 0.2  # the reserves of a small disk leave more than this to the log


def intact(journal: Journal) -> Iterator[str]:
    """Every stored or delivered message was sent with exactly that content."""
    for copy in itertools.chain.from_iterable(journal.copies.values()):
        sent = journal.sent.get(copy.id)
        if sent is None or copy.body not in sent.bodies:
            yield f"{copy.position} holds {copy.body[:40]!r}, which nobody has sent"
    for each in itertools.chain.from_iterable(journal.deliveries.values()):
        sent, group = journal.sent.get(each.id), journal.scenario.group(each.group)
        if sent is None or each.body not in sent.bodies or each.tag != sent.tag:
            yield f"{each.group} got {each.body[:40]!r} with the tag {each.tag!r}: nobody sent that"
        elif sent.key and each.key != sent.key:
            yield f"{each.group} got {each.id} with the key {each.key!r} instead of {sent.key!r}"
        elif sent.labels and each.labels != sent.labels:
            yield f"{each.group} got {each.id} with {each.labels} instead of {sent.labels}"
        elif sent.topic not in group.topics or group.tag not in ("*", sent.tag):
            yield f"{each.group} got {each.id} without subscribing to it"


def refused(journal: Journal) -> Iterator[str]:
    """A send that certainly failed, and a transaction that was rolled back, store nothing."""
    for sent in journal.sent.values():
        if sent.status == "refused" and (copies := journal.originals(sent)):
            yield f"{sent.id} is at {copies[0].position} after: {sent.error}"


def accepted(journal: Journal) -> Iterator[str]:
    """Without a fault, a limit or an interruption by the operator, every send succeeds."""
    scenario, always = journal.scenario, (0.0, math.inf)
    is_interrupted = journal.find("delete-topic", "retire", "restore", during=always)
    if scenario.faults or scenario.may_lack_room or is_interrupted:
        return
    lost = [step.broker_name for step in scenario.steps if isinstance(step, LoseOwner)]
    for sent in journal.sent.values():
        if "deduplication id must be looked up" in sent.error and any(
            it in sent.error for it in lost
        ):
            continue  # a topic's first id needs all broker groups
        is_limited = min(journal.values(sent.topic, "backlog_messages_max", *always)) < math.inf
        is_limited = is_limited or limits.SIZE_REFUSAL in sent.error
        is_limited = is_limited or (bool(scenario.cluster.team_quota) and "[QUOTA]" in sent.error)
        if sent.error not in ("", ROLLED_BACK) and not is_limited and not sent.input_id:
            yield f"{sent.id} has failed: {sent.error}"


def same_id(journal: Journal) -> Iterator[str]:
    """A message that is stored once has the same id in all deliveries, including its retries."""
    for (name, message_id), deliveries in journal.deliveries.items():
        ids = {each.unique_key for each in deliveries}
        sent = journal.sent[message_id]
        # After a loss, a second call can store it. Only the retries of one call share an id.
        is_repeated = sent.kind not in ("single", "batch") and switches.may_be_undone(journal, sent)
        if len(ids) > 1 and len(journal.originals(sent)) == 1 and not is_repeated:
            yield f"{name} got {message_id} with the ids {sorted(ids)}"


def stored(journal: Journal) -> Iterator[str]:
    """An acknowledged message enters its topic, and a batch does so whole or not at all."""
    for sent in missing(journal):
        yield f"{sent.id} was acknowledged at {sent.end_s:.2f} s, but is not in {sent.topic}"
    batches = defaultdict(set)
    for sent in journal.sent.values():
        if sent.batch:
            batches[sent.batch].add(bool(journal.originals(sent)))
    yield from (f"{name} is stored in part" for name, found in batches.items() if len(found) > 1)


def delivered(journal: Journal) -> Iterator[str]:
    """Every consumer group gets what it is owed."""
    for group, sent in owed(journal):
        yield describe(journal, group, sent)


def once(journal: Journal) -> Iterator[str]:
    """Retries, deduplication ids, the outbox and ack-and-send store a message once."""
    for sent in journal.sent.values():
        for copies in recovery.counted_together(journal, sent):
            if len(copies) > _copies_max(journal, sent, copies):
                yield f"{sent.id} is stored at {', '.join(str(copy.position) for copy in copies)}"


def _copies_max(journal: Journal, sent: Sent, copies: list[Copy]) -> float:
    if len(copies) < 2:
        return 1
    first = journal.sent.get(sent.input_id, sent)
    during = sent.begin_s, copies[-1].seen_s
    # Only the time between two attempts can end a window, not the delay after them.
    is_timed = sent.delay_s and sent.kind != "outbox"
    last_attempt_s = min(during[1], max(sent.end_s, journal.drain_s)) if is_timed else during[1]
    window_s = min(journal.values(first.topic, "dedup_window_s", *during))
    if sent.kind in ("single", "batch"):
        window_s = DAY_S  # of the producer's own retries
    if (
        journal.elapsed_max(sent.begin_s, last_attempt_s) >= window_s
        or _may_have_moved(journal, sent, first)
        or journal.find("delete-topic", topic=sent.topic, during=during)
        or journal.find("delete-topic", topic=first.topic, during=during)
    ):
        return math.inf
    letters = {copy.position for copy in journal.copies[sent.id]}
    replays = [
        each for each in journal.find("replay-topic", during=during) if each.letter in letters
    ]
    if replays and journal.scenario.faults:
        return math.inf  # the client repeats a replay at a failover
    inputs = len(journal.originals(first)) if sent.input_id else 1
    return max(inputs, sent.copies_max) + len(replays) + _split_switches(journal, sent, copies)


def _split_switches(journal: Journal, sent: Sent, copies: list[Copy]) -> int:
    """Count the forced switches that can keep an output and lose its input's acknowledgement."""
    inputs = journal.originals(journal.sent[sent.input_id]) if sent.input_id else []
    # A recovered input can have a kept retry in another broker group, which lacks the input's id.
    is_repeatable = not (sent.has_varying_ids and any(it.is_recovered for it in inputs))
    is_input_lost = sent.input_id and not inputs  # unlike its output, so in another broker group
    is_together = all(it.position.broker_name == copies[0].position.broker_name for it in inputs)
    if is_repeatable and is_together and not is_input_lost:
        return 0
    return len(journal.find(*TRUNCATING, during=(sent.begin_s, copies[-1].seen_s)))


def _may_have_moved(journal: Journal, sent: Sent, first: Sent) -> bool:
    """Return whether a retirement may have moved a message or its input, which can repeat it."""
    retired = {
        each.broker_name for each in journal.find("retire", during=(first.begin_s, math.inf))
    }
    if sent.delay_s or sent.kind == "transaction":
        return bool(retired)  # the census cannot see where it has waited
    copies = *journal.copies[sent.id], *journal.copies[first.id]
    return any(copy.position.broker_name in retired for copy in copies)


def not_early(journal: Journal) -> Iterator[str]:
    """A delayed message enters its topic only when it is due."""
    for sent in journal.sent.values():
        for copy in journal.originals(sent) if sent.delay_s else ():
            if age_max(journal, sent, copy.seen_s) < 0:
                yield f"{sent.id} with a delay of {sent.delay_s:g} s came at {copy.seen_s:.2f} s"


def not_late(journal: Journal) -> Iterator[str]:
    """Without faults, a delayed message enters its topic soon after it is due."""
    if journal.scenario.faults or journal.scenario.may_lack_room:
        return
    for sent in journal.sent.values():
        is_timed = sent.delay_s and sent.kind != "outbox"
        for copy in journal.originals(sent)[:1] if is_timed else ():
            during = sent.begin_s, copy.seen_s
            late_s = copy.seen_s - sent.end_s - sent.delay_s
            if late_s > _TIMER_LATENESS_S and not journal.find("retire", "restore", during=during):
                yield f"{sent.id} with a delay of {sent.delay_s:g} s came {late_s:.1f} s late"


def not_expired(journal: Journal) -> Iterator[str]:
    """A member that starts after a message's time to live has ended does not get the message."""
    if journal.scenario.faults or journal.scenario.cluster.has_followers:
        return  # a replica that has restarted or fallen behind may deliver it
    if journal.find("restore", during=(0.0, math.inf)):
        return  # the time since the backup does not count
    for (name, message_id), deliveries in journal.deliveries.items():
        sent = journal.sent[message_id]
        copies = journal.originals(sent)
        if not deliveries or len(copies) != 1 or deliveries[0].position != copies[0].position:
            continue
        start_s = deliveries[0].started_s
        if journal.scenario.group(name).kind == "simple":  # an earlier member may have leased it
            start_s = min(journal.starts[name, sent.topic], default=0.0) - 1.0
        during = sent.begin_s, deliveries[0].begin_s
        ttl_s = sent.ttl_s or max(journal.values(sent.topic, "ttl_s", *during))
        if journal.scenario.cluster.retention_s < ttl_s and is_kept(journal, sent, start_s):
            continue  # compaction may have moved it, after which its age is known less exactly
        if journal.elapsed_min(copies[0].seen_s, start_s) > ttl_s * _TTL_LATENESS:
            yield f"{name} got {message_id} after its time to live of {ttl_s:g} s"


def survives_rebalance(journal: Journal) -> Iterator[str]:
    """A push consumer's ack-and-send raises no error when another member takes the queue."""
    for each in itertools.chain.from_iterable(journal.deliveries.values()):
        is_lost = any(name.endswith(("QueueLostError", "TakenOverError")) for name in each.troubles)
        is_manual = journal.scenario.group(each.group).manual_ack  # the error is documented
        if is_lost and not is_manual and not journal.scenario.faults:
            yield f"ack-and-send of {each.id} in {each.group} raised {sorted(each.troubles)}"


def retention(journal: Journal) -> Iterator[str]:
    """The broker deletes a message only when a rule of the user allows that."""
    for sent in journal.sent.values():
        for copy in journal.originals(sent):
            if copy.removal and (reason := _forbids_removal(journal, sent, copy, copy.removal)):
                at_s = copy.removal.at_s
                yield f"{sent.id} at {copy.position} was deleted at {at_s:.2f} s: {reason}"


def _forbids_removal(journal: Journal, sent: Sent, copy: Copy, removal: Removal) -> str:
    at_s, cluster = removal.at_s, journal.scenario.cluster
    if removal.cause == "topic-deleted":
        is_ordered = journal.find("delete-topic", topic=sent.topic, during=(at_s, at_s))
        periods = (each.handoff_s for each in is_ordered if each.handoff_s and removal.is_late)
        if journal.has_steady_clocks and any(a < sent.begin_s and at_s <= b for a, b in periods):
            return "it was sent after the deletion that its broker group had missed"
        return "" if is_ordered else "its topic was deleted, but not by the operator"
    if removal.cause == "restore":
        return "the restore lacks it"
    is_used = copy.passed_s or any(
        journal.deliveries[group.name, sent.id] for group in journal.scenario.groups
    )
    if removal.cause == "retired":
        is_moved = copy is not journal.originals(sent)[-1]
        is_lost = not (is_used or is_moved or may_have_expired(journal, sent, at_s))
        return "it was neither consumed nor moved" if is_lost else ""
    if is_kept(journal, sent, at_s) and not is_used:
        return "it is kept until consumed, and no consumer group has consumed it"
    is_short = any(at_s - _SHORT_DISK_S <= t <= at_s for t in journal.short_disks[copy.position[0]])
    for group in () if is_short else journal.scenario.groups:
        if _is_unfinished_job(journal, group, sent, copy, at_s):
            return f"it runs or waits for a retry in {group.name}"
    if may_be_past_retention(journal, sent, at_s):
        return ""
    if is_short:
        left_bytes = removal.log_bytes - removal.removed_bytes
        # At level 3, delayed messages are in the state, whose snapshot needs a reserve.
        delayed = (it for it in journal.sent.values() if it.delay_s and it.begin_s < at_s)
        bodies = (body for it in delayed for body in it.bodies[:1] if cluster.old_level == 3)
        room_bytes = cluster.disk_bytes - sum(map(len, bodies))
        if journal.scenario.has_full_disk or left_bytes >= _SHORT_LOG_SHARE * room_bytes:
            return ""
        if not cluster.retention_bytes:
            return f"the disk has room for more than the {left_bytes:,} bytes of log that are left"
    if not 0 < cluster.retention_bytes < removal.log_bytes:
        retention_s = min(journal.values(sent.topic, "retention_s", at_s, at_s))
        return f"its retention time is {retention_s:g} s"
    excess_bytes = removal.log_bytes - cluster.retention_bytes
    rounding_bytes = SEGMENT_BYTES + max(SEGMENT_BYTES, removal.segment_bytes)
    if removal.removed_bytes > excess_bytes + rounding_bytes:
        return f"{removal.removed_bytes:,} bytes went for an excess of {excess_bytes:,}"
    return ""


def _is_unfinished_job(journal: Journal, group: Group, sent: Sent, copy: Copy, at_s: float) -> bool:
    """Return whether a group certainly had a message in flight, and had not abandoned it."""
    deliveries = journal.deliveries[group.name, sent.id]
    times = [each.begin_s for each in deliveries if each.position == copy.position]
    if group.kind not in ("simple", "lite") or not times:
        return False
    if journal.elapsed_max(min(times[-1], at_s) - _RESPONSE_S, at_s) >= _ABANDONED_S:
        return False
    during = sent.begin_s, at_s
    return not (
        any(each.processed_s < math.inf for each in deliveries)
        or output_id(group, sent.id) in journal.sent
        or journal.copies_in(DEAD_LETTERS + group.name, sent.id)
        or journal.purges(group.name, sent, at_s)
        or journal.cancels(group.name, sent, at_s)
        or journal.find(*MOVING_OFFSETS, "release", group=group.name, during=during)
    )


def leftovers(journal: Journal) -> Iterator[str]:
    """Yield the stored messages that no rule keeps once all retention times have passed."""
    for sent in journal.sent.values():
        for copy in () if may_stay(journal, sent) else journal.originals(sent):
            if copy.removal is None:
                yield f"{sent.id} is still at {copy.position}"


RULES: Final[dict[str, Callable[[Journal], Iterator[str]]]] = {
    "refused": refused,
    "accepted": accepted,
    "same-id": same_id,
    "offset-reused": offsets.never_reused,
    "seek": offsets.seeks,
    "protection": commands.protections,
    "retention": retention,
    "stored": stored,
    "exported": switches.exports,
    "recovered": recovery.only_chosen,
    "recovered-id": recovery.identities,
    "recovered-order": recovery.order,
    "recovered-late": recovery.due_times,
    "once": once,
    "not-early": not_early,
    "not-late": not_late,
    "not-expired": not_expired,
    "one-queue": order.one_queue,
    "queue-order": order.queue_order,
    "delivery-order": order.delivery_order,
    "one-at-a-time": order.one_at_a_time,
    "due-order": order.due_order,
    "priorities": order.priorities,
    "dead-letters": attempts.dead_letters,
    "retry-limit": attempts.retry_limit,
    "retry-count": attempts.retry_count,
    "leases": attempts.leases,
    "succeeds-once": attempts.succeeds_once,
    "time-limit": attempts.time_limit,
    "receipts": attempts.receipts,
    "commits": attempts.commits,
    "reset": commands.resets_to_latest,
    "topic-deletion": commands.topic_deletions,
    "purge": commands.purges,
    "cancel": commands.cancels,
    "pause": commands.pauses,
    "replay": commands.replays_to_one_group,
    "release": commands.releases,
    "rebalance": survives_rebalance,
    "backlog-limit": limits.backlog_limit,
    "backlog-refusals": limits.backlog_refusals,
    "backlog-reached": limits.backlog_reached,
    "message-size": limits.size_limit,
    "id-limit": limits.id_limit,
    "id-refusals": limits.id_refusals,
    "timer-limit": limits.timer_limit,
    "timer-refusals": limits.timer_refusals,
    "delivered": delivered,
    "routed": routing.routed,
    "misrouted": routing.not_misrouted,
    "queue-deletion": routing.queue_deletions,
    "explain": claims.explanations,
    "why": claims.lags,
    "why-cause": claims.causes,
    "doctor": claims.diagnoses,
    "doctor-loss": recovery.warnings,
}


def violations(journal: Journal) -> list[tuple[str, str]]:
    """Return the name and the first violation of each broken rule. Call it after the drain."""
    if altered := next(intact(journal), ""):
        return [("intact", altered)]  # the other rules need to know each message
    found = ((name, next(rule(journal), "")) for name, rule in RULES.items())
    return [(name, text) for name, text in found if text]
