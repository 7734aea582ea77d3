"""The retention policy in effect for a topic: its attributes over the defaults. No I/O."""

from __future__ import annotations

import functools
from collections.abc import Mapping

from dledger.codes import DEAD_LETTER_PREFIX
from dledger.model import TopicConfig
from dledger.retention import (
    BACKLOG_BYTES_MAX,
    BACKLOG_MESSAGES_MAX,
    DEAD_LETTER_BYTES_MAX,
    DEAD_LETTERS_MAX,
    FOREVER_MS,
    RETENTION_MS,
    RetentionPolicy,
    default_policy,
    parse_policy,
)

__all__ = ["RetentionPolicy", "deletion_limits", "limits_to_adopt", "policy_of"]


def policy_of(topic: TopicConfig) -> RetentionPolicy:
    """Return a topic's retention policy.

    Cost: under a microsecond.
    """
    default = default_policy(topic.name)
    return _parse(tuple(topic.attributes.items()), default) if topic.attributes else default


def deletion_limits(topic: TopicConfig) -> dict[str, int]:
    """Return a topic's own attributes for the age or amount at which messages are deleted."""
    policy, limits = policy_of(topic), {}
    if policy.retention_ms:
        limits[RETENTION_MS] = policy.retention_ms
    if topic.name.startswith(DEAD_LETTER_PREFIX):
        if BACKLOG_MESSAGES_MAX in topic.attributes and policy.backlog_messages_max:
            limits[BACKLOG_MESSAGES_MAX] = policy.backlog_messages_max
        if BACKLOG_BYTES_MAX in topic.attributes and policy.backlog_bytes_max:
            limits[BACKLOG_BYTES_MAX] = policy.backlog_bytes_max
    return limits


def limits_to_adopt(
    topic: TopicConfig | None, theirs: Mapping[str, int], default_retention_ms: float
) -> dict[str, str]:
    """Return another broker group's `deletion_limits` that exceed a default which applies here."""
    own = {} if topic is None else deletion_limits(topic)
    defaults = {
        RETENTION_MS: default_retention_ms,
        BACKLOG_MESSAGES_MAX: DEAD_LETTERS_MAX,
        BACKLOG_BYTES_MAX: DEAD_LETTER_BYTES_MAX,
    }
    return {
        name: "-1" if (name, theirs[name]) == (RETENTION_MS, FOREVER_MS) else str(theirs[name])
        for name, default in defaults.items()
        if name not in own and theirs.get(name, 0) > default
    }


@functools.lru_cache(maxsize=4096)
def _parse(attributes: tuple[tuple[str, str], ...], default: RetentionPolicy) -> RetentionPolicy:
    return parse_policy(dict(attributes), default)
