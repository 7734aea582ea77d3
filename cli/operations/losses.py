"""Descriptions of what a destructive change would lose, for the commands and the console.

A count that a broker group does not report is "unknown", and never fails the change.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from cli.diagnosis.causes import plural
from dledger.access.policies import make_rule
from dledger.attributes import check_unprotected
from dledger.codes import RETRY_PREFIX
from dledger.errors import DLedgerError, GroupNotFoundError, NotFoundError

if TYPE_CHECKING:
    from dledger.client.admin.backlogs import Parts
    from dledger.client.admin.client import AsyncAdmin
    from dledger.model import MessageQueue
    from dledger.remoting.bodies.backlogs import Backlog

type Reports[T] = Mapping[str, T | None]  # by broker group; None if it has not responded
type Offsets = Mapping[MessageQueue, int]


class Loss(NamedTuple):
    """Sentences about a change. `is_empty` says that it certainly loses nothing now."""

    lines: list[str]
    is_empty: bool = False


@dataclass(frozen=True)
class Count:
    """A sum over broker groups. Those in `unknown` may have more."""

    known: int = 0
    unknown: frozenset[str] = frozenset()

    @classmethod
    def of(cls, parts: Iterable[tuple[str, int | None]]) -> Count:
        """Add up (broker group, number) pairs, in which None is unknown."""
        pairs = list(parts)
        unknown = frozenset(name for name, number in pairs if number is None)
        return cls(sum(number or 0 for _, number in pairs), unknown)

    def __add__(self, other: Count) -> Count:
        return Count(self.known + other.known, self.unknown | other.unknown)

    def __bool__(self) -> bool:
        return bool(self.known or self.unknown)

    def __str__(self) -> str:
        if not self.unknown:
            return f"{self.known:,}"
        unknown = f"unknown in {', '.join(sorted(self.unknown))}"
        return f"at least {self.known:,} ({unknown})" if self.known else unknown


def count[T](reports: Reports[T], number_in: Callable[[T], int | None]) -> Count:
    """Add up a number in the broker groups' reports."""
    return Count.of((name, None if it is None else number_in(it)) for name, it in reports.items())


async def ask[T](admin: AsyncAdmin, query: Awaitable[Parts[T]], topic: str = "") -> Reports[T]:
    """Return the reports of all broker groups, or of those that may have a topic."""
    reports: Reports[T] = {}
    with suppress(DLedgerError):
        parts = await query
        reports = {**dict.fromkeys(parts.missing), **parts.found}
    running = (await admin.cluster()).brokers.keys()
    lacking = running - (await admin.topic(topic)).keys() if topic else set()
    reports = reports or dict.fromkeys(running)
    return {name: report for name, report in reports.items() if name not in lacking}


async def name_cluster(admin: AsyncAdmin) -> str:
    """Return the `cluster_line` of a running cluster."""
    names = sorted({data.cluster for data in (await admin.cluster()).brokers.values()})
    return cluster_line(", ".join(names), ";".join(admin.nameservers))


def cluster_line(name: str, addresses: str) -> str:
    """Name a cluster. Many have the default name, so the addresses are part of it."""
    return f"Cluster: {name or 'unknown'}, at {addresses}."


@dataclass(frozen=True)
class Contents:
    """A topic's stored offsets and its consumer groups' progress.

    Attributes:
        silent: The broker groups that may have further queues.
    """

    queues: Mapping[MessageQueue, range]
    silent: frozenset[str]
    groups: Mapping[str, Reports[Backlog]]

    @classmethod
    async def load(cls, admin: AsyncAdmin, topic: str, groups: Iterable[str]) -> Contents:
        """Ask all broker groups."""
        waiting, names = admin.waiting(), sorted(groups)
        reports = await ask(admin, waiting.stats(topic), topic)
        queues = {
            queue: range(each.offset_min, each.offset_max)
            for report in filter(None, reports.values())
            for queue, each in report.offsets.items()
        }
        backlogs = await asyncio.gather(*(ask(admin, waiting.backlog(name)) for name in names))
        silent = frozenset(name for name, report in reports.items() if report is None)
        return cls(queues, silent, dict(zip(names, backlogs, strict=True)))

    def stored(self, stops: Offsets | None = None) -> Count:
        """Count all messages, or those below some offsets."""
        return self._count(lambda queue, stop: stop - self.queues[queue].start, stops)

    def unconsumed(self, group: str, stops: Offsets | None = None) -> Count:
        """Like `stored`, for the messages that a consumer group has yet to acknowledge."""

        def in_queue(queue: MessageQueue, stop: int) -> int | None:
            backlog = self.groups[group].get(queue.broker_name)
            if backlog is None or backlog.is_broadcasting or not backlog.is_whole:
                return None
            progress = backlog.queue(queue.topic, queue.queue_id)
            acked = (progress and progress.acked_before(stop)) or 0
            return max(0, stop - self.position(group, queue) - acked)

        return self._count(in_queue, stops)

    def position(self, group: str, queue: MessageQueue) -> int:
        """Return a consumer group's offset, or the queue's first if none is known."""
        backlog = self.groups[group].get(queue.broker_name)
        progress = backlog.queue(queue.topic, queue.queue_id) if backlog else None
        return max(self.queues[queue].start, progress.offset if progress else 0)

    def _count(
        self, in_queue: Callable[[MessageQueue, int], int | None], stops: Offsets | None
    ) -> Count:
        if stops is None:
            stops = {queue: offsets.stop for queue, offsets in self.queues.items()}
        found = Count.of((queue.broker_name, in_queue(queue, at)) for queue, at in stops.items())
        return Count(found.known, found.unknown | self.silent)


async def of_topic(admin: AsyncAdmin, name: str, only_in: str | None = None) -> Loss:
    """Describe the deletion of a topic, in all broker groups or in one.

    Raises:
        TopicNotFoundError, InvalidParameterError: The topic does not exist, or is protected.
    """
    for broker_name, config in (await admin.topic(name)).items():
        check_unprotected(config if only_in in (None, broker_name) else None, "delete")
    contents = await Contents.load(admin, name, await admin.topic_consumers(name))
    timers = await ask(admin, admin.waiting().timers(name, count_max=1), name)
    halves = await ask(admin, admin.waiting().halves(), name)
    opened = count(halves, lambda it: sum(half.topic == name for half in it.halves))
    cut_short = {broker_name for broker_name, it in halves.items() if it and not it.is_whole}
    counts = {
        "Stored messages": contents.stored(),
        "Delayed messages": count(timers, lambda it: it.topic_total),
        "Open transactions": Count(opened.known, opened.unknown | cut_short),
    }
    for group, backlogs in contents.groups.items():
        counts[f"Not consumed by {group}"] = contents.unconsumed(group)
        if (retries := _sum_queues(backlogs, "retries", name.__eq__)).known:
            counts[f"Of those, waiting for a retry by {group}"] = retries
    lines = [f"Topic {name} is deleted for good, with its offsets and deduplication ids."]
    if only_in:
        lines = [f"Only the part in {only_in} is deleted. All broker groups together have:"]
    lines += [*_listed(counts), "Stop its producers first, or a send may create it again."]
    return Loss(lines, is_empty=not any(counts.values()))


async def of_group(admin: AsyncAdmin, group: str) -> Loss:
    """Describe the deletion of a consumer group.

    Raises:
        GroupNotFoundError: It has neither settings nor offsets.
    """
    waiting, retry_topic = admin.waiting(), RETRY_PREFIX + group
    try:
        await admin.inspector().group(group)
    except GroupNotFoundError:
        listed = filter(None, (await ask(admin, waiting.backlogs())).values())
        if not any(each.group == group for report in listed for each in report.groups):
            raise
    retries, backlogs = await _count_retries(admin, group)
    retries += _sum_queues(backlogs, "retries", retry_topic.__ne__)
    jobs = await ask(admin, admin.jobs().report(group))
    counts = {
        "Waiting retries, which are deleted": retries,
        "Unconsumed messages, which are no longer kept for it": _sum_queues(
            backlogs, "lag", retry_topic.__ne__
        ),
        "Dead letters that were not replayed, which stay": count(jobs, lambda it: it.dead),
    }
    lines = [f"The offsets of {group} are deleted: a new group with this name starts from scratch."]
    if members := {each.client_id for it in backlogs.values() if it for each in it.members}:
        online = plural(len(members), "online consumer")
        lines.insert(0, f"{online} will recreate the group unless stopped.")
    return Loss([*lines, *_listed(counts)])


async def of_clone(admin: AsyncAdmin, source: str) -> str:
    """Describe what a copy of a consumer group's offsets omits. Empty if it omits nothing."""
    omitted, _ = await _count_retries(admin, source)
    what = f"Retries and replayed dead letters of all its topics, which only {source} receives"
    return f"{what}: {omitted}." if omitted else ""


async def _count_retries(admin: AsyncAdmin, group: str) -> tuple[Count, Reports[Backlog]]:
    """Count the unconsumed and delayed messages of a group's retry topic; also return its backlogs.

    The timers are read first, so that a retry that becomes due meanwhile is not missed.
    """
    topic = RETRY_PREFIX + group
    timers = await ask(admin, admin.waiting().timers(topic, count_max=1))
    backlogs = await ask(admin, admin.waiting().backlog(group))
    due = _sum_queues(backlogs, "lag", topic.__eq__)
    return count(timers, lambda it: it.topic_total) + due, backlogs


async def of_release(admin: AsyncAdmin, topic: str, group: str) -> Loss:
    """Describe the release of a consumer group from a topic, which need not exist."""
    unconsumed, advice = "unknown", []
    with suppress(DLedgerError):
        awaited = await admin.retention().waiting_for(topic)
        if not any(group in each for each in awaited.values()):
            return Loss([f"No available broker group keeps {topic} for a group named {group}."])
        policies = (await admin.retention().get(topic)).items()
        if any(it.keep_until_consumed and awaited.get(name) == [group] for name, it in policies):
            advice.append(
                f"If {group} is its only consumer group, this frees nothing: {topic} then keeps "
                "all messages for the next one. To skip them, use `dledger consumer reset` instead."
            )
        unconsumed = str((await Contents.load(admin, topic, [group])).unconsumed(group))
    released = f"Unconsumed messages that {topic} no longer keeps for {group}: {unconsumed}."
    return Loss([released, *advice])


async def of_lite_topic(admin: AsyncAdmin, parent: str, name: str) -> Loss:
    """Describe the purge of a lite topic. Raises like `of_topic`."""
    for config in (await admin.topic(parent)).values():
        check_unprotected(config, "purge")
    try:
        found = await admin.lite_topic(parent, name)
    except NotFoundError:
        return Loss([f"Topic {parent} has no lite topic {name}."], is_empty=True)
    except DLedgerError:
        return Loss([f"Stored messages of {name}: unknown."])
    counts = {f"Not consumed by {each.group}": each.progress.lag for each in found.lags}
    return Loss(_listed({f"Stored messages of {name}": found.topic.messages, **counts}))


async def of_rules(admin: AsyncAdmin, user: str, resource: str | None = None) -> Loss:
    """Describe the removal of a user's rules on one resource, or of all."""
    listed = "unknown"
    with suppress(DLedgerError):
        wanted = resource and make_rule(resource, ["All"]).resource
        for found in (each for each in await admin.users().list() if each.name == user):
            rules = (
                make_rule(r.resource, r.actions, r.sources, allow=r.allow) for r in found.rules
            )
            listed = "; ".join(str(it) for it in rules if wanted in (None, it.resource)) or "none"
    return Loss([f"Rules of {user} that are deleted: {listed}."])


def _sum_queues(backlogs: Reports[Backlog], field: str, includes: Callable[[str], bool]) -> Count:
    """Add up a field of a consumer group's queues in some topics."""

    def in_backlog(backlog: Backlog) -> int | None:
        queues = (each for each in backlog.queues if includes(each.topic))
        is_whole = backlog.is_whole and not backlog.has_hidden_topics
        return sum(getattr(each, field) for each in queues) if is_whole else None

    return count(backlogs, in_backlog)


def _listed(counts: Mapping[str, Count | int]) -> list[str]:
    return [f"{what}: {Count(it) if isinstance(it, int) else it}." for what, it in counts.items()]
