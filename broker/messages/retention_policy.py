"""The retention policy in effect for a topic: its attributes over the defaults. No I/O."""

from __future__ import annotations

import functools

from dledger.model import TopicConfig
from dledger.retention import RetentionPolicy, default_policy, parse_policy

__all__ = ["RetentionPolicy", "policy_of"]


def policy_of(topic: TopicConfig) -> RetentionPolicy:
    """Return a topic's retention policy.

    Cost: under a microsecond.
    """
    default = default_policy(topic.name)
    return _parse(tuple(topic.attributes.items()), default) if topic.attributes else default


@functools.lru_cache(maxsize=4096)
def _parse(attributes: tuple[tuple[str, str], ...], default: RetentionPolicy) -> RetentionPolicy:
    return parse_policy(dict(attributes), default)
