"""The unconsumed messages that a shorter retention would give up at once."""

from __future__ import annotations

import math
from collections.abc import Container, Sequence
from typing import TYPE_CHECKING, Final

from broker.messages.retention_policy import policy_of
from dledger.attributes import TopicOptions, changes_for
from dledger.errors import TopicNotFoundError
from dledger.retention import RetentionPolicy, default_policy, parse_policy
from dledger.units import format_duration

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin

_MAY_SHORTEN: Final = ("retention_s", "keep_until_consumed", "ttl_s", "dead_letter_expired")


async def losses_by_options(
    admin: AsyncAdmin, topic: str, options: TopicOptions, broker_names: Sequence[str] | None = None
) -> list[str]:
    """Describe what consumer groups would lose if a topic had these options."""
    if options.keys().isdisjoint(_MAY_SHORTEN):
        return []
    try:
        configs = await admin.topic(topic)
    except TopicNotFoundError:
        return []
    defaults, changes = await admin.retention().default_ms(topic), changes_for(options)
    losses = []
    for name in sorted(configs.keys() & (broker_names or configs)):
        merged = {**configs[name].attributes, **changes}
        attributes = {key: text for key, text in merged.items() if text is not None}
        default_ms = defaults.get(name, math.inf)
        limit_ms = _age_limit_ms(parse_policy(attributes, default_policy(topic)), default_ms)
        if limit_ms < _age_limit_ms(policy_of(configs[name]), default_ms):
            for group in (await admin.retention().waiting_for(topic)).get(name, ()):
                losses += await _losses(admin, name, group, {topic}, limit_ms)
    return losses


async def losses_by_default(
    admin: AsyncAdmin, retention_ms: float, broker_name: str | None = None
) -> list[str]:
    """Describe what consumer groups would lose if this were the default retention."""
    losses = []
    for name, backlogs in sorted((await admin.waiting().backlogs()).found.items()):
        deleted_ms = backlogs.now_ms - retention_ms
        groups = [each.group for each in backlogs.groups if 0 < each.oldest_ms <= deleted_ms]
        if groups and broker_name in (None, name):
            topics = {
                topic
                for topic, config in (await admin.topology().topics(name)).items()
                if not (policy_of(config).retention_ms or policy_of(config).keep_until_consumed)
            }
            for group in groups:
                losses += await _losses(admin, name, group, topics, retention_ms)
    return losses


async def _losses(
    admin: AsyncAdmin, broker_name: str, group: str, topics: Container[str], limit_ms: float
) -> list[str]:
    """Return a sentence if a group has not consumed a message of this age in these topics."""
    if (backlog := (await admin.waiting().backlog(group)).found.get(broker_name)) is None:
        return [f"{group} may lose messages: {broker_name} does not report its progress."]
    queues = [each for each in backlog.queues if each.topic in topics and each.lag]
    age_ms = max((backlog.now_ms - each.next_ms for each in queues if each.next_ms), default=0)
    text = (
        f"{group} would lose messages at once: it has not consumed "
        f"{sum(each.lag for each in queues):,} in {broker_name}, and the oldest is "
        f"{format_duration(age_ms / 1000)} old."
    )
    return [text] if age_ms >= limit_ms else []


def _age_limit_ms(policy: RetentionPolicy, default_ms: float) -> float:
    """Return the age at which an unconsumed message is deleted or skipped."""
    deleted_ms = math.inf if policy.keep_until_consumed else policy.retention_ms or default_ms
    return deleted_ms if policy.dead_letter_expired else min(deleted_ms, policy.ttl_ms or math.inf)
