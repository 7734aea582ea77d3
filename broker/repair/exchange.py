"""The messages with which replicas request records from each other, and the writing of repairs."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Sequence
from enum import Enum
from typing import Any, Final

import msgspec

from broker.repair.former_log import FormerLog
from broker.repair.rules import Damage, Offer
from broker.replicated.feature_levels import Level
from dledger.errors import RemoteProtocolError, StoreError
from dledger.raft.interfaces import RepairLink
from store.log.raw_records import RawRecords, RecordId, identify
from store.log.record import LogEntry, decode_records

logger = logging.getLogger(__name__)

OFFER_BYTES_MAX: Final = 1 << 20  # a larger record is sent alone
OFFER_COUNT_MAX: Final = 256
RESPONSE_TIMEOUT_S: Final = 2.0
RETRY_S: Final = 0.2
# A replica gives up once all peers have declined for this long. Meanwhile a peer may learn that the
# entry is committed, or retention may delete it here as well.
GIVE_UP_AFTER_S: Final = 3.0

# Returns a replica's commit index and its `Offer.leader_term`, given whether it found the record.
Standing = Callable[[Damage, bool], tuple[int, int]]


class Outcome(Enum):
    """The result of asking all peers once."""

    REPAIRED = "repaired"
    UNANSWERED = "a peer that may have the record is unreachable"
    DECLINED = "no peer has an intact copy that it can send"


class Exchange:
    """One replica's side of the repair protocol. It has one request in flight at most.

    Attributes:
        offer_count: The number of its responses that had records.
    """

    def __init__(
        self,
        link: RepairLink,
        open_records: Callable[[], RawRecords | None],
        standing: Standing,
        former_log: Callable[[], FormerLog | None] = lambda: None,
    ) -> None:
        self.offer_count = 0
        self._link = link
        self._open_records = open_records
        self._standing = standing
        self._former_log = former_log
        self._asked: Damage | None = None
        self._responses: dict[str, dict[str, Any]] = {}  # to `_asked`, by peer
        self._responded = asyncio.Event()
        link.on_repair_message = self._on_message

    async def ask(self, damage: Damage, use: Callable[[str, Offer], bool]) -> Outcome:
        """Ask all peers for a record, and pass their offers to `use` until it returns True."""
        link = self._link
        if damage != self._asked:  # otherwise a late response to the last request still counts
            self._asked = damage
            self._responses.clear()
        outcome, awaited = Outcome.DECLINED, set()
        for peer_id in link.peer_ids():
            level = link.peer_level(peer_id)
            if level is not None and level < Level.DATA_IN_LOG:
                continue  # it would close the connection
            if level is not None and link.send(
                peer_id, {"type": "repair_request", "damage": damage}
            ):
                awaited.add(peer_id)
            else:
                outcome = Outcome.UNANSWERED
        deadline = asyncio.get_running_loop().time() + RESPONSE_TIMEOUT_S
        while awaited or self._responses:
            if not self._responses:
                self._responded.clear()
                try:
                    async with asyncio.timeout_at(deadline):
                        await self._responded.wait()
                except TimeoutError:
                    return Outcome.UNANSWERED
            peer_id, response = self._responses.popitem()
            awaited.discard(peer_id)
            if use(peer_id, self._decode_offer(damage, response)):
                self._asked = None
                self._responses.clear()
                return Outcome.REPAIRED
        return outcome

    def _on_message(self, peer_id: str, message: dict[str, Any]) -> None:
        try:
            damage = msgspec.convert(message["damage"], Damage)
        except msgspec.ValidationError as error:
            raise RemoteProtocolError(f"malformed Raft repair message: {error}") from error
        if message["type"] == "repair_request":
            # Without a response, the peer takes this replica for unreachable and asks again.
            with contextlib.suppress(OSError, StoreError):
                response = self._respond(damage)
                self.offer_count += bool(response["records"])
                self._link.send(peer_id, response)
        elif damage == self._asked:
            self._responses[peer_id] = message
            self._responded.set()

    def _respond(self, damage: Damage) -> dict[str, Any]:
        files = self._open_records()
        records = _records_for(damage, files) if files else []
        commit_index, leader_term = self._standing(damage, bool(records))
        has_after = _holds(files, damage.after)
        # The peer may be waiting to hear that this log lacks the record.
        with contextlib.suppress(OSError, StoreError):
            # A log that is still being copied can have the records without their proof.
            if not (records and has_after) and (former := self._former_log()) is not None:
                found = _records_for(damage, former.files)
                kept = [each for each in found if identify(each).index <= former.kept_index]
                is_proof = damage.after is not None and former.precedes(damage.after)
                if kept and (is_proof or not records):
                    records, has_after = kept, has_after or is_proof
                    commit_index = max(commit_index, former.kept_index)
        return {
            "type": "repair_response",
            "damage": damage,
            "has_before": _holds(files, damage.before),
            "has_after": has_after,
            "commit_index": commit_index,
            "leader_term": leader_term,
            "records": records,
        }

    def _decode_offer(self, damage: Damage, response: dict[str, Any]) -> Offer:
        payload = memoryview(response["payload"])
        try:
            entries = decode_records(payload, len(payload))
            if entries and identify(entries[0].record).offset != damage.offset:
                raise RemoteProtocolError("the records begin at another offset")
        except RemoteProtocolError as error:
            logger.warning("ignoring invalid records from a peer: reason=%s", error)
            return Offer([], has_before=False, has_after=False, commit_index=0, leader_term=0)
        return Offer(
            entries,
            response["has_before"],
            response["has_after"],
            response["commit_index"],
            response["leader_term"],
        )


def _holds(files: RawRecords | None, record: RecordId | None) -> bool:
    return files is not None and record is not None and files.holds(record)


def _records_for(damage: Damage, files: RawRecords) -> list[bytes]:
    """Return the intact records from a damaged offset on, as many as fit into an offer."""
    limit = damage.offset + OFFER_BYTES_MAX
    if damage.after is not None:
        limit = min(limit, damage.after.offset)
    records: list[bytes] = []
    offset = damage.offset
    while offset < limit and len(records) < OFFER_COUNT_MAX:
        record = files.record_at(offset)
        if record is None:
            break
        records.append(record)
        offset += len(record)
    return records


def write_entries(
    files: RawRecords, entries: Sequence[LogEntry], limit: int | None, peer_id: str
) -> int:
    """Write the entries up to `limit`, the end of the first one's segment. Return their end offset.

    Durability: synced on return.
    """
    first = identify(entries[0].record)
    data = bytearray(entries[0].record)
    for entry in entries[1:]:
        if limit is None or first.offset + len(data) < limit:
            data += entry.record
    files.write(first.offset, bytes(data))
    logger.warning(
        "repaired damage in the commit log with a peer's copy; check this disk: "
        "physical_offset=%d size_bytes=%d first_index=%d peer=%s",
        first.offset,
        len(data),
        first.index,
        peer_id,
    )
    return first.offset + len(data)
