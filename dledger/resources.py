"""The resources that the users of a broker group share."""

from __future__ import annotations

from enum import StrEnum


class Resource(StrEnum):
    """A resource whose use is known for each topic.

    Attributes:
        STORED_BYTES: The size of the retained messages, including delayed and uncommitted ones.
        KEPT_BYTES: The space for the messages that cannot be deleted early: delayed ones, those of
            open transactions, and the backlog of a topic that is kept until consumed.
        DELAYED_MESSAGES, DELAYED_BYTES: The messages that are not delivered yet, and their size.
        DEDUP_IDS: The deduplication ids within their windows.
        LITE_TOPICS: The lite topics of a parent.
        TRANSACTIONS: The open transactions.
        TOPICS, GROUPS: Each topic or consumer group counts once, under its own name.
    """

    STORED_BYTES = "stored_bytes"
    KEPT_BYTES = "kept_bytes"
    DELAYED_MESSAGES = "delayed_messages"
    DELAYED_BYTES = "delayed_bytes"
    DEDUP_IDS = "dedup_ids"
    LITE_TOPICS = "lite_topics"
    TRANSACTIONS = "transactions"
    TOPICS = "topics"
    GROUPS = "groups"
