"""The query to the nameservers for a topic's route."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import partial
from typing import Final

from dledger.codes import RequestCode, ResponseCode
from dledger.errors import DLedgerError
from dledger.remoting.bodies.routes import TopicRouteData, decode_topic_route
from dledger.remoting.client import RemotingClient
from dledger.remoting.headers import to_ext
from dledger.remoting.nameserver_headers import GetRouteHeader
from dledger.remoting.staggered_requests import ask_in_turn

logger = logging.getLogger(__name__)

RESPONSE_TIMEOUT_S: Final = 1.0


async def topic_route(
    client: RemotingClient, nameservers: Sequence[str], topic: str, *, own_addresses: bool = False
) -> TopicRouteData | None:
    """Return a topic's route, or None if it does not exist or no nameserver responds.

    Only a route with `own_addresses` says whether the topic has priorities.
    """
    ext = to_ext(
        GetRouteHeader(topic=topic, accept_standard_json_only=True, own_addresses=own_addresses)
    )
    code = RequestCode.GET_ROUTEINFO_BY_TOPIC
    request = partial(client.request, code=code, ext=ext, timeout_s=RESPONSE_TIMEOUT_S)
    async with ask_in_turn(nameservers, request) as outcomes:
        async for address, response in outcomes:
            try:
                if isinstance(response, DLedgerError):
                    raise response
                if response.code == ResponseCode.SUCCESS:
                    return decode_topic_route(response.body)
                if response.code == ResponseCode.TOPIC_NOT_EXIST:
                    return None
            except DLedgerError as error:
                logger.debug(
                    "cannot get a topic's route from a nameserver: nameserver=%s topic=%s "
                    "reason=%s",
                    address,
                    topic,
                    error,
                )
    return None
