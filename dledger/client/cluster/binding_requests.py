"""CHANGE_BINDINGS requests, which read or change the bindings of a task queue to an exchange."""

from __future__ import annotations

import msgspec

from dledger.client.cluster.session import ClientSession
from dledger.codes import RequestCode, ResponseCode
from dledger.errors import BrokerResponseError
from dledger.remoting.bodies.pop import BindingChange, BindingState
from dledger.remoting.pop_headers import ChangeBindingsHeader


async def change_bindings(
    session: ClientSession, broker_name: str, topic: str, queue: str, change: BindingChange
) -> BindingState:
    """Apply a change, and return the resulting state."""
    header = ChangeBindingsHeader(consumer_group=queue, topic=topic)
    try:
        response = await session.call_leader(
            broker_name, RequestCode.CHANGE_BINDINGS, header, msgspec.json.encode(change)
        )
    except BrokerResponseError as error:
        if error.code != ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
            raise
        return BindingState()
    return msgspec.json.decode(response.body, type=BindingState)
