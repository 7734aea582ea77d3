"""Queues that belong to one process, whichever of its connections declares them or reads them.

One that nobody reads costs next to nothing: the offsets from which on it counts. Celery makes one
for each thread that sends tasks, in case it should ask for a result.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final

from dledger.celery.arrivals import Arrivals
from dledger.celery.link import Link
from dledger.celery.names import Binding
from dledger.celery.payload import has_expired, published, to_payload
from dledger.celery.tails import Place, Tail, place_now
from dledger.errors import DLedgerError
from dledger.message import ReceivedMessage

logger = logging.getLogger(__name__)

IDLE_MAX_S: Final = 3600.0
MAILBOXES_MAX: Final = 10_000
_WAITING_MAX: Final = 10_000


class Mailbox:
    """One such queue: what has arrived, and who wants it."""

    def __init__(self, link: Link, idle_max_s: float) -> None:
        self.idle_max_s = idle_max_s
        self.idle_since_s = time.monotonic()
        self._link = link
        self._places: dict[str, Place] = {}
        self._binding = asyncio.Lock()
        self._tail: Tail | None = None
        self._payloads: deque[dict[str, Any]] = deque()
        self._arrivals: Arrivals | None = None
        self._reader: Callable[[dict[str, Any]], None] | None = None

    def __len__(self) -> int:
        return len(self._payloads)

    @property
    def is_read(self) -> bool:
        """Whether somebody reads it."""
        return self._reader is not None

    @property
    def is_idle(self) -> bool:
        """Whether nobody has read it for so long that nobody will."""
        return not self.is_read and time.monotonic() > self.idle_since_s + self.idle_max_s

    def bind(self, binding: Binding) -> None:
        """Gets what is published from now on."""
        self._link.run(self._bind(binding))

    async def _bind(self, binding: Binding) -> None:
        topic = binding.place.topic
        async with self._binding:
            place = self._places.get(topic)
            if place is None:
                place = await place_now(self._link, topic)
                place.bindings.append(binding)
                self._places[topic] = place
                if self._tail is not None:
                    self._tail.add(topic)
            elif binding not in place.bindings:
                place.bindings.append(binding)
                if self._tail is not None:
                    self._tail.ask_again(topic)

    def consume(
        self,
        reader: Callable[[dict[str, Any]], None],
        arrivals: Arrivals,
        failed: Callable[[DLedgerError], None],
    ) -> None:
        """Has what arrives handed to a reader, by the connection of these arrivals."""
        self._arrivals, self._reader = arrivals, reader
        for _ in range(len(self._payloads)):
            arrivals.put(self._hand_over)
        self._link.run(self._open(failed))

    async def _open(self, failed: Callable[[DLedgerError], None]) -> None:
        await self._close()
        self._tail = self._new_tail(failed)
        await self._tail.start()

    def _new_tail(self, failed: Callable[[DLedgerError], None]) -> Tail:
        return Tail(
            self._link,
            self._places,
            deliver=self._arrived,
            failed=failed,
            is_full=lambda: len(self._payloads) > _WAITING_MAX,
        )

    def cancel(self) -> None:
        """Keeps what arrives for the next reader."""
        self._reader = self._arrivals = None
        self.idle_since_s = time.monotonic()
        self._link.run(self._close())

    async def _close(self) -> None:
        tail, self._tail = self._tail, None
        if tail is not None:
            await tail.close()

    def get(self) -> dict[str, Any] | None:
        """Returns the next one, if there is one."""
        if not self._payloads and self._tail is None:
            self._link.run(self._read_once())
        with contextlib.suppress(IndexError):
            return self._payloads.popleft()
        return None

    async def _read_once(self) -> None:
        tail = self._new_tail(lambda error: None)
        try:
            await tail.read_once()
        finally:
            await tail.close()

    def put_back(self, payload: dict[str, Any]) -> None:
        """Has a payload come again, first."""
        payload["properties"]["delivery_info"]["redelivered"] = True
        self._payloads.appendleft(payload)
        if self._arrivals is not None:
            self._arrivals.put(self._hand_over)

    def purge(self) -> int:
        """Drops what has arrived; returns how much."""
        count = len(self._payloads)
        self._payloads.clear()
        return count

    def _arrived(self, message: ReceivedMessage, bindings: Sequence[Binding]) -> None:
        try:
            payload = to_payload(message)
        except ValueError as error:
            logger.warning("malformed message skipped: topic=%s error=%s", message.topic, error)
            return
        how = published(payload)
        if has_expired(payload, message) or not any(binding.wants(*how) for binding in bindings):
            return
        self._payloads.append(payload)
        if self._arrivals is not None:
            self._arrivals.put(self._hand_over)

    def _hand_over(self) -> None:
        if self._reader is not None and self._payloads:
            self._reader(self._payloads.popleft())


def open_mailbox(link: Link, name: str, idle_max_s: float | None) -> Mailbox:
    """Returns the one of this name, which is made if need be; those that nobody will read go."""
    mailboxes = link.mailboxes
    found = mailboxes.get(name)
    if found is None:
        for other, mailbox in list(mailboxes.items()):
            is_full = len(mailboxes) >= MAILBOXES_MAX
            if mailbox.is_idle or (is_full and not mailbox.is_read):
                mailboxes.pop(other, None)
        found = mailboxes.setdefault(name, Mailbox(link, idle_max_s or IDLE_MAX_S))
    found.idle_since_s = time.monotonic()
    return found
