"""All settings that decide how long a topic's messages last, and the rule of protection. No I/O.

A protected topic refuses any change that lowers a field of its `Lifetime`. A new setting that can
make messages go sooner therefore needs a field here.
"""

from __future__ import annotations

import math
import operator
from typing import NamedTuple

from dledger import lite
from dledger.attributes import PROTECTED, check_unprotected, value_of
from dledger.codes import DEAD_LETTER_PREFIX
from dledger.model import TopicConfig
from dledger.retention import default_policy, parse_policy


class LogLimits(NamedTuple):
    """A broker group's `store.retention_…` settings. A higher value keeps more in every field."""

    retention_ms: float
    size_bytes: float = math.inf
    free_bytes_negated: int = 0


class Lifetime(NamedTuple):
    """How long a topic's messages last in a broker group. Higher is longer in every field."""

    retention_ms: float
    is_kept: bool
    ttl_ms: float
    dead_letter_expired: bool
    dead_letters_max: float
    dead_letter_bytes_max: float
    lite_expiration_minutes: float
    waits_for_all_groups: bool
    readable_queues: int
    log_bytes: float
    free_bytes_negated: int

    @classmethod
    def of(cls, topic: TopicConfig, log: LogLimits) -> Lifetime:
        """Combine a topic's attributes with the settings of its broker group."""
        policy = parse_policy(topic.attributes, default_policy(topic.name))
        drops_backlog = topic.name.startswith(DEAD_LETTER_PREFIX)  # others refuse sends instead
        return cls(
            policy.retention_ms or log.retention_ms,
            policy.keep_until_consumed,
            policy.ttl_ms or math.inf,
            policy.dead_letter_expired,
            (drops_backlog and policy.backlog_messages_max) or math.inf,
            (drops_backlog and policy.backlog_bytes_max) or math.inf,
            value_of(topic.attributes, lite.EXPIRATION, math.inf),
            not value_of(topic.attributes, lite.WAIT_ONLY_FOR_SUBSCRIBERS),
            topic.read_queue_goal or topic.read_queue_count,
            log.size_bytes,
            log.free_bytes_negated,
        )


def is_shorter[T: (Lifetime, LogLimits)](after: T, before: T) -> bool:
    """Return whether any field is lower. A higher value elsewhere does not make up for that."""
    return any(map(operator.lt, after, before, strict=True))


def check_change(
    before: TopicConfig, after: TopicConfig, log: LogLimits, new_log: LogLimits | None = None
) -> None:
    """Raise `InvalidParameterError` if a topic that stays protected could lose messages sooner."""
    if value_of(after.attributes, PROTECTED) and is_shorter(
        Lifetime.of(after, new_log or log), Lifetime.of(before, log)
    ):
        check_unprotected(before, "shorten the lifetime of the messages in")
