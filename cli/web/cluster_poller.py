"""Per-user polling of the cluster's status, shared by all of that user's open pages.

Pages read the result of the latest poll. The interval grows with the duration of a poll, so the
load on the brokers stays negligible however many pages are open. Between polls, a cheap probe
notices a replica that stops responding. Without open pages, polls are rare and feed the charts.
"""

from __future__ import annotations

import asyncio
import contextlib
import hmac
import logging
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final

from broker.cluster.plan import ClusterPlan
from cli.diagnosis.cluster_status import TIMEOUT_S, ClusterStatus, collect_status
from cli.web.charts import History
from cli.web.overview import Overview, make_overview
from dledger.client.admin.partial_cluster import PartialAdmin
from dledger.client.config import AdminConfig, SessionConfig
from dledger.codes import RequestCode as Code
from dledger.codes import ResponseCode
from dledger.errors import (
    ConnectFailedError,
    DLedgerError,
    NotAdmittedError,
    NotPermittedError,
)
from dledger.remoting.bodies.routes import decode_cluster_info
from dledger.remoting.client import RemotingClient
from dledger.remoting.error_responses import response_error
from dledger.remoting.staggered_requests import CLIENT_SILENCE_S, ask_in_turn
from dledger.runtime.lifecycle import start_task
from dledger.tls.config import client_tls

if TYPE_CHECKING:
    from dledger.access.credentials import Credentials
    from dledger.remoting.bodies.backlogs import Backlogs
    from dledger.remoting.commands import Command

logger = logging.getLogger(__name__)

POLL_INTERVAL_S: Final = 4.0
PAUSE_FACTOR: Final = 400  # the pause after a poll is at most this multiple of its duration
PAUSE_PER_QUEUE_S: Final = 0.005
PAUSE_MAX_S: Final = 60.0
UNWATCHED_S: Final = 15.0  # polling slows down after this long without a page request
SAMPLE_EVERY_S: Final = 30.0
FRESH_S: Final = 10.0
FIRST_POLL_TIMEOUT_S: Final = 8.0
REQUEST_TIMEOUT_S: Final = 3.0
RECHECK_S: Final = 4.0


@dataclass(frozen=True, kw_only=True)
class Cluster:
    """The addresses of a cluster.

    Attributes:
        nameservers: The nameservers' addresses.
        planned: The broker group of each replica address in the cluster plan.
        site_plan: The cluster plan, if it has sites.
    """

    nameservers: Sequence[str]
    planned: Mapping[str, str] = field(default_factory=dict)
    site_plan: ClusterPlan | None = None


class ClusterPoller:
    """One user's clients and status poller. Bound to the event loop that first uses it.

    Attributes:
        name: The user name, or "" for anonymous access.
        admin: The admin client, for data that is not in the overview.
        history: The last hour's samples of the cluster, its topics and its consumer groups.
    """

    def __init__(self, cluster: Cluster, credentials: Credentials | None = None) -> None:
        self.name = "" if credentials is None else credentials.access_key
        self._credentials = credentials
        self._cluster = cluster
        # Use only the logged-in user's credentials, never those in the console's environment.
        self._remoting = RemotingClient(
            tls=client_tls(), credentials=None if credentials is None else lambda: credentials
        )
        session = SessionConfig(
            operation_timeout_s=REQUEST_TIMEOUT_S, request_timeout_s=REQUEST_TIMEOUT_S
        )
        self.admin = PartialAdmin(
            nameserver=";".join(cluster.nameservers),
            access_key="" if credentials is None else credentials.access_key,
            secret_key="" if credentials is None else credentials.secret_key,
            config=AdminConfig(session=session),
        )
        self._newest: Overview | None = None
        self._status: ClusterStatus | None = None
        self._polled_s = 0.0
        self._requested_s = float("-inf")
        self._pause_s = POLL_INTERVAL_S
        self.history = History()
        self._poll_task: asyncio.Task[None] | None = None
        self._polled = asyncio.Event()
        self._wanted = asyncio.Event()  # set when page requests resume
        self._rechecking = asyncio.Lock()
        self._recheck_at_s = 0.0
        self._is_revoked = False
        self._consumers: dict[str, tuple[float, list[str]]] = {}  # with the time, by topic

    def __repr__(self) -> str:
        return f"<Viewer {self.name or 'nobody'}>"

    def is_of(self, credentials: Credentials) -> bool:
        """Return whether `credentials` match this user's name and secret."""
        own = self._credentials
        return (
            own is not None
            and own.access_key == credentials.access_key
            and hmac.compare_digest(own.secret_key.encode(), credentials.secret_key.encode())
        )

    async def start(self) -> None:
        """Start the admin client."""
        await self.admin.start()

    async def close(self) -> None:
        """Stop polling and close the connections."""
        if self._poll_task is not None:
            self._poll_task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._poll_task
        await self.admin.close()
        await self._remoting.close()

    async def authenticate(self) -> None:
        """Verify the credentials with a new request to a broker.

        A successful connection proves nothing: nameservers check a login only on the first request,
        if at all, and a connection stays open after its user is deleted.

        Raises:
            NotAdmittedError: The user is unknown or disabled, or the secret is wrong.
            DLedgerError: No broker was reachable.
        """
        nameservers, code = self._cluster.nameservers, Code.GET_BROKER_CLUSTER_INFO
        response = await self._request_any(nameservers, code, CLIENT_SILENCE_S)
        groups = decode_cluster_info(response.body).brokers.values()
        # Try leaders (id 0) first: a follower may not have applied the latest user change.
        replicas = sorted(pair for group in groups for pair in group.addresses.items())
        addresses = [address for _, address in replicas]
        await self._request_any(addresses, Code.GET_SYSTEM_TOPIC_LIST_FROM_BROKER)

    async def is_revoked(self) -> bool:
        """Return whether the cluster now refuses the user. Cached for `RECHECK_S` seconds.

        An unreachable cluster does not end sessions. The console is needed most during an outage,
        and the servers still authorize each request.
        """
        loop = asyncio.get_running_loop()
        async with self._rechecking:
            if not self._is_revoked and loop.time() >= self._recheck_at_s:
                try:
                    await self.authenticate()
                except NotAdmittedError:
                    self._is_revoked = True
                except DLedgerError as error:
                    logger.debug(
                        "cannot check whether a console login is still valid: user=%s error=%s",
                        self.name,
                        error,
                    )
                self._recheck_at_s = loop.time() + RECHECK_S
        return self._is_revoked

    async def _request_any(
        self, addresses: Sequence[str], code: Code, silence_s: float = TIMEOUT_S
    ) -> Command:
        """Send a request that needs no permission to each address; return the first success.

        The next address is asked after a failure, or after `silence_s` without a response.

        Raises:
            NotAdmittedError: A server refused the user before any succeeded.
            DLedgerError: All servers failed for other reasons.
        """
        failure: DLedgerError = ConnectFailedError(
            "cannot verify the login: no broker is registered"
        )
        request = partial(self._remoting.request, code=code, timeout_s=TIMEOUT_S)
        async with ask_in_turn(addresses, request, silence_s) as outcomes:
            async for address, response in outcomes:
                if isinstance(response, NotAdmittedError):
                    raise response
                if isinstance(response, DLedgerError):
                    failure = response
                    continue
                if response.code == ResponseCode.SUCCESS:
                    return response
                failure = response_error(response, address)
                if isinstance(failure, NotPermittedError):
                    raise NotAdmittedError(failure.remark)
        raise failure

    async def overview(self) -> Overview:
        """Return the latest overview, waiting for a new poll if it is stale."""
        loop = asyncio.get_running_loop()
        if loop.time() - self._requested_s > UNWATCHED_S:
            self._wanted.set()
        self._requested_s = loop.time()
        if self._poll_task is None or self._poll_task.done():
            self._polled.clear()
            self._poll_task = start_task(self._poll_loop(), f"poll as {self.name or 'anonymous'}")
        is_stale = False
        if self._newest is None or loop.time() - self._polled_s > max(FRESH_S, self._pause_s * 2):
            self._polled.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(FIRST_POLL_TIMEOUT_S):
                    await self._polled.wait()
            is_stale = not self._polled.is_set()
        if self._newest is None:
            raise TimeoutError("timed out waiting for the cluster's status")
        if is_stale:  # the old figures would pass for current ones
            failure = f"no status within {FIRST_POLL_TIMEOUT_S:g} s"
            return Overview(at_ms=_now_ms(), failure=failure, is_closed=self._newest.is_closed)
        return self._newest

    @property
    def missing(self) -> Mapping[str, str]:
        """The broker groups that the latest poll found unavailable, and that `admin` skips."""
        return {} if self._newest is None else self._newest.missing

    async def consumers_of(self, topic: str, *, is_refresh: bool) -> list[str]:
        """Return the consumer groups of a topic.

        A broker scans all groups for this, so automatic refreshes reuse a recent result.
        """
        now_s = asyncio.get_running_loop().time()
        self._consumers = {k: v for k, v in self._consumers.items() if now_s - v[0] < PAUSE_MAX_S}
        if not is_refresh or topic not in self._consumers:
            found = await self.admin.topic_consumers(topic)
            self._consumers[topic] = now_s, found
        return self._consumers[topic][1]

    def invalidate(self) -> None:
        """Invalidate the overview after a change, so that the next page waits for a new poll."""
        self._polled.clear()
        if self._poll_task is not None:
            self._poll_task.cancel()
            self._poll_task = None
        self._status = None
        self._polled_s = float("-inf")

    async def _poll_loop(self) -> None:
        """Poll frequently while pages are open, and otherwise only for the charts."""
        loop = asyncio.get_running_loop()
        while True:
            self._wanted.clear()
            began = loop.time()
            if not self._is_watched() and self._newest is not None and self._newest.is_closed:
                return  # access is denied, and each attempt would add to the audit logs
            newest = self._newest = await self._poll()
            self.history.add(newest.at_ms, newest.samples())
            self._polled_s = loop.time()
            self._polled.set()
            self._pause_s = pause_after(newest, loop.time() - began)
            await self._pause(newest)

    def _is_watched(self) -> bool:
        return asyncio.get_running_loop().time() - self._requested_s < UNWATCHED_S

    async def _pause(self, newest: Overview) -> None:
        """Wait until the next poll is due, pages are opened, or a replica stops responding."""
        loop = asyncio.get_running_loop()
        pause_s = self._pause_s if self._is_watched() else max(self._pause_s, SAMPLE_EVERY_S)
        due_s = loop.time() + pause_s
        addresses = [row.address for rows in newest.brokers.values() for row in rows if row.is_well]
        while (left_s := due_s - loop.time()) > 0:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(min(left_s, POLL_INTERVAL_S)):
                    await self._wanted.wait()
                    return
            if left_s > POLL_INTERVAL_S and self._is_watched():
                code = Code.GET_SYSTEM_TOPIC_LIST_FROM_BROKER
                probes = (self._request_any([address], code) for address in addresses)
                results = await asyncio.gather(*probes, return_exceptions=True)
                if any(isinstance(result, BaseException) for result in results):
                    return

    async def _poll(self) -> Overview:
        nameservers, planned = self._cluster.nameservers, self._cluster.planned
        try:
            (backlogs, missing, error), examination = await asyncio.gather(
                self._backlogs(),
                collect_status(
                    self._remoting,
                    nameservers,
                    planned,
                    previous=self._status,
                    site_plan=self._cluster.site_plan,
                ),
            )
        except DLedgerError as failure:
            logger.warning("cannot poll the cluster's status: error=%s", failure)
            is_closed = self._newest is None or self._newest.is_closed
            return Overview(at_ms=_now_ms(), failure=str(failure), is_closed=is_closed)
        self._status = examination
        text = "" if error is None else getattr(error, "remark", "") or str(error)
        if isinstance(error, NotPermittedError | NotAdmittedError):
            return make_overview(_now_ms(), examination, backlogs, missing, denial=text)
        if error is None and not backlogs:
            text = "no broker is registered with the nameservers"
        return make_overview(_now_ms(), examination, backlogs, missing, failure=text)

    async def _backlogs(
        self,
    ) -> tuple[Mapping[str, Backlogs], Mapping[str, str], DLedgerError | None]:
        """Return the backlogs and the errors by broker group, and the error if all failed."""
        missing: Mapping[str, str] = {}
        try:
            missing = await self.admin.find_unavailable()
            parts = await self.admin.waiting().backlogs()
        except DLedgerError as error:
            return {}, missing, error
        return parts.found, parts.missing, None


def pause_after(overview: Overview, took_s: float) -> float:
    """Return the time until the next poll, so that polls cost a leader well under 1 % of a core.

    A poll's duration overstates its cost on a slow network or after a timeout, so the number of
    queues that the leaders had to examine limits the pause as well.
    """
    pause_s = took_s * PAUSE_FACTOR
    if overview.topics is not None or overview.failure:
        topics = (overview.topics or {}).values()
        queue_count = sum(topic.queues * (1 + len(topic.lags)) for topic in topics)
        pause_s = min(pause_s, queue_count * PAUSE_PER_QUEUE_S)
    return min(PAUSE_MAX_S, max(POLL_INTERVAL_S, pause_s))


def _now_ms() -> int:
    return int(time.time() * 1000)
