"""The retention policy in effect for a topic: its attributes over the defaults. No I/O."""

from __future__ import annotations

import functools
import math
from collections.abc import Mapping
from typing import Final

from broker.config import StoreSection
from dledger.attribute_types import FOREVER_MS
from dledger.attributes import (
    BACKLOG_BYTES_MAX,
    BACKLOG_MESSAGES_MAX,
    DEAD_LETTER_EXPIRED,
    DEDUP_WINDOW_MS,
    PROTECTED,
    RETENTION_MS,
    value_of,
)
from dledger.codes import DEAD_LETTER_PREFIX
from dledger.lifetime import LogLimits
from dledger.model import TopicConfig
from dledger.retention import (
    DEAD_LETTER_BYTES_MAX,
    DEAD_LETTERS_MAX,
    DEFAULT_DEDUP_WINDOW_MS,
    HOUR_MS,
    RetentionPolicy,
    default_policy,
    parse_policy,
)

__all__ = [
    "RetentionPolicy",
    "attributes_to_adopt",
    "keeps_less",
    "log_limits",
    "policy_of",
    "protections",
]

_DEFAULTS: Final = {
    BACKLOG_MESSAGES_MAX: DEAD_LETTERS_MAX,
    BACKLOG_BYTES_MAX: DEAD_LETTER_BYTES_MAX,
    DEAD_LETTER_EXPIRED: 0,
    DEDUP_WINDOW_MS: DEFAULT_DEDUP_WINDOW_MS,
    PROTECTED: 0,
}
_SPELLINGS: Final = {
    (RETENTION_MS, FOREVER_MS): "-1",
    (DEAD_LETTER_EXPIRED, 1): "true",
    (PROTECTED, 1): "true",
}


def policy_of(topic: TopicConfig) -> RetentionPolicy:
    """Return a topic's retention policy.

    Cost: under a microsecond.
    """
    default = default_policy(topic.name)
    return _parse(tuple(topic.attributes.items()), default) if topic.attributes else default


def protections(topic: TopicConfig) -> dict[str, int]:
    """Return a topic's own attributes with which a higher value keeps more messages or ids."""
    policy = policy_of(topic)
    values = {
        DEAD_LETTER_EXPIRED: int(policy.dead_letter_expired),
        DEDUP_WINDOW_MS: policy.dedup_window_ms,
        PROTECTED: int(value_of(topic.attributes, PROTECTED, 0)),
    }
    if topic.name.startswith(DEAD_LETTER_PREFIX):
        values[BACKLOG_MESSAGES_MAX] = policy.backlog_messages_max or 0
        values[BACKLOG_BYTES_MAX] = policy.backlog_bytes_max or 0
    own = {name: value for name, value in values.items() if name in topic.attributes}
    return own | {RETENTION_MS: policy.retention_ms} if policy.retention_ms else own


def attributes_to_adopt(
    topic: TopicConfig | None, theirs: Mapping[str, int], default_retention_ms: float
) -> dict[str, str]:
    """Return another broker group's `protections` that exceed a default which applies here."""
    own = {} if topic is None else protections(topic)
    return {
        name: _SPELLINGS.get((name, theirs[name]), str(theirs[name]))
        for name, default in {**_DEFAULTS, RETENTION_MS: default_retention_ms}.items()
        if name not in own and theirs.get(name, 0) > default
    }


def keeps_less(
    topic: TopicConfig, default_ms: float, theirs: TopicConfig, their_default_ms: float
) -> bool:
    """Return whether a topic gives up unconsumed messages sooner than its copy elsewhere.

    The defaults are those for the retention.
    """
    own, other = policy_of(topic), policy_of(theirs)
    if (own.ttl_ms or math.inf) < (other.ttl_ms or math.inf):
        return True
    if other.dead_letter_expired and not own.dead_letter_expired:
        return True
    is_shorter = (own.retention_ms or default_ms) < (other.retention_ms or their_default_ms)
    return not own.keep_until_consumed and (other.keep_until_consumed or is_shorter)


def log_limits(store: StoreSection) -> LogLimits:
    """Return the settings of a broker group that limit the lifetime of its messages."""
    size_bytes = store.retention_bytes or math.inf
    return LogLimits(store.retention_hours * HOUR_MS, size_bytes, -store.retention_free_bytes)


@functools.lru_cache(maxsize=4096)
def _parse(attributes: tuple[tuple[str, str], ...], default: RetentionPolicy) -> RetentionPolicy:
    return parse_policy(dict(attributes), default)
