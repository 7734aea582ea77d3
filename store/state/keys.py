"""Key and value layouts of the LMDB databases. No I/O.

All integers are big-endian, so keys sort in numeric order.

    meta                  names below -> format, applied entry, level, digest, next topic id
    topics                name -> msgpack of `TopicConfig`
    subscription_groups   name -> msgpack of `GroupConfig`
    queues                topic id, queue id -> first and next queue offset
    consumer_offsets      group, topic id, queue id -> queue offset
    producer_lanes        see `producer_state`
    timers, timer_*       see `timer_table`

The other databases belong to features (`feature_tables`). Their layouts are documented in
`broker/replicated`. ConsumeQueue units and key records are in the `message_index`.
"""

from __future__ import annotations

import hashlib
from struct import Struct
from typing import Final

# One ConsumeQueue unit, 20 bytes, as RocketMQ has it:
#
#    0          8        12         20
#    +----------+--------+----------+
#    | physical | size   | tag hash |
#    | offset   |        |          |
#    +----------+--------+----------+
#      int64      int32    int64
UNIT: Final = Struct(">qiq")
UNIT_BYTES: Final = UNIT.size

# The queue of a re-created topic starts at a multiple of this many offsets.
QUEUE_START_ALIGNMENT: Final = 32

# queues: topic id, queue id -> first and next queue offset.
QUEUE_KEY: Final = Struct(">II")
QUEUE_BOUNDS: Final = Struct(">QQ")

# meta "applied": log index and term of the last applied entry.
APPLIED_KEY: Final = b"applied"
APPLIED: Final = Struct(">QQ")
FORMAT_KEY: Final = b"format"
FORMAT: Final = Struct(">I")
FORMAT_VERSION: Final = 2  # see `migration` for version 1
# meta "retained": physical offset below which retention has deleted all messages.
RETAINED_KEY: Final = b"retained"
RETAINED: Final = Struct(">Q")
# meta "level": the broker group's feature level, or 0 if absent.
LEVEL_KEY: Final = b"level"
LEVEL: Final = Struct(">I")
# meta "digest": the current digest, then (log index, digest) of recent checkpoints, oldest first.
DIGEST_KEY: Final = b"digest"
DIGEST_BYTES: Final = 16
CHECKPOINT: Final = Struct(">Q16s")
CHECKPOINTS_KEPT: Final = 8
NEXT_TOPIC_ID_KEY: Final = b"next_topic_id"
TOPIC_ID: Final = Struct(">I")

# consumer_offsets: length of the group name, group name, topic id, queue id -> queue offset.
# The length comes first so that one group's key prefix is never a prefix of another's.
CONSUMER_OFFSET: Final = Struct(">Q")
NAME_BYTES_MAX: Final = 255

# A key record in a log entry: the index key below, then the store timestamp in ms, u64.
# The part before the physical offset is the *stem*: the same for all messages with that key.
#
#    0        4      5        6          6+n       14+n
#    +--------+------+--------+----------+---------+
#    | topic  | kind | length | key bytes| physical|
#    | id     |      | n      |          | offset  |
#    +--------+------+--------+----------+---------+
#
# Keys longer than KEY_BYTES_MAX are replaced by their hash.
STEM_HEAD: Final = Struct(">IBB")
KEY_TAIL: Final = Struct(">QQ")  # physical offset, store timestamp
PHYSICAL_OFFSET: Final = Struct(">Q")
STORE_TIMESTAMP: Final = Struct(">Q")
KEY_VALUE_BYTES: Final = STORE_TIMESTAMP.size
KEY_BYTES_MAX: Final = 64
INDEX_KEY_BYTES_MIN: Final = STEM_HEAD.size + 1 + PHYSICAL_OFFSET.size
INDEX_KEY_BYTES_MAX: Final = STEM_HEAD.size + KEY_BYTES_MAX + PHYSICAL_OFFSET.size

KIND_UNIQUE: Final = 1
KIND_KEY: Final = 2
_KIND_MOVED: Final = 3  # with topic id 0; the key is a moved message's original physical offset
_KIND_HASHED: Final = 0x80  # added to the kind of a hashed key
_HASH_BYTES: Final = 32


def key_stem(topic_id: int, key: bytes, *, unique: bool) -> bytes:
    """Return the prefix that all key records for `key` share.

    Args:
        topic_id: The topic's replicated id.
        key: The UNIQ_KEY property, or one word of the KEYS property. Must not be empty.
        unique: Whether `key` is a UNIQ_KEY.
    """
    kind = KIND_UNIQUE if unique else KIND_KEY
    if len(key) > KEY_BYTES_MAX:
        key = hashlib.blake2b(key, digest_size=_HASH_BYTES).digest()
        kind |= _KIND_HASHED
    return STEM_HEAD.pack(topic_id, kind, len(key)) + key


def moved_stem(origin: int) -> bytes:
    """Return the stem under which a moved message is found by its original physical offset."""
    return STEM_HEAD.pack(0, _KIND_MOVED, PHYSICAL_OFFSET.size) + PHYSICAL_OFFSET.pack(origin)


def group_prefix(group: bytes) -> bytes:
    """Return the key prefix of a consumer group's offsets."""
    return bytes((len(group),)) + group


def consumer_offset_key(group: bytes, topic_id: int, queue_id: int) -> bytes:
    """Return the key of one consumer offset."""
    return group_prefix(group) + QUEUE_KEY.pack(topic_id, queue_id)


def split_consumer_offset_key(key: bytes) -> tuple[bytes, int, int]:
    """Split a consumer offset key into group name, topic id and queue id."""
    topic_id, queue_id = QUEUE_KEY.unpack_from(key, len(key) - QUEUE_KEY.size)
    return key[1 : 1 + key[0]], topic_id, queue_id
