"""Lookup of a consumer group's settings in one broker group."""

from __future__ import annotations

from dledger.client.cluster.session import ClientSession
from dledger.codes import RequestCode, ResponseCode
from dledger.errors import (
    BrokerResponseError,
)
from dledger.model import GroupConfig
from dledger.remoting.bodies.config_tables import decode_group_config
from dledger.remoting.headers import (
    GetGroupConfigHeader,
)

_ABSENT = (
    ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST,
    ResponseCode.REQUEST_CODE_NOT_SUPPORTED,  # RocketMQ before 5.0 lacks this request
)


async def group_config(
    session: ClientSession, broker_name: str, name: str, *, timeout_s: float | None = None
) -> GroupConfig | None:
    """Return a consumer group's settings, or None if the broker group does not have them."""
    code, header = RequestCode.GET_SUBSCRIPTION_GROUP_CONFIG, GetGroupConfigHeader(group=name)
    try:
        response = await session.call_leader(broker_name, code, header, timeout_s=timeout_s)
    except BrokerResponseError as error:
        if error.code not in _ABSENT:
            raise
        return None
    return decode_group_config(response.body)
