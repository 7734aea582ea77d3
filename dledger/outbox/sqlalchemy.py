"""The outbox for SQLAlchemy 2.

outbox = Outbox(Base.metadata)
session.execute(outbox.insert(Message("orders", body), shard_key=customer))

with Relay(outbox.store(engine)) as relay:
    relay.run()
"""

from __future__ import annotations

import datetime
from collections.abc import Sequence

import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError

from dledger.message import Message
from dledger.outbox.rows import HOLD_MAX_MS, TABLE_NAME, Failure, Row, new_dedup_id, new_row

_BODY_BYTES_MAX = 8 << 20  # makes MySQL choose a large enough type


class Outbox:
    """An outbox table.

    Attributes:
        table: The table. `metadata.create_all` and Alembic create it like the application's own.
    """

    def __init__(self, metadata: sa.MetaData, name: str = TABLE_NAME) -> None:
        """Define the table `name` in `metadata`."""
        self.table = sa.Table(
            name,
            metadata,
            sa.Column("id", sa.BigInteger().with_variant(sa.Integer, "sqlite"), primary_key=True),
            sa.Column("dedup_id", sa.String(256), nullable=False, default=new_dedup_id),
            sa.Column("topic", sa.String(255), nullable=False),
            sa.Column("shard_key", sa.String(255)),
            sa.Column("message", sa.LargeBinary(_BODY_BYTES_MAX), nullable=False),
            sa.Column("attempts", sa.Integer, nullable=False, default=0),
            sa.Column("error", sa.Text, nullable=False, default=""),
            sa.Column("held_until_ms", sa.BigInteger, nullable=False, default=0, index=True),
            sqlite_autoincrement=True,  # a slow relay must not delete a new row under an old id
        )

    def insert(
        self,
        message: Message,
        *,
        shard_key: str | None = None,
        delay: float | datetime.timedelta | None = None,
        deliver_at: float | datetime.datetime | None = None,
        priority: int | None = None,
    ) -> sa.Insert:
        """Return the statement that adds a message. Execute it in the application's transaction.

        It works with a `Session`, a `Connection` and their asyncio forms. The arguments are those
        of `AsyncProducer.send`; `delay` counts from this call.

        Raises:
            InvalidParameterError, MessageRejectedError: The message or an argument is invalid.
        """
        columns = new_row(
            message, shard_key=shard_key, delay=delay, deliver_at=deliver_at, priority=priority
        )
        return self.table.insert().values(columns)

    def store(self, engine: sa.Engine) -> EngineStore:
        """Return the table in a database, for a `Relay`."""
        return EngineStore(self.table, engine)


class EngineStore:
    """An outbox table in the database of an engine. Implements `OutboxStore`."""

    errors: tuple[type[Exception], ...] = (DBAPIError,)

    def __init__(self, table: sa.Table, engine: sa.Engine) -> None:
        self._table = table
        self._engine = engine

    def claim(self, count_max: int, now_ms: int, until_ms: int) -> list[Row]:
        """Hold and return the oldest rows, except those of a key with a held row."""
        table, other = self._table, self._table.alias("other")
        hold = (now_ms + 1, now_ms + HOLD_MAX_MS)
        is_free = ~table.c.held_until_ms.between(*hold)
        is_key_held = sa.exists().where(
            other.c.held_until_ms.between(*hold),
            other.c.topic == table.c.topic,
            other.c.shard_key == table.c.shard_key,
        )
        oldest = sa.select(*(table.c[name] for name in Row._fields)).where(is_free, ~is_key_held)
        with self._engine.connect() as connection:
            found = connection.execute(oldest.order_by(table.c.id).limit(count_max))
            rows = list(map(Row._make, found))
            if not rows:
                return []
            claim = table.update().where(table.c.id.in_([row.id for row in rows]), is_free)
            if connection.execute(claim.values(held_until_ms=until_ms)).rowcount != len(rows):
                return []  # rolled back
            connection.commit()
        return rows

    def finish(
        self, sent: Sequence[int], failures: Sequence[Failure], skipped: Sequence[int]
    ) -> None:
        """Delete the rows that were sent, hold those that failed, and release the skipped ones."""
        table = self._table
        with self._engine.begin() as connection:
            connection.execute(table.delete().where(table.c.id.in_(sent)))
            for failure in failures:
                failed = table.update().where(table.c.id == failure.id)
                connection.execute(
                    failed.values(
                        attempts=table.c.attempts + 1,
                        error=failure.error,
                        held_until_ms=failure.retry_at_ms,
                    )
                )
            if skipped:
                release = table.update().where(table.c.id.in_(skipped))
                connection.execute(release.values(held_until_ms=0))
