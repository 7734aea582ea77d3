"""The digest of everything that was applied, by which replicas find out that their states differ.

It takes in what each entry did (offsets of queues, ids of topics, refusals). That follows from the
state before, so a state that differs shows itself soon. Replicas compare it at checkpoints, and so
it must not depend on how many entries are applied at a time.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

from broker.replicated.change_events import AppliedEffects, MessagesApplied
from broker.replicated.pop_commands import Popped
from dledger.checksum import crc32
from dledger.model import TopicConfig
from store.state import keys

Buffer = bytes | bytearray | memoryview


def after_messages(digest: bytes, places: Iterable[Buffer]) -> bytes:
    """Returns the digest after messages were stored, all of them.

    Their places, one after the other, have a CRC-32 that goes on from command to command in the
    digest's last bytes. From `Level.SECOND_RELEASE` on; before, each command was hashed.

    Args:
        digest: After all that was applied before.
        places: Of each queue's messages, the topic id and queue id, then the units.
    """
    value = crc32(b"".join(places), int.from_bytes(digest[-4:], "big"))
    return digest[:-4] + value.to_bytes(4, "big")


def after_entry(
    digest: bytes, index: int, term: int, result: object, effects: AppliedEffects
) -> bytes:
    """Returns the digest after any other entry.

    Args:
        digest: After all that was applied before.
        index: Of the entry.
        term: Likewise.
        result: What applying it gave.
        effects: What it did to queues is in `runs`.
    """
    done = repr((index, term, _summary(result), effects.runs)).encode()
    return hashlib.blake2b(digest + done, digest_size=keys.DIGEST_BYTES).digest()


def _summary(result: object) -> object:
    """Returns what of a result goes into the digest: nothing that a newer version may extend."""
    if isinstance(result, TopicConfig):
        return result.topic_id
    if isinstance(result, MessagesApplied):
        return result.missing_topic_ids
    if isinstance(result, Popped) or type(result) is tuple:
        return tuple(result)
    return result if isinstance(result, (int, bool)) else None
