"""The comparison of inline timers between the replicas of a broker group.

Releases before `Level.DATA_IN_LOG` kept a delayed message in the state, where only its body has a
checksum. Once the log has lost its record, another replica's copy is the only way to verify the
rest. The leader does that before the message replaces all copies.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Final

from broker.access.permissions import SERVERS
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from dledger.checksum import crc32
from dledger.codes import RequestCode as Code
from dledger.codes import ResponseCode
from dledger.errors import DLedgerError
from dledger.remoting.bodies.migration import decode_body, encode_body
from dledger.remoting.client import RemotingClient
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection

TIMEOUT_S: Final = 2.0

_Checksums = list[int | None]  # of the requested timers, in order; None if there is no inline one


class TimerComparison:
    """Both sides of GET_TIMER_CHECKSUMS."""

    def __init__(self, context: BrokerContext, client: RemotingClient) -> None:
        self._context = context
        self._client = client

    @handles(Code.GET_TIMER_CHECKSUMS, at=HandledBy.HERE, requires=[SERVERS])
    def checksums(self, connection: Connection, command: Command) -> None:
        """Respond with the checksums of this replica's inline messages for a list of timer keys."""
        timers = map(self._context.store.timers.get, decode_body(command.body, list[bytes]))
        found = [crc32(each.row) if each and not each.location() else None for each in timers]
        connection.reply(command, body=encode_body(found))

    async def compare(self, messages: Mapping[bytes, bytes]) -> dict[bytes, bool]:
        """Return by timer key whether another replica has the same message.

        A timer for which no replica responds is left out. A sole replica needs no comparison.
        """
        own = self._context.config.replica_id
        members = self._context.raft.configuration.members
        addresses = [member.address for member in members if member.id != own]
        if not (addresses and messages):
            return dict.fromkeys(messages, True)
        request = encode_body(list(messages))
        is_same: dict[bytes, bool] = {}
        for checksums in await asyncio.gather(*(self._ask(at, request) for at in addresses)):
            for (key, stored), checksum in zip(messages.items(), checksums, strict=False):
                if checksum is not None and not is_same.get(key):
                    is_same[key] = checksum == crc32(stored)
        return is_same

    async def _ask(self, address: str, request: bytes) -> _Checksums:
        try:
            response = await self._client.request(
                address, Code.GET_TIMER_CHECKSUMS, None, request, TIMEOUT_S
            )
        except DLedgerError:
            return []
        return (
            decode_body(response.body, _Checksums) if response.code == ResponseCode.SUCCESS else []
        )
