"""Handlers for LIST_TIMERS and LIST_HALVES (dledger extensions)."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from typing import Final

import msgspec

from broker.access.permissions import SEE, SEE_ALL, SUB, checks, of_topic
from broker.context import BrokerContext
from broker.handler_registry import HandledBy, handles
from broker.messages.copies import RETRY_REASON
from broker.replicated.transaction_table import HalfRow, kept_message, transactions_before
from broker.scheduling.background_reads import background_reads
from dledger.codes import TASK_DUE_PROPERTY
from dledger.codes import RequestCode as Code
from dledger.errors import OffsetOutOfRangeError
from dledger.message import Property, decode_stored
from dledger.message.dead_letter_ids import dead_letter_id
from dledger.remoting.admin_headers import ListTimersHeader
from dledger.remoting.bodies.backlogs import (
    HalfInfo,
    HalfList,
    TimerInfo,
    TimerList,
    encode_backlog_body,
)
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection
from store.state.timer_rows import DamagedTimerError, Timer

SHOWN_MAX: Final = 1000
_DATE_MAX_MS: Final = 253_402_128_000_000  # 9999-12-30, which is a date in every time zone
SCAN_COUNT_MAX: Final = 5000
SCAN_BYTES_MAX: Final = 8 * 1024 * 1024
STEP: Final = 50  # messages decoded per loop iteration
_ALL: Final = 1 << 62


class PendingMessagesHandlers:
    """Handlers that list delayed messages and uncommitted transactional messages. Leader only."""

    def __init__(self, context: BrokerContext) -> None:
        self._context = context

    @handles(
        Code.LIST_TIMERS,
        at=HandledBy.LEADER,
        requires=[checks("Sub or Get on the topic; without one lists those that the user may see")],
    )
    async def timers(self, connection: Connection, command: Command) -> None:
        """List delayed messages in order of delivery time.

        For a user with the Get permission on the cluster, the reported total counts all delayed
        messages. For other users it counts only the matching messages that they may see.
        """
        header = command.header(ListTimersHeader)
        if header.topic:
            self._context.require(command, of_topic(header.topic, SEE))
        store = self._context.store.timers
        total = store.count()
        sees_all = self._context.may(command, SEE_ALL)
        limit = min(max(1, header.count), SHOWN_MAX)
        named, key = header.topic.encode(), header.key.encode()
        topic_total = store.count_of(named) if named else None
        if header.unique_key:
            candidates = store.find(header.unique_key.encode())
            is_whole = True
        else:
            is_filtered = key or not (sees_all or named)
            candidates = store.due(
                _ALL,
                count_max=SCAN_COUNT_MAX if is_filtered else limit,
                bytes_max=SCAN_BYTES_MAX,
                topic=named or None,
            )
            is_whole = len(candidates) >= (total if topic_total is None else topic_total)
        found: list[TimerInfo] = []
        for part in _parts(candidates):
            for timer in part:
                try:
                    with background_reads():
                        stored = self._pending_message(timer.key)
                except DamagedTimerError:
                    if header.unique_key:
                        raise  # an empty list would say that the message is not waiting
                    stored, is_whole = None, False
                if stored is None or key not in stored:
                    continue  # cheap filter that avoids decoding
                info = _timer(timer, stored)
                if header.topic not in ("", info.topic):
                    continue
                if header.unique_key not in ("", info.unique_key):
                    continue
                if header.key and header.key not in info.keys.split():
                    continue
                if self._context.may(command, of_topic(info.topic, SEE)):
                    if header.with_message and not found:
                        self._context.require(command, of_topic(info.topic, SUB))
                        stored = bytes(self._context.numbering.messages(stored))
                        info = msgspec.structs.replace(info, stored=stored)
                    found.append(self._redacted(command, info))
            if sees_all and len(found) > limit:
                break
            await asyncio.sleep(0)
        is_counted = topic_total is not None and not (key or header.unique_key)
        body = TimerList(
            timers=found[:limit],
            total=total if sees_all else (topic_total or 0) if is_counted else len(found),
            is_total_exact=sees_all or is_counted or is_whole,
            topic_total=topic_total,
            is_whole=is_whole and len(found) <= limit,
        )
        connection.reply(command, body=encode_backlog_body(body))

    def _redacted(self, command: Command, info: TimerInfo) -> TimerInfo:
        """Remove the reason of a retry, unless the user may read the message that has failed."""
        topic = info.origin_topic or info.topic
        is_shown = not info.reason or self._context.may(command, of_topic(topic, SUB))
        return info if is_shown else msgspec.structs.replace(info, reason="")

    def _pending_message(self, key: bytes) -> bytes | None:
        """Return a timer's message from where it is now, or None if it is no longer pending."""
        timer = self._context.store.timers.get(key)
        return None if timer is None else self._context.timer_bodies.read(timer)

    @handles(
        Code.LIST_HALVES,
        at=HandledBy.LEADER,
        requires=[
            checks("any user; lists those that the user may see, by Sub or Get on their topics")
        ],
    )
    async def list_half_messages(self, connection: Connection, command: Command) -> None:
        """List the uncommitted (half) messages of open transactions, oldest first."""
        rows = self._context.store.rows
        opened = transactions_before(rows, _ALL, limit=SHOWN_MAX + 1)
        found: list[HalfInfo] = []
        for part in _parts(opened[:SHOWN_MAX]):
            for half_offset, half in part:
                info = half_info(self._context, half_offset, half)
                if info is not None and self._context.may(command, of_topic(info.topic, SEE)):
                    found.append(info)
            await asyncio.sleep(0)
        body = HalfList(halves=found, is_whole=len(opened) <= SHOWN_MAX)
        connection.reply(command, body=encode_backlog_body(body))


def half_info(context: BrokerContext, half_offset: int, half: HalfRow) -> HalfInfo | None:
    """Describe an open transaction, or return None if it has ended."""
    stored: bytes | memoryview | None = kept_message(context.store.rows, half_offset)
    if stored is None:
        try:
            with background_reads():
                stored = context.log.read(half.physical_offset, half.size_bytes)
        except OffsetOutOfRangeError:
            return None  # the transaction has ended in the meantime
    message = decode_stored(stored, decompress=False)
    named = message.properties
    # Convert the stored times from the group clock to wall time.
    clock = context.clock
    skew_ms = clock.wall_ms() - context.group_clock.now_ms()
    return HalfInfo(
        topic=named.get(Property.REAL_TOPIC, ""),
        producer_group=half.group,
        stored_ms=half.stored_ms + skew_ms,
        due_ms=half.due_ms + skew_ms,
        checks=half.checks,
        unique_key=message.unique_key,
        keys=" ".join(message.keys),
        tags=message.tags,
        size_bytes=len(message.body),
    )


def _timer(timer: Timer, stored: bytes) -> TimerInfo:
    message = decode_stored(stored, decompress=False)
    named = message.properties
    queue_id = named.get(Property.REAL_QUEUE_ID, "")
    letter = dead_letter_id(named)
    return TimerInfo(
        topic=named.get(Property.REAL_TOPIC, ""),
        queue_id=int(queue_id) if queue_id.isascii() and queue_id.isdigit() else 0,
        deliver_ms=timer.deliver_ms,
        unique_key=message.unique_key,
        offset_message_id=message.offset_message_id,
        keys=" ".join(message.keys),
        tags=message.tags,
        size_bytes=len(message.body),
        stored_ms=message.store_timestamp_ms,
        reconsume_times=message.reconsume_times,
        origin_id=letter.offset_message_id or named.get(Property.ORIGIN_MESSAGE_ID, ""),
        origin_topic=letter.topic or named.get(Property.RETRY_TOPIC, ""),
        reason=named.get(RETRY_REASON, ""),
        task_due_ms=_date_ms(named.get(TASK_DUE_PROPERTY, "")),
    )


def _date_ms(text: str) -> int:
    """Return a sender's time as one that can be displayed, or 0 if it is invalid."""
    return min(int(text), _DATE_MAX_MS) if text.isdecimal() and len(text) < 20 else 0


def _parts[T](items: Sequence[T]) -> Iterator[Sequence[T]]:
    for start in range(0, len(items), STEP):
        yield items[start : start + STEP]
