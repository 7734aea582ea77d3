"""The lookup and change of a consumer group's settings."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from dledger.attributes import claiming
from dledger.client.cluster.fan_out import fan_out
from dledger.client.cluster.session import ClientSession
from dledger.codes import RequestCode, ResponseCode
from dledger.errors import (
    BrokerResponseError,
    GroupNotFoundError,
)
from dledger.model import GroupConfig
from dledger.remoting.bodies.config_tables import decode_group_config, encode_group_config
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


async def change_group(
    session: ClientSession, name: str, changes: Mapping[str, str | None], **settings: int
) -> None:
    """Change some attributes and settings in every broker group, and keep the others.

    A value of None removes an attribute. A broker group that lacks the consumer group gets a copy.

    Raises:
        GroupNotFoundError: No broker group has the consumer group. Nothing took effect.
    """
    names = await session.require_broker_names()
    known = await fan_out(names, lambda broker_name: group_config(session, broker_name, name))
    if (model := next(filter(None, known.values()), None)) is None:
        raise GroupNotFoundError(
            f"no broker has consumer group {name}: start a consumer, or use `dledger apply`"
        )

    async def change(broker_name: str) -> None:
        config = known[broker_name] or model
        attributes = {**config.attributes, **claiming(config.attributes, changes)}
        kept = {key: value for key, value in attributes.items() if value is not None}
        changed = msgspec.structs.replace(config, attributes=kept, **settings)
        if changes or changed != known[broker_name]:  # every worker states its retry limit
            code = RequestCode.UPDATE_AND_CREATE_SUBSCRIPTION_GROUP
            await session.call_leader(broker_name, code, None, encode_group_config(changed))

    await session.change_groups(change, names)
