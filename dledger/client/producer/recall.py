"""Recall of a delayed message, also after it was moved out of a read-only broker group."""

from __future__ import annotations

from contextlib import suppress

from dledger.client.cluster.routes import TopicRoute
from dledger.client.cluster.session import ClientSession
from dledger.codes import RequestCode, ResponseCode
from dledger.errors import BrokerResponseError, DLedgerError, TooLateToRecallError
from dledger.message import RecallHandle
from dledger.remoting.headers import RecallMessageHeader


async def recall_message(session: ClientSession, group: str, handle: RecallHandle) -> None:
    """Recall a message for a producer group. Errors are as for `AsyncProducer.recall`."""

    async def recall_in(name: str) -> TooLateToRecallError | None:
        text = handle._replace(broker_name=name).encode()
        header = RecallMessageHeader(producer_group=group, topic=handle.topic, recall_handle=text)
        try:
            await session.call_leader(name, RequestCode.RECALL_MESSAGE, header)
        except BrokerResponseError as error:
            if error.code != ResponseCode.QUERY_NOT_FOUND:
                raise
            return TooLateToRecallError(
                error.code, error.remark, address=error.address, definite=error.definite
            )
        return None

    async def newest_route() -> TopicRoute:
        with suppress(DLedgerError):
            return await session.route(handle.topic, refresh=True)
        return await session.route(handle.topic)  # the cached route has to do

    home, route = handle.broker_name, await newest_route()
    misses: list[TooLateToRecallError] = []
    names = []
    if home in route.groups:
        if (miss := await recall_in(home)) is None:
            return
        misses.append(miss)
        route = await newest_route()
    else:
        names.append(home)  # it is retired or down, so it comes last
    if all(queue.broker_name != home for queue in route.publish_queues):
        names[:0] = sorted(route.groups.keys() - {home})
    for name in names:
        if (miss := await recall_in(name)) is None:
            return
        misses.append(miss)
    raise min(misses, key=lambda error: error.definite)
