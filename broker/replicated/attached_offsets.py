"""The offset commit that shares a log entry with a consumer's outputs. No I/O.

Requires `Level.TOPIC_POLICIES`.
"""

from __future__ import annotations

from typing import Final

import msgspec

from broker.replicated import topic_groups
from broker.replicated.applied_effects import AppliedEffects
from broker.replicated.attached_commands import AttachedCommand, DecodedAttachedCommand
from broker.replicated.offset_resets import without_stale_commits
from store.state.write_batch import ConsumerOffset, WriteBatch

ATTACHED_OFFSET: Final = 0x71

_decode = msgspec.msgpack.Decoder(ConsumerOffset).decode


def attached_offset(offset: ConsumerOffset) -> AttachedCommand:
    """Return a command that commits an offset in the log entry that stores some messages."""
    return AttachedCommand(ATTACHED_OFFSET, msgspec.msgpack.encode(offset))


def apply_attached(
    batch: WriteBatch, attached: DecodedAttachedCommand, effects: AppliedEffects
) -> None:
    """Store the offset, unless that would lower the committed offset or undo a reset."""
    offset = _decode(attached.payload)
    topic = batch.topic(offset.topic)
    if topic is not None:
        known = batch.consumer_offset(offset.group, topic.topic_id, offset.queue_id)
        if known is None or known < offset.queue_offset:
            stored = batch.put_consumer_offsets(without_stale_commits(batch, [offset]))
            topic_groups.enter_committers(batch, [offset])
            effects.offsets_stored += stored
