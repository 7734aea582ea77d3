"""The relay, which sends the rows of an outbox and deletes them.

Neither uniqueness nor order depends on locks. A row has a deduplication id, and is sent only with
or after the earlier rows of its key. Two relays that send the same rows thus store each once, in
order. Relays hold the rows that they are sending only to avoid repeating each other's work.
"""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from dledger.client.producer.producer import AsyncProducer
from dledger.client.retry import backoff_s
from dledger.client.sync.background_loop import BlockingClient
from dledger.errors import BrokerResponseError, ConfigError, DLedgerError, MessageRejectedError
from dledger.outbox.rows import HOLD_MAX_MS, Failure, OutboxStore, Row

logger = logging.getLogger(__name__)

RETRY_MIN_S: Final = 0.5
RETRY_MAX_S: Final = 30.0
COUNT_MAX: Final = 900  # below the 999 parameters that old versions of SQLite allow
_ERROR_LENGTH_MAX: Final = 500


@dataclass
class Sent:
    """The outcome of sending rows. A row is skipped if an earlier row of its key has failed."""

    stored: list[int] = field(default_factory=list)
    failed: list[tuple[Row, DLedgerError]] = field(default_factory=list)
    skipped: list[int] = field(default_factory=list)


async def send_rows(producer: AsyncProducer, rows: Sequence[Row]) -> Sent:
    """Send rows, those of one topic and shard key in order and the rest concurrently."""
    chains: dict[object, list[Row]] = defaultdict(list)
    for row in rows:
        chains[row.id if row.shard_key is None else (row.topic, row.shard_key)].append(row)
    sent = Sent()
    await asyncio.gather(*(_send_chain(producer, chain, sent) for chain in chains.values()))
    return sent


async def _send_chain(producer: AsyncProducer, rows: list[Row], sent: Sent) -> None:
    """Send rows as one atomic batch if they allow it, and else one after another."""
    shard_key, at = rows[0].shard_key, 0
    try:
        if len(rows) > 1:
            try:
                await producer.send_batch([row.decode() for row in rows], shard_key=shard_key)
                at = len(rows)
            except (MessageRejectedError, BrokerResponseError):
                pass  # too large, a delayed message, or a row that the broker rejects
        while at < len(rows):
            await producer.send(rows[at].decode(), shard_key=shard_key)
            at += 1
    except DLedgerError as error:
        sent.failed.append((rows[at], error))
    sent.stored += [row.id for row in rows[:at]]
    sent.skipped += [row.id for row in rows[at + 1 :]]


class Relay(BlockingClient[AsyncProducer]):
    """A blocking client that sends the rows of an outbox. Any number of relays may run.

        with Relay(store) as relay:
            relay.run()

    A row that cannot be sent is retried for ever, and holds back the later rows of its key. Its
    columns `attempts` and `error` show why. The database is used in the caller's thread only.
    """

    def __init__(
        self,
        store: OutboxStore,
        *,
        count_max: int = 500,
        poll_s: float = 0.1,
        hold_s: float = 10.0,
        group: str = "outbox-relay",
        **producer: Any,
    ) -> None:
        """Validate the arguments without connecting.

        Args:
            store: The outbox table.
            count_max: The maximum number of rows in one round, at most 900.
            poll_s: The pause after a round that found no rows.
            hold_s: How long other relays leave the rows of a round alone, at most 600 s. The rows
                of a relay that dies wait this long.
            group, producer: The arguments of `AsyncProducer`, such as `nameserver`.

        Raises:
            ConfigError, InvalidParameterError: An argument is invalid.
        """
        for name, value, limit in (
            ("count_max", count_max, COUNT_MAX),
            ("poll_s", poll_s, 3600),
            ("hold_s", hold_s, HOLD_MAX_MS // 1000),
        ):
            if not 0 < value <= limit:
                raise ConfigError(name, value, f"must be above 0 and at most {limit}")
        super().__init__(f"relay {group}", AsyncProducer(group, **producer))
        self._store = store
        self._count_max = count_max
        self._poll_s = poll_s
        self._hold_s = hold_s
        self._stopping = threading.Event()

    def run(self) -> None:
        """Send rows until `stop`. Errors of the database are logged, and the relay tries again."""
        failures = 0
        while not self._stopping.is_set():
            try:
                pause_s = 0.0 if self.run_once() else self._poll_s
                failures = 0
            except self._store.errors as error:
                failures += 1
                pause_s = backoff_s(failures, self._poll_s, RETRY_MAX_S)
                logger.warning("cannot use the outbox table, will retry: error=%s", error)
            self._stopping.wait(pause_s)

    def run_once(self) -> int:
        """Send one round of rows, and return the number that were sent and deleted.

        Raises:
            Exception: An error of the database. No message is lost.
        """
        self._loop.check_running()
        rows = self._store.claim(self._count_max, _in_ms(0), _in_ms(self._hold_s))
        if not rows:
            return 0
        sent = self._loop.run(send_rows(self._inner, rows))
        if sent.failed:
            row, error = sent.failed[0]
            logger.warning(
                "cannot send rows of the outbox, will retry: rows=%d first_id=%d topic=%s error=%s",
                *(len(sent.failed), row.id, row.topic, error),
            )
        self._store.finish(sent.stored, [_failure(*each) for each in sent.failed], sent.skipped)
        return len(sent.stored)

    def stop(self) -> None:
        """Make `run` return after the current round. Thread-safe."""
        self._stopping.set()

    def close(self) -> None:
        """Stop and disconnect. Further calls do nothing."""
        self.stop()
        super().close()


def _failure(row: Row, error: DLedgerError) -> Failure:
    text = "".join(filter(str.isprintable, str(error)[:_ERROR_LENGTH_MAX]))
    return Failure(row.id, text, _in_ms(backoff_s(row.attempts + 1, RETRY_MIN_S, RETRY_MAX_S)))


def _in_ms(seconds: float) -> int:
    """Return the wall time, in milliseconds, after this many seconds."""
    return int((time.time() + seconds) * 1000)
