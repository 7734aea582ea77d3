"""Detection of broker groups that are entirely down, and therefore absent from all routes."""

from __future__ import annotations

from collections.abc import Collection

from dledger.client.cluster.session import ClientSession
from dledger.codes import BROKER_GROUPS_NAMESPACE, RequestCode
from dledger.errors import BrokerResponseError
from dledger.remoting.bodies import decode_kv_table
from dledger.remoting.headers import to_ext
from dledger.remoting.nameserver_headers import GetKvListHeader


async def unregistered_groups(
    session: ClientSession, registered: Collection[str]
) -> dict[str, str]:
    """Return the other broker groups that ever registered, each with the reason it is missing.

    Apache's nameservers report none.
    """
    header = to_ext(GetKvListHeader(namespace=BROKER_GROUPS_NAMESPACE))
    try:
        response = await session.request_nameserver(RequestCode.GET_KVLIST_BY_NAMESPACE, header)
    except BrokerResponseError:
        return {}
    names = sorted(name for name in decode_kv_table(response.body) if name not in registered)
    return dict.fromkeys(names, "none of its replicas is registered")
