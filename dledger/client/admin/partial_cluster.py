"""Admin client that skips unavailable broker groups and reports them.

With `AsyncAdmin`, a broker group without a leader fails the call, and a broker group with no
registered replica is invisible. The CLI and the web console instead show partial results and name
the missing broker groups.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from dataclasses import replace

import msgspec

from dledger.client.admin.client import AsyncAdmin
from dledger.client.cluster.routes import TopicRoute
from dledger.client.cluster.session import ClientSession
from dledger.codes import BROKER_GROUPS_NAMESPACE, RequestCode, ResponseCode
from dledger.errors import (
    ConnectFailedError,
    DLedgerError,
    InvalidParameterError,
    NotAdmittedError,
    PartlyDoneError,
)
from dledger.remoting.bodies.routes import ClusterInfo
from dledger.remoting.nameserver_headers import DeleteKvConfigHeader

_ELECTION_WAIT_S = 5.0  # an election takes about 1 s


class PartialSession(ClientSession):
    """Session that skips the broker groups that `check_availability` found unavailable."""

    async def check_availability(self) -> None:
        """Probe every broker group and update `missing`.

        Raises:
            DLedgerError: No nameserver responds.
        """
        registered = (await self.cluster_info()).brokers
        deadline = asyncio.get_running_loop().time() + _ELECTION_WAIT_S
        lacks = await asyncio.gather(
            *(
                self._unavailable_reason(name, list(data.addresses.values()), deadline)
                for name, data in registered.items()
            )
        )
        self.missing = {
            **{name: why for name, why in zip(registered, lacks, strict=True) if why},
            **await super().missing_groups(registered),
        }

    async def broker_names(self) -> list[str]:
        """Return the sorted names of the available broker groups.

        Raises:
            ConnectFailedError: No broker group is available. Nothing took effect.
        """
        names = [name for name in await super().broker_names() if name not in self.missing]
        if self.missing and not names:
            raise ConnectFailedError("no broker group is available")
        return names

    async def missing_groups(self, present: Collection[str]) -> dict[str, str]:
        """Return the broker groups besides `present`, including the unavailable ones."""
        return {**await super().missing_groups(present), **self.missing}

    async def _skipped_groups(self, running: Collection[str]) -> dict[str, str]:
        """Return none: the caller reports `missing` itself."""
        return {}

    async def route(
        self, topic: str, *, guess_queues: int = 0, refresh: bool = False
    ) -> TopicRoute:
        """Return a topic's route without the unavailable broker groups."""
        route = await super().route(topic, guess_queues=guess_queues, refresh=refresh)
        return replace(
            route,
            subscribe_queues=tuple(
                queue for queue in route.subscribe_queues if queue.broker_name not in self.missing
            ),
            groups={name: data for name, data in route.groups.items() if name not in self.missing},
        )

    async def _unavailable_reason(self, name: str, addresses: list[str], deadline: float) -> str:
        """Return the reason why a broker group is unavailable, or "" if it is available.

        Raises:
            NotAdmittedError: Authentication failed on every replica. Nothing took effect.
        """
        for _ in range(2):  # try twice: a local pause looks like unresponsive replicas
            results = await asyncio.gather(*map(self._probe, addresses), return_exceptions=True)
            auth_errors = [
                response for response in results if isinstance(response, NotAdmittedError)
            ]
            if auth_errors and len(auth_errors) == len(results):
                raise auth_errors[0]
            if not all(isinstance(response, ConnectFailedError) for response in results):
                return "" if await self._is_led(name, deadline) else "it has no leader"
        return "none of its replicas responds"

    async def _is_led(self, broker_name: str, deadline: float) -> bool:
        """Return whether a replica of the broker group confirms its leadership in time."""
        loop = asyncio.get_running_loop()
        while loop.time() < deadline:
            try:
                address = await self.leader(broker_name, deadline)
            except ConnectFailedError:
                return False
            try:
                response = await self._probe(address)
            except DLedgerError as error:
                self.record_failure(broker_name, address, error)
                continue
            self.record_response(broker_name, address, response)
            if response.code != ResponseCode.SERVICE_NOT_AVAILABLE:
                return True
        return False


class PartialAdmin(AsyncAdmin):
    """Admin client that operates on the available broker groups only."""

    _session: PartialSession
    _session_type = PartialSession

    @property
    def unavailable(self) -> Mapping[str, str]:
        """The latest result of `find_unavailable`."""
        return self._session.missing

    async def find_unavailable(self) -> Mapping[str, str]:
        """Find the unavailable broker groups and skip them in later calls.

        Returns:
            The reason for each unavailable broker group, by name.

        Raises:
            DLedgerError: No nameserver responds.
        """
        await self._session.check_availability()
        return self._session.missing

    async def cluster(self) -> ClusterInfo:
        """Return the available broker groups with their addresses. Broker id 0 is the leader."""
        info = await super().cluster()
        missing = self._session.missing
        brokers = {name: data for name, data in info.brokers.items() if name not in missing}
        return msgspec.structs.replace(info, brokers=brokers)

    async def forget(self, broker_name: str) -> None:
        """Remove a decommissioned broker group from the nameservers and the other broker groups.

        The other broker groups stop looking up deduplication ids in it. The call can be repeated.

        Raises:
            InvalidParameterError: A replica of the broker group is still registered. Nothing took
                effect.
            PartlyDoneError: Another broker group is unavailable. Repeat the call when it is back.
        """
        if broker_name in (await self._session.cluster_info()).brokers:
            raise InvalidParameterError(
                f"replicas of {broker_name} are still running; stop them first"
            )
        running = list((await self.cluster()).brokers)
        is_retired = broker_name in await self.migration().retired()
        for name in running:
            await self.migration().remove_dedup_peer(name, broker_name, is_retired=is_retired)
        header = DeleteKvConfigHeader(namespace=BROKER_GROUPS_NAMESPACE, key=broker_name)
        await self._session.request_all_nameservers(RequestCode.DELETE_KV_CONFIG, header)
        missing = await self._session.missing_groups(running)
        if failures := {
            name: ConnectFailedError(f"{why}; when it is back, forget {broker_name} again")
            for name, why in missing.items()
            if name != broker_name
        }:
            raise PartlyDoneError(["the nameservers", *running], failures)
