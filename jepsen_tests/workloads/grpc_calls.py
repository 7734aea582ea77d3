"""Calls as RocketMQ's 5.x clients make them: to one replica, and to another when that is gone."""

from __future__ import annotations

import asyncio
import random
from typing import Any, TypeVar

from google.protobuf.message import Message

from dledger.codes import RequestCode
from dledger.errors import ConnectFailedError, DLedgerError
from dledger.net.addresses import split_address
from dledger.remoting.bodies import decode_kv_table
from dledger.remoting.client import RemotingClient
from jepsen_tests.grpc_client import ClientConnection, connect
from jepsen_tests.workloads.plan import WorkerPlan

_SERVICE = "/apache.rocketmq.v2.MessagingService/"
_CONNECT_S = 0.5
_PAUSE_S = 0.2

Response = TypeVar("Response", bound=Message)


class Replicas:
    """Where the replicas take gRPC; each says so itself, and another port when it starts again."""

    def __init__(self, plan: WorkerPlan) -> None:
        self._plan = plan
        self._client = RemotingClient()
        self._asked_at = -_PAUSE_S
        self._asking = asyncio.Lock()
        self.addresses: dict[str, str] = {}

    async def find(self) -> None:
        """Asks all of them, unless that was done just now."""
        loop = asyncio.get_running_loop()
        async with self._asking:
            if loop.time() >= self._asked_at + _PAUSE_S:
                await asyncio.gather(*map(self._ask, self._plan.replicas))
                self._asked_at = loop.time()

    async def close(self) -> None:
        """Asks nobody any more."""
        await self._client.close()

    async def _ask(self, replica: str) -> None:
        try:
            answer = await self._client.request(
                self._plan.replicas[replica],
                RequestCode.GET_BROKER_RUNTIME_INFO,
                timeout_s=_CONNECT_S,
            )
        except DLedgerError:
            return
        address = decode_kv_table(bytes(answer.body)).get("grpcAddress")
        if address:
            self.addresses[replica] = address


class Caller:
    """One client object of a program, with an id of its own."""

    def __init__(self, replicas: Replicas, client_id: str, chance: random.Random) -> None:
        """Makes a client that is not connected yet."""
        self.client_id = client_id
        self._replicas = replicas
        self._chance = chance
        self._connection: ClientConnection | None = None
        self._connecting = asyncio.Lock()
        self._metadata = {"x-mq-client-id": client_id, "x-mq-language": "PYTHON"}

    async def call(
        self, request: Message, response: type[Response], timeout_s: float
    ) -> list[Response]:
        """Makes the call to which a request belongs, and returns its answers.

        Raises:
            DLedgerError: There was none; whether the call had an effect, `definite` says.
        """
        method = type(request).__name__.removesuffix("Request")
        connection = await self._connected()
        answers = await connection.call(
            _SERVICE + method, request.SerializeToString(), self._metadata, timeout_s
        )
        return [response.FromString(answer) for answer in answers]

    async def one(self, request: Message, response: type[Response], timeout_s: float) -> Any:
        """Makes a call that has one answer."""
        (answer,) = await self.call(request, response, timeout_s)
        return answer

    def kill(self) -> None:
        """Is gone without a word."""
        if self._connection is not None:
            self._connection.close()

    async def _connected(self) -> ClientConnection:
        """Returns the connection; if it broke, one to any replica that takes one."""
        async with self._connecting:
            if self._connection is not None and self._connection.is_usable:
                return self._connection
            addresses = sorted(self._replicas.addresses.values())
            for address in self._chance.sample(addresses, len(addresses)):
                host, port = split_address(address) or ("", 0)
                try:
                    self._connection = await connect(host, port, timeout_s=_CONNECT_S)
                except ConnectFailedError:
                    continue
                return self._connection
            await self._replicas.find()
        raise ConnectFailedError("no replica takes connections")
