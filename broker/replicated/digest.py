"""The running digest of applied entries, by which replicas detect divergence.

The digest covers the effects of each entry: queue offsets, topic IDs and refusals. These depend
on the previous state, so a diverged state soon changes the digest. Replicas compare digests at
checkpoints, so the digest must not depend on how entries are batched when they are applied.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

from broker.replicated.applied_effects import AppliedEffects, MessagesApplied
from broker.replicated.pop_commands import Popped
from dledger.checksum import crc32
from dledger.model import TopicConfig
from store.state import keys

Buffer = bytes | bytearray | memoryview


def after_messages(digest: bytes, locations: Iterable[Buffer]) -> bytes:
    """Return the digest after a MESSAGES command whose messages were all stored.

    The last four bytes of the digest are a running CRC-32 of the messages' locations. Before
    `Level.USERS`, these commands were hashed like any other.

    Args:
        digest: The digest before the command.
        locations: For each queue, the packed topic ID and queue ID, followed by its ConsumeQueue
            index entries.
    """
    value = crc32(b"".join(locations), int.from_bytes(digest[-4:], "big"))
    return digest[:-4] + value.to_bytes(4, "big")


def after_entry(
    digest: bytes, index: int, term: int, result: object, effects: AppliedEffects
) -> bytes:
    """Return the digest after an entry that `after_messages` does not cover.

    The hash includes the entry's index and term, its result, and the new end offsets of the queues
    that it wrote (`effects.runs`).
    """
    done = repr((index, term, _summary(result), effects.runs)).encode()
    return hashlib.blake2b(digest + done, digest_size=keys.DIGEST_BYTES).digest()


def _summary(result: object) -> object:
    """Return the hashed part of a result, excluding fields that a newer version may add."""
    if isinstance(result, TopicConfig):
        return result.topic_id
    if isinstance(result, MessagesApplied):
        return result.missing_topic_ids
    if isinstance(result, Popped) or type(result) is tuple:
        return tuple(result)
    return result if isinstance(result, (int, bool)) else None
