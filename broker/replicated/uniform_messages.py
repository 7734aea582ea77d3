"""Fast encoding of batches whose messages differ only in body and unique key."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import repeat
from struct import Struct
from typing import Final

from dledger.message import StoredBatch
from store.state import keys

UNIQUE_KEY_BYTES_MAX: Final = keys.KEY_BYTES_MAX


class UniformMessages:
    """A batch of messages that differ only in body and unique key.

    It is equivalent to a list with one `EncodedMessage` per message.

    Attributes:
        tag_hash: Hash of the common tag, or 0 if there is no tag.
        unique_keys: The unique key of each message.
        stored_bytes: Total size of the messages.
        stem_bytes: Length of each index key, excluding the physical offset.
    """

    __slots__ = ("_stored", "stem_bytes", "stored_bytes", "tag_hash", "unique_keys")

    def __init__(self, stored: StoredBatch, tag_hash: int, unique_keys: Sequence[bytes]) -> None:
        """All `unique_keys` must have the same length, at most `UNIQUE_KEY_BYTES_MAX`."""
        self._stored = stored
        self.tag_hash = tag_hash
        self.unique_keys = unique_keys
        self.stored_bytes = stored.size_bytes
        self.stem_bytes = keys.STEM_HEAD.size + len(unique_keys[0])

    def __len__(self) -> int:
        return len(self.unique_keys)

    @property
    def first_bytes(self) -> int:
        """Size of the first message."""
        return self._stored.sizes[0]

    @property
    def sizes(self) -> Sequence[int]:
        """Size of each message."""
        return self._stored.sizes

    def positions(self, first: int) -> list[int]:
        """Return the physical offset of each message, given that of the first."""
        return self._stored.positions(first)

    def pieces(
        self, first_queue_offset: int, positions: Sequence[int], store_timestamp_ms: int
    ) -> Iterator[bytes]:
        """Yield the pieces that make up the stored messages."""
        return self._stored.pieces(first_queue_offset, positions, store_timestamp_ms)

    def units(self, positions: Iterable[int]) -> Iterator[bytes]:
        """Yield the ConsumeQueue unit of each message."""
        return map(keys.UNIT.pack, positions, self._stored.sizes, repeat(self.tag_hash))

    def index_records(
        self, topic_id: int, positions: Iterable[int], store_timestamp_ms: int
    ) -> Iterator[bytes]:
        """Yield the key index record of each message."""
        key_bytes = len(self.unique_keys[0])
        stem = keys.key_stem(topic_id, self.unique_keys[0], unique=True)
        record = Struct(f">{keys.STEM_HEAD.size}s{key_bytes}sQQ")
        return map(
            record.pack,
            repeat(stem[: keys.STEM_HEAD.size]),
            self.unique_keys,
            positions,
            repeat(store_timestamp_ms),
        )
