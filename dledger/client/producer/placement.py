"""Resolution of the arguments and properties that select a message's queue. No I/O.

A priority or a shard key can be an argument or, as in a copy of a received message, a property. The
order of precedence is: `queue`, `shard_key`, the priority property, the shard key property.
"""

from __future__ import annotations

from collections.abc import Sequence

from dledger.arguments import check_types
from dledger.client.ignored_options import IgnoredOptions
from dledger.client.producer.accumulator import Priority, Target
from dledger.message import Message, Property, records

SHARD_KEY_LENGTH_MAX = records.SHARD_KEY_LENGTH_MAX
_PRIORITY_DIGITS_MAX = 10


def placement(
    messages: Sequence[Message], queue: Target, shard_key: str | None, ignored: IgnoredOptions
) -> tuple[Target, str | None]:
    """Return the target and the shard key for messages that go to one queue."""
    named = [message.properties for message in messages if message.properties]
    if not named:
        return queue, shard_key
    topic = messages[0].topic
    priorities = {properties.get(Property.PRIORITY) for properties in named} - {None}
    if queue is not None or shard_key is not None:
        if priorities:
            reason = "the queue or shard key selects the queue; pass only one of them"
            ignored.warn("priority", reason, topic)
        return queue, shard_key
    levels = {_level(text) for text in priorities}
    if None in levels:
        ignored.warn("priority", "the property must be an integer of at least 0", topic)
    if valid := [level for level in levels if level is not None]:
        if any(_level(each.properties.get(Property.PRIORITY, 0)) != valid[0] for each in messages):
            reason = "a batch has one priority, its highest; send one batch per priority"
            ignored.warn("priority", reason, topic)
        if any(Property.SHARDING_KEY in properties for properties in named):
            ignored.warn("shard_key", "the priority selects the queue; set only one of them", topic)
        return Priority(max(valid)), None
    keys = {message.properties.get(Property.SHARDING_KEY) for message in messages}
    if len(keys) > 1:
        ignored.warn("shard_key", "a batch goes to one queue; send one batch per key", topic)
        return None, None
    return None, keys.pop()


def stored_shard_key(shard_key: str | None, ignored: IgnoredOptions) -> str:
    """Return the shard key to store, which 5.x consumers see as the message group, or ""."""
    if not isinstance(shard_key, str):
        if shard_key is not None:
            check_types(shard_key=(shard_key, str))
        return ""
    if 0 < len(shard_key) <= SHARD_KEY_LENGTH_MAX and shard_key.isprintable():
        return str.__str__(shard_key)  # of a `(str, Enum)`, the value
    reason = (
        "the key selects the queue, but 5.x consumers get no message group; "
        f"use 1 to {SHARD_KEY_LENGTH_MAX} printable characters"
    )
    ignored.warn("shard_key", reason)
    return ""


def _level(value: object) -> int | None:
    text = str(value)
    is_valid = text.isascii() and text.isdigit() and len(text) <= _PRIORITY_DIGITS_MAX
    return int(text) if is_valid else None
