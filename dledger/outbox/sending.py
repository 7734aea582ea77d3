"""The second half of a send through the outbox: from a row to the broker."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from typing import Any, NamedTuple

from dledger.client.hooks import EVERYWHERE, SendHook, SendHookRunner
from dledger.client.producer.producer import AsyncProducer
from dledger.errors import BrokerResponseError, DLedgerError, MessageRejectedError
from dledger.message import Message
from dledger.model import MessageQueue
from dledger.outbox.envelope import Envelope, hook_name
from dledger.outbox.rows import Row


class RelayProducer(AsyncProducer):
    """A producer that leaves out the global hooks that ran when a message's row was inserted."""

    def __init__(self, group: str, *, hooks: Sequence[SendHook] = (), **arguments: Any) -> None:
        super().__init__(group, hooks=hooks, **arguments)
        self._own_hooks = hooks
        self._global_hooks = EVERYWHERE.send

    def _hooked(
        self, messages: Sequence[Message], future: asyncio.Future[Any], *, is_half: bool = False
    ) -> Sequence[Message]:
        if self._sends is None:
            return messages
        done = messages[0].hooks if isinstance(messages[0], Envelope) else ()
        left = [hook for hook in self._global_hooks if hook_name(hook) not in done]
        runner = SendHookRunner(self._own_hooks, self.group, left)
        return runner.begin(messages, self.session.client_id, future)


@dataclass
class Sent:
    """The outcome of sending rows. A row is skipped if an earlier row of its key has failed."""

    stored: list[int] = field(default_factory=list)
    failed: list[tuple[Row, Exception]] = field(default_factory=list)
    skipped: list[int] = field(default_factory=list)


class Way(NamedTuple):
    """How a row is sent. The rows of a batch must agree in it."""

    queue: MessageQueue | int | None
    shard_key: str | None
    hooks: tuple[str, ...]


class Chain:
    """Rows that must be stored in order: those of one key, or a single row without a key.

    Attributes:
        way: How the first row is sent.
        error: Why the first row that is not stored has failed.
    """

    def __init__(self, rows: list[Row]) -> None:
        self.rows = rows
        self._stored = 0
        self.error: Exception | None = None
        self._messages: list[tuple[Way, Message]] = []
        try:
            for row in rows:
                message = row.decode()
                self._messages.append((_way(row, message), message))
        except DLedgerError as error:
            self.error = error  # of the row that follows the decoded ones
        self.way = self._messages[0][0] if self._messages else Way(None, None, ())

    async def send(self, producer: AsyncProducer, on_stored: Callable[[], None]) -> None:
        """Send the rows until one fails, as atomic batches where they allow it."""
        try:
            for way, pairs in groupby(self._messages, key=lambda pair: pair[0]):
                messages = [message for _, message in pairs]
                if len(messages) > 1 and await _is_stored_as_batch(producer, messages, way):
                    self._stored += len(messages)
                    on_stored()
                    continue
                for message in messages:
                    await producer.send(message, queue=way.queue, shard_key=way.shard_key)
                    self._stored += 1
                    on_stored()
        except Exception as error:  # a hook may raise anything
            self.error = error

    def report(self, sent: Sent) -> None:
        """Add the outcome of each row to `sent`."""
        unsent = self.rows[self._stored :]
        sent.stored += [row.id for row in self.rows[: self._stored]]
        if self.error is not None:
            sent.failed.append((unsent.pop(0), self.error))
        sent.skipped += [row.id for row in unsent]


def chains_of(rows: Iterable[Row]) -> list[Chain]:
    """Group rows by topic and key."""
    groups: dict[object, list[Row]] = defaultdict(list)
    for row in rows:
        groups[row.id if row.shard_key is None else (row.topic, row.shard_key)].append(row)
    return [Chain(group) for group in groups.values()]


async def send_rows(producer: AsyncProducer, rows: Sequence[Row]) -> Sent:
    """Send rows, those of one key in order and the rest concurrently."""
    chains, sent = chains_of(rows), Sent()
    await asyncio.gather(*(chain.send(producer, lambda: None) for chain in chains))
    for chain in chains:
        chain.report(sent)
    return sent


async def _is_stored_as_batch(producer: AsyncProducer, messages: list[Message], way: Way) -> bool:
    try:
        await producer.send_batch(messages, queue=way.queue, shard_key=way.shard_key)
    except (MessageRejectedError, BrokerResponseError):
        return False  # too large, a delayed message, or a row that the broker rejects
    except DLedgerError:
        raise
    except Exception:
        return False  # a hook refused one of the messages
    return True


def _way(row: Row, message: Message) -> Way:
    if isinstance(message, Envelope) and message.inserted_ms:
        return Way(message.queue, message.shard_key, message.hooks)
    return Way(None, row.shard_key, ())
