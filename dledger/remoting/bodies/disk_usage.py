"""The response body of GET_DISK_USAGE (dledger extension)."""

from __future__ import annotations

import msgspec


class TopicDiskUsage(msgspec.Struct, frozen=True, kw_only=True):
    """A topic's messages on each replica of one broker group.

    Attributes:
        topic: The topic's name.
        stored_bytes: The size of its messages, including delayed and transactional ones.
        kept_bytes: The part that stays even if the disk is short.
        delayed_bytes: The size of its delayed messages.
        retention_ms: The age at which its messages may be deleted, or None for never.
        pinned_count: The number of messages that stay until they are consumed.
        pinned_age_ms: The age of the oldest of those.
        pinned_by: The consumer group with the most of them left to consume. It is None if there is
            none, and "" if the user may not see it.
    """

    topic: str
    stored_bytes: int
    kept_bytes: int = 0
    delayed_bytes: int = 0
    retention_ms: int | None = None
    pinned_count: int = 0
    pinned_age_ms: int = 0
    pinned_by: str | None = None


class DiskUsage(msgspec.Struct, frozen=True, kw_only=True):
    """The disk use of one broker group.

    Attributes:
        topics: The topics with the most stored or kept bytes that the user may see, largest first.
        topic_count: The number of topics with messages that the user may see.
        log_bytes: The size of the log, including deleted messages whose space is not free yet.
        usable_bytes: The size to which the log can grow before the disks are short. Both sizes are
            None unless the user may inspect the cluster.
    """

    topics: list[TopicDiskUsage]
    topic_count: int
    log_bytes: int | None = None
    usable_bytes: int | None = None
