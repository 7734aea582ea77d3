"""Reading a topic's messages across its queues, with filters and a bounded scan."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

from cli.diagnosis.passed_messages import matches
from cli.operations.reset import current_offset
from dledger.errors import InvalidParameterError

if TYPE_CHECKING:
    from dledger.client.admin.client import AsyncAdmin
    from dledger.client.results import QueueBounds
    from dledger.message import ReceivedMessage

PAGE_SIZE: Final = 25
SCAN_COUNT_MAX: Final = 10_000
TAIL_COUNT_MAX: Final = 500  # a live tail repeats its scan
SCAN_BYTES_MAX: Final = 64 * 1024 * 1024
_READ_COUNT_MAX: Final = 256
_OFFSET_DIGITS_MAX: Final = 19


@dataclass(frozen=True, kw_only=True)
class Filter:
    """The conditions that a message must meet. An empty one accepts all.

    Attributes:
        tag, sql: Expressions as in a subscription.
        key: One of the message's keys, or its unique key.
        text: A part of the body, in any case.
    """

    tag: str = ""
    key: str = ""
    sql: str = ""
    text: str = ""

    def __bool__(self) -> bool:
        return any((self.tag, self.key, self.sql, self.text))

    def accepts(self, message: ReceivedMessage) -> bool:
        """Return whether a message meets all conditions.

        Raises:
            SubscriptionParseError: The SQL expression is invalid.
        """
        return (
            (not self.sql or matches(message, self.sql, is_sql=True))
            and matches(message, self.tag, is_sql=False)
            and (not self.key or self.key in (*message.keys, message.unique_key))
            and (
                not self.text
                or self.text.casefold() in message.body.decode(errors="replace").casefold()
            )
        )


class Found(NamedTuple):
    """The result of a scan.

    Attributes:
        scanned: The number of messages examined.
        cursor: Where the next scan continues, or "" if this one reached the end.
    """

    messages: list[ReceivedMessage]
    scanned: int = 0
    cursor: str = ""


class _QueueScan:
    """The position of a scan in one queue, and the messages read ahead of it."""

    def __init__(self, bounds: QueueBounds, position: int, *, is_forward: bool) -> None:
        self.bounds = bounds
        self.position = min(max(position, bounds.offset_min), bounds.offset_max)
        self.ahead: deque[ReceivedMessage] = deque()
        self._is_forward = is_forward

    async def fill(self, admin: AsyncAdmin, count: int) -> None:
        """Read about `count` messages ahead. None are read only at the end of the queue."""
        low, high = self.bounds.offset_min, self.bounds.offset_max
        start, stop = self.position, min(high, self.position + count)
        if not self._is_forward:
            start, stop = max(low, self.position - count), self.position
        while start < stop:
            found = await admin.waiting().messages_from(self.bounds.queue, start, stop - start)
            if self._is_forward or not found or found[-1].queue_offset >= stop - 1:
                self.ahead.extend(found if self._is_forward else reversed(found))
                return
            start = max(found[-1].queue_offset + 1, stop - len(found))  # the size limit was reached

    def take(self) -> ReceivedMessage:
        """Return the next message and move past it."""
        message = self.ahead.popleft()
        self.position = message.queue_offset + self._is_forward
        return message


async def scan(
    admin: AsyncAdmin,
    bounds: Sequence[QueueBounds],
    wanted: Filter,
    *,
    since_ms: int | None = None,
    cursor: str = "",
    count_max: int = SCAN_COUNT_MAX,
) -> Found:
    """Return a page of matching messages: the newest first, or the oldest from `since_ms` on.

    Raises:
        InvalidParameterError: The cursor does not fit the topic's queues.
    """
    is_forward, positions = since_ms is not None, _positions(cursor, len(bounds))
    if positions is None and since_ms is not None:
        positions = await asyncio.gather(
            *(admin.offset_at(each.queue, since_ms) for each in bounds)
        )
    queues = [
        _QueueScan(each, await current_offset(admin, each, position), is_forward=is_forward)
        for each, position in zip(bounds, positions or [b.offset_max for b in bounds], strict=True)
    ]
    first_count = max(1, 2 * PAGE_SIZE // max(1, len(queues)))
    await asyncio.gather(*(queue.fill(admin, min(first_count, PAGE_SIZE + 1)) for queue in queues))
    found: list[ReceivedMessage] = []
    scanned = size_bytes = 0
    while unread := [queue for queue in queues if queue.ahead]:
        if len(found) >= PAGE_SIZE or scanned >= count_max or size_bytes >= SCAN_BYTES_MAX:
            return Found(found, scanned, ".".join(str(queue.position) for queue in queues))
        queue = (min if is_forward else max)(unread, key=_order)
        message = queue.take()
        scanned, size_bytes = scanned + 1, size_bytes + len(message.body)
        if wanted.accepts(message):
            found.append(message)
        if not queue.ahead:
            await queue.fill(admin, _READ_COUNT_MAX if wanted else PAGE_SIZE + 1 - len(found))
    return Found(found, scanned)


def _order(queue: _QueueScan) -> tuple[int, int]:
    return queue.ahead[0].store_timestamp_ms, queue.ahead[0].physical_offset


def _positions(cursor: str, count: int) -> list[int] | None:
    if not cursor:
        return None
    parts = cursor.split(".")
    if len(parts) != count or not all(
        p.isdecimal() and len(p) <= _OFFSET_DIGITS_MAX for p in parts
    ):
        raise InvalidParameterError("the topic's queues have changed; start from the first page")
    return [int(part) for part in parts]
