"""Rules for the time to live (TTL) of messages. No I/O.

A message's TTL is its property DL_TTL_MS or else its topic's default. It counts from the message's
entry into the topic, so for a delayed message from its due time. It limits only the wait for the
first delivery: retries and dead letters never expire. Ages come from `broker.reading.message_ages`,
so a message may expire late, but never early.

Checking a message means reading it, which an ordinary pull avoids. So only topics with a default
TTL or the attribute `HAS_MESSAGE_TTL` are checked. The leader sets that attribute at the first send
with a TTL.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from broker.messages.retention_policy import policy_of
from dledger.codes import GROUP_TOPIC_PREFIXES
from dledger.message import (
    Property,
    ReceivedMessage,
    decode_stored,
    get_property,
    stored_earlier_age_ms,
    stored_properties,
)
from dledger.message.send_rules import TTL_NAME as TTL_NAME
from dledger.message.send_rules import has_ttl as has_ttl
from dledger.message.send_rules import parse_ttl_ms
from dledger.model import TopicConfig
from store.state.keys import UNIT

HAS_MESSAGE_TTL: Final = "message.ttl.used"
# A scan stops after it has collected about this much for the dead-letter queue.
DEAD_LETTER_BYTES_MAX: Final = 1024 * 1024
UNITS_PER_CHECK: Final = 8  # between checks of that limit
_ARRIVE_TIME: Final = Property.ARRIVE_TIME.encode()


def may_expire(topic: TopicConfig) -> bool:
    """Return whether a TTL has any effect in a topic."""
    return not topic.name.startswith(GROUP_TOPIC_PREFIXES)


def is_checked(topic: TopicConfig) -> bool:
    """Return whether a topic may contain messages that expire."""
    return may_expire(topic) and (
        HAS_MESSAGE_TTL in topic.attributes or policy_of(topic).ttl_ms is not None
    )


def ttl_ms_of(stored: bytes | memoryview, default_ttl_ms: int | None) -> int | None:
    """Return the TTL that a message had left when it was stored, or None if it has none."""
    own = get_property(properties := stored_properties(stored), TTL_NAME)
    if (ttl_ms := (own and parse_ttl_ms(own)) or default_ttl_ms) is None:
        return None
    if get_property(properties, _ARRIVE_TIME):
        return max(0, ttl_ms - earlier_age_ms(decode_stored(stored, decompress=False)))
    return max(0, ttl_ms - stored_earlier_age_ms(stored))


def earlier_age_ms(message: ReceivedMessage) -> int:
    """Return the age of a moved or recovered message when it was stored."""
    topic, _, text = message.properties.get(Property.ARRIVE_TIME, "").partition("@")
    arrived_ms = topic == message.topic and parse_ttl_ms(text.encode(errors="replace"))
    waited_ms = message.store_timestamp_ms - arrived_ms if arrived_ms else 0
    return max(0, waited_ms, -message.prepared_transaction_offset)


class ExpiryFilter:
    """The filter of one scan of a queue, which rejects expired messages and records them.

    Attributes:
        expired: The physical offset and size of each rejected message.
        dead_letters: Whether these must be dead-lettered before the consumer group passes them.
    """

    def __init__(
        self,
        read: Callable[[int, int], memoryview],
        age_ms: Callable[[memoryview], int],
        *,
        default_ttl_ms: int | None,
        dead_letters: bool,
        bytes_max: int = DEAD_LETTER_BYTES_MAX,
    ) -> None:
        """`read` returns the message with a physical offset and size, and `age_ms` its age."""
        self._read = read
        self._age_ms = age_ms
        self._last_age_ms: float = math.inf
        self._default_ttl_ms = default_ttl_ms
        self._expired_bytes = 0
        self._bytes_max = min(bytes_max, DEAD_LETTER_BYTES_MAX)
        self.dead_letters = dead_letters
        self.expired: list[tuple[int, int]] = []

    @property
    def is_full(self) -> bool:
        """Whether the scan must stop, so that its dead letters can be stored quickly."""
        return self.dead_letters and self._expired_bytes >= self._bytes_max

    def next_units(self, units: bytes) -> bytes:
        """Return the first of some ConsumeQueue units, up to one that could make the scan full."""
        size_bytes = self._expired_bytes
        for count, (_, size, _) in enumerate(
            UNIT.iter_unpack(units) if self.dead_letters else (), 1
        ):
            if (size_bytes := size_bytes + size) >= self._bytes_max:
                return units[: count * UNIT.size]
        return units

    def passes(self, physical_offset: int, size_bytes: int) -> bool:
        """Return whether a message is still to be delivered. If not, record it as expired."""
        stored = self._read(physical_offset, size_bytes)
        ttl_ms = ttl_ms_of(stored, self._default_ttl_ms)
        # A message is no older than those before it in the queue, which saves most lookups.
        if ttl_ms is None or self._last_age_ms < ttl_ms:
            return True
        self._last_age_ms = self._age_ms(stored)
        if self._last_age_ms < ttl_ms:
            return True
        self.expired.append((physical_offset, size_bytes))
        self._expired_bytes += size_bytes
        return False
