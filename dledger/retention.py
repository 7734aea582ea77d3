"""The retention policy of a topic, and the topic attributes that store it. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec

from dledger.codes import DEAD_LETTER_PREFIX, RETRY_PREFIX
from dledger.errors import InvalidParameterError

RETENTION_MS: Final = "retention.ms"  # Kafka's name; -1 means forever
RESERVE_HOURS: Final = "reserve.time"  # RocketMQ's name; -1 and 0 mean the cluster's retention
KEEP_UNTIL_CONSUMED: Final = "keep.until.consumed"
BACKLOG_MESSAGES_MAX: Final = "backlog.messages.max"
BACKLOG_BYTES_MAX: Final = "backlog.bytes.max"
TTL_MS: Final = "message.ttl.ms"
DEAD_LETTER_EXPIRED: Final = "message.ttl.dead.letter"
DEDUP_WINDOW_MS: Final = "dedup.window.ms"

HOUR_MS: Final = 3_600_000
DEFAULT_DEDUP_WINDOW_MS: Final = 24 * HOUR_MS
FOREVER_MS: Final = 100 * 365 * 24 * HOUR_MS
DEAD_LETTERS_MAX: Final = 100_000
DEAD_LETTER_BYTES_MAX: Final = 1 << 30
_NUMBER_MAX: Final = (1 << 63) - 1
_BOOLEANS: Final = {"true": True, "false": False}
_SWITCHES: Final = (KEEP_UNTIL_CONSUMED, DEAD_LETTER_EXPIRED)
# The special values that a numeric attribute accepts besides the positive numbers.
_SPECIAL: Final[dict[str, tuple[int, ...]]] = {
    RETENTION_MS: (-1,),
    RESERVE_HOURS: (-1, 0),
    BACKLOG_MESSAGES_MAX: (),
    BACKLOG_BYTES_MAX: (),
    TTL_MS: (),
    DEDUP_WINDOW_MS: (),
}
ATTRIBUTES: Final = (*_SPECIAL, *_SWITCHES)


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


def parse_attribute(name: str, text: str) -> int:
    """Return the value of one of `ATTRIBUTES`: a number or a boolean.

    Raises:
        InvalidParameterError: The value is invalid.
    """
    if name in _SWITCHES:
        if text.lower() not in _BOOLEANS:
            raise InvalidParameterError(f"attribute {name}={text[:40]} must be true or false")
        return _BOOLEANS[text.lower()]
    try:
        value = int(text)
    except ValueError:
        value = None
    if value is None or not (0 < value <= _NUMBER_MAX or value in _SPECIAL[name]):
        special = "".join(f" or {number}" for number in _SPECIAL[name])
        raise InvalidParameterError(
            f"attribute {name}={text[:40]} must be a positive whole number{special}"
        )
    return value


def parse_policy(attributes: Mapping[str, str], default: RetentionPolicy) -> RetentionPolicy:
    """Return `default` with the settings in a topic's attributes applied.

    Invalid values are ignored, because older versions stored any text.
    """
    values: dict[str, int] = {}
    for name in attributes.keys() & ATTRIBUTES:
        try:
            values[name] = parse_attribute(name, attributes[name])
        except InvalidParameterError:
            continue
    retention_ms = default.retention_ms
    if RETENTION_MS in values:
        retention_ms = FOREVER_MS if values[RETENTION_MS] < 0 else values[RETENTION_MS]
    elif values.get(RESERVE_HOURS, 0) > 0:
        retention_ms = values[RESERVE_HOURS] * HOUR_MS
    return RetentionPolicy(
        retention_ms=retention_ms and min(retention_ms, FOREVER_MS),
        keep_until_consumed=bool(values.get(KEEP_UNTIL_CONSUMED, default.keep_until_consumed)),
        backlog_messages_max=values.get(BACKLOG_MESSAGES_MAX, default.backlog_messages_max),
        backlog_bytes_max=values.get(BACKLOG_BYTES_MAX, default.backlog_bytes_max),
        ttl_ms=values.get(TTL_MS, default.ttl_ms),
        dead_letter_expired=bool(values.get(DEAD_LETTER_EXPIRED, default.dead_letter_expired)),
        dedup_window_ms=min(values.get(DEDUP_WINDOW_MS, default.dedup_window_ms), FOREVER_MS),
    )
