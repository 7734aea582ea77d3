"""The features, and the drawing of a scenario from a seed.

Each seed switches most features off, so that the rest interact strongly ("Swarm Testing", ISSTA
2012). The chosen features change a draft in the order of `FEATURES`. Each has its own random
numbers, so a new feature changes only the seeds that choose it. Seeds below its `first_seed` never
do, which keeps the seeds that tests and controls have recorded.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence, Set
from dataclasses import dataclass, replace
from hashlib import blake2b
from random import Random
from typing import Final, get_args

from jepsen_tests.sim.application import (
    broker_groups,
    celery_features,
    evidence,
    fatal_messages,
    jobs,
    outages,
    own_offsets,
    site_features,
    upgrades,
)
from jepsen_tests.sim.application import scenario as steps
from jepsen_tests.sim.application.draft import PRIORITIES, SECONDS, Draft
from jepsen_tests.sim.application.evidence import Evidence
from jepsen_tests.sim.application.scenario import (
    BROKER_NAMES,
    DAY_S,
    HOUR_S,
    SEGMENT_BYTES,
    ConsumerKind,
    Group,
    Scenario,
    Send,
    SendKind,
    Step,
    Topic,
    TopicKind,
)

LARGE_CLUSTERS: Final = 1_000_000  # a `first_seed`
ID_HOMES: Final = 1_020_000  # another
MISSED_DELETIONS: Final = 2_000_100  # another
LOST_OWNERS: Final = 2_000_500  # another
_FEATURE_COUNTS: Final = (4, 6, 8, 10, 12, 16)
_TOPIC_NAMES: Final = {"priority": "jobs", "lite": "chats"}
_POLICY_VALUES: Final[dict[str, tuple[float, ...]]] = {
    "retention_s": (1.0, 3.0, HOUR_S, 30 * DAY_S),
    "keep_until_consumed": (True,),
    "backlog_messages_max": (3, 8),
    "ttl_s": (1.0, 3.0, HOUR_S, 4 * DAY_S),
    "dead_letter_expired": (True,),
    "dedup_window_s": (7 * DAY_S,),
}
FAULTS: Final = {
    "crashes": (
        *("kill", "kill-leader", "power", "power-leader", "power-all", "power-majority"),
        *("bad-start", "crash-point", "crash-sealing", "crash-deleting", "absence", "transfer"),
        "fail-sync",
    ),
    "pauses": ("pause", "pause-leader", "hold-up", "slow-disk", "stall"),
    "partitions": (
        *("isolate", "isolate-leader", "one-way", "halves", "bridge", "ring", "pile-up", "return"),
        *("slow-link", "narrow-link", "reset"),
    ),
    "full-disk": ("disk-full", "disk-full-leader"),
    "damage": ("bit-flip", "bit-rot"),
    "clock-faults": ("clock-jump", "wrong-days"),
}


Draw = Callable[[Draft], None]
_STORING: Final[tuple[ConsumerKind, ...]] = ("push", "ordered", "pull", "simple", "lite")
_ALL: Final[tuple[ConsumerKind, ...]] = (*_STORING, "broadcasting")
_ITERATING: Final = tuple(kind for kind in _ALL if kind != "pull")
_ORDINARY: Final = tuple(kind for kind in _ALL if kind != "lite")


# --- Topics -------------------------------------------------------------------------------------


def _topic(kind: TopicKind) -> Draw:
    def draw(draft: Draft) -> None:
        count = PRIORITIES if kind == "priority" else 1
        draft.topics.append(Topic(name=_TOPIC_NAMES[kind], kind=kind, queue_count=count))

    return draw


def _plain_topics(draft: Draft) -> None:
    count = draft.random.choice((0, 0, 1) if draft.topics else (1, 1, 2))
    for name in ("orders", "events")[:count]:
        draft.topics.append(Topic(name=name, queue_count=draft.random.choice((1, 2))))


def _task_queue(draft: Draft) -> None:
    at = draft.random.randrange(len(draft.topics))
    draft.topics[at] = replace(draft.topics[at], has_tasks=True)


def _allows(topic: Topic, name: str) -> bool:
    return topic.kind != "lite" or name not in ("ttl_s", "dead_letter_expired")


def _policy(*names: str) -> Draw:
    def draw(draft: Draft) -> None:
        for at in draft.some(len(draft.topics)):
            topic = draft.topics[at]
            values = {
                name: draft.random.choice(_POLICY_VALUES[name])
                for name in names
                if _allows(topic, name)
            }
            draft.topics[at] = replace(topic, policy={**topic.policy, **values})

    return draw


# --- Consumers ----------------------------------------------------------------------------------


def _add_group(draft: Draft, kind: ConsumerKind, topic: Topic, name: str = "") -> None:
    count = 1 if kind in ("pull", "broadcasting") else draft.random.choice((1, 1, 2))
    name = name or f"{kind}-{len(draft.groups) + 1}"
    lease_s = draft.random.choice((2.0, 8.0)) if kind in ("simple", "lite") else 2.0
    members = ((topic.name,),) * count
    by_name = kind == "lite" and draft.random.random() < 0.6
    draft.groups.append(
        Group(name=name, kind=kind, members=members, lease_s=lease_s, by_name=by_name)
    )


def _consumer(kind: ConsumerKind) -> Draw:
    return lambda draft: _add_group(draft, kind, draft.random.choice(draft.topics))


def _own_consumers(draft: Draft) -> None:
    """Give each topic the consumers that its kind is made for, and often a second group."""
    for topic in draft.topics:
        if topic.has_tasks:
            _add_group(draft, "lite" if topic.kind == "lite" else "simple", topic, name=topic.name)
        elif topic.kind == "lite":
            _add_group(draft, "lite", topic)
        kinds: list[ConsumerKind] = ["lite"] if topic.kind == "lite" else ["push", "simple"]
        count = sum(topic.name in group.topics for group in draft.groups_of(*_STORING))
        for _ in range(count, 2 if topic.kind == "lite" else draft.random.choice((1, 2))):
            _add_group(draft, draft.random.choice(kinds), topic)


def _split_subscriptions(draft: Draft) -> None:
    """Add a consumer group whose members read different topics."""
    if len(draft.topics) == 1:
        draft.topics.append(Topic(name="notices"))
        _add_group(draft, "push", draft.topics[-1])
    members = tuple((topic.name,) for topic in draft.random.sample(draft.topics, 2))
    draft.groups.append(Group(name="split", kind="simple", members=members))


def _ack_and_send(draft: Draft) -> None:
    """Pass the messages of one topic on to a later one, so that there is no cycle."""
    groups = draft.groups_of("push", "ordered", "simple", "lite")
    if not groups:
        return
    group = draft.random.choice(groups)
    last = max(at for at, topic in enumerate(draft.topics) if topic.name in group.topics)
    later = [topic for topic in draft.topics[last + 1 :] if topic.kind == "plain"]
    later = [topic for topic in later if not topic.has_tasks]
    if not later:
        later = [Topic(name="results", queue_count=draft.random.choice((1, 2)))]
        draft.topics += later
        _add_group(draft, draft.random.choice(("push", "simple")), later[0])
    output = draft.random.choice(later).name
    draft.groups[draft.groups.index(group)] = replace(group, output=output)


def _manual_ack(draft: Draft) -> None:
    if not draft.groups_of("push"):
        _consumer("push")(draft)
    draft.change_groups(("push",), manual_ack=(True,))


def _leased_handlers(draft: Draft) -> None:
    if not draft.groups_of("simple", "lite"):
        _consumer("simple")(draft)
    draft.change_groups(("simple", "lite"), automatic=("handler", "handler", "loops"))


def _stocks(draft: Draft) -> None:
    """Send bursts to a plain topic that has workers with handlers or loops."""
    topic = next((each for each in draft.topics if each.kind == "plain"), None)
    if topic is None:
        draft.topics.append(topic := Topic(name="bursts", queue_count=2))
    _add_group(draft, "simple", topic)
    automatic = draft.random.choice(("handler", "loops"))
    draft.groups[-1] = replace(draft.groups[-1], automatic=automatic)  # type: ignore[arg-type]
    draft.change_cluster(has_eager_stocks=(True,))
    for _ in range(3):
        draft.send(topic, count=16, size_bytes=0)


def _returned_tasks(draft: Draft) -> None:
    draft.change_groups(
        _ITERATING, automatic=("handler",), manual_ack=(False,), returns_tasks=(True,)
    )


def _early_breaks(draft: Draft) -> None:
    draft.change_groups(
        _ITERATING,
        automatic=("loops",),
        manual_ack=(False,),
        returns_tasks=(False,),
        breaks=(0.1, 0.4),
    )


def _blocks(draft: Draft) -> None:
    """Add blocks to any way to consume. Most consumers then pass their messages to other tasks."""
    groups = draft.groups_of(*_ITERATING)
    for group in (groups[at] for at in draft.some(len(groups))):
        changed = replace(group, has_blocks=True)
        if not (group.returns_tasks or group.breaks) and draft.random.random() < 0.7:
            changed = replace(changed, automatic="loops", manual_ack=True)
        draft.groups[draft.groups.index(group)] = changed


def _rollbacks(draft: Draft) -> None:
    """Let members begin with a narrower filter than their group's, and return to it at times."""
    for group in draft.groups_of("push", "ordered", "simple"):
        if group.tag == "*":
            seconds = draft.random.choice((1.0, 3.0))
            draft.groups[draft.groups.index(group)] = replace(group, old_version_s=seconds)


def _start_members(draft: Draft) -> None:
    for group in draft.groups:
        for member in range(len(group.members)):
            at_s = draft.random.choice((0.0, 0.0, 0.0, 0.0, draft.random.uniform(0.0, SECONDS)))
            draft.add(steps.StartMember, at_s=at_s, group=group.name, member=member)


def _late_starts(draft: Draft) -> None:
    draft.change_groups(("push", "ordered"), consume_from=("latest", None))
    draft.change_groups(("simple",), consume_from=("latest",))


def _offline_members(draft: Draft) -> None:
    random = draft.random
    for group in random.sample(draft.groups, min(len(draft.groups), random.choice((1, 1, 2)))):
        count = len(group.members)
        for member in random.sample(range(count), 1 if len(group.topics) > 1 else count):
            names = {"group": group.name, "member": member}
            at_s = random.uniform(0.5, SECONDS / 2)
            draft.add(steps.StopMember, at_s=at_s, is_killed=random.random() < 0.5, **names)
            if random.random() < 0.3:
                draft.add(steps.StartMember, at_s=random.uniform(at_s, SECONDS), **names)
    if random.random() < 0.7:  # they stay away for days
        draft.add(steps.SkipTime, at_s=SECONDS - 0.5, seconds=5 * DAY_S)


# --- Producers ----------------------------------------------------------------------------------


def _sends(kind: SendKind, count: int = 3) -> Draw:
    def draw(draft: Draft) -> None:
        for topic in draft.topics:
            for _ in range(count):
                draft.send(topic, kind=kind)

    return draw


def _schedules(draft: Draft) -> None:
    for topic in draft.topics:
        draft.send(topic, kind="dedup-id", count=4, is_scheduled=True)


def _outbox(draft: Draft) -> None:
    draft.change_cluster(relays=(1, 2))
    _sends("outbox", 4)(draft)


def _varied_sends(name: str, kinds: Set[SendKind], choices: Sequence[float]) -> Draw:
    """Add sends with a delay or a time to live, in those of the seed's ways that allow it."""

    def draw(draft: Draft) -> None:
        used = sorted(kinds & {step.kind for step in draft.steps if isinstance(step, Send)})
        for topic in draft.topics:
            for _ in range(3 if _allows(topic, name) else 0):
                value = {name: draft.random.choice(choices)}
                draft.send(topic, kind=draft.random.choice(used), **value)

    return draw


_delays: Final = _varied_sends(
    "delay_s", {"single", "dedup-id", "outbox"}, (0.5, 2.0, DAY_S, 4 * DAY_S)
)
_message_ttls: Final = _varied_sends("ttl_s", {*get_args(SendKind)}, (1.0, HOUR_S))


def _id_limit(draft: Draft) -> None:
    draft.change_cluster(ids_max=(4, 8))
    _sends("dedup-id", 5)(draft)


def _id_homes(draft: Draft) -> None:
    draft.change_cluster(broker_groups=(2,), has_early_homes=(True,))
    for topic in draft.topics:
        keyless = {"key": ""} if topic.kind != "lite" else {}  # so that they change queues
        for is_scheduled in (False, False, False, False, True):
            draft.send(topic, kind="dedup-id", count=4, is_scheduled=is_scheduled, **keyless)


def _timer_limit(draft: Draft) -> None:
    draft.change_cluster(timers_max=(2, 4))
    _delays(draft)


def _team_quota(draft: Draft) -> None:
    draft.change_cluster(team_quota=tuple(steps.TEAM_LIMITS))
    if draft.cluster.team_quota == "dedup_ids":
        _sends("dedup-id", 5)(draft)
    elif draft.cluster.team_quota == "delayed_messages":
        _delays(draft)


def _bulk_traffic(draft: Draft) -> None:
    """Fill segments, with a topic that nobody reads and with more sends like an earlier one."""
    cluster, random = draft.cluster, draft.random
    is_limited = cluster.retention_bytes or cluster.disk_bytes
    if not is_limited and random.random() < 0.5:
        return
    sends = [step for step in draft.steps if isinstance(step, Send)]
    # Only messages that must stay can keep a disk full.
    delayed = [step for step in sends if cluster.disk_bytes and step.delay_s >= DAY_S]
    model = random.choice(delayed or sends)
    topic = next(each for each in draft.topics if each.name == model.topic)
    logs, share = Topic(name="logs"), random.choice((0.0, 0.5) if is_limited else (0.5, 1.0))
    if share:
        draft.topics.append(logs)
    sizes = {"count": 3, "size_bytes": SEGMENT_BYTES // 3}
    for _ in range(48 if cluster.disk_bytes else 20 if is_limited else 4):
        if random.random() < share:
            draft.send(logs, **sizes)
        else:
            draft.send(topic, kind=model.kind, delay_s=model.delay_s, **sizes)


# --- The operator -------------------------------------------------------------------------------


def _backlog_limit(draft: Draft) -> None:
    _policy("backlog_messages_max")(draft)
    draft.add(steps.Diagnose, at_s=draft.late_s())


def _message_size_limit(draft: Draft) -> None:
    for at in draft.some(len(draft.topics)):
        policy = {**draft.topics[at].policy, "message_bytes_max": draft.random.choice((1000, 5000))}
        draft.topics[at] = replace(draft.topics[at], policy=policy)


def _policy_changes(draft: Draft) -> None:
    for _ in range(draft.random.choice((1, 2, 4))):
        topic = draft.random.choice(draft.topics)
        name = draft.random.choice([name for name in _POLICY_VALUES if _allows(topic, name)])
        value = draft.random.choice(_POLICY_VALUES[name])
        if topic.policy.get(name) == value and name != "dedup_window_s":
            value = type(value)()  # back to the default
        draft.add(steps.SetPolicy, topic=topic.name, name=name, value=value)


def _resets(draft: Draft) -> None:
    for group in draft.groups_of(*_STORING)[:3]:
        topic, to = draft.random.choice(group.topics), draft.random.choice(("earliest", "latest"))
        draft.add(steps.ResetOffsets, at_s=draft.late_s(), group=group.name, topic=topic, to=to)


def _replays(draft: Draft) -> None:
    draft.change_groups(("push", "ordered", "simple", "lite"), fails=(0.4,), retry_max=(0, 1))
    for group in draft.groups_of(*_STORING):
        draft.add(steps.ReplayDeadLetters, at_s=draft.late_s(), group=group.name)


def _lite_purges(draft: Draft) -> None:
    for topic in draft.topics:
        for _ in range(draft.random.choice((0, 0, 1, 2)) if topic.kind == "lite" else 0):
            key = draft.random.choice(steps.KEYS)
            draft.add(steps.PurgeLiteTopic, at_s=draft.late_s(), topic=topic.name, key=key)


def _recreated_topic(draft: Draft) -> None:
    topic = draft.random.choice(draft.topics).name
    draft.add(steps.RecreateTopic, topic=topic)
    _forget_filters(draft, lambda group: topic in group.topics)


def _missed_deletion(draft: Draft) -> None:
    """Delete a topic while a broker group is unavailable. Sends may resume when it returns."""
    topics = [each for each in draft.topics if "protected" not in each.policy]
    if len(draft.broker_names) < 2 or not topics:
        return
    random, topic = draft.random, draft.random.choice(topics)
    at_s, name = random.uniform(1.0, SECONDS), random.choice(draft.broker_names)
    draft.seconds = max(draft.seconds, at_s + 25.0)
    outage = {"kind": random.choice(outages.KINDS[:4]), "seconds": 20.0}
    draft.add(steps.GroupOutage, at_s=at_s, broker_name=name, **outage)
    draft.add(steps.RecreateTopic, at_s=at_s + 0.5, topic=topic.name, awaits_handoff=True)
    for _ in range(random.choice((0, 4)) if topic.name != "logs" else 0):
        draft.send(topic, at_s=at_s + random.uniform(19.0, 24.0), size_bytes=0)
    _forget_filters(draft, lambda group: topic.name in group.topics)


def _protection(draft: Draft) -> None:
    """Protect the topics whose messages the operator does not give up on purpose."""
    deliberate = steps.SetPolicy, steps.RecreateTopic, steps.PurgeLiteTopic
    changed = {step.topic for step in draft.steps if isinstance(step, deliberate)}
    for at, topic in enumerate(draft.topics):
        if topic.name not in changed:
            draft.topics[at] = replace(topic, policy={**topic.policy, "protected": True})
            draft.add(steps.DeleteByMistake, at_s=draft.late_s(), topic=topic.name)


def _forget_filters(draft: Draft, is_affected: Callable[[Group], bool]) -> None:
    """End the rollbacks of groups that lose their filter: an old version would state its own."""
    draft.groups = [
        replace(group, old_version_s=0.0) if is_affected(group) else group for group in draft.groups
    ]


def _removed_group(step_class: type[Step]) -> Draw:
    def draw(draft: Draft) -> None:
        if groups := draft.groups_of(*_STORING):
            group = draft.random.choice(groups)
            topic = {"topic": group.topics[0]} if step_class is steps.ReleaseGroup else {}
            draft.add(step_class, at_s=draft.late_s(), group=group.name, **topic)
            _forget_filters(draft, lambda each: each is group and bool(topic))

    return draw


def _added_broker_group(draft: Draft) -> None:
    draft.change_cluster(broker_groups=(1,))
    draft.add(steps.AddBrokerGroup, at_s=draft.random.uniform(0.0, SECONDS * 0.7))


def _retired_broker_group(draft: Draft) -> None:
    if not any(isinstance(step, steps.AddBrokerGroup) for step in draft.steps):
        draft.change_cluster(broker_groups=(2,))
    has_parent = any(topic.kind == "lite" for topic in draft.topics)  # it cannot be moved
    name = draft.random.choice(BROKER_NAMES[has_parent:2])
    at_s = draft.random.uniform(SECONDS * 0.7, SECONDS)
    is_contested = draft.random.random() < 0.5
    draft.add(steps.RetireBrokerGroup, at_s=at_s, broker_name=name, is_contested=is_contested)


def _replaced_replica(draft: Draft) -> None:
    draft.change_cluster(replicas=(3,))
    draft.add(steps.ReplaceReplica, broker_name=draft.random.choice(draft.broker_names))


def _days_pass(draft: Draft) -> None:
    for _ in range(draft.random.choice((1, 2))):
        seconds = draft.random.choice((2 * HOUR_S, 2 * DAY_S, 5 * DAY_S))
        draft.add(steps.SkipTime, at_s=draft.late_s(), seconds=seconds)


def _restore(draft: Draft) -> None:
    loss_s, until = draft.random.choice((0.5, 4.0)), draft.random.random() < 0.6
    at_s, stops = draft.random.uniform(1.0, SECONDS), draft.random.random() < 0.25
    draft.add(steps.Restore, at_s=at_s, loss_s=loss_s, until=until, stops_consumers=stops)
    own_offsets.draw(draft)
    site_features.draw_lost_majority(draft)


def _diagnoses(draft: Draft) -> None:
    for _ in range(3):
        draft.add(steps.Diagnose, at_s=draft.late_s())


def _faults(name: str) -> Draw:
    def draw(draft: Draft) -> None:
        random = draft.random
        draft.change_cluster(replicas=(3,), snapshot_s=(1.5, 300.0), latency_s=(0.001, 0.01))
        kinds = random.sample(FAULTS[name], random.choice((1, 2)))
        for _ in range(random.choice((1, 2, 4))):
            kind, broker_name = random.choice(kinds), random.choice(draft.broker_names)
            fault = draft.add(steps.Fault, kind=kind, broker_name=broker_name)
            at_s = fault.at_s + random.uniform(0.3, 4.0)
            draft.add(steps.Fault, at_s=at_s, kind="heal", broker_name=broker_name)

    return draw


# --- The features -------------------------------------------------------------------------------


@dataclass(frozen=True)
class Feature:
    """Something that a seed can switch on.

    Attributes:
        evidence: Finds the topics on which it has acted. None for a part of every scenario.
        weight: How often it is chosen, compared with other features.
        first_seed: The lowest seed that can choose it.
        excludes: The features that a seed with this one drops.
    """

    name: str
    draw: Draw
    evidence: Evidence | None = None
    weight: float = 1.0
    first_seed: int = 0
    excludes: tuple[str, ...] = ()


def _consumer_feature(kind: ConsumerKind) -> Feature:
    return Feature(kind, _consumer(kind), evidence.delivered(lambda group, _: group.kind == kind))


def _handler_feature(trouble: str, draw: Draw, weight: float = 1.0) -> Feature:
    found = evidence.delivered(lambda _, delivery: trouble in delivery.troubles)
    return Feature(f"{trouble}-handler", draw, found, weight)


def _has_policy(name: str) -> Evidence:
    return evidence.topics(lambda topic: name in topic.policy)


def _send_feature(kind: SendKind) -> Feature:
    return Feature(kind, _sends(kind), evidence.stored(lambda sent: sent.kind == kind))


def _upgrade_feature(level: int) -> Feature:
    name, found = (
        f"upgrade-from-{level}",
        evidence.copies(lambda journal, _: journal.scenario.cluster.old_level == level),
    )
    return Feature(name, upgrades.draw(level), found, 2.0, LARGE_CLUSTERS, upgrades.EXCLUDED[level])


FEATURES: Final = (
    Feature("priorities", _topic("priority"), evidence.topics(lambda t: t.kind == "priority")),
    Feature("lite-topics", _topic("lite"), evidence.topics(lambda t: t.kind == "lite"), 1.5),
    Feature("plain-topics", _plain_topics),
    Feature("task-queue", _task_queue, evidence.topics(lambda topic: topic.has_tasks)),
    *(_consumer_feature(kind) for kind in _ORDINARY),
    Feature("own-consumers", _own_consumers),
    Feature(
        "split-subscriptions",
        _split_subscriptions,
        evidence.delivered(lambda group, _: len(group.topics) > 1),
    ),
    Feature("ack-and-send", _ack_and_send, evidence.delivered(lambda group, _: group.output), 2.0),
    Feature(
        "leased-handler", _leased_handlers, evidence.delivered(lambda group, _: group.automatic)
    ),
    Feature("stock", _stocks, evidence.delivered(lambda _, delivery: delivery.is_stocked), 1.5),
    Feature("manual-ack", _manual_ack, evidence.delivered(lambda group, _: group.manual_ack)),
    Feature(
        "returned-task", _returned_tasks, evidence.delivered(lambda group, _: group.returns_tasks)
    ),
    Feature("early-break", _early_breaks, evidence.delivered(lambda group, _: group.breaks)),
    Feature("block", _blocks, evidence.delivered(lambda group, _: group.has_blocks), 1.5),
    Feature(
        "filter",
        lambda draft: draft.change_groups(_ORDINARY, tag=("red",)),
        evidence.delivered(lambda group, _: group.tag != "*"),
    ),
    Feature("rollback", _rollbacks, evidence.delivered(lambda group, _: group.old_version_s)),
    Feature(
        "latest",
        _late_starts,
        evidence.delivered(lambda group, _: group.consume_from != "earliest"),
    ),
    _handler_feature(
        "failed",
        lambda draft: draft.change_groups(_STORING, fails=(0.2, 0.6), retry_max=(-1, 1, 16)),
        2.0,
    ),
    _handler_feature("hung", lambda draft: draft.change_groups(_ALL, hangs=(0.1, 0.3))),
    _handler_feature("crashed", lambda draft: draft.change_groups(_ALL, crashes=(0.1,))),
    _handler_feature("snoozed", jobs.draw_snoozes),
    _handler_feature("timed-out", jobs.draw_time_limits),
    _handler_feature("killed", fatal_messages.draw),
    Feature("members", _start_members),
    Feature("offline-members", _offline_members, evidence.done(steps.StopMember), 3.0),
    Feature("topic-retention", _policy("retention_s"), _has_policy("retention_s"), 2.0),
    Feature(
        "keep-until-consumed",
        _policy("keep_until_consumed"),
        evidence.copies(evidence.has_outlived_retention),
        3.0,
    ),
    Feature("backlog-limit", _backlog_limit, evidence.refused("BACKLOG"), 1.5),
    Feature("message-size-limit", _message_size_limit, evidence.refused("message.bytes.max")),
    Feature("topic-ttl", _policy("ttl_s"), evidence.expired(lambda _, sent: not sent.ttl_s)),
    Feature(
        "expired-dead-letters",
        _policy("ttl_s", "dead_letter_expired"),
        evidence.both(
            _has_policy("dead_letter_expired"), evidence.expired(evidence.is_dead_letter)
        ),
    ),
    Feature(
        "dedup-window",
        _policy("dedup_window_s"),
        evidence.both(
            _has_policy("dedup_window_s"),
            evidence.stored(lambda sent: sent.kind in ("dedup-id", "outbox", "ack-and-send")),
        ),
    ),
    Feature(
        "short-retention",
        lambda draft: draft.change_cluster(retention_s=(1.0, 3.0)),
        evidence.copies(lambda j, copy: copy.removal and j.scenario.cluster.retention_s < HOUR_S),
        2.0,
    ),
    Feature(
        "size-limit",
        lambda draft: draft.change_cluster(retention_bytes=(8 * SEGMENT_BYTES,)),
        evidence.copies(
            lambda j, copy: (
                j.scenario.cluster.retention_bytes and evidence.is_deleted_early(j, copy)
            )
        ),
    ),
    Feature(
        "small-disk",
        lambda draft: draft.change_cluster(disk_bytes=(64 * SEGMENT_BYTES,)),
        evidence.both(
            evidence.copies(lambda journal, _: journal.scenario.cluster.disk_bytes),
            evidence.either(evidence.copies(evidence.is_deleted_early), evidence.refused("disk")),
        ),
    ),
    Feature(
        "two-broker-groups",
        lambda draft: draft.change_cluster(broker_groups=(2,)),
        evidence.copies(lambda j, _: j.count_storing() > 1),
        2.0,
    ),
    Feature("single", _sends("single", 6)),
    _send_feature("batch"),
    _send_feature("transaction"),
    _send_feature("dedup-id"),
    Feature(
        "id-homes",
        _id_homes,
        evidence.copies(
            lambda j, copy: j.sent[copy.id].kind == "dedup-id" and j.count_storing() > 1
        ),
        3.0,
        ID_HOMES,
    ),
    Feature("schedule", _schedules, evidence.stored(lambda sent: sent.is_scheduled)),
    Feature("outbox", _outbox, evidence.stored(lambda sent: sent.kind == "outbox")),
    Feature("id-limit", _id_limit, evidence.refused("limits.dedup_ids_max")),
    Feature("delay", _delays, evidence.stored(lambda sent: sent.delay_s)),
    Feature("timer-limit", _timer_limit, evidence.refused("timers.pending_max")),
    Feature("team-quota", _team_quota, evidence.refused("[QUOTA]")),
    Feature("message-ttl", _message_ttls, evidence.expired(lambda _, sent: sent.ttl_s)),
    Feature("policy-change", _policy_changes, evidence.done(steps.SetPolicy)),
    Feature("reset", _resets, evidence.done(steps.ResetOffsets)),
    Feature("replay", _replays, evidence.operated("replay-group", "replay-topic")),
    Feature("retry-now", jobs.draw_changes("retry", "retry", "snooze"), evidence.operated("retry")),
    Feature("cancel", jobs.draw_changes("cancel"), evidence.operated("cancel")),
    Feature("pause-group", jobs.draw_pauses, evidence.operated("pause")),
    Feature("recreate-topic", _recreated_topic, evidence.done(steps.RecreateTopic)),
    Feature(
        "recreate-group", _removed_group(steps.RecreateGroup), evidence.operated("delete-group")
    ),
    Feature("release-group", _removed_group(steps.ReleaseGroup), evidence.operated("release")),
    Feature("add-broker-group", _added_broker_group, evidence.done(steps.AddBrokerGroup)),
    Feature(
        "retire-broker-group",
        _retired_broker_group,
        evidence.copies(lambda _, copy: copy.removal and copy.removal.cause == "retired"),
    ),
    Feature("replace-replica", _replaced_replica, evidence.done(steps.ReplaceReplica), 0.5),
    Feature("restore", _restore, evidence.done(steps.Restore), 1.5),
    Feature("days-pass", _days_pass, evidence.operated("skip-time"), 3.0),
    Feature("diagnosis", _diagnoses, evidence.done(steps.Diagnose)),
    *(
        Feature(name, _faults(name), evidence.done(steps.Fault, FAULTS[name]), 0.6)
        for name in FAULTS
    ),
    Feature("bulk-traffic", _bulk_traffic),
    Feature("lite-purges", _lite_purges),
    Feature("protection", _protection, evidence.done(steps.DeleteByMistake)),
    Feature("forced-switch", site_features.draw_forced, evidence.operated("force-switch"), 0.7),
    Feature("planned-switch", site_features.draw_planned, evidence.operated("switch"), 0.5),
    Feature(
        "many-broker-groups",
        broker_groups.draw,
        evidence.copies(lambda journal, _: len(journal.scenario.broker_names) > 2),
        5.0,
        LARGE_CLUSTERS,
    ),
    Feature(
        "group-outage",
        outages.draw,
        evidence.done(steps.GroupOutage, outages.KINDS),
        3.0,
        LARGE_CLUSTERS,
    ),
    Feature("missed-deletion", _missed_deletion, evidence.handed_off, 2.0, MISSED_DELETIONS),
    Feature("exchanges", celery_features.draw, evidence.done(steps.Publish), 4.0, LARGE_CLUSTERS),
    *map(_upgrade_feature, upgrades.EXCLUDED),
    Feature(
        "lost-owner",
        broker_groups.draw_lost_owner,
        evidence.done(steps.LoseOwner),
        2.0,
        LOST_OWNERS,
        # Celery could create an exchange in it, and an older version has no catalog.
        ("exchanges", "upgrade-from-3", "upgrade-from-4"),
    ),
)
# The product refuses these on one topic. The names are in the order of `FEATURES`.
REFUSED_PAIRS: Final = frozenset(
    {
        ("priorities", "lite-topics"),
        ("priorities", "stock"),
        ("lite-topics", "stock"),
        ("stock", "topic-ttl"),
        ("stock", "expired-dead-letters"),
        ("lite-topics", "topic-ttl"),
        ("lite-topics", "expired-dead-letters"),
        ("lite-topics", "message-ttl"),
        ("lite-topics", "retire-broker-group"),
        ("policy-change", "protection"),
        ("recreate-topic", "protection"),
        ("protection", "missed-deletion"),
    }
)


def chosen_features(seed: int) -> set[str]:
    """Return the names of the features that a seed switches on."""
    optional = [each for each in FEATURES if each.evidence is not None and each.first_seed <= seed]
    # A weighted sample without replacement (Efraimidis and Spirakis, 2006).
    optional.sort(key=lambda each: -(_fraction(f"{seed}/{each.name}") ** (1 / each.weight)))
    count = Random(f"features/{seed}").choice(_FEATURE_COUNTS)
    excluded = {name for feature in optional[:count] for name in feature.excludes}
    return {feature.name for feature in optional[:count]} - excluded


def _fraction(text: str) -> float:
    """Return a number from 0 to 1 that a text determines. Seeding a generator takes longer."""
    return int.from_bytes(blake2b(text.encode(), digest_size=6).digest()) / (1 << 48)


def first_seed(names: Set[str]) -> int:
    """Return the lowest seed that can choose all of some features."""
    return max((each.first_seed for each in FEATURES if each.name in names), default=0)


def is_focused(seed: int, needs: Set[str]) -> bool:
    """Return whether a seed has some features, and no others that need several replicas."""
    chosen = chosen_features(seed)
    replicated = {*FAULTS, "replace-replica", "forced-switch", "planned-switch"}
    replicated |= {"upgrade-from-3", "upgrade-from-4"}
    return needs <= chosen and (chosen - needs).isdisjoint(replicated)


def draw_scenario(seed: int) -> Scenario:
    """Draw the scenario of a seed."""
    chosen, draft = chosen_features(seed), Draft(Random())
    for feature in FEATURES:
        if feature.evidence is None or feature.name in chosen:
            draft.random.seed(f"{seed}/{feature.name}")
            feature.draw(draft)
    return Scenario(
        seed=seed,
        seconds=draft.seconds,
        cluster=draft.cluster,
        topics=tuple(draft.topics),
        groups=tuple(draft.groups),
        steps=tuple(sorted(draft.steps, key=lambda step: step.at_s)),
    )
