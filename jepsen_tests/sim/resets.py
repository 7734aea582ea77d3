"""Workload that resets a consumer group's offset while replicas fail and recover.

One client sends requests sequentially to random replicas, so the stored offset is known exactly.
After an unknown outcome the client switches to a new consumer group. Invariant `offset-moved`: the
stored offset is the last acknowledged offset.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Coroutine
from random import Random
from typing import Any

from dledger.codes import PullFlag, RequestCode
from dledger.errors import DLedgerError
from dledger.remoting.bodies.queue_stats import decode_offset_table
from dledger.remoting.client import RemotingClient
from dledger.remoting.commands import Command
from jepsen_tests.sim.broker_client import PORT, TOPIC, Client, Clients
from jepsen_tests.sim.host import Host
from jepsen_tests.sim.workload import BACKOFF_S, Feature
from jepsen_tests.sim.world import definite
from store.state.feature_tables import OFFSET_RESETS
from store.state.keys import group_prefix

RESPONSE_TIMEOUT_S = 3.0
PULL_TIMEOUT_S = 0.3
EARLIEST, LATEST = 0, -1


class Resets(Feature):
    """Offset commits and resets on one queue, for one consumer group at a time."""

    def __init__(self, clients: Clients) -> None:
        super().__init__(clients)
        self._remoting = RemotingClient()
        self._random: Random = self.random("resets")
        self._group = ""
        self._stored = 0  # expected offset of the group
        self._until = 0.0

    def work(self, until: float) -> list[tuple[Client, Coroutine[Any, Any, None]]]:
        """Return a single task on the first client."""
        return [(self.clients.clients[0], self._run(until))]

    async def _run(self, until: float) -> None:
        number, self._until = 0, until
        while not self._is_over():
            number += 1
            self._group = f"sim-resets-{number}"
            with contextlib.suppress(DLedgerError):
                await self._commit(1)
                await self._use()
            await asyncio.sleep(BACKOFF_S)
        await self._remoting.close()

    def _is_over(self) -> bool:
        """Return whether the load phase has ended. Faults are healed only afterwards."""
        return self.world.loop.time() >= self._until

    async def _use(self) -> None:
        """Commit and reset offsets until the load ends or an outcome is unknown."""
        random = self._random
        while not self._is_over():
            # An absent replica must miss the end of a reset, with no later reset to correct it.
            if not self.world.absent and random.random() < 0.4:
                await self._reset()
            elif random.random() < 0.3:
                await self._pull_late()
            elif random.random() < 0.4:
                await self._commit_both()
            else:
                await self._commit(self._stored + random.randrange(1, 20))
            await self._check()
            if self.world.absent:
                await self._probe(self.world.hosts[self.world.absent])
            await asyncio.sleep(random.expovariate(8.0))

    async def _reset(self) -> None:
        """Reset the offset right behind a commit, then complete the reset after a delay."""
        random = self._random
        host = self._any()
        before = asyncio.ensure_future(self._send_commit(self._stored + 1, host))
        await asyncio.sleep(0)
        fields = {"group": self._group, "topic": TOPIC, "queueId": 0, "isForce": "true"}
        fields["timestamp"] = random.choice((EARLIEST, LATEST))
        try:
            response = await self._request(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, fields, host)
        finally:
            await asyncio.wait({before})
            before.exception()  # mark as retrieved, even if the reset failed
        before.result()
        [self._stored] = decode_offset_table(response.body).values()
        await self._check()
        await asyncio.gather(*map(self._probe, self.world.hosts.values()))
        if random.random() < 0.5:
            await self._send_commit(self._stored + 5)  # a consumer unaware of the reset
        for _ in range(random.randrange(30)):
            if not self.world.absent:
                await asyncio.sleep(0.05)
        await self._complete_reset()

    async def _complete_reset(self) -> None:
        """Complete the reset by pulling from the new offset, or else by committing it."""
        tries = 0
        while not self._is_reset_complete():
            if self._is_over():
                raise DLedgerError("the offset reset did not complete before the load ended")
            tries += 1
            leader = self.world.leader()
            if tries % 5 == 0:
                await self._send_commit(self._stored)
            elif leader is not None:
                await self._pull(leader, self._group, offset=self._stored)
            await asyncio.sleep(0.02)

    async def _commit(self, offset: int) -> None:
        await self._send_commit(offset)
        self._stored = offset

    async def _commit_both(self) -> None:
        """Send two commits back to back; the last must win even if they are batched."""
        leader = self.world.leader()
        if leader is None:
            return
        offsets = [self._stored + self._random.randrange(20) for _ in range(2)]
        sent = []
        for offset in offsets:
            fields = {**self._queue_fields(), "commitOffset": offset}
            request = self._remoting.request(
                f"{leader.address}:{PORT}",
                RequestCode.UPDATE_CONSUMER_OFFSET,
                fields,
                b"",
                RESPONSE_TIMEOUT_S,
            )
            sent.append(asyncio.ensure_future(request))
            await asyncio.sleep(0)
        responses = await asyncio.gather(*sent, return_exceptions=True)
        if any(isinstance(response, BaseException) or response.code for response in responses):
            raise DLedgerError("the outcome of two concurrent commits is unknown")
        self._stored = offsets[-1]

    async def _send_commit(self, offset: int, host: Host | None = None) -> None:
        await self._request(
            RequestCode.UPDATE_CONSUMER_OFFSET,
            {**self._queue_fields(), "commitOffset": offset},
            host,
        )

    async def _pull_late(self) -> None:
        """Send a pull that carries an offset older than the last commit."""
        leader = self.world.leader()
        if leader is not None and self._stored:
            await self._pull(leader, self._group, committed=self._stored - 1)

    async def _probe(self, host: Host) -> None:
        """Pull from a replica to make it consult its pending resets."""
        with contextlib.suppress(DLedgerError):
            await self._pull(host, "sim-onlookers")

    async def _pull(
        self, host: Host, group: str, *, offset: int = 0, committed: int | None = None
    ) -> None:
        flags = PullFlag.SUBSCRIPTION | (0 if committed is None else PullFlag.COMMIT_OFFSET)
        fields: dict[str, object] = {
            "consumerGroup": group,
            "topic": TOPIC,
            "queueId": 0,
            "queueOffset": offset,
            "maxMsgNums": 1,
            "sysFlag": int(flags),
            "commitOffset": committed or 0,
            "suspendTimeoutMillis": 0,
            "subscription": "*",
            "subVersion": 0,
        }
        address = f"{host.address}:{PORT}"
        await self._remoting.request(address, RequestCode.PULL_MESSAGE, fields, b"", PULL_TIMEOUT_S)

    async def _check(self) -> None:
        response = await self._request(RequestCode.QUERY_CONSUMER_OFFSET, self._queue_fields())
        found = int(response.ext["offset"])
        self.world.trace.note("resets", f"{self._group} is at {found}")
        if found != self._stored:
            self.world.oracle.violated(
                "offset-moved", f"{self._group} has offset {found}, expected {self._stored}"
            )
            self._stored = found

    def _is_reset_complete(self) -> bool:
        """Return whether the leader has no pending reset, so commits apply again."""
        leader = self.world.leader()
        if leader is None:
            return False
        rows = leader.app.broker.store.rows
        return not rows.scan(OFFSET_RESETS, group_prefix(self._group.encode()), limit=1)

    def _queue_fields(self) -> dict[str, object]:
        return {"consumerGroup": self._group, "topic": TOPIC, "queueId": 0}

    def _any(self) -> Host:
        hosts = [host for host in self.world.hosts.values() if host.name != self.world.absent]
        return self._random.choice(hosts)

    async def _request(
        self, code: RequestCode, fields: dict[str, object], host: Host | None = None
    ) -> Command:
        """Send a request to a replica, which forwards it to the leader.

        Raises:
            DLedgerError: The outcome is unknown.
        """
        while True:
            address = f"{(host or self._any()).address}:{PORT}"
            try:
                response = await self._remoting.request(
                    address, code, fields, b"", RESPONSE_TIMEOUT_S
                )
            except DLedgerError as error:
                if self._is_over() or not definite(error):
                    raise
                await asyncio.sleep(BACKOFF_S)  # the request was definitely not applied
                host = None
            else:
                if response.code:
                    raise DLedgerError(f"{code.name}: {response.remark}")
                return response
