"""Commands about topics, consumer groups and offsets, and about the log itself: their records."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Final

import msgspec

from dledger.model import GroupConfig, TopicConfig
from store.state.write_batch import ConsumerOffset

NAME_BYTES_MAX: Final = 255
QUEUE_ID_MAX: Final = 0x7FFF_FFFF
QUEUE_OFFSET_MAX: Final = 0x7FFF_FFFF_FFFF_FFFF

_Name = Annotated[str, msgspec.Meta(min_length=1, max_length=NAME_BYTES_MAX)]
_QueueId = Annotated[int, msgspec.Meta(ge=0, le=QUEUE_ID_MAX)]
_Offset = Annotated[int, msgspec.Meta(ge=0, le=QUEUE_OFFSET_MAX)]


class PutTopic(msgspec.Struct, frozen=True, array_like=True):
    """Creates or changes a topic. Result: the `TopicConfig` as stored, with its topic id.

    With `only_create`, an existing topic stays as it is and is the result.
    """

    config: TopicConfig
    only_create: bool = False


class DeleteTopic(msgspec.Struct, frozen=True, array_like=True):
    """Deletes a topic with its messages and consumer offsets. Result: whether it existed."""

    name: _Name


class PutGroup(msgspec.Struct, frozen=True, array_like=True):
    """Creates or changes a consumer group. Result: the `GroupConfig` as stored.

    With `only_create`, an existing group stays as it is and is the result.
    """

    config: GroupConfig
    only_create: bool = False


class DeleteGroup(msgspec.Struct, frozen=True, array_like=True):
    """Deletes a consumer group. Result: whether it existed."""

    name: _Name
    delete_offsets: bool = True


class CommitOffsets(msgspec.Struct, frozen=True, array_like=True):
    """Stores consumer offsets: (group, topic, queue id, queue offset), the last of several wins.

    Result: how many were stored; those of topics that do not exist are not.
    """

    offsets: list[tuple[_Name, _Name, _QueueId, _Offset]]


class TrimQueues(msgspec.Struct, frozen=True, array_like=True):
    """Raises the minimum offsets of queues: (topic id, queue id, minimum). Result: None.

    The leader has looked the minimums up; every replica only stores them.
    """

    minimums: list[tuple[int, _QueueId, _Offset]]


class TrimLog(msgspec.Struct, frozen=True, array_like=True):
    """Allows every replica to drop its log before a physical offset. Result: None.

    Proposed after the minimums of all queues that had messages there.
    """

    physical_offset: _Offset


class CheckDigest(msgspec.Struct, frozen=True, array_like=True):
    """Says what the leader's state was after an entry. Result: None.

    A replica whose own digest of that entry differs stops.
    """

    index: _Offset
    digest: bytes


class RaiseLevel(msgspec.Struct, frozen=True, array_like=True):
    """Lets the group use what came with a level; see `levels`. Result: None."""

    level: int


Control = (
    PutTopic
    | DeleteTopic
    | PutGroup
    | DeleteGroup
    | CommitOffsets
    | TrimQueues
    | TrimLog
    | CheckDigest
    | RaiseLevel
)


def offsets_of(command: CommitOffsets) -> Sequence[ConsumerOffset]:
    """Returns the consumer offsets of a decoded command."""
    return [ConsumerOffset(*item) for item in command.offsets]
