"""RocketMQ message traces: records of each send and delivery, with time and duration.

Producers and consumers with `trace=True` write the records to RMQ_SYS_TRACE_TOPIC, as RocketMQ's
clients do. Tracing must never delay the traced operation. Records are buffered in memory and sent
in the background; they are dropped if the buffer is full or the send fails.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import secrets
from collections import deque
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from dledger.client.cluster.session import ClientSession
from dledger.client.results import SendResult
from dledger.codes import RequestCode
from dledger.errors import DLedgerError, InvalidParameterError, RouteNotFoundError
from dledger.message import Message, Property, ReceivedMessage, encode_properties
from dledger.message.ids import parse_offset_message_id
from dledger.message.payloads import encode_body
from dledger.message.trace import (
    CONSUMED,
    FAILED,
    TRACE_TOPIC,
    Delivered,
    Delivering,
    Published,
    Record,
    encode_trace,
)
from dledger.remoting.headers import SendMessageHeaderV2
from dledger.runtime.lifecycle import start_task

logger = logging.getLogger(__name__)

RECORDS_MAX: Final = 4096
RECORDS_PER_MESSAGE: Final = 100
FLUSH_S: Final = 0.5
CLOSE_S: Final = 2.0
_KEYS_LENGTH_MAX: Final = 8000
_GROUP: Final = "_INNER_TRACE_PRODUCER"


class DeliveryTrace(NamedTuple):
    """Trace id and start time of a delivery in progress."""

    request_id: str
    began_ms: int


class Tracer:
    """Buffer and background sender of one client's trace records. Recording is thread-safe."""

    def __init__(self, session: ClientSession, group: str) -> None:
        self._session = session
        self._group = group
        self._records: deque[Record] = deque()
        self._prefix = ""
        self._numbers = itertools.count()
        self._send_count = 0
        self._task: asyncio.Task[None] | None = None
        self._closing = asyncio.Event()
        self.dropped = 0

    def start(self) -> None:
        """Start the background sender. The session must already be started."""
        if self._task is None:
            self._prefix = secrets.token_hex(8)
            self._task = start_task(self._run(), f"trace {self._group}")

    async def close(self) -> None:
        """Flush the remaining records for up to `CLOSE_S`, then stop."""
        task, self._task = self._task, None
        if task is None:
            return
        self._closing.set()  # do not cancel: a batch may be in flight
        await asyncio.wait({task}, timeout=CLOSE_S)
        if not task.done():
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
            self.dropped += len(self._records)
        if self.dropped:
            logger.warning("trace records dropped: group=%s count=%d", self._group, self.dropped)

    # --- events -------------------------------------------------------------------------------

    def sending(
        self, messages: Sequence[Message], ids: Sequence[str], future: asyncio.Future[Any]
    ) -> None:
        """Record a send when its future completes.

        The future's result is a `SendResult` or a list of them, which is empty for a one-way send.
        """
        began_ms, began = self._session.wall_ms(), self._session.now_ms()
        sizes = [len(encode_body(each.body)) for each in messages]

        def decided(done: asyncio.Future[Any]) -> None:
            if done.cancelled():
                return
            failed = done.exception() is not None
            found = [] if failed else done.result()
            results: list[SendResult] = found if isinstance(found, list) else [found]
            for number, (message, message_id) in enumerate(zip(messages, ids, strict=True)):
                offset_id = results[number].offset_message_id if results else ""
                self._add(
                    Published(
                        time_ms=began_ms,
                        group=self._group,
                        topic=message.topic,
                        message_id=message_id,
                        tags=message.tags,
                        keys=" ".join(message.keys),
                        store_host=_host_of(offset_id),
                        size_bytes=sizes[number],
                        took_ms=self._session.now_ms() - began,
                        offset_message_id=offset_id,
                        success=not failed,
                    )
                )

        if messages[0].topic != TRACE_TOPIC:
            future.add_done_callback(decided)

    def handed(self, message: ReceivedMessage) -> DeliveryTrace:
        """Record that a message is being passed to a handler."""
        handed = DeliveryTrace(f"{self._prefix}{next(self._numbers):016X}", self._session.now_ms())
        self._add(
            Delivering(
                time_ms=self._session.wall_ms(),
                group=self._group,
                request_id=handed.request_id,
                message_id=message.message_id,
                retries=message.reconsume_times,
                keys=" ".join(message.keys),
            )
        )
        return handed

    def finished(self, handed: DeliveryTrace, message: ReceivedMessage, *, success: bool) -> None:
        """Record that a handler has finished with a message."""
        self._add(
            Delivered(
                request_id=handed.request_id,
                message_id=message.message_id,
                took_ms=self._session.now_ms() - handed.began_ms,
                success=success,
                keys=" ".join(message.keys),
                outcome=CONSUMED if success else FAILED,
                time_ms=self._session.wall_ms(),
                group=self._group,
            )
        )

    # --- internals ----------------------------------------------------------------------------

    def _add(self, record: Record) -> None:
        if len(self._records) >= RECORDS_MAX:
            self.dropped += 1
        else:
            self._records.append(record)

    async def _run(self) -> None:
        while self._records or not self._closing.is_set():
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(FLUSH_S):
                    await self._closing.wait()
            while self._records:
                await self._flush()

    async def _flush(self) -> None:
        count = min(len(self._records), RECORDS_PER_MESSAGE)
        batch = [self._records.popleft() for _ in range(count)]
        try:
            await self._send(batch)
        except asyncio.CancelledError:
            self.dropped += len(batch)
            raise
        except DLedgerError as error:
            self.dropped += len(batch)
            logger.debug(
                "cannot send trace records; they are dropped: group=%s error=%s", self._group, error
            )

    async def _send(self, batch: Sequence[Record]) -> None:
        route = await self._session.route(TRACE_TOPIC)
        names = self._session.prefer_led({queue.broker_name for queue in route.publish_queues})
        if not names:
            raise RouteNotFoundError(f"topic {TRACE_TOPIC} has no writable queue")
        self._send_count += 1
        header = SendMessageHeaderV2(
            producer_group=f"{_GROUP}-{self._group}"[:120],
            topic=TRACE_TOPIC,
            queue_id=-1,
            born_timestamp_ms=self._session.wall_ms(),
            properties=encode_properties({Property.KEYS: _keys(batch)}).decode(),
        )
        await self._session.call_leader(
            names[self._send_count % len(names)],
            RequestCode.SEND_MESSAGE_V2,
            header,
            encode_trace(batch),
        )


def _keys(batch: Sequence[Record]) -> str:
    """Return the message ids and keys under which a batch of records is indexed."""
    words: dict[str, None] = {}
    for record in batch:
        words.update(dict.fromkeys((record.message_id, *record.keys.split(" "))))
    words.pop("", None)
    text = ""
    for word in words:
        if len(text) + len(word) >= _KEYS_LENGTH_MAX:
            break
        text += f" {word}"
    return text[1:]


def _host_of(offset_id: str) -> str:
    try:
        ip, port, _ = parse_offset_message_id(offset_id.partition(",")[0])
    except InvalidParameterError, ValueError:
        return ""
    return f"{ip}:{port}"
