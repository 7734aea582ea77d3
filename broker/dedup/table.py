"""Lookup and expiry of the deduplication ids that this broker group has stored."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from hashlib import blake2b
from typing import Final

from broker.context import BrokerContext
from broker.dedup.index import IdIndex
from broker.replicated import dedup_table
from broker.replicated.applied_effects import AppliedEffects
from broker.replicated.commands import encode_entry
from broker.replicated.dedup_table import DIGEST_BYTES, ExpireIds, IdRow
from dledger.errors import FlowControlError
from dledger.message import RecallHandle, offset_message_id
from dledger.remoting.bodies.dedup import StoredSend

CHECK_S: Final = 1.0


def digests_of(scope: str, ids: Iterable[bytes]) -> list[bytes]:
    """Return the digests of ids. `scope` is their topic, or another name without 0x00."""
    scoped = blake2b(scope.encode() + b"\0", digest_size=DIGEST_BYTES).copy
    digests = []
    for each in ids:
        hasher = scoped()
        hasher.update(each)
        digests.append(hasher.digest())
    return digests


class IdTable:
    """A reader of the applied ids, whose `run` maintains the index and deletes expired ids."""

    def __init__(self, context: BrokerContext) -> None:
        self._context = context
        self._rows = context.store.rows
        self._index = IdIndex(self._rows)
        self._rows.on_replaced(self._index.reset)

    @property
    def count(self) -> int:
        """The number of stored ids."""
        return dedup_table.counts(self._rows)[1]

    def applied(self, effects: AppliedEffects) -> None:
        """Update the index after log entries were applied."""
        if effects.ids_added:
            self._index.rows_added()
        for number, digests in effects.ids_deleted:
            self._index.row_deleted(number, digests)

    def find(self, digests: Sequence[bytes]) -> dict[bytes, StoredSend]:
        """Return the messages stored under these ids within their windows, by digest. Leader only.

        Raises:
            FlowControlError: The index is still being rebuilt.
        """
        if not self._index.is_complete:
            raise FlowControlError("the deduplication ids are still being loaded; try again")
        context = self._context
        found: dict[bytes, StoredSend] = {}
        rows: dict[bytes, IdRow | None] = {}
        for digest, number in self._index.candidates(digests):
            if number not in rows:
                rows[number] = dedup_table.id_row(self._rows, number)
            row = rows[number]
            if row is None or row.expires_ms <= context.group_clock.now_ms():
                continue
            topic, at = context.store.topic_by_id(row.topic_id), row.digests.find(digest)
            if topic is not None and at >= 0:
                found[digest] = self.stored_send(topic.name, row, at // DIGEST_BYTES)
        return found

    def stored_send(
        self, topic: str, row: IdRow, number: int, *, is_duplicate: bool = True
    ) -> StoredSend:
        """Return the location of a row's message."""
        key = row.unique_keys.split(b"\x02", number + 1)[number].decode(errors="replace")
        broker_name = row.broker_name or self._context.config.broker_name
        handle = RecallHandle(topic, broker_name, row.deliver_ms, key)
        return StoredSend(
            key,
            offset_message_id(row.store_host, row.physical_offset + sum(row.sizes[:number])),
            broker_name,
            row.queue_id,
            row.queue_offset + number,
            handle.encode() if row.deliver_ms else "",
            is_duplicate,
        )

    async def run(self) -> None:
        """Rebuild the index when necessary and, on the leader, delete expired ids."""
        while True:
            while not self._index.is_complete:
                self._index.step()
                await asyncio.sleep(0)
            await asyncio.sleep(CHECK_S)
            with self._context.tasks.health.attempt("dedup-ids"):
                await self._expire()

    async def _expire(self) -> None:
        raft, clock = self._context.raft, self._context.group_clock
        while (
            raft.is_serving and self.count and dedup_table.has_expired(self._rows, clock.now_ms())
        ):
            await raft.submit(encode_entry(ExpireIds(clock.now_ms())))
