"""The messages that a shorter retention or time to live would give up."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from broker.messages.retention_policy import check_change, policy_of
from cli.operations.losses import Contents, Loss, Offsets, Reports, ask
from dledger import attributes
from dledger.codes import GROUP_TOPIC_PREFIXES
from dledger.errors import DLedgerError, TopicNotFoundError

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin
    from dledger.model import TopicConfig
    from dledger.remoting.bodies.backlogs import Backlogs

_MAY_SHORTEN: Final = frozenset(
    {
        attributes.RETENTION_MS,
        attributes.KEEP_UNTIL_CONSUMED,
        attributes.TTL_MS,
        attributes.DEAD_LETTER_EXPIRED,
    }
)


class _Ages(NamedTuple):
    """The ages at which messages are deleted, or skipped without a dead letter."""

    deleted_ms: float
    skipped_ms: float = math.inf
    is_kept: bool = False

    @classmethod
    def of(cls, topic: TopicConfig, default_ms: float) -> _Ages:
        policy = policy_of(topic)
        skipped_ms = math.inf if policy.dead_letter_expired else policy.ttl_ms or math.inf
        return cls(policy.retention_ms or default_ms, skipped_ms, policy.keep_until_consumed)

    def beyond(self, before: _Ages) -> _Ages | None:
        """Return only those limits that give up more than before, or None if none does."""
        deletes = self.deleted_ms < before.deleted_ms or self.is_kept < before.is_kept
        skips = self.skipped_ms < before.skipped_ms
        ages = self.deleted_ms if deletes else math.inf, self.skipped_ms if skips else math.inf
        return _Ages(*ages, self.is_kept) if deletes or skips else None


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
        configs = {} if _MAY_SHORTEN.isdisjoint(changes) else await admin.topic(topic)
    except TopicNotFoundError:
        configs = {}
    defaults, limits = await admin.retention().default_ms(topic) if configs else {}, {}
    for name in configs.keys() & (broker_names or configs):
        before, default_ms = configs[name], defaults.get(name, math.inf)
        merged = {key: text for key, text in {**before.attributes, **changes}.items() if text}
        after = msgspec.structs.replace(before, attributes=merged)
        check_change(before, after, default_ms)
        if ages := _Ages.of(after, default_ms).beyond(_Ages.of(before, default_ms)):
            limits[name] = ages
    if not limits:
        return Loss([], is_empty=True)
    return await _of_topic(admin, topic, limits, await ask(admin, admin.waiting().backlogs()))


async def losses_by_default(
    admin: AsyncAdmin, retention_ms: float, broker_name: str | None = None
) -> Loss:
    """Describe what the topics would lose at once if this were the default retention."""
    reports = await ask(admin, admin.waiting().backlogs())
    limits: dict[str, dict[str, _Ages]] = {}
    lines = []
    for name in [broker_name] if broker_name else sorted(reports):
        if (report := reports.get(name)) is None or report.topics is None:
            lines.append(f"Messages that are deleted at once: unknown in {name}.")
            continue
        configs = await admin.topology().topics(name)
        for each in report.topics:
            config = configs.get(each.topic)
            is_users = not each.is_internal or each.topic.startswith(GROUP_TOPIC_PREFIXES)
            if is_users and each.messages and config and not policy_of(config).retention_ms:
                limits.setdefault(each.topic, {})[name] = _Ages(retention_ms, is_kept=each.is_kept)
    for topic in sorted(limits):
        loss = await _of_topic(admin, topic, limits[topic], reports)
        lines += [] if loss.is_empty else loss.lines
    return Loss(lines, is_empty=not lines)


async def _of_topic(
    admin: AsyncAdmin, topic: str, limits: Mapping[str, _Ages], reports: Reports[Backlogs]
) -> Loss:
    """Count a topic's messages that are older than the limits, which are by broker group."""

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
