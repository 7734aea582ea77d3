"""Commands for topics, consumer groups, consumer offsets, retention and the log itself."""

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
    """Command that creates or updates a topic. Result: the stored `TopicConfig`, with its ID.

    With `only_create`, an existing topic is returned unchanged.
    """

    config: TopicConfig
    only_create: bool = False


class DeleteTopic(msgspec.Struct, frozen=True, array_like=True):
    """Command that deletes a topic with its messages and offsets. Result: whether it did.

    From `Level.GROUP_FILTERS`, the leader states its wall clock, and whether the nameservers have
    pinned the topic's queues. Both go into the topic's `TopicGeneration`. With `if_end`, the topic
    stays if it has delayed messages, or if `queue_deletion.end_of` differs.
    """

    name: _Name
    wall_ms: int = 0
    is_pinned: bool = False
    if_end: _Offset | None = None


class PutGroup(msgspec.Struct, frozen=True, array_like=True):
    """Command that creates or updates a consumer group. Result: the stored `GroupConfig`.

    With `only_create`, an existing consumer group is returned unchanged.
    """

    config: GroupConfig
    only_create: bool = False


class DeleteGroup(msgspec.Struct, frozen=True, array_like=True):
    """Command that deletes a consumer group. Result: whether it existed."""

    name: _Name
    delete_offsets: bool = True


class DeleteQueue(msgspec.Struct, frozen=True, array_like=True):
    """Command that deletes a task queue's topic, consumer group and retry topic.

    Result: False if `queue_deletion.may_delete` has refused.
    """

    name: _Name
    if_empty: bool
    wall_ms: int = 0  # as in `DeleteTopic`
    group_only: bool = False  # delete only the consumer group, and only if the topic is missing


class CommitOffsets(msgspec.Struct, frozen=True, array_like=True):
    """Command that stores consumer offsets. Result: the number stored.

    Each item is (consumer group, topic, queue ID, queue offset). The last item for a queue wins.
    Items for nonexistent topics are skipped.
    """

    offsets: list[tuple[_Name, _Name, _QueueId, _Offset]]


class TrimQueues(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """Command that raises the minimum offsets of queues. Result: None.

    Attributes:
        minimums: (topic ID, queue ID, minimum) items, which the leader computes.
        jobs_since_ms: Unless 0, a queue is left as it is if it would lose a job whose lease lasts
            until this time on the group clock; see `unfinished_jobs`.
    """

    minimums: list[tuple[int, _QueueId, _Offset]]
    jobs_since_ms: int = 0


class TrimLog(msgspec.Struct, frozen=True, array_like=True):
    """Command that allows replicas to delete their log before a physical offset. Result: None.

    The leader proposes it after raising the minimums of all queues with messages in that range.
    """

    physical_offset: _Offset


class CheckDigest(msgspec.Struct, frozen=True, array_like=True):
    """Command with the leader's hash of the state changes up to a log entry. Result: None.

    A replica that has a different hash for that entry stops.
    """

    index: _Offset
    digest: bytes


class RaiseLevel(msgspec.Struct, frozen=True, array_like=True):
    """Command that raises the feature level; see `feature_levels`. Result: None."""

    level: int


Control = (
    PutTopic
    | DeleteTopic
    | PutGroup
    | DeleteGroup
    | DeleteQueue
    | CommitOffsets
    | TrimQueues
    | TrimLog
    | CheckDigest
    | RaiseLevel
)


def offsets_of(command: CommitOffsets) -> Sequence[ConsumerOffset]:
    """Return the consumer offsets of a decoded command."""
    return [ConsumerOffset(*item) for item in command.offsets]
