"""Reading of what the nameservers state about the broker groups."""

from __future__ import annotations

import asyncio
from functools import partial

from broker.catalog.rules import Directory
from broker.context import BrokerContext
from broker.other_groups import OtherGroups
from dledger.catalog import MemberState
from dledger.codes import RETIRED, WRITE_WIPED_NAMESPACE, RequestCode
from dledger.errors import DLedgerError
from dledger.remoting.bodies.routes import decode_cluster_info
from dledger.remoting.broker_groups import Request, key_values, remembered_groups, tombstones


async def read_directory(context: BrokerContext, others: OtherGroups) -> Directory:
    """Combine the statements of the nameservers that respond.

    Of two members that each have a majority, at least one finds the other.
    """
    addresses, own = context.config.nameservers, context.config.broker_name
    requests = [partial(others.request_nameserver, address) for address in addresses]
    found = dict(zip(addresses, await asyncio.gather(*map(_read, requests)), strict=True))
    # A replaced generation finds its name too, but its own registration is refused.
    count = sum(
        own in each.registered and context.counters.nameservers.get(address, False)
        for address, each in found.items()
    )
    return Directory(
        registered={name for each in found.values() for name in each.registered},
        led={name for each in found.values() for name in each.led},
        listed={name for each in found.values() for name in each.listed},
        marks={name: state for each in found.values() for name, state in each.marks.items()},
        has_majority=not addresses or count > len(found) / 2,
    )


async def _read(request: Request) -> Directory:
    try:
        # The marks first: a broker group that is added meanwhile then counts as registered.
        wiped = await key_values(request, WRITE_WIPED_NAMESPACE)
        marks = {name: MemberState.RETIRED for name, mark in wiped.items() if mark == RETIRED}
        marks |= dict.fromkeys(await tombstones(request), MemberState.FORGOTTEN)
        remembered = await remembered_groups(request)
        response = await request(RequestCode.GET_BROKER_CLUSTER_INFO, None)
        brokers = decode_cluster_info(response.body).brokers
    except DLedgerError:
        return Directory()
    led = {name for name, group in brokers.items() if 0 in group.addresses}
    return Directory(registered={*brokers}, led=led, listed={*brokers, *remembered}, marks=marks)
