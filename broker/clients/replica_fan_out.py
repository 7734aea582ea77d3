"""Fan-out of client lookups to the other replicas of the broker group.

RocketMQ's remoting clients connect to every replica, but its gRPC (5.x) clients connect to only
one. A replica that needs to list or reach a group's members therefore queries the others.
"""

from __future__ import annotations

import asyncio

from broker.access.authorizer import on_behalf_of
from broker.context import BrokerContext
from dledger.codes import EXT_FORWARDED, ResponseCode
from dledger.errors import DLedgerError
from dledger.remoting.client import RemotingClient
from dledger.remoting.commands import Command


class OtherReplicas:
    """Sender of a client's request to all other replicas."""

    def __init__(self, context: BrokerContext, remoting: RemotingClient) -> None:
        self._context = context
        self._remoting = remoting

    async def first(self, command: Command, timeout_s: float) -> Command | None:
        """Send a request to the other replicas. Return the first successful response, or None."""
        tasks = self._broadcast(command, timeout_s)
        try:
            for pending in asyncio.as_completed(tasks):
                response = await pending
                if response is not None:
                    return response
            return None
        finally:
            for each in tasks:
                each.cancel()

    async def all(self, command: Command, timeout_s: float) -> list[Command]:
        """Send a request to the other replicas and return all successful responses."""
        responses = await asyncio.gather(*self._broadcast(command, timeout_s))
        return [response for response in responses if response is not None]

    def _broadcast(self, command: Command, timeout_s: float) -> list[asyncio.Task[Command | None]]:
        if command.ext.get(EXT_FORWARDED):
            return []  # the originating replica already queries all others
        fields: dict[str, object] = {**command.ext, EXT_FORWARDED: "1", **on_behalf_of(command)}

        async def query(address: str) -> Command | None:
            try:
                response = await self._remoting.request(
                    address, command.code, fields, command.body, timeout_s
                )
            except DLedgerError:
                return None  # the replica is unreachable, and so are its clients
            return response if response.code == ResponseCode.SUCCESS else None

        own, raft = self._context.config.replica_id, self._context.raft
        # A former voter keeps the clients that have only its endpoint. A lost site delays nothing.
        absent = [name for name in raft.configuration.standbys if raft.peer_level(name) is None]
        return [
            asyncio.create_task(query(member.address), name=f"ask-{member.id}")
            for member in raft.configuration.members
            if member.id != own and member.id not in absent
        ]
