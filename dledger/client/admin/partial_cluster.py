"""An admin client that makes do with the broker groups that serve, and says which do not.

Applications use `AsyncAdmin`: there a group without a leader makes a call fail, and a group that no
replica is registered of is none. A person at a command line would rather see what there is, and be
told what is missing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import replace
from types import MappingProxyType

import msgspec

from dledger.client.admin.client import AsyncAdmin
from dledger.client.cluster.routes import TopicRoute
from dledger.client.cluster.session import ClientSession
from dledger.codes import BROKER_GROUPS_NAMESPACE, RequestCode, ResponseCode
from dledger.errors import (
    BrokerResponseError,
    ConnectFailedError,
    DLedgerError,
    InvalidParameterError,
    NotAdmittedError,
)
from dledger.remoting.bodies import ClusterInfo, decode_kv_table
from dledger.remoting.headers import to_ext
from dledger.remoting.nameserver_headers import DeleteKvConfigHeader, GetKvListHeader

_PATIENCE_S = 5.0  # an election takes about one


class PartialSession(ClientSession):
    """Leaves out the broker groups that `look` has found not to serve.

    Attributes:
        missing: These, each with the reason.
    """

    missing: Mapping[str, str] = MappingProxyType({})

    async def look(self) -> None:
        """Finds out which of the cluster's broker groups serve.

        Raises:
            DLedgerError: No nameserver answers.
        """
        registered = (await self.cluster_info()).brokers
        deadline = asyncio.get_running_loop().time() + _PATIENCE_S
        lacks = await asyncio.gather(
            *(
                self._what_lacks(name, list(data.addresses.values()), deadline)
                for name, data in registered.items()
            )
        )
        unregistered = [name for name in await self._remembered() if name not in registered]
        self.missing = {
            **{name: why for name, why in zip(registered, lacks, strict=True) if why},
            **dict.fromkeys(unregistered, "none of its replicas is registered"),
        }

    async def broker_names(self) -> list[str]:
        """Returns the names of the broker groups that serve, sorted.

        Raises:
            ConnectFailedError: (definite) None does.
        """
        names = [name for name in await super().broker_names() if name not in self.missing]
        if self.missing and not names:
            raise ConnectFailedError("no broker group serves")
        return names

    async def route(
        self, topic: str, *, guess_queues: int = 0, refresh: bool = False
    ) -> TopicRoute:
        """Returns the part of a topic's route that can be used."""
        route = await super().route(topic, guess_queues=guess_queues, refresh=refresh)
        return replace(
            route,
            subscribe_queues=tuple(
                queue for queue in route.subscribe_queues if queue.broker_name not in self.missing
            ),
            groups={name: data for name, data in route.groups.items() if name not in self.missing},
        )

    async def _what_lacks(self, name: str, addresses: list[str], deadline: float) -> str:
        """Returns why a group does not serve; empty if it does.

        Raises:
            NotAdmittedError: (definite) None of its replicas lets this client in.
        """
        for _ in range(2):  # a pause of this machine looks like replicas that do not answer
            answers = await asyncio.gather(*map(self._probe, addresses), return_exceptions=True)
            strangers = [answer for answer in answers if isinstance(answer, NotAdmittedError)]
            if strangers and len(strangers) == len(answers):
                raise strangers[0]
            if not all(isinstance(answer, ConnectFailedError) for answer in answers):
                return "" if await self._is_led(name, deadline) else "nobody leads it"
        return "none of its replicas answers"

    async def _is_led(self, broker_name: str, deadline: float) -> bool:
        """Whether a replica says that it leads a group, in time."""
        loop = asyncio.get_running_loop()
        while loop.time() < deadline:
            try:
                address = await self.leader(broker_name, deadline)
            except ConnectFailedError:
                return False
            try:
                answer = await self._probe(address)
            except DLedgerError as error:
                self.note_failure(broker_name, address, error)
                continue
            self.note_answer(broker_name, address, answer)
            if answer.code != ResponseCode.SERVICE_NOT_AVAILABLE:
                return True
        return False

    async def _remembered(self) -> list[str]:
        """Returns all broker groups that ever registered; other nameservers than ours know none."""
        header = GetKvListHeader(namespace=BROKER_GROUPS_NAMESPACE)
        try:
            answer = await self.ask_nameserver(RequestCode.GET_KVLIST_BY_NAMESPACE, to_ext(header))
        except BrokerResponseError:
            return []
        return sorted(decode_kv_table(answer.body))


class PartialAdmin(AsyncAdmin):
    """Administers the part of a cluster that serves; see the module."""

    _session: PartialSession
    _session_type = PartialSession

    async def look(self) -> Mapping[str, str]:
        """Finds out which broker groups do not serve, and leaves them out from now on.

        Returns:
            These, each with the reason.

        Raises:
            DLedgerError: No nameserver answers.
        """
        await self._session.look()
        return self._session.missing

    async def cluster(self) -> ClusterInfo:
        """Returns the broker groups that serve, with their addresses; id 0 is the leader."""
        info = await super().cluster()
        missing = self._session.missing
        brokers = {name: data for name, data in info.brokers.items() if name not in missing}
        return msgspec.structs.replace(info, brokers=brokers)

    async def forget(self, broker_name: str) -> None:
        """Makes the nameservers forget a broker group that will not come back.

        Raises:
            InvalidParameterError: (definite) A replica of it is registered, or none ever was.
        """
        if broker_name in (await self._session.cluster_info()).brokers:
            raise InvalidParameterError(f"replicas of {broker_name} run; stop them first")
        header = DeleteKvConfigHeader(namespace=BROKER_GROUPS_NAMESPACE, key=broker_name)
        await self._session.every_nameserver(RequestCode.DELETE_KV_CONFIG, header)
