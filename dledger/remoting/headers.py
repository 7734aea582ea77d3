"""Typed headers: the extension fields of requests and responses.

`field(name=…)` gives an attribute's name on the wire. Integers are limited to the width used by
other implementations, so that wider values never reach the store. Undeclared fields are ignored,
and fields with a default are optional.
"""

from __future__ import annotations

import functools
from typing import Annotated, Any

import msgspec
from msgspec import Meta, Struct, field

from dledger.codes import AUTO_CREATE_TOPIC, EXT_COPY, EXT_OFFSET_EPOCH, EXT_OWN_START

Int32 = Annotated[int, Meta(ge=-(2**31), le=2**31 - 1)]
Int64 = Annotated[int, Meta(ge=-(2**63), le=2**63 - 1)]


# --- sending ---


class SendMessageHeader(Struct, kw_only=True):
    """Header of SEND_MESSAGE, with full field names."""

    producer_group: str = field(name="producerGroup")
    topic: str
    default_topic: str = field(name="defaultTopic", default=AUTO_CREATE_TOPIC)
    default_topic_queue_count: Int32 = field(name="defaultTopicQueueNums", default=4)
    queue_id: Int32 = field(name="queueId")
    sys_flag: Int32 = field(name="sysFlag", default=0)
    born_timestamp_ms: Int64 = field(name="bornTimestamp")
    flag: Int32 = 0
    properties: str = ""
    reconsume_times: Int32 = field(name="reconsumeTimes", default=0)
    unit_mode: bool = field(name="unitMode", default=False)
    max_reconsume_times: Int32 | None = field(name="maxReconsumeTimes", default=None)
    batch: bool = False
    broker_name: str = field(name="bname", default="")
    producer_id: str = field(name="dlProducerId", default="")
    sequence: Int64 | None = field(name="dlSequence", default=None)


class SendMessageHeaderV2(Struct, kw_only=True):
    """Header of SEND_MESSAGE_V2 and SEND_BATCH_MESSAGE, with one-letter field names."""

    producer_group: str = field(name="a")
    topic: str = field(name="b")
    default_topic: str = field(name="c", default=AUTO_CREATE_TOPIC)
    default_topic_queue_count: Int32 = field(name="d", default=4)
    queue_id: Int32 = field(name="e")
    sys_flag: Int32 = field(name="f", default=0)
    born_timestamp_ms: Int64 = field(name="g")
    flag: Int32 = field(name="h", default=0)
    properties: str = field(name="i", default="")
    reconsume_times: Int32 = field(name="j", default=0)
    unit_mode: bool = field(name="k", default=False)
    max_reconsume_times: Int32 | None = field(name="l", default=None)
    batch: bool = field(name="m", default=False)
    broker_name: str = field(name="n", default="")
    producer_id: str = field(name="dlProducerId", default="")
    sequence: Int64 | None = field(name="dlSequence", default=None)


class ReplyMessageHeader(Struct, kw_only=True):
    """PUSH_REPLY_MESSAGE_TO_CLIENT: a broker delivers a reply message to the requester."""

    producer_group: str = field(name="producerGroup", default="")
    topic: str
    queue_id: Int32 = field(name="queueId", default=0)
    sys_flag: Int32 = field(name="sysFlag", default=0)
    born_timestamp_ms: Int64 = field(name="bornTimestamp", default=0)
    flag: Int32 = 0
    properties: str = ""
    born_host: str = field(name="bornHost", default="")
    store_host: str = field(name="storeHost", default="")
    store_timestamp_ms: Int64 = field(name="storeTimestamp", default=0)


class ConsumerSendBackHeader(Struct, kw_only=True):
    """CONSUMER_SEND_MESSAGE_BACK: schedule a message for redelivery."""

    physical_offset: Int64 = field(name="offset")
    group: str
    delay_level: Int32 = field(name="delayLevel")
    origin_message_id: str = field(name="originMsgId", default="")
    origin_topic: str = field(name="originTopic", default="")
    unit_mode: bool = field(name="unitMode", default=False)
    max_reconsume_times: Int32 | None = field(name="maxReconsumeTimes", default=None)
    # dledger extensions: the failure reason, and an exact delay instead of a delay level.
    reason: str = field(name="dlReason", default="")
    delay_ms: Int64 | None = field(name="dlDelayMs", default=None)
    # Includes the earlier pops, which the stored message does not record.
    reconsume_times: Int32 | None = field(name="dlReconsumeTimes", default=None)


class RecallMessageHeader(Struct, kw_only=True):
    """RECALL_MESSAGE: cancel a delayed message before its delivery."""

    producer_group: str = field(name="producerGroup", default="")
    topic: str
    recall_handle: str = field(name="recallHandle")


class EndTransactionHeader(Struct, kw_only=True):
    """END_TRANSACTION. `commit_or_rollback` is 8 (commit), 12 (rollback) or 0 (unknown).

    With `is_pending`, a dledger producer reports that its checker has yet to answer a check.
    """

    producer_group: str = field(name="producerGroup")
    queue_offset: Int64 = field(name="tranStateTableOffset")
    physical_offset: Int64 = field(name="commitLogOffset")
    commit_or_rollback: Int32 = field(name="commitOrRollback")
    message_id: str = field(name="msgId", default="")
    transaction_id: str = field(name="transactionId", default="")
    from_transaction_check: bool = field(name="fromTransactionCheck", default=False)
    is_pending: bool | None = field(name="dlPending", default=None)
    topic: str = ""


# --- pulling ---


class PullMessageHeader(Struct, kw_only=True):
    """PULL_MESSAGE and LITE_PULL_MESSAGE. `sys_flag` holds `PullFlag` bits."""

    consumer_group: str = field(name="consumerGroup")
    topic: str
    queue_id: Int32 = field(name="queueId")
    queue_offset: Int64 = field(name="queueOffset")
    message_count_max: Int32 = field(name="maxMsgNums", default=32)
    sys_flag: Int32 = field(name="sysFlag", default=0)
    commit_offset: Int64 = field(name="commitOffset", default=0)
    suspend_timeout_ms: Int64 = field(name="suspendTimeoutMillis", default=0)
    sub_version: Int64 = field(name="subVersion", default=0)
    subscription: str = ""
    expression_type: str = field(name="expressionType", default="TAG")
    bytes_max: Int32 | None = field(name="maxMsgBytes", default=None)
    offset_epoch: Int64 | None = field(name=EXT_OFFSET_EPOCH, default=None)
    has_own_start: bool | None = field(name=EXT_OWN_START, default=None)


class PullMessageResponse(Struct, kw_only=True):
    """Fields of every pull response, whether or not it contains messages."""

    suggest_which_broker_id: Int64 = field(name="suggestWhichBrokerId", default=0)
    next_begin_offset: Int64 = field(name="nextBeginOffset")
    offset_min: Int64 = field(name="minOffset")
    offset_max: Int64 = field(name="maxOffset")


# --- offsets ---


class QueryConsumerOffsetHeader(Struct, kw_only=True):
    """Header of the QUERY_CONSUMER_OFFSET request."""

    consumer_group: str = field(name="consumerGroup")
    topic: str
    queue_id: Int32 = field(name="queueId")
    set_zero_if_not_found: bool | None = field(name="setZeroIfNotFound", default=None)


class UpdateConsumerOffsetHeader(Struct, kw_only=True):
    """UPDATE_CONSUMER_OFFSET. `commit_offset` is the next queue offset to consume."""

    consumer_group: str = field(name="consumerGroup")
    topic: str
    queue_id: Int32 = field(name="queueId")
    commit_offset: Int64 = field(name="commitOffset")
    offset_epoch: Int64 | None = field(name=EXT_OFFSET_EPOCH, default=None)
    has_own_start: bool | None = field(name=EXT_OWN_START, default=None)


class SearchOffsetHeader(Struct, kw_only=True):
    """Header of the SEARCH_OFFSET_BY_TIMESTAMP request."""

    topic: str
    queue_id: Int32 = field(name="queueId")
    timestamp_ms: Int64 = field(name="timestamp")
    boundary_type: str = field(name="boundaryType", default="LOWER")


class GetMaxOffsetHeader(Struct, kw_only=True):
    """GET_MAX_OFFSET: the offset of the next message."""

    topic: str
    queue_id: Int32 = field(name="queueId")
    committed: bool = True


class GetMinOffsetHeader(Struct, kw_only=True):
    """GET_MIN_OFFSET: the offset of the oldest retained message."""

    topic: str
    queue_id: Int32 = field(name="queueId")


class GetEarliestStoreTimeHeader(Struct, kw_only=True):
    """Header of the GET_EARLIEST_MESSAGE_STORE_TIME request."""

    topic: str
    queue_id: Int32 = field(name="queueId")


class OffsetResponse(Struct, kw_only=True):
    """Response to any request for a single offset. Only a consumer offset has an epoch."""

    offset: Int64
    offset_epoch: Int64 | None = field(name=EXT_OFFSET_EPOCH, default=None)


# --- message queries ---


class QueryMessageHeader(Struct, kw_only=True):
    """QUERY_MESSAGE by key, or by unique key."""

    topic: str
    key: str
    count_max: Int32 = field(name="maxNum", default=32)
    begin_timestamp_ms: Int64 = field(name="beginTimestamp", default=0)
    end_timestamp_ms: Int64 = field(name="endTimestamp", default=2**63 - 1)
    is_unique_key: bool = field(name="_UNIQUE_KEY_QUERY", default=False)


class ViewMessageHeader(Struct, kw_only=True):
    """Header of the VIEW_MESSAGE_BY_ID request."""

    physical_offset: Int64 = field(name="offset")
    topic: str = ""


# --- clients ---


class UnregisterClientHeader(Struct, kw_only=True):
    """Header of the UNREGISTER_CLIENT request."""

    client_id: str = field(name="clientID")
    producer_group: str = field(name="producerGroup", default="")
    consumer_group: str = field(name="consumerGroup", default="")


class PassToProducerHeader(Struct, kw_only=True):
    """PASS_TO_PRODUCER: relay a request to one producer, or to any member of a producer group.

    The remaining extension fields and the body belong to the relayed request.

    Attributes:
        code: Code of the relayed request.
        opener: For a transaction check, the user who opened the transaction.
        replier, replier_host: For a reply message, the user who sent it and that user's host.
    """

    code: Int32 = field(name="dlCode")
    client_id: str = field(name="dlClientId", default="")
    group: str = field(name="dlGroup", default="")
    opener: str = field(name="dlOpener", default="")
    replier: str = field(name="dlReplier", default="")
    replier_host: str = field(name="dlReplierHost", default="")


class GetConsumerListHeader(Struct, kw_only=True):
    """GET_CONSUMER_LIST_BY_GROUP. Apache's brokers ignore `topic` and list all members."""

    consumer_group: str = field(name="consumerGroup")
    topic: str = ""


# --- topics ---


class CreateTopicHeader(Struct, kw_only=True):
    """UPDATE_AND_CREATE_TOPIC. `attributes` is RocketMQ's text form, `+name=value,-name`."""

    topic: str
    default_topic: str = field(name="defaultTopic", default=AUTO_CREATE_TOPIC)
    read_queue_count: Int32 = field(name="readQueueNums", default=4)
    write_queue_count: Int32 = field(name="writeQueueNums", default=4)
    permission: Int32 = field(name="perm", default=6)
    filter_type: str = field(name="topicFilterType", default="SINGLE_TAG")
    topic_flags: Int32 = field(name="topicSysFlag", default=0)
    order: bool = False
    attributes: str = ""
    force: bool = False
    is_copy: bool | None = field(name=EXT_COPY, default=None)


class DeleteTopicHeader(Struct, kw_only=True):
    """Header of the DELETE_TOPIC_IN_BROKER request."""

    topic: str


class GetTopicConfigHeader(Struct, kw_only=True):
    """Header of the GET_TOPIC_CONFIG request."""

    topic: str


class GetTopicStatsHeader(Struct, kw_only=True):
    """Header of the GET_TOPIC_STATS_INFO request."""

    topic: str


class QueryTopicConsumersHeader(Struct, kw_only=True):
    """Header of the QUERY_TOPIC_CONSUME_BY_WHO request."""

    topic: str
    sharing_only: bool = field(name="dlSharingOnly", default=False)


# --- consumer groups ---


class GetGroupConfigHeader(Struct, kw_only=True):
    """Header of the GET_SUBSCRIPTION_GROUP_CONFIG request."""

    group: str


class DeleteGroupHeader(Struct, kw_only=True):
    """Header of the DELETE_SUBSCRIPTION_GROUP request."""

    group: str = field(name="groupName")
    clean_offset: bool = field(name="cleanOffset", default=False)


class GetConsumerConnectionsHeader(Struct, kw_only=True):
    """Header of the GET_CONSUMER_CONNECTION_LIST request."""

    consumer_group: str = field(name="consumerGroup")


class GetProducerConnectionsHeader(Struct, kw_only=True):
    """Header of the GET_PRODUCER_CONNECTION_LIST request."""

    producer_group: str = field(name="producerGroup")


class GetConsumeStatsHeader(Struct, kw_only=True):
    """GET_CONSUME_STATS. `topic_list` is separated by semicolons."""

    consumer_group: str = field(name="consumerGroup")
    topic: str = ""
    topic_list: str = field(name="topicList", default="")


# --- broker group membership ---


class TransferLeaderHeader(Struct, kw_only=True):
    """TRANSFER_LEADER. An empty `replica_id` selects any replica that is ready."""

    replica_id: str = field(name="replicaId", default="")


class TransferLeaderResponse(Struct, kw_only=True):
    """Response to TRANSFER_LEADER: the new leader, or empty if it is not known yet."""

    replica_id: str = field(name="replicaId", default="")


class HoldCommitsHeader(Struct, kw_only=True):
    """HOLD_COMMITS: how long to commit nothing. The response's body is the commit index."""

    hold_ms: int = field(name="holdMs", default=0)


class AddReplicaHeader(Struct, kw_only=True):
    """ADD_REPLICA: the id and addresses of the replica to add, and whether it is a standby."""

    replica_id: str = field(name="replicaId")
    address: str
    raft_address: str = field(name="raftAddress")
    is_standby: bool | None = field(name="standby", default=None)


class RemoveReplicaHeader(Struct, kw_only=True):
    """Header of the REMOVE_REPLICA request."""

    replica_id: str = field(name="replicaId")


def to_ext(header: Struct) -> dict[str, str]:
    """Convert a typed header to extension fields with string values.

    `None` values and empty optional strings are omitted.
    """
    ext: dict[str, str] = {}
    for attribute, wire_name, required in _wire_names(type(header)):
        value: Any = getattr(header, attribute)
        if value is None or (value == "" and not required):
            continue
        if value is True:
            ext[wire_name] = "true"
        elif value is False:
            ext[wire_name] = "false"
        else:
            ext[wire_name] = str(value)
    return ext


@functools.lru_cache(maxsize=512)
def _wire_names(type_: type[Struct]) -> tuple[tuple[str, str, bool], ...]:
    return tuple(
        (info.name, info.encode_name, info.required) for info in msgspec.structs.fields(type_)
    )
