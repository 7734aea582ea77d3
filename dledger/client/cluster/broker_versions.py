"""Detection of Apache RocketMQ brokers before 5.0, which lack some features."""

from __future__ import annotations

from dledger.client.cluster.session import ClientSession
from dledger.codes import PROBE_GROUP, RequestCode, ResponseCode
from dledger.errors import BrokerResponseError
from dledger.remoting.bodies.lists import decode_kv_table
from dledger.remoting.headers import GetConsumerListHeader

_OLD = ("V3", "V4")


class BrokerVersions:
    """Cache of each broker group's version. It assumes that no broker group is downgraded."""

    def __init__(self, session: ClientSession) -> None:
        self._session = session
        self._is_old: dict[str, bool] = {}

    async def is_before_5(self, broker_name: str) -> bool:
        """Return whether a broker group runs Apache RocketMQ before 5.0.

        Raises:
            BrokerResponseError, ConnectFailedError, ConnectionLostError, RequestTimeoutError: The
                version request failed.
        """
        known = self._is_old.get(broker_name)
        if known is None:
            known = not await self._is_ours(broker_name) and await self._is_old_by_name(broker_name)
            self._is_old[broker_name] = known
        return known

    async def _is_ours(self, broker_name: str) -> bool:
        """Return whether a broker group runs dledger rather than Apache RocketMQ.

        Both refuse a query for the members of an unused consumer group, but only dledger marks the
        error as `definite`. The query needs no permission.
        """
        header = GetConsumerListHeader(consumer_group=PROBE_GROUP)
        try:
            await self._session.call_leader(
                broker_name, RequestCode.GET_CONSUMER_LIST_BY_GROUP, header
            )
        except BrokerResponseError as error:
            return error.code == ResponseCode.SYSTEM_ERROR and error.definite
        return False

    async def _is_old_by_name(self, broker_name: str) -> bool:
        response = await self._session.call_leader(broker_name, RequestCode.GET_BROKER_RUNTIME_INFO)
        info = decode_kv_table(response.body)
        return "raftServing" not in info and info.get("brokerVersionDesc", "").startswith(_OLD)
