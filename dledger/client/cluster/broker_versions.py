"""Detection of Apache RocketMQ brokers, which lack some features, especially before 5.0."""

from __future__ import annotations

from enum import Enum, auto

from dledger.client.cluster.session import ClientSession
from dledger.codes import PROBE_GROUP, RequestCode, ResponseCode
from dledger.errors import BrokerResponseError
from dledger.remoting.bodies.lists import decode_kv_table
from dledger.remoting.headers import GetConsumerListHeader

_OLD = ("V3", "V4")


class Software(Enum):
    """What a broker group runs."""

    DLEDGER = auto()
    ROCKETMQ = auto()
    ROCKETMQ_BEFORE_5 = auto()


class BrokerVersions:
    """Cache of each broker group's version. It assumes that no broker group is downgraded."""

    def __init__(self, session: ClientSession) -> None:
        self._session = session
        self._known: dict[str, Software] = {}

    def known(self, broker_name: str) -> Software | None:
        """Return what a broker group runs, or None if `software` has not found that out yet."""
        return self._known.get(broker_name)

    async def software(self, broker_name: str) -> Software:
        """Return what a broker group runs.

        Raises:
            BrokerResponseError, ConnectFailedError, ConnectionLostError, RequestTimeoutError: The
                version request failed.
        """
        found = self._known.get(broker_name)
        if found is None:
            is_ours = await self._is_ours(broker_name)
            found = Software.DLEDGER if is_ours else await self._by_name(broker_name)
            self._known[broker_name] = found
        return found

    async def is_before_5(self, broker_name: str) -> bool:
        """Return whether a broker group runs Apache RocketMQ before 5.0. Raises like `software`."""
        return await self.software(broker_name) is Software.ROCKETMQ_BEFORE_5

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

    async def _by_name(self, broker_name: str) -> Software:
        response = await self._session.call_leader(broker_name, RequestCode.GET_BROKER_RUNTIME_INFO)
        info = decode_kv_table(response.body)
        if "raftServing" in info:
            return Software.DLEDGER
        is_old = info.get("brokerVersionDesc", "").startswith(_OLD)
        return Software.ROCKETMQ_BEFORE_5 if is_old else Software.ROCKETMQ
