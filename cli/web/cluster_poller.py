"""Asks the cluster in one user's name: once for all of his pages, and only while he has some open.

A page that wants the newest figures gets what the last look found. Looks are far enough apart that
they cost a broker next to nothing, however long each takes and however many pages are open.
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import logging
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from cli.diagnosis.collection import TIMEOUT_S, examine
from cli.web.charts import History, Sample
from cli.web.overview import Overview, make_overview
from dledger.client.admin.partial_cluster import PartialAdmin
from dledger.client.config import AdminConfig, SessionConfig
from dledger.codes import RequestCode as Code
from dledger.codes import ResponseCode
from dledger.errors import (
    BrokerResponseError,
    ConnectFailedError,
    DLedgerError,
    NotAdmittedError,
    NotPermittedError,
)
from dledger.remoting.bodies import decode_cluster_info
from dledger.remoting.client import RemotingClient
from dledger.remoting.errors import response_error
from dledger.runtime.lifecycle import start_task
from dledger.tls.config import client_tls

if TYPE_CHECKING:
    from dledger.access.credentials import Credentials
    from dledger.remoting.bodies.backlogs import Backlogs
    from dledger.remoting.commands import Command

logger = logging.getLogger(__name__)

LOOK_EVERY_S: Final = 4.0
SHARE: Final = 100  # a look that took a second is followed by so many seconds without one
PAUSE_MAX_S: Final = 60.0
UNWATCHED_S: Final = 15.0  # without a page, until looking becomes rare
SAMPLE_EVERY_S: Final = 30.0
FRESH_S: Final = 10.0
FIRST_S: Final = 8.0
ASK_S: Final = 3.0
RECHECK_S: Final = 4.0


@dataclass(frozen=True, kw_only=True)
class Cluster:
    """Where the cluster is.

    Attributes:
        nameservers: Their addresses.
        planned: Broker groups by the addresses of the replicas that should be there.
    """

    nameservers: Sequence[str]
    planned: Mapping[str, str] = field(default_factory=dict)


class Viewer:
    """One user's questions. Belongs to the loop on which it is first used.

    Attributes:
        name: The user; empty: nobody, in a cluster that asks for nobody.
        admin: For what a page wants to know beyond the overview.
        history: What passed through the cluster in the last hour.
    """

    def __init__(self, cluster: Cluster, credentials: Credentials | None = None) -> None:
        self.name = "" if credentials is None else credentials.access_key
        self._credentials = credentials
        self._cluster = cluster
        # Never whom the console's own environment names: who looks decides.
        self._remoting = RemotingClient(
            tls=client_tls(), credentials=None if credentials is None else lambda: credentials
        )
        session = SessionConfig(operation_timeout_s=ASK_S, request_timeout_s=ASK_S)
        self.admin = PartialAdmin(
            nameserver=";".join(cluster.nameservers),
            access_key="" if credentials is None else credentials.access_key,
            secret_key="" if credentials is None else credentials.secret_key,
            config=AdminConfig(session=session),
        )
        self._newest: Overview | None = None
        self._looked_s = 0.0
        self._asked_s = float("-inf")
        self._pause_s = LOOK_EVERY_S
        self.history = History()
        self._looking: asyncio.Task[None] | None = None
        self._looked = asyncio.Event()
        self._wanted = asyncio.Event()  # somebody looks again
        self._rechecking = asyncio.Lock()
        self._recheck_at_s = 0.0
        self._is_revoked = False

    def __repr__(self) -> str:
        return f"<Viewer {self.name or 'nobody'}>"

    def is_of(self, credentials: Credentials) -> bool:
        """Whether it speaks for a user, who proves that it is he."""
        own = self._credentials
        return (
            own is not None
            and own.access_key == credentials.access_key
            and hmac.compare_digest(own.secret_key.encode(), credentials.secret_key.encode())
        )

    async def start(self) -> None:
        """Makes it ready."""
        await self.admin.start()

    async def close(self) -> None:
        """Disconnects."""
        if self._looking is not None:
            self._looking.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._looking
        await self.admin.close()
        await self._remoting.close()

    async def authenticate(self) -> None:
        """Returns only if a broker has accepted the user just now.

        Connecting proves nothing: nameservers check a login only with the first request, if at
        all, and an open connection outlives its user.

        Raises:
            NotAdmittedError: The user is unknown or disabled, or the secret is wrong.
            DLedgerError: No broker could be asked.
        """
        response = await self._ask_any(self._cluster.nameservers, Code.GET_BROKER_CLUSTER_INFO)
        groups = decode_cluster_info(response.body).brokers.values()
        # Leaders (id 0) first: a follower may not have applied the latest change of users.
        replicas = sorted(pair for group in groups for pair in group.addresses.items())
        addresses = [address for _, address in replicas]
        await self._ask_any(addresses, Code.GET_SYSTEM_TOPIC_LIST_FROM_BROKER)

    async def is_revoked(self) -> bool:
        """Whether the cluster now refuses the user. Asks at most every `RECHECK_S` seconds.

        An unreachable cluster revokes nobody: the console is needed most then, and servers still
        check each request.
        """
        loop = asyncio.get_running_loop()
        async with self._rechecking:
            if not self._is_revoked and loop.time() >= self._recheck_at_s:
                try:
                    await self.authenticate()
                except NotAdmittedError:
                    self._is_revoked = True
                except DLedgerError as error:
                    logger.debug("user %s could not be checked again: %s", self.name, error)
                self._recheck_at_s = loop.time() + RECHECK_S
        return self._is_revoked

    async def _ask_any(self, addresses: Sequence[str], code: Code) -> Command:
        """Returns the response of the first server that accepts a request open to any user.

        Raises:
            NotAdmittedError: A server refused the user first.
            DLedgerError: No server accepted or refused.
        """
        failure: DLedgerError = ConnectFailedError("no broker is registered to check the login")
        for address in addresses:
            try:
                response = await self._remoting.request(address, code, timeout_s=TIMEOUT_S)
            except NotAdmittedError:
                raise
            except DLedgerError as error:
                failure = error
                continue
            if response.code == ResponseCode.SUCCESS:
                return response
            failure = response_error(response, address)
            if isinstance(failure, NotPermittedError):
                raise NotAdmittedError(failure.remark)
        raise failure

    async def overview(self) -> Overview:
        """Returns what the newest look has found; waits for one if the last was long ago."""
        loop = asyncio.get_running_loop()
        if loop.time() - self._asked_s > UNWATCHED_S:
            self._wanted.set()
        self._asked_s = loop.time()
        if self._looking is None or self._looking.done():
            self._looked.clear()
            self._looking = start_task(self._look_on(), f"look as {self.name or 'nobody'}")
        if self._newest is None or loop.time() - self._looked_s > max(FRESH_S, self._pause_s * 2):
            self._looked.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(FIRST_S):
                    await self._looked.wait()
        if self._newest is None:
            raise TimeoutError("the cluster takes too long to answer")
        return self._newest

    def look_soon(self) -> None:
        """Has the next page wait for a new look: something was changed."""
        self._looked.clear()
        if self._looking is not None:
            self._looking.cancel()
            self._looking = None
        self._looked_s = float("-inf")

    async def _look_on(self) -> None:
        """Looks often while pages are open, and else only so that charts have a past."""
        loop = asyncio.get_running_loop()
        while True:
            self._wanted.clear()
            began = loop.time()
            is_watched = began - self._asked_s < UNWATCHED_S
            if not is_watched and self._newest is not None and self._newest.is_closed:
                return  # nobody learns anything here, and each question is an entry in audit logs
            try:
                if is_watched:
                    self._newest = await self._look()
                    self._looked_s = loop.time()
                    self._looked.set()
                else:
                    nameservers, planned = self._cluster.nameservers, self._cluster.planned
                    examination = await examine(self._remoting, nameservers, planned)
                    self._note(make_overview(_now_ms(), examination, {}, {}))
            except DLedgerError as error:
                logger.warning("the cluster could not be looked at: %s", error)
                await asyncio.sleep(1.0)
                continue
            took_s = loop.time() - began
            self._pause_s = min(PAUSE_MAX_S, max(LOOK_EVERY_S, took_s * SHARE))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._pause_s if is_watched else SAMPLE_EVERY_S):
                    await self._wanted.wait()

    def _note(self, overview: Overview) -> None:
        """Adds a sample to the history."""
        replicas = [replica for rows in overview.brokers.values() for replica in rows]
        leaders = [replica for replica in replicas if replica.role == "leader"]
        sends = sum(leader.sends for leader in leaders)
        taken = sum(leader.sends * leader.latency_ms for leader in leaders)
        reads = sum(replica.reads for replica in replicas)
        if leaders:
            latency_ms = taken / sends if sends else 0.0
            self.history.add(Sample(overview.at_ms, sends, reads, latency_ms))

    async def _look(self) -> Overview:
        nameservers, planned = self._cluster.nameservers, self._cluster.planned
        (backlogs, missing, refusal), examination = await asyncio.gather(
            self._backlogs(), examine(self._remoting, nameservers, planned)
        )
        overview = make_overview(_now_ms(), examination, backlogs, missing, refusal)
        self._note(overview)
        return overview

    async def _backlogs(self) -> tuple[Mapping[str, Backlogs], Mapping[str, str], str]:
        """Returns how far groups are, by broker group; which of these are missing; why all are."""
        try:
            missing = await self.admin.look()
            parts = await self.admin.waiting().backlogs()
        except BrokerResponseError as error:
            return {}, {}, error.remark
        except DLedgerError as error:
            return {}, {}, str(error)
        return parts.found, {**missing, **parts.missing}, ""


def _now_ms() -> int:
    return int(time.time() * 1000)
