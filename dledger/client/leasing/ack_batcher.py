"""Batching of the acknowledgements of popped messages.

A request costs far more than one acknowledgement in it, so acknowledgements that arrive while
requests are in flight share the next BATCH_ACK_MESSAGE. A caller that acknowledges one message at a
time gets no extra latency. A caller can also let the broker wait briefly and commit several
requests together. Such requests are slow by design, so more of them may be in flight.
"""

from __future__ import annotations

import asyncio
import base64
from collections import Counter
from collections.abc import Awaitable, Sequence
from typing import Final

import msgspec

from dledger.client.cluster.session import ClientSession
from dledger.client.tasks import TaskSet
from dledger.codes import EXT_LINGER_MS, RequestCode, ResponseCode
from dledger.errors import BrokerResponseError, ClientClosedError, DLedgerError, ReceiptHandleError
from dledger.message import NORMAL_MARK, ReceiptHandle
from dledger.remoting.bodies.pop import BatchAckEntry, encode_batch_ack
from dledger.remoting.commands import Command, Ext
from dledger.remoting.pop_headers import AckMessageHeader
from dledger.runtime.lifecycle import start_task

BATCH_MAX: Final = 512
SPAN_MAX: Final = 1024  # offset range of the messages of one pop
IN_FLIGHT_MAX: Final = 2
LINGERING_MAX: Final = 16
_CLOSED: Final = "the client was closed during the acknowledgement; the message may be redelivered"
_BUSY: Final = (ResponseCode.SYSTEM_BUSY, ResponseCode.FLOW_CONTROL)


class _Ack(msgspec.Struct):
    handle: ReceiptHandle
    topic: str
    done: asyncio.Future[None]
    linger_ms: int


class AckBatcher:
    """The acknowledgement batches of one consumer group."""

    def __init__(self, session: ClientSession, group: str) -> None:
        self._session = session
        self._group = group
        self._waiting: dict[str, list[_Ack]] = {}  # by broker group
        self._in_flight: Counter[tuple[str, bool]] = Counter()  # by broker group and linger
        self._no_batch_support: set[str] = set()  # brokers without BATCH_ACK_MESSAGE
        self._tasks = TaskSet()

    def ack(self, handle: ReceiptHandle, topic: str, linger_ms: int = 0) -> asyncio.Future[None]:
        """Start to acknowledge a message. See `AsyncSimpleConsumer.ack` for the errors.

        Cancelling the future does not take the acknowledgement out of its batch.
        """
        if self._can_batch(handle):
            return self._add(handle, topic, linger_ms)
        return start_task(self._ack_one(handle, topic))

    async def ack_all(
        self, messages: Sequence[tuple[ReceiptHandle, str]], patience_s: float = 0.0
    ) -> list[DLedgerError | None]:
        """Acknowledge several messages.

        Args:
            messages: Pairs of receipt handle and topic.
            patience_s: How long the broker may wait in order to commit them with other
                acknowledgements.

        Returns:
            For each message, the error that `ack` would raise, or `None`.
        """
        linger_ms = round(patience_s * 1000)
        results = [self.ack(handle, topic, linger_ms) for handle, topic in messages]
        try:
            return [await error_of(result) for result in results]
        finally:
            for result in results:
                result.cancel()  # no effect on completed futures

    def _can_batch(self, handle: ReceiptHandle) -> bool:
        """Return whether the acknowledgement can be part of a batch."""
        is_usual = handle.retry_mark == NORMAL_MARK and 0 <= handle.offset - handle.start < SPAN_MAX
        return is_usual and handle.broker_name not in self._no_batch_support

    def _add(self, handle: ReceiptHandle, topic: str, linger_ms: int) -> asyncio.Future[None]:
        """Queue an acknowledgement and return a future for its outcome."""
        name = handle.broker_name
        loop = asyncio.get_running_loop()
        ack = _Ack(handle, topic, loop.create_future(), linger_ms)
        waiting = self._waiting.get(name)
        if waiting is not None:
            waiting.append(ack)
        else:
            self._waiting[name] = [ack]
            loop.call_soon(self._send, name)  # collects the acks of this loop iteration
        return ack.done

    def _send(self, name: str) -> None:
        """Send a broker group's next batch, unless too many requests are in flight.

        Every request calls this again when it completes.
        """
        waiting = self._waiting.get(name)
        if waiting is None:
            return
        linger_ms = min([ack.linger_ms for ack in waiting])
        kind = name, linger_ms > 0
        if self._in_flight[kind] >= (LINGERING_MAX if linger_ms else IN_FLIGHT_MAX):
            return
        batch, rest = waiting[:BATCH_MAX], waiting[BATCH_MAX:]
        if rest:
            self._waiting[name] = rest
        else:
            del self._waiting[name]
        self._in_flight[kind] += 1
        self._tasks.spawn(self._settle(name, batch, linger_ms), f"acknowledge {len(batch)}")

    async def _settle(self, name: str, batch: list[_Ack], linger_ms: int) -> None:
        try:
            if len(batch) == 1:
                await self._settle_one(batch[0])
            elif not await self._ack_batch(name, batch, linger_ms):
                await asyncio.gather(*(self._settle_one(ack) for ack in batch))
        except DLedgerError as error:
            for ack in batch:
                _fail(ack, error)
        finally:
            for ack in batch:
                if not ack.done.done():  # this task was cancelled
                    ack.done.set_exception(ClientClosedError(_CLOSED, definite=False))
            self._in_flight[name, linger_ms > 0] -= 1
            self._send(name)

    async def _settle_one(self, ack: _Ack) -> None:
        try:
            await self._ack_one(ack.handle, ack.topic)
        except DLedgerError as error:
            _fail(ack, error)
        else:
            _succeed(ack)

    async def _ack_batch(self, name: str, batch: list[_Ack], linger_ms: int) -> bool:
        """Send BATCH_ACK_MESSAGE; return `False` if the broker refuses any part of it.

        The response does not identify the refused entries.
        """
        try:
            await self._session.call_leader(
                name,
                RequestCode.BATCH_ACK_MESSAGE,
                {EXT_LINGER_MS: str(linger_ms)} if linger_ms else None,
                body=encode_batch_ack(name, _entries(self._group, batch)),
            )
        except BrokerResponseError as error:
            if error.code in _BUSY:
                raise  # single requests would only add load
            if error.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
                self._no_batch_support.add(name)
            return False
        for ack in batch:
            _succeed(ack)
        return True

    async def _ack_one(self, handle: ReceiptHandle, topic: str) -> None:
        header = AckMessageHeader(
            consumer_group=self._group,
            topic=topic,
            queue_id=handle.queue_id,
            handle=handle.encode(),
            queue_offset=handle.offset,
        )
        await call_with_handle(self._session, handle, RequestCode.ACK_MESSAGE, header)


async def call_with_handle(
    session: ClientSession,
    handle: ReceiptHandle,
    code: RequestCode,
    header: Ext,
) -> Command:
    """Send an acknowledgement or a lease change to the broker that issued `handle`.

    Raises:
        ReceiptHandleError: The handle is stale. The error is not `definite` if an earlier attempt
            timed out, since that attempt may have invalidated the handle.
        DLedgerError: See `ClientSession.call_leader`.
    """
    try:
        return await session.call_leader(handle.broker_name, code, header)
    except BrokerResponseError as error:
        if error.code == ResponseCode.NO_MESSAGE:
            stale = ReceiptHandleError(str(error))
            stale.definite = error.definite  # type: ignore[misc]
            raise stale from error
        raise


def _entries(group: str, batch: list[_Ack]) -> list[BatchAckEntry]:
    """Build the entries of a BATCH_ACK_MESSAGE request.

    Messages that one pop request returned from one queue share an entry, with a bitmap of their
    offsets.
    """
    bits: dict[tuple[str, int, int, int, int], int] = {}
    for ack in batch:
        handle = ack.handle
        key = (ack.topic, handle.queue_id, handle.start, handle.pop_ms, handle.revive_queue)
        bits[key] = bits.get(key, 0) | 1 << (handle.offset - handle.start)
    return [
        BatchAckEntry(
            group=group,
            topic=topic,
            start=start,
            queue_id=queue_id,
            revive_queue=revive_queue,
            pop_ms=pop_ms,
            bits=base64.b64encode(_bytes(found)).decode(),
        )
        for (topic, queue_id, start, pop_ms, revive_queue), found in bits.items()
    ]


def _bytes(bits: int) -> bytes:
    return bits.to_bytes((bits.bit_length() + 7) // 8, "little")


async def error_of(result: Awaitable[None]) -> DLedgerError | None:
    """Wait for an acknowledgement, and return its error if it fails."""
    try:
        await result
    except DLedgerError as error:
        return error
    return None


def _succeed(ack: _Ack) -> None:
    if not ack.done.done():
        ack.done.set_result(None)


def _fail(ack: _Ack, error: DLedgerError) -> None:
    if not ack.done.done():
        ack.done.set_exception(error)
