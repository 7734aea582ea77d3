"""Typed headers of pop requests and responses. See `headers` for the conventions."""

from __future__ import annotations

from typing import Final

from msgspec import Struct, field

from dledger.remoting.headers import Int32, Int64


class PopMessageHeader(Struct, kw_only=True):
    """Header of the POP_MESSAGE request."""

    consumer_group: str = field(name="consumerGroup")
    topic: str
    queue_id: Int32 = field(name="queueId")
    message_count_max: Int32 = field(name="maxMsgNums")
    invisible_ms: Int64 = field(name="invisibleTime")
    poll_ms: Int64 = field(name="pollTime", default=0)
    born_ms: Int64 = field(name="bornTime", default=0)
    init_mode: Int32 = field(name="initMode", default=0)
    expression_type: str = field(name="expType", default="TAG")
    expression: str = field(name="exp", default="")
    order: bool = False
    attempt_id: str = field(name="attemptId", default="")
    first_seen_ms: Int64 = field(name="dlCameMs", default=0)
    client_id: str = field(name="dlClientId", default="")  # of a gRPC client, at any replica


class PopMessageResponse(Struct, kw_only=True):
    """Fields of every pop response. See `dledger.message.receipt_handle`."""

    pop_ms: Int64 = field(name="popTime", default=0)
    invisible_ms: Int64 = field(name="invisibleTime", default=0)
    revive_queue: Int32 = field(name="reviveQid", default=0)
    rest_count: Int64 = field(name="restNum", default=0)
    start_offsets: str = field(name="startOffsetInfo", default="")
    message_offsets: str = field(name="msgOffsetInfo", default="")
    order_counts: str = field(name="orderCountInfo", default="")


class PeekMessageHeader(Struct, kw_only=True):
    """PEEK_MESSAGE: read the messages that a pop would return, without leasing them."""

    consumer_group: str = field(name="consumerGroup")
    topic: str
    queue_id: Int32 = field(name="queueId")
    message_count_max: Int32 = field(name="maxMsgNums")


class AckMessageHeader(Struct, kw_only=True):
    """Header of the ACK_MESSAGE request."""

    consumer_group: str = field(name="consumerGroup")
    topic: str
    queue_id: Int32 = field(name="queueId")
    handle: str = field(name="extraInfo")
    queue_offset: Int64 = field(name="offset")


class ChangeInvisibleTimeHeader(Struct, kw_only=True):
    """Header of the CHANGE_MESSAGE_INVISIBLETIME and RELEASE_POPPED requests."""

    consumer_group: str = field(name="consumerGroup")
    topic: str
    queue_id: Int32 = field(name="queueId")
    handle: str = field(name="extraInfo")
    queue_offset: Int64 = field(name="offset")
    invisible_ms: Int64 = field(name="invisibleTime")


class ChangeLeasesHeader(Struct, kw_only=True):
    """CHANGE_LEASES: the consumer group and the topic of the leases in the body."""

    consumer_group: str = field(name="consumerGroup")
    topic: str


class ChangeBindingsHeader(Struct, kw_only=True):
    """CHANGE_BINDINGS: the task queue, named by its consumer group, and the exchange's topic."""

    consumer_group: str = field(name="consumerGroup")
    topic: str


class DeleteQueueHeader(Struct, kw_only=True):
    """DELETE_QUEUE: the task queue, named by its topic, and the conditions of its deletion."""

    topic: str
    if_empty: bool = field(name="ifEmpty", default=False)
    if_unused: bool = field(name="ifUnused", default=False)
    group_only: bool = field(name="groupOnly", default=False)  # and only if the topic is missing


EXT_DELETED: Final = "deleted"  # in the response to DELETE_QUEUE: "0" if the queue was kept


class ChangeInvisibleTimeResponse(Struct, kw_only=True):
    """Response to CHANGE_MESSAGE_INVISIBLETIME, from which the client builds a receipt handle.

    The start offset of the new handle is the message's own queue offset.
    """

    pop_ms: Int64 = field(name="popTime")
    invisible_ms: Int64 = field(name="invisibleTime")
    revive_queue: Int32 = field(name="reviveQid")


class NotificationHeader(Struct, kw_only=True):
    """NOTIFICATION: wait until a message is available to pop."""

    consumer_group: str = field(name="consumerGroup")
    topic: str
    queue_id: Int32 = field(name="queueId")
    poll_ms: Int64 = field(name="pollTime", default=0)
    born_ms: Int64 = field(name="bornTime", default=0)
    expression_type: str = field(name="expType", default="TAG")
    expression: str = field(name="exp", default="")
    order: bool = False
    attempt_id: str = field(name="attemptId", default="")


class NotificationResponse(Struct, kw_only=True):
    """Response to NOTIFICATION."""

    has_message: bool = field(name="hasMsg", default=False)
    is_full: bool = field(name="pollingFull", default=False)


class PollingInfoHeader(Struct, kw_only=True):
    """POLLING_INFO: get the number of waiting pop requests."""

    consumer_group: str = field(name="consumerGroup")
    topic: str
    queue_id: Int32 = field(name="queueId")
