"""The rows of an outbox table, and what a relay needs of the table. No I/O.

The rows of one topic with the same value in the column `shard_key` form a *key*, and are sent in
the order of their ids. The column `held_until_ms` gives a row's state:

    0            ready
    a time       held until then: a relay is sending the row, or it waits for a retry
    -1           blocked: an earlier row of its key was held

Blocked is only a hint, which keeps the row out of the way of polls. A store may treat it as ready.

A hold alone does not tell a send from the wait for a retry, and may end before the send does. A
*mark* in the column `error` names the last relay that claimed the row. Only that relay removes it.
"""

from __future__ import annotations

import re
import uuid
from collections.abc import Collection, Sequence
from typing import Any, Final, NamedTuple, Protocol

from dledger.message import Message
from dledger.outbox import envelope
from dledger.outbox.new_rows import prepare_row, why_no_dedup_id

TABLE_NAME: Final = "dledger_outbox"
READY: Final = 0
BLOCKED: Final = -1
# A row that is held for longer than this was held by a relay whose clock is ahead.
HOLD_MAX_MS: Final = 600_000
_MARK: Final = re.compile(r"\[sending [0-9a-f]{8}\] ")


class Row(NamedTuple):
    """A message that waits in the outbox.

    Attributes:
        id: Orders the rows. A database never reuses it, unless it loses commits.
        dedup_id: Identifies the row in all databases.
        shard_key: The row's key: its lite topic, its shard key or its queue. None if the row has no
            order.
        message: The encoded message.
        attempts: The number of failed attempts to send it.
    """

    id: int
    dedup_id: str
    topic: str
    shard_key: str | None
    message: bytes
    attempts: int

    def decode(self) -> Message:
        """Return the message with its deduplication id, if brokers accept one for it.

        Raises:
            MessageRejectedError: The row is malformed.
        """
        message = envelope.decode(self.message)
        if why_no_dedup_id(message):
            return message
        return message.with_dedup_id(message.exact_id or self.dedup_id)


class Origin(NamedTuple):
    """What tells a row from another with its id. A restored database gives ids out again."""

    topic: str
    dedup_id: str


class Failure(NamedTuple):
    """A row that could not be sent, and the time of its next attempt."""

    id: int
    error: str
    retry_at_ms: int


class Claim(list[Row]):
    """The rows that a poll has claimed.

    Attributes:
        is_partial: The poll spent its effort on other rows, so the next one may find more.
        has_swept: The poll ended a pass over the blocked rows.
        locked: The ids of the rows that it chose, but that another session had locked or taken.
    """

    is_partial: bool = False
    has_swept: bool = True
    locked: Collection[int] = ()


class Backlog(NamedTuple):
    """The number of waiting rows, and the insertion time of the oldest if it is known."""

    row_count: int
    oldest_ms: int | None


class StuckRow(NamedTuple):
    """A row whose last attempt failed."""

    id: int
    topic: str
    key: str | None
    attempts: int
    error: str


class OutboxStore(Protocol):
    """The operations of a relay on an outbox table.

    A row is *held* while its column `held_until_ms` is in the future, by at most `HOLD_MAX_MS`. A
    relay may claim again before it has finished a claim, and may finish a claim in parts.

    If `finish` has a keyword parameter `origins`, it gets the `Origin` of each id. It must then
    leave a row with another origin alone.

    Attributes:
        errors: The exceptions after which a call may succeed later.
    """

    errors: tuple[type[Exception], ...]

    def claim(self, count_max: int, now_ms: int, until_ms: int) -> list[Row]:
        """Hold and return rows that are not held, in the order of their ids.

        The rows of a key must be its oldest ones, without a gap, as one query saw them.
        """
        ...

    def finish(
        self, sent: Sequence[int], failures: Sequence[Failure], skipped: Sequence[int]
    ) -> object:
        """Delete the rows that were sent, hold those that failed, and release the skipped ones."""
        ...


class AsyncOutboxStore(Protocol):
    """The asyncio form of `OutboxStore`, for `AsyncRelay`."""

    errors: tuple[type[Exception], ...]

    async def claim(self, count_max: int, now_ms: int, until_ms: int) -> list[Row]:
        """See `OutboxStore.claim`."""
        ...

    async def finish(
        self, sent: Sequence[int], failures: Sequence[Failure], skipped: Sequence[int]
    ) -> object:
        """See `OutboxStore.finish`."""
        ...


def is_held(held_until_ms: int, now_ms: int) -> bool:
    """Return whether a row with this value in `held_until_ms` is held."""
    return now_ms < held_until_ms <= now_ms + HOLD_MAX_MS


def new_mark() -> str:
    """Return the mark of one relay."""
    return f"[sending {uuid.uuid4().hex[:8]}] "


def split_mark(column: str) -> tuple[str, str]:
    """Return the mark, or an empty string, and the error of the last attempt."""
    found = _MARK.match(column)
    return (found[0], column[found.end() :]) if found else ("", column)


def new_dedup_id() -> str:
    """Return a deduplication id for one row."""
    return uuid.uuid4().hex


def new_row(message: Message, **arguments: Any) -> dict[str, Any]:
    """Return the columns of one new row. The arguments and errors are those of `prepare_row`.

    `dedup_id` is absent unless the message has one. The row then needs a `new_dedup_id`.
    """
    row = prepare_row(message, **arguments)
    return {**row.columns, "message": row.encode()}
