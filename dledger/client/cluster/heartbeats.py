"""Heartbeats that register a client and its subscriptions with brokers.

Producers send heartbeats to leaders only: to those of their topics, or to all if they answer checks
of transactions. Consumers send them to every replica of their topics' broker groups, so that a new
leader knows the membership immediately. While a subscribed topic does not exist, consumers send
heartbeats to all broker groups; the broker group that creates the topic then sets their initial
offset to the topic's first message.

A replica forgets a client when it restarts or the connection breaks. The client therefore checks
for lost connections every second, not only at each heartbeat interval.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from dledger.client.cluster.denials import DenialLog
from dledger.client.cluster.routes import RouteCache
from dledger.codes import EXT_MAY_WIDEN, RETRY_PREFIX, RequestCode, ResponseCode
from dledger.errors import DLedgerError
from dledger.remoting.bodies.clients import ConsumerData, HeartbeatData, encode_heartbeat
from dledger.remoting.client import RemotingClient
from dledger.remoting.error_responses import response_error
from dledger.remoting.headers import UnregisterClientHeader, to_ext
from dledger.runtime.lifecycle import start_task

logger = logging.getLogger(__name__)

_CHECK_S = 1.0
_UNREGISTER_TIMEOUT_S = 1.0
_FOLLOWER_WAIT_S = 0.3  # how long to wait for responses from followers


@dataclass(eq=False)
class Member:
    """This client's membership in one consumer group.

    `data` and `topics` may be replaced; the next heartbeat carries the new values.
    """

    data: ConsumerData
    topics: Sequence[str]
    on_change: Callable[[], None]
    gone: bool = field(default=False, init=False)


class Heartbeats:
    """Heartbeat sender of one client."""

    def __init__(
        self,
        routes: RouteCache,
        remoting: RemotingClient,
        interval_s: float,
        producer_group: str,
        denials: DenialLog,
    ) -> None:
        self._routes = routes
        self._remoting = remoting
        self.client_id = ""  # set when the client starts
        self._interval_s = interval_s
        self._producer_group = producer_group
        self._denials = denials
        self.checking_groups: Sequence[str] = ()  # broker groups that may check transactions
        self._members: dict[str, Member] = {}
        self._wake = asyncio.Event()
        self._registered: set[str] = set()  # replicas where this client is registered
        self._sending: dict[asyncio.Task[None], str] = {}

    def join(
        self, data: ConsumerData, topics: Sequence[str], on_change: Callable[[], None]
    ) -> Member:
        """Add a consumer group membership to the heartbeats. See `ClientSession.join`."""
        member = Member(data, topics, on_change)
        self._members[data.group] = member
        self.soon()
        return member

    async def leave(self, member: Member) -> None:
        """Leave a consumer group. Errors are ignored, because brokers also detect disconnects."""
        if self._members.get(member.data.group) is member:
            del self._members[member.data.group]
        header = UnregisterClientHeader(client_id=self.client_id, consumer_group=member.data.group)
        await self._unregister(header)

    async def close(self, *, unregisters: bool = True) -> None:
        """Cancel heartbeats in flight and unregister the client from all brokers."""
        tasks = list(self._sending)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if not unregisters:
            return
        for member in list(self._members.values()):
            await self.leave(member)
        if self._producer_group and self._registered:
            await self._unregister(
                UnregisterClientHeader(
                    client_id=self.client_id, producer_group=self._producer_group
                )
            )

    def subscriber_of(self, topic: str) -> str | None:
        """Return a consumer group of this client that reads a topic, unless it is a retry topic."""
        groups = (group for group, member in self._members.items() if topic in member.topics)
        return None if topic.startswith(RETRY_PREFIX) else next(groups, None)

    def soon(self) -> None:
        """Wake the background task to send heartbeats now."""
        self._wake.set()

    def members_changed(self, group: str) -> None:
        """Call this client's `on_change` callback: the consumer group's members have changed."""
        member = self._members.get(group)
        if member is not None:
            member.on_change()

    def connection_lost(self, address: str) -> None:
        """Record a lost connection, with which the broker also dropped the registration."""
        self._registered.discard(address)

    async def run(self) -> None:
        """Send heartbeats until cancelled."""
        loop = asyncio.get_running_loop()
        due = loop.time()
        while True:
            try:
                async with asyncio.timeout(min(_CHECK_S, self._interval_s)):
                    await self._wake.wait()
                due = loop.time()
            except TimeoutError:
                pass
            self._wake.clear()
            if loop.time() >= due:
                due = loop.time() + self._interval_s
                await self._remoting.renew_logins()
                await self.send_all()
            else:
                await self.send_to(self._missing())

    async def send_all(self) -> None:
        """Send a heartbeat to every relevant replica and wait for the leaders' responses.

        Wait only briefly for followers, so that a frozen follower cannot block the caller.
        """
        await self.send_to(self._addresses())

    async def send_missing(self) -> None:
        """Send a heartbeat where the client is not registered, waiting only briefly."""
        await self.send_to(self._missing(), waits_for_leaders=False)

    def _missing(self) -> list[str]:
        known = {*self._registered, *self._sending.values()}
        return [address for address in self._addresses() if address not in known]

    def _leaders(self) -> set[str | None]:
        return {self._routes.leader_state(name).leader for name in self._routes.broker_names()}

    def _addresses(self) -> list[str]:
        addresses: dict[str, None] = {}
        for member in self._members.values():
            for name in self._names(member):
                addresses.update(dict.fromkeys(self._routes.leader_state(name).addresses))
        if self._producer_group:
            for name in (*self._routes.broker_names(), *self.checking_groups):
                leader = self._routes.leader_state(name).leader
                if leader is not None:
                    addresses[leader] = None
        return list(addresses)

    def _names(self, member: Member) -> list[str]:
        """Return the broker groups with which a member must be registered."""
        waits = any(
            self._routes.route(topic) is None
            for topic in member.topics
            if not topic.startswith(RETRY_PREFIX)
        )
        return self._routes.group_names() if waits else self._routes.broker_names(member.topics)

    async def send_to(self, addresses: Sequence[str], *, waits_for_leaders: bool = True) -> None:
        """Send a heartbeat to the given replicas. See `send_all`."""
        if not addresses:
            return
        body = encode_heartbeat(
            HeartbeatData(
                client_id=self.client_id,
                producers=[self._producer_group] if self._producer_group else [],
                consumers=[member.data for member in self._members.values()],
            )
        )
        tasks = {start_task(self._send_one(address, body)): address for address in addresses}
        self._sending.update(tasks)
        for task in tasks:
            task.add_done_callback(self._sending.pop)
        _, pending = await asyncio.wait(tasks, timeout=_FOLLOWER_WAIT_S)
        leaders = self._leaders()
        needed = [task for task in pending if tasks[task] in leaders]
        if needed and waits_for_leaders:
            await asyncio.wait(needed)

    async def _send_one(self, address: str, body: bytes) -> None:
        ext = {EXT_MAY_WIDEN: "1"}
        try:
            response = await self._remoting.request(address, RequestCode.HEART_BEAT, ext, body)
        except DLedgerError as error:
            self._registered.discard(address)
            logger.debug("heartbeat failed: address=%s error=%s", address, error)
            return
        if response.code == ResponseCode.SUCCESS:
            self._registered.add(address)
        elif response.code == ResponseCode.NO_PERMISSION:
            # Ignore followers, which may not have applied a new grant yet.
            if address in self._leaders():
                self._denials.record(response_error(response, address))
        else:
            logger.warning(
                "heartbeat refused: address=%s code=%s remark=%s",
                address,
                response.code,
                response.remark,
            )

    async def _unregister(self, header: UnregisterClientHeader) -> None:
        ext = to_ext(header)
        results = await asyncio.gather(
            *(
                start_task(
                    self._remoting.request(
                        address, RequestCode.UNREGISTER_CLIENT, ext, timeout_s=_UNREGISTER_TIMEOUT_S
                    )
                )
                for address in sorted(self._registered)
            ),
            return_exceptions=True,
        )
        for result in results:
            if isinstance(result, BaseException) and not isinstance(result, DLedgerError):
                raise result
