"""Lookup of the broker groups that a nameserver remembers, including those that are down."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable

from dledger.codes import (
    BROKER_GROUPS_NAMESPACE,
    FORGOTTEN_GROUPS_NAMESPACE,
    RequestCode,
    ResponseCode,
)
from dledger.errors import BrokerResponseError
from dledger.remoting.bodies.lists import decode_kv_table
from dledger.remoting.commands import Command, Ext
from dledger.remoting.headers import to_ext
from dledger.remoting.nameserver_headers import GetKvListHeader

# Sends a request to a nameserver, and raises the error of an unsuccessful response.
Request = Callable[[RequestCode, Ext], Awaitable[Command]]


async def remembered_groups(request: Request) -> set[str]:
    """Return the broker groups that ever registered. Apache's nameservers report none."""
    return set(await key_values(request, BROKER_GROUPS_NAMESPACE))


async def tombstones(request: Request) -> dict[str, str]:
    """Return the tombstones of the broker groups that were forgotten, and not added since."""
    return await key_values(request, FORGOTTEN_GROUPS_NAMESPACE)


def new_tombstone(at_ms: int) -> str:
    """Return the tombstone of a broker group that was forgotten at a wall clock time."""
    return f"@{at_ms}"


def forgotten_ms_of(tombstone: str) -> int:
    """Return the time of a `new_tombstone`, or 0 if the ID of a fence has replaced it."""
    return int(tombstone[1:]) if re.fullmatch(r"@[0-9]{1,18}", tombstone) else 0


async def key_values(request: Request, namespace: str) -> dict[str, str]:
    """Return one namespace of a nameserver's key-value table; empty if it does not exist."""
    header = to_ext(GetKvListHeader(namespace=namespace))
    try:
        response = await request(RequestCode.GET_KVLIST_BY_NAMESPACE, header)
    except BrokerResponseError as error:
        if error.code != ResponseCode.QUERY_NOT_FOUND:
            raise
        return {}
    return decode_kv_table(response.body)
