"""Queries for the disk space, clock and commit index of the broker group's other replicas."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from broker.append.disk_space import DISK_REPORT_FIELD, EXT_DISK_ONLY, DiskReport
from dledger.clock import Clock
from dledger.codes import RequestCode, ResponseCode
from dledger.errors import DLedgerError
from dledger.remoting.bodies.lists import decode_kv_table
from dledger.remoting.client import RemotingClient
from dledger.remoting.commands import Command

REQUEST_TIMEOUT_S = 0.5


def is_disk_query(command: Command) -> bool:
    """Return whether a request asks for a `DiskReport`, without which no leader frees space."""
    return command.code == RequestCode.GET_BROKER_RUNTIME_INFO and EXT_DISK_ONLY in command.ext


class PeerStatusClient:
    """Client that reads other replicas' status with GET_BROKER_RUNTIME_INFO."""

    def __init__(
        self, client: RemotingClient, address_of: Callable[[str | None], str | None]
    ) -> None:
        self._client = client
        self._address_of = address_of

    async def disk_report(self, replica_id: str) -> DiskReport | None:
        """Return a replica's latest measurement of its disk, or None if it does not respond."""
        table = await self._runtime_info(replica_id, {EXT_DISK_ONLY: "1"})
        try:
            if DISK_REPORT_FIELD in table:
                return msgspec.json.decode(table[DISK_REPORT_FIELD], type=DiskReport)
            return DiskReport(  # a released version
                free_bytes=int(table["diskFreeBytes"]),
                offset_end=int(table["commitLogMaxOffset"]),
                retained_offset=int(table["commitLogMinOffset"]),
            )
        except KeyError, ValueError, msgspec.DecodeError:
            return None

    async def commit_index(self, replica_id: str) -> int | None:
        """Return the commit index of the given replica, which is expected to be the leader.

        Return None if it does not respond, is not the leader, or has not yet applied an entry of
        its own term.
        """
        table = await self._runtime_info(replica_id)
        text = table.get("commitIndex", "") if table.get("raftServing") == "true" else ""
        return int(text) if text.isascii() and text.isdigit() else None

    async def clock_ahead(self, replica_id: str, clock: Clock) -> tuple[float, float] | None:
        """Return how far a replica's clock is ahead, and the error bound, both in ms.

        The error bound is half the round trip. Return None if the replica does not respond.
        """
        began, began_ms = clock.monotonic(), clock.wall_ms()
        text = (await self._runtime_info(replica_id)).get("wallClockMs", "")
        if not text.isascii() or not text.isdigit():
            return None
        error_ms = (clock.monotonic() - began) * 500
        return int(text) - began_ms - error_ms, error_ms

    async def _runtime_info(
        self, replica_id: str, ext: dict[str, str] | None = None
    ) -> dict[str, str]:
        address = self._address_of(replica_id)
        if address is None:
            return {}
        try:
            response = await self._client.request(
                address, RequestCode.GET_BROKER_RUNTIME_INFO, ext, timeout_s=REQUEST_TIMEOUT_S
            )
            if response.code == ResponseCode.SUCCESS:
                return decode_kv_table(bytes(response.body))
        except DLedgerError:
            pass
        return {}
