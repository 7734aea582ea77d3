"""Manages topics and groups, and looks at a cluster."""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar

from dledger.client.admin.backlogs import Waiting
from dledger.client.admin.consumer_groups import ConsumerAdmin
from dledger.client.admin.dead_letters import DeadLetters
from dledger.client.admin.inspector import Inspector
from dledger.client.admin.message_actions import Interventions
from dledger.client.admin.messages import MessageAdmin
from dledger.client.admin.offset_resets import OffsetResets
from dledger.client.admin.replicas import GroupAdmin
from dledger.client.admin.topics import TopicAdmin
from dledger.client.admin.topology import Topology
from dledger.client.admin.users import Users
from dledger.client.cluster.session import ClientSession
from dledger.client.config import AdminConfig, nameserver_addresses
from dledger.client.consumer.offsets import Offsets
from dledger.client.credentials import client_credentials
from dledger.clock import Clock, SystemClock
from dledger.codes import RequestCode
from dledger.remoting.bodies import (
    ClusterInfo,
    decode_kv_table,
)
from dledger.runtime.lifecycle import AsyncLifetime
from dledger.tls.config import TlsConfig, client_tls


class AsyncAdmin(TopicAdmin, ConsumerAdmin, MessageAdmin, GroupAdmin, AsyncLifetime):
    """Administers a cluster.

    Every method raises `BrokerResponseError` when a server refuses (its `definite` says whether
    anything may have happened), and `ConnectFailedError`, `ConnectionLostError` or
    `RequestTimeoutError` when none answers in time. Changes are repeated until they are
    confirmed: they may be made twice without harm. `PartlyDoneError` says that some broker groups
    made one and others did not.

    Concurrency:
        Methods belong to the loop that `start` ran on.
    """

    _session_type: ClassVar[type[ClientSession]] = ClientSession

    def __init__(
        self,
        *,
        nameserver: str | Sequence[str] | None = None,
        tls: TlsConfig | bool | None = None,
        access_key: str | None = None,
        secret_key: str | None = None,
        config: AdminConfig | None = None,
        clock: Clock | None = None,
    ) -> None:
        """Checks the arguments; connects to nothing. See `AsyncProducer`."""
        self.config = config or AdminConfig()
        self._session = self._session_type(
            self.config.session,
            nameserver_addresses(nameserver),
            clock or SystemClock(),
            tls=client_tls(tls),
            credentials=client_credentials(access_key, secret_key),
        )
        self._offsets = Offsets(self._session)
        self._resets = OffsetResets(self._session, self._offsets)

    async def start(self) -> None:
        """Makes the client ready."""
        await self._session.start()

    async def close(self) -> None:
        """Disconnects. A second call does nothing."""
        await self._session.close()

    def dead_letters(self) -> DeadLetters:
        """Returns what looks at dead letters and replays them."""
        return DeadLetters(self._session)

    def topology(self) -> Topology:
        """Returns what extends topics to a new broker group, and makes order topics."""
        return Topology(self._session)

    def inspector(self) -> Inspector:
        """Returns what explains messages and changes attributes."""
        return Inspector(self._session, self)

    def interventions(self) -> Interventions:
        """Returns what retries, skips and gives up single messages."""
        return Interventions(self._session, self, self._resets)

    def waiting(self) -> Waiting:
        """Returns what tells why messages are not consumed."""
        return Waiting(self._session, self)

    def users(self) -> Users:
        """Returns what manages users and what they may do."""
        return Users(self._session)

    # --- cluster ------------------------------------------------------------------------------

    async def cluster(self) -> ClusterInfo:
        """Returns all broker groups with their addresses; id 0 is the leader."""
        return await self._session.cluster_info()

    async def broker_runtime_info(self, address: str) -> dict[str, str]:
        """Returns what one replica says of itself, as text by name."""
        response = await self._call_address(address, RequestCode.GET_BROKER_RUNTIME_INFO)
        return decode_kv_table(response.body)
