"""The retention policy of a topic, as its attributes state it. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Final

import msgspec

from dledger.attribute_types import FOREVER_MS
from dledger.attributes import (
    BACKLOG_BYTES_MAX,
    BACKLOG_MESSAGES_MAX,
    DEAD_LETTER_EXPIRED,
    DEDUP_WINDOW_MS,
    KEEP_UNTIL_CONSUMED,
    RESERVE_HOURS,
    RETENTION_MS,
    TTL_MS,
    value_of,
)
from dledger.codes import DEAD_LETTER_PREFIX, RETRY_PREFIX

HOUR_MS: Final = 3_600_000
DEFAULT_DEDUP_WINDOW_MS: Final = 24 * HOUR_MS
DEAD_LETTERS_MAX: Final = 100_000
DEAD_LETTER_BYTES_MAX: Final = 1 << 30
POLICY_ATTRIBUTES: Final = (
    RETENTION_MS,
    RESERVE_HOURS,
    KEEP_UNTIL_CONSUMED,
    BACKLOG_MESSAGES_MAX,
    BACKLOG_BYTES_MAX,
    TTL_MS,
    DEAD_LETTER_EXPIRED,
    DEDUP_WINDOW_MS,
)


class RetentionPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """The rules for keeping a topic's messages in one broker group.

    Attributes:
        retention_ms: The age at which messages are deleted, or None for the cluster's retention.
        keep_until_consumed: Whether older messages stay until every consumer group of the topic
            has acknowledged them.
        backlog_messages_max, backlog_bytes_max: The backlog at which sends are refused, or None.
            A dead-letter topic refuses nothing: its oldest dead letters beyond the limit are no
            longer kept until consumed.
        ttl_ms: The time to live of messages that have none of their own, or None.
        dead_letter_expired: Whether expired messages are dead-lettered instead of skipped.
        dedup_window_ms: How long the deduplication id of a new message is remembered.
    """

    retention_ms: int | None = None
    keep_until_consumed: bool = False
    backlog_messages_max: int | None = None
    backlog_bytes_max: int | None = None
    ttl_ms: int | None = None
    dead_letter_expired: bool = False
    dedup_window_ms: int = DEFAULT_DEDUP_WINDOW_MS

    @property
    def has_backlog_limit(self) -> bool:
        """Whether the backlog is limited in messages or bytes."""
        return self.backlog_messages_max is not None or self.backlog_bytes_max is not None


_ORDINARY: Final = RetentionPolicy()
_RETRIES: Final = RetentionPolicy(keep_until_consumed=True)
_DEAD_LETTERS: Final = RetentionPolicy(
    keep_until_consumed=True,
    backlog_messages_max=DEAD_LETTERS_MAX,
    backlog_bytes_max=DEAD_LETTER_BYTES_MAX,
)


def default_policy(topic: str) -> RetentionPolicy:
    """Return the policy of a topic without attributes.

    Dead letters stay until they are replayed or deleted, up to a limit per queue. Every retry topic
    is kept until consumed, because it mixes the retries of all topics of its consumer group. It
    grows only while that group runs, and is deleted with the group.
    """
    if topic.startswith(RETRY_PREFIX):
        return _RETRIES
    return _DEAD_LETTERS if topic.startswith(DEAD_LETTER_PREFIX) else _ORDINARY


def parse_policy(attributes: Mapping[str, str], default: RetentionPolicy) -> RetentionPolicy:
    """Return `default` with the settings in a topic's attributes applied."""
    value = partial(value_of, attributes)
    reserve_ms = min(value(RESERVE_HOURS, 0) * HOUR_MS, FOREVER_MS)
    return RetentionPolicy(
        retention_ms=value(RETENTION_MS, reserve_ms or default.retention_ms),
        keep_until_consumed=value(KEEP_UNTIL_CONSUMED, default.keep_until_consumed),
        backlog_messages_max=value(BACKLOG_MESSAGES_MAX, default.backlog_messages_max),
        backlog_bytes_max=value(BACKLOG_BYTES_MAX, default.backlog_bytes_max),
        ttl_ms=value(TTL_MS, default.ttl_ms),
        dead_letter_expired=value(DEAD_LETTER_EXPIRED, default.dead_letter_expired),
        dedup_window_ms=value(DEDUP_WINDOW_MS, default.dedup_window_ms),
    )
