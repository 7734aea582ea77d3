"""The messages that a shorter lifetime would give up."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Final, NamedTuple

from broker.config import StoreSection
from broker.messages.retention_policy import log_limits, policy_of
from cli.operations.losses import Contents, Loss, Offsets, Reports, ask
from dledger.client.admin.topic_retention import lifetimes_after
from dledger.codes import GROUP_TOPIC_PREFIXES
from dledger.config import change_config
from dledger.errors import DLedgerError, InvalidParameterError, TopicNotFoundError
from dledger.lifetime import Lifetime, LogLimits, is_shorter
from dledger.units import format_size

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin
    from dledger.remoting.bodies.backlogs import Backlogs

LOG_SETTINGS: Final = frozenset(
    f"store.retention_{unit}" for unit in ("hours", "bytes", "free_bytes")
)


class _Ages(NamedTuple):
    """The ages at which messages are deleted, or skipped without a dead letter."""

    deleted_ms: float
    skipped_ms: float = math.inf
    is_kept: bool = False

    @classmethod
    def between(cls, before: Lifetime, after: Lifetime) -> _Ages:
        """Return only those limits that give up more than before."""
        was, now = (math.inf if it.dead_letter_expired else it.ttl_ms for it in (before, after))
        deletes = after.retention_ms < before.retention_ms or after.is_kept < before.is_kept
        deleted_ms = after.retention_ms if deletes else math.inf
        return cls(deleted_ms, now if now < was else math.inf, after.is_kept)


def _without_ages(lifetime: Lifetime) -> Lifetime:
    """Lift the limits that `_Ages` covers."""
    return lifetime._replace(
        retention_ms=math.inf, is_kept=True, ttl_ms=math.inf, dead_letter_expired=True
    )


async def losses_by_attributes(
    admin: AsyncAdmin,
    topic: str,
    changes: Mapping[str, str | None],
    broker_names: Sequence[str] | None = None,
) -> Loss:
    """Describe a change of a topic's attributes. There are no lines unless it then keeps less.

    Raises:
        InvalidParameterError: The topic is protected from the change.
    """
    try:
        configs = await admin.topic(topic) if changes else {}
    except TopicNotFoundError:
        configs = {}
    defaults = await admin.retention().default_ms(topic) if configs else {}
    found = lifetimes_after(configs, changes, defaults, configs.keys() & (broker_names or configs))
    shorter = {name: (old, new) for name, (old, new) in found.items() if is_shorter(new, old)}
    if not shorter:
        return Loss([], is_empty=True)
    limits = {name: _Ages.between(*pair) for name, pair in shorter.items()}
    is_counted = not any(is_shorter(_without_ages(new), old) for old, new in shorter.values())
    reports = await ask(admin, admin.waiting().backlogs())
    return await _of_topic(admin, topic, limits, reports, is_counted=is_counted)


async def losses_by_settings(
    admin: AsyncAdmin, changes: Mapping[str, str], broker_name: str | None = None
) -> Loss:
    """Describe a change of the brokers' settings. There are no lines unless they then keep less.

    Raises:
        BrokerResponseError: A broker group would refuse the change.
    """
    reports = await ask(admin, admin.waiting().backlogs())
    limits: dict[str, dict[str, _Ages]] = {}
    lines, losses = [], []
    for name in sorted(reports.keys() & ([broker_name] if broker_name else reports)):
        report, found = reports[name], await _log_limits(admin, name, changes)
        if found and not is_shorter(found[1], found[0]):
            continue
        if found is None or report is None or report.topics is None:
            losses.append(f"Messages that are deleted at once: unknown in {name}.")
            continue
        (before, after), configs = found, await admin.topology().topics(name)
        stored = sum(each.messages for each in report.topics)
        lines.append(f"Stored messages in {name}, which may be deleted sooner: {stored:,}.")
        if after.free_bytes_negated < before.free_bytes_negated:
            losses.append(f"Deleted at once for free space: unknown in {name}.")
        if after.size_bytes < before.size_bytes:
            losses += await _beyond_size(admin, name, after.size_bytes)
        for each in report.topics if after.retention_ms < before.retention_ms else ():
            config = configs.get(each.topic)
            is_users = not each.is_internal or each.topic.startswith(GROUP_TOPIC_PREFIXES)
            if is_users and each.messages and config and not policy_of(config).retention_ms:
                ages = _Ages(after.retention_ms, is_kept=each.is_kept)
                limits.setdefault(each.topic, {})[name] = ages
    for topic in sorted(limits):
        loss = await _of_topic(admin, topic, limits[topic], reports)
        losses += [] if loss.is_empty else loss.lines
    return Loss([*lines, *losses], is_empty=not losses)


async def _log_limits(
    admin: AsyncAdmin, broker_name: str, changes: Mapping[str, str]
) -> list[LogLimits] | None:
    """Return a broker group's limits before and after a change, or None if they are unknown."""
    try:
        found = [await admin.migration().preview_settings(broker_name, it) for it in ({}, changes)]
    except DLedgerError as error:
        if getattr(error, "code", None) == InvalidParameterError.response_code:
            raise
        return None
    stated = [{key.removeprefix("store."): it[key] for key in LOG_SETTINGS} for it in found if it]
    return [log_limits(change_config(StoreSection(), it)) for it in stated] if all(found) else None


async def _beyond_size(admin: AsyncAdmin, broker_name: str, limit_bytes: float) -> list[str]:
    """Describe the part of a broker group's log that exceeds a size limit, if any does."""
    try:
        leader = (await admin.cluster()).brokers[broker_name].addresses[0]
        excess_bytes = int((await admin.broker_runtime_info(leader))["logBytes"]) - limit_bytes
    except DLedgerError, KeyError:
        return [f"Deleted at once for the size limit: unknown in {broker_name}."]
    if excess_bytes <= 0:
        return []
    return [f"Deleted at once in {broker_name}: up to the oldest {format_size(excess_bytes)}."]


async def _of_topic(
    admin: AsyncAdmin,
    topic: str,
    limits: Mapping[str, _Ages],
    reports: Reports[Backlogs],
    *,
    is_counted: bool = True,
) -> Loss:
    """Count a topic's messages that are older than the limits, which are by broker group.

    Unless `is_counted`, a limit other than an age is lowered too, with an unknown effect.
    """

    async def first_younger(age_of: str) -> Offsets:
        stops = {queue: offsets.start for queue, offsets in contents.queues.items()}
        for queue, offsets in contents.queues.items():
            ages, report = limits.get(queue.broker_name), reports.get(queue.broker_name)
            if offsets and ages and report and (age_ms := getattr(ages, age_of)) < report.now_ms:
                at = await admin.offset_at(queue, int(report.now_ms - age_ms))
                stops[queue] = min(max(at, offsets.start), offsets.stop)
        return stops

    try:
        waiting = await admin.retention().waiting_for(topic)
        contents = await Contents.load(admin, topic, set[str]().union(*waiting.values()))
        expired, skipped = await asyncio.gather(*map(first_younger, ("deleted_ms", "skipped_ms")))
    except DLedgerError:
        return Loss([f"Messages of {topic} that are given up at once: unknown."])
    if not is_counted:
        stored = f"Stored messages of {topic}, which it gives up sooner: {contents.stored()}."
        unconsumed = (f"Not consumed by {it}: {contents.unconsumed(it)}." for it in contents.groups)
        return Loss([stored, *unconsumed], is_empty=not contents.stored())
    silent = {name for name in limits if reports.get(name) is None}
    contents, deleted = replace(contents, silent=contents.silent | silent), dict(expired)
    for queue, offsets in contents.queues.items():
        if (ages := limits.get(queue.broker_name)) and ages.is_kept:
            positions = (contents.position(group, queue) for group in contents.groups)
            deleted[queue] = min(deleted[queue], min(positions, default=offsets.start))
    stops = {queue: max(at, skipped[queue]) for queue, at in deleted.items()}
    gone, old = contents.stored(deleted), contents.stored(skipped)
    lines = [
        f"Stored messages of {topic}, which it gives up sooner: {contents.stored()}.",
        f"Deleted at once: {gone}.",
        *[f"Expired at once: {old}."] * bool(old.known),
        *(
            f"{group} would lose messages at once: it has not consumed {lost}."
            for group in contents.groups
            if (lost := contents.unconsumed(group, stops))
        ),
    ]
    return Loss(lines, is_empty=not (gone or old))
