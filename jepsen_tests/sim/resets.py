"""A group that is moved while replicas come and go. What it has stored is known exactly.

One client asks one thing after the other, each of any replica. As soon as an answer is missing
nobody knows what is stored; it goes on with another group then. Rule `offset-moved`: what was
acknowledged last is what is stored.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Coroutine
from random import Random
from typing import Any

from dledger.codes import PullFlag, RequestCode
from dledger.errors import DLedgerError
from dledger.remoting.bodies import decode_offset_table
from dledger.remoting.client import RemotingClient
from dledger.remoting.commands import Command
from jepsen_tests.sim.broker_client import PORT, TOPIC, Client, Clients
from jepsen_tests.sim.feature import REST_S, Feature
from jepsen_tests.sim.host import Host
from jepsen_tests.sim.world import definite
from store.state.feature_tables import OFFSET_RESETS
from store.state.keys import group_prefix

ANSWER_S = 3.0
LOOK_S = 0.3
EARLIEST, LATEST = 0, -1


class Resets(Feature):
    """Commits and resets of one group after the other, in one queue."""

    def __init__(self, clients: Clients) -> None:
        super().__init__(clients)
        self._remoting = RemotingClient()
        self._random: Random = self.random("resets")
        self._group = ""
        self._stored = 0  # what the group must have
        self._until = 0.0

    def work(self, until: float) -> list[tuple[Client, Coroutine[Any, Any, None]]]:
        """One process of the first client."""
        return [(self.clients.clients[0], self._run(until))]

    async def _run(self, until: float) -> None:
        number, self._until = 0, until
        while not self._is_over():
            number += 1
            self._group = f"sim-resets-{number}"
            with contextlib.suppress(DLedgerError):
                await self._commit(1)
                await self._use()
            await asyncio.sleep(REST_S)
        await self._remoting.close()

    def _is_over(self) -> bool:
        """Whether it is time to end. Faults are mended only after that."""
        return self.world.loop.time() >= self._until

    async def _use(self) -> None:
        """Moves the group to and fro until the end, or until an answer is missing."""
        random = self._random
        while not self._is_over():
            # Who is away misses how a reset ends, and learns nothing of it from later ones.
            if not self.world.absent and random.random() < 0.4:
                await self._move()
            elif random.random() < 0.3:
                await self._pull_late()
            elif random.random() < 0.4:
                await self._commit_both()
            else:
                await self._commit(self._stored + random.randrange(1, 20))
            await self._check()
            if self.world.absent:
                await self._look(self.world.hosts[self.world.absent])
            await asyncio.sleep(random.expovariate(8.0))

    async def _move(self) -> None:
        """Resets the group; its member commits just before, and follows after a while."""
        random = self._random
        host = self._any()
        before = asyncio.ensure_future(self._send_commit(self._stored + 1, host))
        await asyncio.sleep(0)
        fields = {"group": self._group, "topic": TOPIC, "queueId": 0, "isForce": "true"}
        fields["timestamp"] = random.choice((EARLIEST, LATEST))
        try:
            answer = await self._ask(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, fields, host)
        finally:
            await asyncio.wait({before})
            before.exception()  # seen, also if the reset has failed
        before.result()
        [self._stored] = decode_offset_table(answer.body).values()
        await self._check()
        await asyncio.gather(*map(self._look, self.world.hosts.values()))
        if random.random() < 0.5:
            await self._send_commit(self._stored + 5)  # of a member that has not heard of it
        for _ in range(random.randrange(30)):
            if not self.world.absent:
                await asyncio.sleep(0.05)
        await self._follow()

    async def _follow(self) -> None:
        """Pulls from where the group was moved; if that is gone meanwhile, commits it."""
        tries = 0
        while not self._has_followed():
            if self._is_over():
                raise DLedgerError("nobody leads")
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
        """Two commits come right after one another; whatever gathers them, the last one counts."""
        leader = self.world.leader()
        if leader is None:
            return
        offsets = [self._stored + self._random.randrange(20) for _ in range(2)]
        sent = []
        for offset in offsets:
            fields = {**self._place(), "commitOffset": offset}
            request = self._remoting.request(
                f"{leader.address}:{PORT}",
                RequestCode.UPDATE_CONSUMER_OFFSET,
                fields,
                b"",
                ANSWER_S,
            )
            sent.append(asyncio.ensure_future(request))
            await asyncio.sleep(0)
        answers = await asyncio.gather(*sent, return_exceptions=True)
        if any(isinstance(answer, BaseException) or answer.code for answer in answers):
            raise DLedgerError("nobody knows which of two commits counts")
        self._stored = offsets[-1]

    async def _send_commit(self, offset: int, host: Host | None = None) -> None:
        await self._ask(
            RequestCode.UPDATE_CONSUMER_OFFSET, {**self._place(), "commitOffset": offset}, host
        )

    async def _pull_late(self) -> None:
        """A pull comes that was sent before the last commit."""
        leader = self.world.leader()
        if leader is not None and self._stored:
            await self._pull(leader, self._group, committed=self._stored - 1)

    async def _look(self, host: Host) -> None:
        """Somebody pulls from a replica, which looks at what it knows of resets."""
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
        await self._remoting.request(address, RequestCode.PULL_MESSAGE, fields, b"", LOOK_S)

    async def _check(self) -> None:
        answer = await self._ask(RequestCode.QUERY_CONSUMER_OFFSET, self._place())
        found = int(answer.ext["offset"])
        self.world.trace.note("resets", f"{self._group} is at {found}")
        if found != self._stored:
            self.world.oracle.violated(
                "offset-moved", f"{self._group} is at {found}, and was put to {self._stored}"
            )
            self._stored = found

    def _has_followed(self) -> bool:
        """Whether it is certain that no reset is pending: then commits count again."""
        leader = self.world.leader()
        if leader is None:
            return False
        rows = leader.app.broker.store.rows
        return not rows.scan(OFFSET_RESETS, group_prefix(self._group.encode()), limit=1)

    def _place(self) -> dict[str, object]:
        return {"consumerGroup": self._group, "topic": TOPIC, "queueId": 0}

    def _any(self) -> Host:
        hosts = [host for host in self.world.hosts.values() if host.name != self.world.absent]
        return self._random.choice(hosts)

    async def _ask(
        self, code: RequestCode, fields: dict[str, object], host: Host | None = None
    ) -> Command:
        """Asks a replica, which asks the leader.

        Raises:
            DLedgerError: What it came to is not known.
        """
        while True:
            address = f"{(host or self._any()).address}:{PORT}"
            try:
                answer = await self._remoting.request(address, code, fields, b"", ANSWER_S)
            except DLedgerError as error:
                if self._is_over() or not definite(error):
                    raise
                await asyncio.sleep(REST_S)  # it was not even asked
                host = None
            else:
                if answer.code:
                    raise DLedgerError(f"{code.name}: {answer.remark}")
                return answer
