"""The records of deduplication ids, and the commands that add, move and expire them. No I/O.

A *row* holds the ids of up to 256 consecutive messages. It is attached to the log entry of these
messages, or is a copy in a `PutIds` or `MoveIds` command.

From `Level.DATA_IN_LOG` on, rows stay in the log, and the state only counts them (`id_ranges`).
At `Level.TOPIC_POLICIES`, they are copied into the state, where they remain until they expire. Each
replica indexes those *state rows* in memory (`broker.dedup.index`).

Rows in `dedup_ids`, beside those of `id_ranges`, `id_covers` and `fence`:

    "c"                            -> the newest state row's number u64, the number of their ids u64
    "e", expiry u64, row number    -> empty: index by expiry, on the group clock
    "p", topic id u32              -> msgpack Peers
    "r", row number u40            -> msgpack IdRow

The rows of a deleted topic match nothing, because its topic ID is never reused.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from struct import Struct
from typing import Final

import msgspec

from broker.replicated import id_covers, id_ranges
from broker.replicated.applied_effects import AppliedEffects
from broker.replicated.attached_commands import AttachedCommand, DecodedAttachedCommand
from broker.replicated.feature_levels import Level
from broker.replicated.pop_table import U62
from store.state.feature_tables import DEDUP_IDS, RowChanges, RowReader
from store.state.keys import TOPIC_ID
from store.state.write_batch import WriteBatch

ATTACHED_IDS: Final = 0x70
DIGEST_BYTES: Final = 16
NUMBER_BYTES: Final = 5
IDS_PER_ROW_MAX: Final = 256
_EXPIRED_ROWS_MAX: Final = 256  # per command
_EXPIRED_IDS_MAX: Final = 4096
_ALL: Final = 1 << 30
_COUNTS_KEY: Final = b"c"
_COUNTS: Final = Struct(">QQ")


class IdRow(msgspec.Struct, frozen=True, array_like=True):
    """The ids of consecutive messages in a queue, and the results of their sends.

    In an attached command, `expires_ms` is relative to the time of the log entry, and the offsets
    are relative to the request's first message.

    Attributes:
        topic_id, queue_id: The destination, also of a delayed message.
        expires_ms: The end of the window, on the group clock.
        digests: The concatenated digests of the ids.
        queue_offset, physical_offset: The offsets of the first message.
        sizes: The stored size of each message.
        unique_keys: The unique key of each message, separated by 0x02.
        store_host: The packed address in the offset message IDs.
        deliver_ms: The due time of a delayed message, or 0.
        broker_name: The broker group that stored the messages, if the row was copied from there.
    """

    topic_id: int
    queue_id: int
    expires_ms: int
    digests: bytes
    queue_offset: int = 0
    physical_offset: int = 0
    sizes: tuple[int, ...] = (0,)
    unique_keys: bytes = b""
    store_host: bytes = bytes(8)
    deliver_ms: int = 0
    broker_name: str = ""

    @property
    def count(self) -> int:
        """The number of ids."""
        return len(self.digests) // DIGEST_BYTES

    @property
    def is_pointer(self) -> bool:
        """Whether the row only says that `broker_name` may have stored the ids."""
        return not self.sizes

    @property
    def size_bytes(self) -> int:
        """The encoded size."""
        return len(_encode(self))

    def only(self, digest: bytes) -> IdRow:
        """Return the row of just one of the ids."""
        number = self.digests.index(digest) // DIGEST_BYTES
        return msgspec.structs.replace(
            self,
            digests=digest,
            queue_offset=self.queue_offset + number,
            physical_offset=self.physical_offset + sum(self.sizes[:number]),
            sizes=self.sizes[number : number + 1],
            unique_keys=self.unique_keys.split(b"\x02", number + 1)[number],
        )


class Peers(msgspec.Struct, frozen=True, array_like=True):
    """The other broker groups that store ids of a topic. See `broker.dedup.peers`.

    Attributes:
        is_complete: Whether this broker group has announced itself to all others.
    """

    names: tuple[str, ...] = ()
    is_complete: bool = False


class PutIds(msgspec.Struct, frozen=True, array_like=True):
    """Command that stores pointers, or rows copied from another broker group. Result: None."""

    now_ms: U62
    rows: list[IdRow]


class MoveIds(msgspec.Struct, frozen=True, array_like=True):
    """Command that copies the rows that still count out of old log entries. Result: None.

    Requires `Level.DATA_IN_LOG`.

    Attributes:
        first_index, stop_index: The entries, which start the oldest range and no longer count.
    """

    now_ms: U62
    rows: list[IdRow]
    first_index: int
    stop_index: int


class ExpireIds(msgspec.Struct, frozen=True, array_like=True):
    """Command that deletes a bounded number of expired rows. Result: the number of their ids."""

    now_ms: U62


class AddPeers(msgspec.Struct, frozen=True, array_like=True):
    """Command that creates or extends a topic's `Peers`. Result: None."""

    topic_id: int
    peers: Peers


class RemovePeer(msgspec.Struct, frozen=True, array_like=True):
    """Command that removes a broker group from the `Peers` of all topics. Result: None.

    An empty name stands for this broker group, and deletes all `Peers`.

    Attributes:
        is_retired: Whether it is being forgotten after a complete retirement. Only backups read it.
    """

    name: str
    is_retired: bool = False


_encode = msgspec.msgpack.Encoder().encode
_decode_row = msgspec.msgpack.Decoder(IdRow).decode
_decode_peers = msgspec.msgpack.Decoder(Peers).decode


# --- reading --------------------------------------------------------------------------------------


def counts(rows: RowReader | RowChanges) -> tuple[int, int]:
    """Return the number of the newest state row, and the number of ids in state rows."""
    raw = rows.get(DEDUP_IDS, _COUNTS_KEY)
    return (0, 0) if raw is None else _COUNTS.unpack(raw)


def id_count(rows: RowReader) -> int:
    """Return the number of all ids, including those that are about to be deleted."""
    return counts(rows)[1] + id_ranges.totals(rows).id_count


def split_digests(digests: bytes) -> list[bytes]:
    """Return the single digests of concatenated ones."""
    return [digests[at : at + DIGEST_BYTES] for at in range(0, len(digests), DIGEST_BYTES)]


def attached_row(attached: DecodedAttachedCommand) -> IdRow:
    """Return the row of an attached command, with its absolute expiry and offsets."""
    row = _decode_row(attached.payload)
    return msgspec.structs.replace(
        row,
        expires_ms=attached.time_ms + row.expires_ms,
        queue_offset=attached.queue_offset + row.queue_offset,
        physical_offset=attached.physical_offset + row.physical_offset,
    )


def id_row(rows: RowReader | RowChanges, number: bytes) -> IdRow | None:
    """Return the state row with a packed number, or None."""
    raw = rows.get(DEDUP_IDS, b"r" + number)
    return None if raw is None else _decode_row(raw)


def rows_after(rows: RowReader, number: int, limit: int) -> list[tuple[int, IdRow]]:
    """Return up to `limit` state rows that follow a row number, each with its number."""
    found = rows.scan(DEDUP_IDS, b"r", start=b"r" + pack_number(number + 1), limit=limit)
    return [(int.from_bytes(key[1:]), _decode_row(raw)) for key, raw in found]


def has_expired(rows: RowReader, now_ms: int) -> bool:
    """Return whether `ExpireIds` would delete a row."""
    oldest = rows.scan(DEDUP_IDS, b"e", limit=1)
    return any(_expiry_of(k) <= now_ms for k, _ in oldest) or id_ranges.has_expired(rows, now_ms)


def peers_of(rows: RowReader | RowChanges, topic_id: int) -> Peers | None:
    """Return a topic's peers, or None if this broker group stores no ids of the topic."""
    raw = rows.get(DEDUP_IDS, _peers_key(topic_id))
    return None if raw is None else _decode_peers(raw)


def pointer_key(digest: bytes) -> bytes:
    """Return the key of an id's pointers in the index, or the digest for such a key."""
    return digest[::-1]


def pack_number(number: int) -> bytes:
    """Return a row number in the form that keys and the index use."""
    return number.to_bytes(NUMBER_BYTES)


# --- changing -------------------------------------------------------------------------------------


def attached_ids(row: IdRow) -> AttachedCommand:
    """Return a command that records ids in the log entry that stores their messages."""
    return AttachedCommand(ATTACHED_IDS, _encode(row))


def pointer_row(topic_id: int, expires_ms: int, digests: list[bytes], name: str) -> IdRow:
    """Return the pointers of ids to a broker group. They last as long as the topic `topic_id`."""
    keys = b"".join(map(pointer_key, digests))
    return IdRow(topic_id, 0, expires_ms, keys, sizes=(), broker_name=name)


def apply_attached(
    batch: WriteBatch, commands: Sequence[DecodedAttachedCommand], effects: AppliedEffects
) -> None:
    """Record the ids of the messages that an entry has just stored."""
    if commands:
        _add(batch, [*map(attached_row, commands)], commands[0].time_ms, effects)


def skip_attached(batch: WriteBatch, attached: DecodedAttachedCommand, index: int) -> None:
    """Void a row of the log entry `index`, whose messages were not stored."""
    row = attached_row(attached)
    if batch.level >= Level.DATA_IN_LOG and row.topic_id != attached.topic_id:
        id_ranges.void(batch.rows, index, attached.topic_id, row.expires_ms)


def apply_put(batch: WriteBatch, command: PutIds, effects: AppliedEffects) -> None:
    """Store copied rows."""
    _add(batch, command.rows, command.now_ms, effects)


def apply_move(batch: WriteBatch, command: MoveIds, effects: AppliedEffects) -> None:
    """Count rows at their new place instead of the old one."""
    moved = [_ids_of(row) for row in command.rows]
    id_ranges.release(batch.rows, command.first_index, command.stop_index, moved)
    _add(batch, command.rows, command.now_ms, effects)


def apply_expire(batch: WriteBatch, command: ExpireIds, effects: AppliedEffects) -> int:
    """Delete the rows that expired first."""
    rows, deleted = batch.rows, 0
    for key, _ in rows.scan(DEDUP_IDS, b"e", limit=_EXPIRED_ROWS_MAX):
        if _expiry_of(key) > command.now_ms or deleted >= _EXPIRED_IDS_MAX:
            break
        number = key[-NUMBER_BYTES:]
        if (row := id_row(rows, number)) is not None:
            deleted += row.count
            effects.ids_deleted.append((number, row.topic_id, row.digests))
        rows.delete(DEDUP_IDS, key)
        rows.delete(DEDUP_IDS, b"r" + number)
    newest, count = counts(rows)
    rows.put(DEDUP_IDS, _COUNTS_KEY, _COUNTS.pack(newest, count - deleted))
    return deleted + id_ranges.expire(rows, command.now_ms)


def apply_add_peers(batch: WriteBatch, command: AddPeers) -> None:
    """Merge the command's peers into those of the topic, unless that was deleted."""
    if batch.has_topic(command.topic_id):
        known = peers_of(batch.rows, command.topic_id) or Peers()
        names = tuple(sorted({*known.names, *command.peers.names}))
        merged = Peers(names, known.is_complete or command.peers.is_complete)
        batch.rows.put(DEDUP_IDS, _peers_key(command.topic_id), _encode(merged))
        if merged != known:
            id_covers.drop(batch.rows, command.topic_id)


def apply_remove_peer(batch: WriteBatch, command: RemovePeer) -> None:
    """Remove a broker group from the peers of all topics."""
    for key, raw in batch.rows.scan(DEDUP_IDS, b"p", limit=_ALL):
        peers = _decode_peers(raw)
        if not command.name or command.name in peers.names:
            id_covers.drop(batch.rows, int.from_bytes(key[1:]))
        if not command.name:
            batch.rows.delete(DEDUP_IDS, key)
        elif command.name in peers.names:
            names = tuple(name for name in peers.names if name != command.name)
            batch.rows.put(DEDUP_IDS, key, _encode(Peers(names, peers.is_complete)))


def drop_topic(rows: RowChanges, topic_id: int) -> None:
    """Delete the peers of a deleted topic, and stop counting its ids in the log."""
    rows.delete(DEDUP_IDS, _peers_key(topic_id))
    id_covers.drop(rows, topic_id)
    id_ranges.drop_topic(rows, topic_id)


def _add(batch: WriteBatch, rows: list[IdRow], now_ms: int, effects: AppliedEffects) -> None:
    if batch.level < Level.DATA_IN_LOG:
        for row in rows:
            _add_state_row(batch.rows, row, effects)
        return
    alike: dict[tuple[int, int], list[IdRow]] = defaultdict(list)
    for row in rows:
        alike[row.topic_id, row.expires_ms].append(row)
    for (topic_id, expires_ms), some in alike.items():
        if batch.has_topic(topic_id):
            digests = split_digests(b"".join([row.digests for row in some]))
            size_bytes = sum(map(len, map(_encode, some)))
            ids = id_ranges.Ids(topic_id, expires_ms, len(digests), size_bytes)
            id_ranges.add(batch.rows, effects.entry_index, now_ms, ids)
            effects.ids_logged.setdefault(effects.entry_index, []).extend(digests)


def _ids_of(row: IdRow) -> id_ranges.Ids:
    return id_ranges.Ids(row.topic_id, row.expires_ms, row.count, row.size_bytes)


def _add_state_row(rows: RowChanges, row: IdRow, effects: AppliedEffects) -> None:
    newest, count = counts(rows)
    number = pack_number(newest + 1)
    rows.put(DEDUP_IDS, _COUNTS_KEY, _COUNTS.pack(newest + 1, count + row.count))
    rows.put(DEDUP_IDS, b"e" + row.expires_ms.to_bytes(8) + number, b"")
    rows.put(DEDUP_IDS, b"r" + number, _encode(row))
    effects.ids_added = True


def _expiry_of(key: bytes) -> int:
    return int.from_bytes(key[1:-NUMBER_BYTES])


def _peers_key(topic_id: int) -> bytes:
    return b"p" + TOPIC_ID.pack(topic_id)
