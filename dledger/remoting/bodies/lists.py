"""Bodies that are simple lists of names or key-value tables."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec
from msgspec import Struct, field

from dledger.remoting.bodies.codec import decode_json, encode_without_nulls


class ConsumerIdList(Struct, kw_only=True):
    """The client ids of a consumer group's members."""

    consumer_ids: list[str] = field(name="consumerIdList", default_factory=list)


class TopicList(Struct, kw_only=True):
    """Topic names. `broker_address` is set only in the list of system topics."""

    topics: list[str] = field(name="topicList", default_factory=list)
    broker_address: str | None = field(name="brokerAddr", default=None)


class GroupList(Struct, kw_only=True):
    """Names of consumer groups."""

    groups: list[str] = field(name="groupList", default_factory=list)


class KvTable(Struct, kw_only=True):
    """String table, used for KV configuration and broker runtime information."""

    table: dict[str, str] = {}


def encode_consumer_ids(ids: Sequence[str]) -> bytes:
    """Encode the response body of GET_CONSUMER_LIST_BY_GROUP."""
    return msgspec.json.encode(ConsumerIdList(consumer_ids=list(ids)))


def decode_consumer_ids(data: bytes) -> list[str]:
    """Decode the response body of GET_CONSUMER_LIST_BY_GROUP."""
    return decode_json(data, ConsumerIdList).consumer_ids


def encode_topic_list(topics: Sequence[str], broker_address: str | None = None) -> bytes:
    """Return a body that lists topic names."""
    return encode_without_nulls(TopicList(topics=list(topics), broker_address=broker_address))


def decode_topic_list(data: bytes) -> TopicList:
    """Decode a body that lists topic names."""
    return decode_json(data, TopicList)


def encode_group_list(groups: Sequence[str]) -> bytes:
    """Encode the response body of QUERY_TOPIC_CONSUME_BY_WHO."""
    return msgspec.json.encode(GroupList(groups=list(groups)))


def decode_group_list(data: bytes) -> list[str]:
    """Decode the response body of QUERY_TOPIC_CONSUME_BY_WHO."""
    return decode_json(data, GroupList).groups


def encode_kv_table(table: Mapping[str, str]) -> bytes:
    """Encode a string table."""
    return msgspec.json.encode(KvTable(table=dict(table)))


def decode_kv_table(data: bytes) -> dict[str, str]:
    """Decode a string table."""
    return decode_json(data, KvTable).table
