"""The second half of a send through the outbox: from a row to the broker."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from dledger.client.hooks import EVERYWHERE, SendHook, SendHookRunner
from dledger.client.producer.producer import AsyncProducer
from dledger.codes import Refusal
from dledger.errors import DLedgerError
from dledger.message import Message
from dledger.model import MessageQueue
from dledger.outbox.envelope import Envelope
from dledger.outbox.hooks import RewrittenTwiceError, hooks_left, id_keeper, restarted
from dledger.outbox.rows import Origin, Row


class RelayProducer(AsyncProducer):
    """The producer of a relay.

    It leaves out the global hooks that ran when a message's row was inserted. It does not wait out
    a refusal while the messages behind the refused ones could be stored.
    """

    def __init__(self, group: str, *, hooks: Sequence[SendHook] = (), **arguments: Any) -> None:
        super().__init__(group, hooks=hooks, **arguments)
        self._own_hooks = hooks
        self._global_hooks = EVERYWHERE.send
        self._sender.is_final = _spares_other_sends
        self.session.creates_topics_cautiously = True  # new queues would reorder the keys

    def _hooked(
        self, messages: Sequence[Message], future: asyncio.Future[Any], *, is_half: bool = False
    ) -> Sequence[Message]:
        if self._sends is None:
            return messages
        own = (*self._own_hooks, id_keeper(messages))
        rows = [each for each in messages if isinstance(each, Envelope)]
        rewritten = messages if any(row.is_rewritten for row in rows) else ()
        left = hooks_left(self._global_hooks, rows[0].hooks if rows else (), rewritten)
        client_id = self.session.client_id
        try:
            return SendHookRunner(own, self.group, left).begin(messages, client_id, future)
        except RewrittenTwiceError:
            originals = [restarted(row.original, row) for row in rows if row.original is not None]
            if len(originals) < len(messages):
                raise
        runner = SendHookRunner(own, self.group, self._global_hooks)
        return runner.begin(originals, client_id, future)


@dataclass
class Sent:
    """The outcome of sending rows. A row is skipped if an earlier row of its key has failed.

    Attributes:
        origins: Which row each of the ids stands for.
    """

    stored: list[int] = field(default_factory=list)
    failed: list[tuple[Row, Exception]] = field(default_factory=list)
    skipped: list[int] = field(default_factory=list)
    origins: dict[int, Origin] = field(default_factory=dict, compare=False)

    def of(self, ids: Collection[int]) -> Sent:
        """Return the outcomes of some of the rows."""
        return Sent(
            [row_id for row_id in self.stored if row_id in ids],
            [(row, error) for row, error in self.failed if row.id in ids],
            [row_id for row_id in self.skipped if row_id in ids],
            {row_id: self.origins[row_id] for row_id in ids},
        )

    def add(
        self,
        *,
        stored: Sequence[Row] = (),
        failed: Sequence[tuple[Row, Exception]] = (),
        skipped: Sequence[Row] = (),
    ) -> None:
        """Add the outcomes of rows."""
        self.stored += [row.id for row in stored]
        self.failed += failed
        self.skipped += [row.id for row in skipped]
        rows = (*stored, *(row for row, _ in failed), *skipped)
        self.origins.update((row.id, Origin(row.topic, row.dedup_id)) for row in rows)


class Way(NamedTuple):
    """How a row is sent. The rows of a batch must agree in it."""

    queue: MessageQueue | int | None
    shard_key: str | None
    hooks: tuple[str, ...]


class Chain:
    """Rows that must be stored in order: those of one key, or a single row without a key.

    Attributes:
        rows: The rows that are not stored yet.
        way: How the first row is sent.
        error: Why the first of `rows` has failed.
    """

    def __init__(self, rows: list[Row]) -> None:
        self.rows = rows
        self.topic = rows[0].topic
        self.error: Exception | None = None
        self._messages: list[tuple[Way, Message]] = []
        try:
            for row in rows:
                message = row.decode()
                self._messages.append((_way(row, message), message))
        except DLedgerError as error:
            self.error = error  # of the row that follows the decoded ones
        self.way = self._messages[0][0] if self._messages else Way(None, None, ())

    async def send(self, producer: AsyncProducer, on_stored: Callable[[list[Row]], None]) -> None:
        """Send the rows until one fails, as atomic batches where they allow it."""
        try:
            while self._messages:
                way, batch = self._next_batch(producer.config.batch_bytes_max)
                if len(batch) > 1 and await _is_stored_as_batch(producer, batch, way):
                    on_stored(self._take(len(batch)))
                    continue
                while batch:
                    await producer.send(batch.pop(0), queue=way.queue, shard_key=way.shard_key)
                    on_stored(self._take(1))
        except Exception as error:  # a hook may raise anything
            self.error = error

    def report_rest(self, sent: Sent) -> None:
        """Add the outcomes of the rows that are not stored to `sent`."""
        failed = [] if self.error is None else [(self.rows[0], self.error)]
        sent.add(failed=failed, skipped=self.rows[len(failed) :])

    def _next_batch(self, bytes_max: int) -> tuple[Way, list[Message]]:
        """Return at least one message. A nearly full disk could refuse a larger batch for good."""
        first, batch = self._messages[0][0], list[Message]()
        for (way, message), row in zip(self._messages, self.rows, strict=False):
            bytes_max -= len(row.message)
            if way != first or (batch and bytes_max < 0):
                break
            batch.append(message)
        return first, batch

    def _take(self, count: int) -> list[Row]:
        taken, self.rows = self.rows[:count], self.rows[count:]
        del self._messages[:count]
        return taken


def chains_of(rows: Iterable[Row]) -> list[Chain]:
    """Group rows by topic and key."""
    groups: dict[object, list[Row]] = defaultdict(list)
    for row in rows:
        groups[row.id if row.shard_key is None else (row.topic, row.shard_key)].append(row)
    return [Chain(group) for group in groups.values()]


async def send_rows(producer: AsyncProducer, rows: Sequence[Row]) -> Sent:
    """Send rows, those of one key in order and the rest concurrently."""
    chains, sent = chains_of(rows), Sent()
    sends = (chain.send(producer, lambda stored: sent.add(stored=stored)) for chain in chains)
    await asyncio.gather(*sends)
    for chain in chains:
        chain.report_rest(sent)
    return sent


async def _is_stored_as_batch(producer: AsyncProducer, messages: list[Message], way: Way) -> bool:
    """Return False if single sends should find out which of the messages can be stored."""
    now = asyncio.get_running_loop().time
    began = now()
    try:
        await producer.send_batch(messages, queue=way.queue, shard_key=way.shard_key)
    except Exception as error:  # a hook may raise anything
        is_passing = isinstance(error, DLedgerError) and error.retryable
        if is_passing and now() - began >= producer.config.send_timeout_s / 2:
            raise  # the first message alone would wait as long
        return False
    return True


def _spares_other_sends(refusal: Refusal | None, count: int) -> bool:
    """Return whether a refusal would not hit a single or smaller message, or an undelayed one."""
    if refusal is Refusal.BACKLOG_FULL:
        return count > 1
    return refusal in (Refusal.BACKLOG_NEARLY_FULL, Refusal.TIMERS_FULL, Refusal.BOUND_QUEUE_FULL)


def _way(row: Row, message: Message) -> Way:
    if isinstance(message, Envelope) and message.inserted_ms:
        return Way(message.queue, message.shard_key, message.hooks)
    return Way(None, row.shard_key, ())
