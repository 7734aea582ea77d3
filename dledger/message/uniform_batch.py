"""Column-wise decoding and storing of uniform batches.

The messages of a uniform batch differ only in body and unique key, which is true of most batches.
Shared fields are validated and packed once, and the rest is processed in bulk. That is several
times faster than handling each message.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import accumulate, chain, repeat
from struct import Struct
from typing import NamedTuple

from dledger.checksum import crc32
from dledger.codes import PROPERTIES_BYTES_MAX
from dledger.message.records import StoredTemplate

UNIQUE_KEY_MARK = b"UNIQ_KEY\x01"
_HEAD = Struct(">i8xii")  # of a batch element: size, flag, body length
_FRONT = Struct(">IIIiiqq")  # of a stored message, up to the physical offset
_U16 = Struct(">H")
_U32 = Struct(">I")
_I64 = Struct(">q")
_CHECKSUM_BITS = 0x7FFFFFFF


class UniformBatch(NamedTuple):
    """A batch whose messages differ only in body and unique key, stored as parallel lists.

    Attributes:
        flag: The flag of every message.
        bodies: Message bodies, in order.
        before: Properties bytes before the unique key's value, ending with its name.
        keys: Unique keys, alphanumeric and all of the same length.
        after: Properties bytes after the unique key's value, starting with its terminator.
    """

    flag: int
    bodies: Sequence[bytes]
    before: bytes
    keys: Sequence[bytes]
    after: bytes

    @property
    def others(self) -> bytes:
        """The properties string without the unique key."""
        return self.before[: -len(UNIQUE_KEY_MARK)] + self.after[1:]


def decode_uniform_batch(buffer: bytes) -> UniformBatch | None:
    """Decode a batch whose messages differ only in body and unique key, or return None.

    None does not mean that the batch is invalid. `iter_batch` decodes any batch and reports errors.

    Cost: about 0.3 µs per message if all bodies have the same length, otherwise 0.7 µs.
    """
    head, tail = _HEAD.size, _U16.size
    if len(buffer) < head + tail:
        return None
    size, flag, body_bytes = _HEAD.unpack_from(buffer)
    properties_bytes = size - head - tail - body_bytes
    if body_bytes < 0 or not 0 < properties_bytes <= PROPERTIES_BYTES_MAX or size > len(buffer):
        return None
    properties = buffer[size - properties_bytes : size]
    mark_at = properties.find(UNIQUE_KEY_MARK)
    key_at = mark_at + len(UNIQUE_KEY_MARK)
    key_stop = properties.find(b"\x02", key_at)
    if mark_at < 0 or key_stop <= key_at or (mark_at and properties[mark_at - 1] != 2):
        return None
    before, after = properties[:key_at], properties[key_stop:]
    lead = _U16.pack(properties_bytes) + before  # the bytes between body and key
    columns = _equally_long(buffer, size, body_bytes, len(lead), key_stop - key_at)
    columns = columns or _by_one(buffer, size - body_bytes, lead, after)
    if columns is None:
        return None
    bodies, keys = columns
    if buffer[head + body_bytes : head + body_bytes + tail] != lead[:tail]:
        return None
    if not b"".join(keys).isalnum():
        return None
    return UniformBatch(flag, bodies, before, keys, after)


def _equally_long(
    buffer: bytes, size: int, body_bytes: int, lead_bytes: int, key_bytes: int
) -> tuple[Sequence[bytes], Sequence[bytes]] | None:
    """Return a batch's bodies and unique keys if its messages are identical in all else."""
    count, rest = divmod(len(buffer), size)
    if rest:
        return None
    after_bytes = size - _HEAD.size - body_bytes - lead_bytes - key_bytes
    shape = Struct(f"{_HEAD.size}s{body_bytes}s{lead_bytes}s{key_bytes}s{after_bytes}s")
    heads, bodies, leads, keys, afters = zip(*shape.iter_unpack(buffer), strict=True)
    for column in (heads, leads, afters):
        if column.count(column[0]) != count:
            return None
    return bodies, keys


def _by_one(
    buffer: bytes, fixed_bytes: int, lead: bytes, after: bytes
) -> tuple[Sequence[bytes], Sequence[bytes]] | None:
    """Return a batch's bodies and unique keys, allowing bodies of different lengths.

    The messages must be identical in all other fields.
    """
    bodies: list[bytes] = []
    keys: list[bytes] = []
    flag_of_all: int = _HEAD.unpack_from(buffer)[1]
    unpack, head, lead_bytes, after_bytes = _HEAD.unpack_from, _HEAD.size, len(lead), len(after)
    at, end = 0, len(buffer)
    while at < end:
        if end - at < fixed_bytes:
            return None
        size, flag, body_bytes = unpack(buffer, at)
        stop, body_at = at + size, at + head
        lead_at = body_at + body_bytes
        key_at = lead_at + lead_bytes
        key_stop = stop - after_bytes
        if (
            body_bytes < 0
            or size - body_bytes != fixed_bytes
            or stop > end
            or flag != flag_of_all
            or buffer[lead_at:key_at] != lead
            or buffer[key_stop:stop] != after
        ):
            return None
        bodies.append(buffer[body_at:lead_at])
        keys.append(buffer[key_at:key_stop])
        at = stop
    return bodies, keys


class StoredBatch:
    """A `UniformBatch` encoded for the CommitLog, except for its offsets and store time.

    `pieces` adds those fields.

    Attributes:
        sizes: Stored size of each message.
        size_bytes: Sum of `sizes`.
    """

    __slots__ = (
        "_batch",
        "_born",
        "_checksums",
        "_queue_id",
        "_template",
        "_trail",
        "size_bytes",
        "sizes",
    )

    def __init__(
        self,
        template: StoredTemplate,
        born_timestamp_ms: int,
        born_host: bytes,
        queue_id: int,
        batch: UniformBatch,
        *,
        suffix: bytes,
    ) -> None:
        """Compute the sizes and checksums.

        Args:
            template: Fields shared by the topic's messages.
            born_timestamp_ms: Must fit in 64 bits.
            born_host: The producer's packed address, of the length that the template expects.
            queue_id: Destination queue.
            batch: The messages.
            suffix: Properties appended to each message. The caller has checked the size limit.
        """
        self._template = template
        self._born = _I64.pack(born_timestamp_ms) + born_host
        self._queue_id = queue_id
        self._batch = batch
        self._trail = batch.after + suffix
        self._checksums = [crc32(body) & _CHECKSUM_BITS for body in batch.bodies]
        fixed = template.fixed_bytes + self._properties_bytes
        self.sizes = [fixed + length for length in map(len, batch.bodies)]
        self.size_bytes = sum(self.sizes)

    def __len__(self) -> int:
        return len(self.sizes)

    @property
    def _properties_bytes(self) -> int:
        return len(self._batch.before) + len(self._batch.keys[0]) + len(self._trail)

    def positions(self, first: int) -> list[int]:
        """Return the physical offset of each message, given that of the first."""
        return list(accumulate(self.sizes[:-1], initial=first))

    def pieces(
        self, first_queue_offset: int, positions: Sequence[int], store_timestamp_ms: int
    ) -> Iterator[bytes]:
        """Yield byte strings that concatenate to the stored messages.

        Queue offsets are consecutive from `first_queue_offset`. `positions` comes from the method
        of that name.
        """
        template, batch = self._template, self._batch
        count = len(self.sizes)
        fronts = map(
            _FRONT.pack,
            self.sizes,
            repeat(template.magic),
            self._checksums,
            repeat(self._queue_id),
            repeat(batch.flag),
            range(first_queue_offset, first_queue_offset + count),
            positions,
        )
        middle = template.middle(self._born, store_timestamp_ms)
        lead = template.topic + _U16.pack(self._properties_bytes) + batch.before
        # The finite columns all have the batch's length and end the zip.
        return chain.from_iterable(
            zip(
                fronts,
                repeat(middle),
                map(_U32.pack, map(len, batch.bodies)),
                batch.bodies,
                repeat(lead),
                batch.keys,
                repeat(self._trail),
                strict=False,
            )
        )
