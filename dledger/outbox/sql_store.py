"""The operations of relays and operators on an outbox table, for any database library."""

from __future__ import annotations

import contextlib
import logging
import math
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Final, TypeVar

from dledger.errors import MessageRejectedError
from dledger.outbox import envelope
from dledger.outbox.budget import Budget
from dledger.outbox.claims import Claimer, settle
from dledger.outbox.queries import Connection, Layout, Queries, inspect_table
from dledger.outbox.rows import BLOCKED, READY, Backlog, Claim, Failure, Origin, StuckRow

logger = logging.getLogger(__name__)

T = TypeVar("T")

COUNTED_ROWS_MAX: Final = 100_000
_INSPECT_AGAIN_S: Final = 10.0


class Table:
    """What a process remembers about one outbox table. Each call gets a connection."""

    def __init__(self) -> None:
        self._claimer = Claimer()
        self._layout: Layout | None = None
        self._inspect_at = 0.0
        self._has_warned = False
        self._oldest = (0, 0)  # an id and its insertion time

    def claim(self, connection: Connection, budget: Budget, now_ms: int, until_ms: int) -> Claim:
        """Hold and return the next rows."""
        with self._queries(connection) as queries:
            if self._layout and not self._layout.indexes and not self._has_warned:
                self._has_warned = True
                logger.warning(
                    "the outbox table needs a migration, so each poll scans it; call "
                    "Outbox.migrate or run manage.py migrate: table=%s",
                    connection.table,
                )
            return self._claimer.claim(queries, budget, now_ms, until_ms)

    def finish(
        self,
        connection: Connection,
        sent: Sequence[int],
        failures: Sequence[Failure],
        skipped: Sequence[int],
        origins: Mapping[int, Origin] | None,
    ) -> None:
        """Delete the rows that were sent, hold those that failed, and release the skipped ones."""
        with self._queries(connection) as queries:
            with queries.reading():
                left = sent if sent and queries.topics(BLOCKED, None, 1) else ()
                keys = queries.keys_of([*left, *(failure.id for failure in failures)])
            with queries.writing():
                if origins is not None:
                    own = dict(queries.origins(origins).items() & origins.items())
                    sent = [row_id for row_id in sent if row_id in own]
                    failures = [failure for failure in failures if failure.id in own]
                    skipped = [row_id for row_id in skipped if row_id in own]
                queries.delete(sent)
                queries.record(failures)
                queries.set_state(skipped, READY)
            if keys:
                settle(queries, keys)

    def backlog(self, connection: Connection) -> Backlog:
        """Measure the waiting rows. A row that has no insertion time gets that of this call."""
        with self._queries(connection) as queries, queries.reading():
            first_id = queries.first_id()
            if first_id is None:
                return Backlog(0, None)
            if first_id != self._oldest[0]:
                inserted_ms = 0
                with contextlib.suppress(MessageRejectedError):
                    for row in queries.rows([first_id]):
                        inserted_ms = envelope.decode(row.message).inserted_ms
                self._oldest = (first_id, inserted_ms or int(time.time() * 1000))
            return Backlog(queries.count(COUNTED_ROWS_MAX), self._oldest[1])

    def stuck(
        self, connection: Connection, topic: str | None, ids: Collection[int], limit: int | None
    ) -> list[StuckRow]:
        """Return the oldest rows that have failed."""
        with self._queries(connection) as queries:
            return queries.stuck(topic, ids, limit)

    def retry(self, connection: Connection, ids: Collection[int]) -> int:
        """Make rows ready, and return how many there were."""
        with self._queries(connection) as queries, queries.writing():
            found = queries.lock(ids)
            queries.set_state(found, READY)
        return len(found)

    def drop(self, connection: Connection, ids: Collection[int]) -> int:
        """Delete rows, and return how many there were."""
        with self._queries(connection) as queries:
            with queries.writing():
                found = queries.lock(ids)
                keys = queries.keys_of(found)
                queries.delete(found)
            settle(queries, keys)
        return len(found)

    @contextlib.contextmanager
    def _queries(self, connection: Connection) -> Iterator[Queries]:
        layout = self._layout
        if layout is None or time.monotonic() >= self._inspect_at:
            layout = self._layout = inspect_table(connection)
            self._inspect_at = math.inf if layout.indexes else time.monotonic() + _INSPECT_AGAIN_S
        try:
            yield Queries(connection, layout)
        except Exception:
            self._layout = None  # a migration may have been reverted
            raise


class SqlStore(ABC):
    """An outbox table in an SQL database. Implements `OutboxStore`."""

    # Drivers, pools and their callbacks share no narrower base class.
    errors: tuple[type[Exception], ...] = (Exception,)

    def __init__(self) -> None:
        self._state = Table()

    def claim(
        self, count_max: int, now_ms: int, until_ms: int, *, budget: Budget | None = None
    ) -> Claim:
        """Hold and return rows, from each topic and key in turn, within the relay's `budget`."""
        return self._run(self._state.claim, budget or Budget(count_max), now_ms, until_ms)

    def finish(
        self,
        sent: Sequence[int],
        failures: Sequence[Failure],
        skipped: Sequence[int],
        *,
        origins: Mapping[int, Origin] | None = None,
    ) -> None:
        """Delete the rows that were sent, hold those that failed, and release the skipped ones.

        With `origins`, a row that has only the id in common with the claimed one is left alone.
        """
        self._run(self._state.finish, sent, failures, skipped, origins)

    def backlog(self) -> Backlog:
        """Return the number of rows, up to 100,000, and the insertion time of the oldest."""
        return self._run(self._state.backlog)

    def stuck(
        self, *, topic: str | None = None, ids: Collection[int] = (), limit: int | None = None
    ) -> list[StuckRow]:
        """Return the rows that have failed, oldest first. `topic` and `ids` narrow the choice."""
        return self._run(self._state.stuck, topic, ids, limit)

    def retry(self, ids: Collection[int]) -> int:
        """Have rows sent without waiting for their next attempt. Return how many were found."""
        return self._run(self._state.retry, ids)

    def drop(self, ids: Collection[int]) -> int:
        """Delete rows, which unblocks their keys. Return how many were found."""
        return self._run(self._state.drop, ids)

    @abstractmethod
    def _run(self, operation: Callable[..., T], *arguments: object) -> T:
        """Call an operation of `Table` with a connection."""
