"""The rows of an outbox table, independent of the database library. No I/O."""

from __future__ import annotations

import datetime
import time
import uuid
from collections.abc import Sequence
from typing import Any, Final, NamedTuple, Protocol

import msgspec

from dledger.client.config import ProducerConfig
from dledger.client.producer.encoding import MessageEncoder, delayed, prioritized, split_dedup_id
from dledger.client.producer.placement import SHARD_KEY_LENGTH_MAX
from dledger.clock import SystemClock
from dledger.errors import InvalidParameterError, MessageRejectedError
from dledger.message import Message, Property, UniqueKeyGenerator, validate_topic

TABLE_NAME: Final = "dledger_outbox"
# A row that is held for longer than this was held by a relay whose clock is ahead.
HOLD_MAX_MS: Final = 600_000

_encoder = MessageEncoder(ProducerConfig(compress_min_bytes=0), UniqueKeyGenerator(SystemClock()))


class Row(NamedTuple):
    """A message that waits in the outbox.

    Attributes:
        id: Orders the rows. It is never reused.
        dedup_id: Identifies the row in all databases.
        message: The encoded `Message`.
        attempts: The number of failed attempts to send it.
    """

    id: int
    dedup_id: str
    topic: str
    shard_key: str | None
    message: bytes
    attempts: int

    def decode(self) -> Message:
        """Return the message with its deduplication id.

        Raises:
            MessageRejectedError: The row is malformed.
        """
        try:
            return msgspec.msgpack.decode(self.message, type=Message).with_dedup_id(self.dedup_id)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise MessageRejectedError(f"the row's message is malformed: {error}") from error


class Failure(NamedTuple):
    """A row that could not be sent, and the time of its next attempt."""

    id: int
    error: str
    retry_at_ms: int


class OutboxStore(Protocol):
    """The operations of a relay on an outbox table. Each call is one database transaction.

    A row is *held* while its column `held_until_ms` is in the future, by at most `HOLD_MAX_MS`.

    Attributes:
        errors: The exceptions after which a call may succeed later.
    """

    errors: tuple[type[Exception], ...]

    def claim(self, count_max: int, now_ms: int, until_ms: int) -> list[Row]:
        """Hold and return the oldest rows, in order, except those of a key with a held row.

        The rows must come from one query, so that they include the oldest row of each of their
        keys. Return none if another relay has just claimed one of them.
        """
        ...

    def finish(
        self, sent: Sequence[int], failures: Sequence[Failure], skipped: Sequence[int]
    ) -> None:
        """Delete the rows that were sent, hold those that failed, and release the skipped ones."""
        ...


def new_dedup_id() -> str:
    """Return a deduplication id for one row."""
    return uuid.uuid4().hex


def new_row(
    message: Message,
    *,
    shard_key: str | None,
    delay: float | datetime.timedelta | None,
    deliver_at: float | datetime.datetime | None,
    priority: int | None,
) -> dict[str, Any]:
    """Return the columns of a new row. A message that could never be sent is rejected here.

    `dedup_id` is absent unless the message has one. Each inserted row then needs a `new_dedup_id`.

    Raises:
        InvalidParameterError, MessageRejectedError: The message or an argument is invalid.
    """
    validate_topic(message.topic)
    message, dedup_id = split_dedup_id(message, None)
    if delay is not None:
        delayed(message, delay, deliver_at)  # validates both
        seconds = delay.total_seconds() if isinstance(delay, datetime.timedelta) else delay
        deliver_at = time.time() + seconds
    message = prioritized(delayed(message, None, deliver_at), priority, shard_key)
    if shard_key is None:
        shard_key = message.properties.get(Property.SHARDING_KEY)
    if shard_key is not None and not (
        isinstance(shard_key, str)
        and 0 < len(shard_key) <= SHARD_KEY_LENGTH_MAX
        and shard_key.isprintable()
    ):
        raise InvalidParameterError(
            f"invalid shard key {shard_key!r:.40}: expected a string of 1 to "
            f"{SHARD_KEY_LENGTH_MAX} printable characters"
        )
    body = _encoder.check(message, shard_key or "")
    plain = Message(
        message.topic,
        body,
        message.tags,
        [message.keys] if isinstance(message.keys, str) and message.keys else list(message.keys),
        {name: str(value) for name, value in message.properties.items()},
        message.flag,
    )
    return {
        **({"dedup_id": dedup_id} if dedup_id else {}),
        "topic": message.topic,
        "shard_key": shard_key,
        "message": msgspec.msgpack.encode(plain),
    }
