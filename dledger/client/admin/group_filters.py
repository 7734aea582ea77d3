"""Requests that read and replace a consumer group's filter for a topic."""

from __future__ import annotations

from dledger.client.cluster.session import ClientSession
from dledger.codes import RequestCode
from dledger.remoting.bodies.migration import decode_body, encode_body
from dledger.remoting.bodies.topic_groups import Filters, GroupFilterHeader


async def get_filters(session: ClientSession, broker_name: str, group: str, topic: str) -> Filters:
    """Return a consumer group's filter in one broker group."""
    header = GroupFilterHeader(group=group, topic=topic)
    response = await session.call_leader(broker_name, RequestCode.GET_GROUP_FILTER, header)
    return decode_body(response.body, Filters)


async def set_filters(
    session: ClientSession, broker_name: str, group: str, topic: str, filters: Filters
) -> None:
    """Replace a consumer group's filter in one broker group."""
    header, body = GroupFilterHeader(group=group, topic=topic), encode_body(filters)
    await session.call_leader(broker_name, RequestCode.SET_GROUP_FILTER, header, body)
