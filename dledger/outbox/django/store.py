"""The operations of a relay on Django's outbox table."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from django.db import Error, connections, transaction
from django.db.models import Exists, F, OuterRef, Q

from dledger.outbox.django.models import OutboxMessage
from dledger.outbox.rows import HOLD_MAX_MS, Failure, Row


class DjangoStore:
    """The outbox table in the database `using`. Implements `OutboxStore`."""

    errors: tuple[type[Exception], ...] = (Error,)

    def __init__(self, using: str = "default") -> None:
        self._using = using
        self._rows = OutboxMessage.objects.using(using)

    def claim(self, count_max: int, now_ms: int, until_ms: int) -> list[Row]:
        """Hold and return the oldest rows, except those of a key with a held row."""
        is_held = Q(held_until_ms__range=(now_ms + 1, now_ms + HOLD_MAX_MS))
        same_key = self._rows.filter(topic=OuterRef("topic"), shard_key=OuterRef("shard_key"))
        free = self._rows.filter(~is_held)
        oldest = free.filter(~Exists(same_key.filter(is_held))).order_by("id")
        with self._reconnecting():
            found = map(Row._make, oldest.values_list(*Row._fields)[:count_max])
            rows = [row._replace(message=bytes(row.message)) for row in found]
            if not rows:
                return []
            with transaction.atomic(self._using):
                claimed = free.filter(id__in=[row.id for row in rows])
                if claimed.update(held_until_ms=until_ms) != len(rows):
                    transaction.set_rollback(True, self._using)
                    return []
        return rows

    def finish(
        self, sent: Sequence[int], failures: Sequence[Failure], skipped: Sequence[int]
    ) -> None:
        """Delete the rows that were sent, hold those that failed, and release the skipped ones."""
        with self._reconnecting(), transaction.atomic(self._using):
            # Write first: SQLite cannot wait for a lock in a transaction that began with a read.
            self._rows.filter(id__in=[*sent, *skipped]).update(held_until_ms=0)
            self._rows.filter(id__in=sent).delete()
            for failure in failures:
                self._rows.filter(id=failure.id).update(
                    attempts=F("attempts") + 1,
                    error=failure.error,
                    held_until_ms=failure.retry_at_ms,
                )

    @contextmanager
    def _reconnecting(self) -> Iterator[None]:
        """Drop the connection after an error. Django does so only between HTTP requests."""
        try:
            yield
        except Error:
            connections[self._using].close()
            raise
