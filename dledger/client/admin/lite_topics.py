"""Listing, reading and purging of the lite topics of a parent topic."""

from __future__ import annotations

from collections.abc import Mapping

from dledger.client.cluster.session import ClientSession
from dledger.client.consumer.decompression import decode_messages
from dledger.client.consumer.offset_requests import Offsets
from dledger.codes import RequestCode
from dledger.errors import InvalidParameterError, NotFoundError
from dledger.lite import check_lite_name
from dledger.message import ReceivedMessage
from dledger.model import MessageQueue, TopicConfig
from dledger.remoting.bodies.codec import decode_json
from dledger.remoting.bodies.lite import EXT_PURGED, PurgeLiteTopicHeader
from dledger.remoting.bodies.lite_reports import (
    PAGE_MAX,
    FindLiteTopicHeader,
    ListLiteTopicsHeader,
    LiteLagList,
    LiteTopicInfo,
    LiteTopicList,
    LiteTopicStatus,
    RankLiteLagsHeader,
    ReadLiteTopicHeader,
    check_page_size,
    decode_lite_topics,
)


async def list_lite_topics(
    session: ClientSession,
    configs: Mapping[str, TopicConfig],
    *,
    group: str,
    after: str,
    prefix: str,
    count_max: int,
) -> LiteTopicList:
    """Implement `AsyncAdmin.lite_topics`. `configs` has the parent's settings by broker group."""
    broker_name, parent = _only_parent(configs)
    if count_max < 1:
        raise InvalidParameterError(f"invalid count_max {count_max}: expected at least 1")
    after = after and check_lite_name(after)
    prefix = prefix and check_lite_name(prefix)
    topics: list[LiteTopicInfo] = []
    while True:
        count = min(count_max - len(topics), PAGE_MAX)
        header = ListLiteTopicsHeader(
            topic=parent.name, group=group, after=after, count=count, prefix=prefix
        )
        response = await session.call_leader(broker_name, RequestCode.LIST_LITE_TOPICS, header)
        page = decode_lite_topics(response.body)
        if not all(each.name.startswith(prefix) for each in page.topics):
            raise InvalidParameterError(f"{broker_name} cannot search by prefix: upgrade it")
        topics += page.topics
        if not page.has_more or len(topics) >= count_max:
            return LiteTopicList(topics=topics, total=page.total, has_more=page.has_more)
        after = topics[-1].name


async def describe_lite_topic(
    session: ClientSession, configs: Mapping[str, TopicConfig], name: str
) -> LiteTopicStatus:
    """Implement `AsyncAdmin.lite_topic`. `configs` is as for `list_lite_topics`."""
    broker_name, parent = _only_parent(configs)
    header = FindLiteTopicHeader(topic=parent.name, lite_topic=check_lite_name(name))
    response = await session.call_leader(broker_name, RequestCode.FIND_LITE_TOPIC, header)
    if found := decode_json(response.body, list[LiteTopicStatus]):
        return found[0]
    raise NotFoundError(
        f"topic {parent.name} has no lite topic {name}: it has had no message, or they have "
        "expired or were deleted"
    )


async def read_lite_topic(
    session: ClientSession, configs: Mapping[str, TopicConfig], name: str, start: int, count: int
) -> list[ReceivedMessage]:
    """Implement `AsyncAdmin.lite_messages`. `configs` is as for `list_lite_topics`."""
    check_page_size(count)
    broker_name, parent = _only_parent(configs)
    header = ReadLiteTopicHeader(
        topic=parent.name, lite_topic=check_lite_name(name), offset=start, count=count
    )
    response = await session.call_leader(broker_name, RequestCode.READ_LITE_TOPIC, header)
    return decode_messages(response.body, broker_name)


async def rank_lite_lags(
    session: ClientSession, configs: Mapping[str, TopicConfig], group: str, count: int
) -> LiteLagList:
    """Implement `AsyncAdmin.lagging_lite_topics`. `configs` is as for `list_lite_topics`."""
    check_page_size(count)
    broker_name, parent = _only_parent(configs)
    header = RankLiteLagsHeader(topic=parent.name, group=group, count=count)
    response = await session.call_leader(broker_name, RequestCode.RANK_LITE_LAGS, header)
    return decode_json(response.body, LiteLagList)


async def purge_lite_topic(
    session: ClientSession, configs: Mapping[str, TopicConfig], name: str
) -> int:
    """Implement `AsyncAdmin.purge_lite_topic`. `configs` is as for `list_lite_topics`."""
    check_lite_name(name)
    broker_name, parent = _only_parent(configs)
    # With a fixed end, a retry or a late copy of the request spares newer messages.
    end = await Offsets(session).maximum(MessageQueue(parent.name, broker_name, 0))
    header = PurgeLiteTopicHeader(topic=parent.name, lite_topic=name, offset=end)
    response = await session.call_leader(broker_name, RequestCode.PURGE_LITE_TOPIC, header)
    return int(response.ext[EXT_PURGED])


def _only_parent(configs: Mapping[str, TopicConfig]) -> tuple[str, TopicConfig]:
    broker_name, parent = next(iter(configs.items()))
    if not parent.is_lite:
        raise InvalidParameterError(f"topic {parent.name} is not a parent of lite topics")
    if len(configs) > 1:
        raise InvalidParameterError(
            f"topic {parent.name} exists in the broker groups {', '.join(configs)}, but a parent "
            "of lite topics must live in one: delete it from the others"
        )
    return broker_name, parent
