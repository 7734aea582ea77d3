"""The outbox for SQLAlchemy 2.

outbox = Outbox(Base.metadata)
session.execute(outbox.insert(Message("orders", body), shard_key=customer))

with Relay(outbox.store(engine)) as relay:
    relay.run()
"""

from __future__ import annotations

import datetime
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, overload

import sqlalchemy as sa
from sqlalchemy.dialects.mysql import MEDIUMBLOB
from sqlalchemy.schema import conv

from dledger.arguments import checked_methods
from dledger.client.config import ProducerConfig
from dledger.client.hooks import SendHook
from dledger.message import Message
from dledger.model import MessageQueue
from dledger.outbox import queries
from dledger.outbox.budget import Budget
from dledger.outbox.new_rows import prepare_row
from dledger.outbox.queries import BY_KEY, BY_STATE, MYSQL, POSTGRESQL
from dledger.outbox.rows import TABLE_NAME, Backlog, Claim, Failure, Origin, new_dedup_id
from dledger.outbox.sql_store import SqlStore, Table
from dledger.prepared_statements import unprepared

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncEngine


# MySQL needs a type that is large enough, under the name by which Alembic reads it back.
_MESSAGE_TYPE = sa.LargeBinary(8 << 20).with_variant(MEDIUMBLOB(), "mysql", "mariadb")


@checked_methods
class Outbox:
    """An outbox table.

    Attributes:
        table: The table. `metadata.create_all` and Alembic create it like the application's own.
    """

    def __init__(
        self,
        metadata: sa.MetaData,
        name: str = TABLE_NAME,
        *,
        hooks: Sequence[SendHook] = (),
        config: ProducerConfig | None = None,
    ) -> None:
        """Define the table `name` in `metadata`.

        Args:
            metadata, name: Where to define the table.
            hooks: Send hooks that `insert` runs, after the global ones.
            config: The relay's settings, if its `message_bytes_max` is not the default.
        """
        self._hooks = hooks
        self._config = config
        self._indexes = {  # `conv` shortens a name that is too long for the database
            BY_STATE: sa.Index(conv(f"{name}_by_state"), *BY_STATE),
            BY_KEY: sa.Index(conv(f"{name}_by_key"), *BY_KEY),
        }
        self.table = sa.Table(
            name,
            metadata,
            sa.Column("id", sa.BigInteger().with_variant(sa.Integer, "sqlite"), primary_key=True),
            sa.Column("dedup_id", sa.String(256), nullable=False, default=new_dedup_id),
            sa.Column("topic", sa.String(255), nullable=False),
            sa.Column("shard_key", sa.String(255)),
            sa.Column("message", _MESSAGE_TYPE, nullable=False),
            sa.Column("attempts", sa.Integer, nullable=False, default=0),
            sa.Column("error", sa.Text, nullable=False, default=""),
            sa.Column("held_until_ms", sa.BigInteger, nullable=False, default=0, index=True),
            *self._indexes.values(),
            sqlite_autoincrement=True,  # a slow relay must not delete a new row under an old id
            mysql_engine="InnoDB",  # the server's default engine may lack transactions
            mariadb_engine="InnoDB",
        )
        sa.event.listen(self.table, "after_create", _set_collation)

    def insert(
        self,
        message: Message,
        *,
        queue: MessageQueue | int | None = None,
        shard_key: str | None = None,
        delay: float | datetime.timedelta | None = None,
        deliver_at: float | datetime.datetime | None = None,
        priority: int | None = None,
        dedup_id: str | None = None,
    ) -> sa.Insert:
        """Return the statement that adds a message. Execute it in the application's transaction.

        It works with a `Session`, a `Connection` and their asyncio forms. The arguments are those
        of `AsyncProducer.send`. The send hooks run in this call, and `delay` counts from it.

        Raises:
            InvalidParameterError, MessageRejectedError: The message or an argument is invalid.
        """
        row = prepare_row(
            message,
            queue=queue,
            shard_key=shard_key,
            delay=delay,
            deliver_at=deliver_at,
            priority=priority,
            dedup_id=dedup_id,
            hooks=self._hooks,
            config=self._config,
        )
        # Each execution of the statement encodes a message with an id of its own.
        encoded = sa.bindparam("message", callable_=row.encode, type_=_MESSAGE_TYPE)
        return self.table.insert().values(**row.columns, message=encoded)

    def migrate(self, connection: sa.Connection) -> None:
        """Bring an existing table up to date. Further calls do nothing.

        This adds the missing indexes and, on MySQL and MariaDB, sets an exact collation and the
        engine InnoDB. It keeps the rows, and leaves the commit to the caller. In Alembic, pass
        `op.get_bind()`.
        """
        adapter = _Connection(self.table, connection)
        if adapter.vendor == MYSQL and not (
            queries.has_exact_collation(adapter) and adapter.has_innodb()
        ):
            _set_collation(self.table, connection)
        existing = adapter.indexes()
        for columns, index in self._indexes.items():
            if columns not in existing:
                index.create(connection)

    @overload
    def store(self, engine: sa.Engine) -> EngineStore: ...

    @overload
    def store(self, engine: AsyncEngine) -> AsyncEngineStore: ...

    def store(self, engine: sa.Engine | AsyncEngine) -> EngineStore | AsyncEngineStore:
        """Return the table in a database, for a `Relay` or, if async, an `AsyncRelay`."""
        if hasattr(engine, "sync_engine"):  # importing the class needs greenlet
            return AsyncEngineStore(self.table, engine)  # type: ignore[arg-type]
        return EngineStore(self.table, engine)


class EngineStore(SqlStore):
    """An outbox table in the database of an engine. Implements `OutboxStore`."""

    def __init__(self, table: sa.Table, engine: sa.Engine) -> None:
        super().__init__()
        self._table = table
        self._engine = engine

    def _run[T](self, operation: Callable[..., T], *arguments: object) -> T:
        with self._engine.connect() as connection:
            return _run(connection, self._table, operation, *arguments)


class AsyncEngineStore:
    """An outbox table in the database of an `AsyncEngine`. Implements `AsyncOutboxStore`."""

    errors = SqlStore.errors

    def __init__(self, table: sa.Table, engine: AsyncEngine) -> None:
        self._state = Table()
        self._table = table
        self._engine = engine

    async def claim(
        self, count_max: int, now_ms: int, until_ms: int, *, budget: Budget | None = None
    ) -> Claim:
        """See `SqlStore.claim`."""
        return await self._run(self._state.claim, budget or Budget(count_max), now_ms, until_ms)

    async def finish(
        self,
        sent: Sequence[int],
        failures: Sequence[Failure],
        skipped: Sequence[int],
        *,
        origins: Mapping[int, Origin] | None = None,
    ) -> set[int]:
        """See `SqlStore.finish`."""
        return await self._run(self._state.finish, sent, failures, skipped, origins)

    async def backlog(self) -> Backlog:
        """See `SqlStore.backlog`."""
        return await self._run(self._state.backlog)

    async def _run[T](self, operation: Callable[..., T], *arguments: object) -> T:
        async with self._engine.connect() as connection:
            return await connection.run_sync(_run, self._table, operation, *arguments)


class _Connection:
    """Implements `queries.Connection`."""

    is_nested = False

    def __init__(self, table: sa.Table, connection: sa.Connection) -> None:
        self._connection = connection
        self._name, self._schema = table.name, connection.schema_for_object(table)
        self.vendor = _vendor(connection)
        self.table = ".".join(map(self._quote, filter(None, (self._schema, self._name))))

    def execute(self, sql: str, parameters: Mapping[str, object]) -> Sequence[Sequence[Any]]:
        # Statements with lists of ids would push the application's out of the engine's cache.
        uncached = {"compiled_cache": None}
        result = self._connection.execute(sa.text(sql), parameters, execution_options=uncached)
        return result.all() if result.returns_rows else ()

    @contextmanager
    def transaction(self) -> Iterator[None]:
        self._connection.rollback()  # ends the transaction that a query has begun
        with self._connection.begin():
            yield

    def indexes(self, without: Collection[str] = ()) -> dict[tuple[str, ...], str]:
        found = sa.inspect(self._connection).get_indexes(self._name, self._schema)
        return {
            tuple(map(str, index["column_names"])): self._quote(index["name"] or "")
            for index in found
            if index["name"] not in without
        }

    def has_innodb(self) -> bool:
        """Return whether a MySQL table has the storage engine InnoDB."""
        sql = (
            "SELECT engine FROM information_schema.tables "
            "WHERE table_schema = COALESCE(:schema, DATABASE()) AND table_name = :name"
        )
        rows = self.execute(sql, {"schema": self._schema, "name": self._name})
        return [row[0] for row in rows] == ["InnoDB"]

    def _quote(self, name: str) -> str:
        return self._connection.dialect.identifier_preparer.quote(name)


def _run[T](
    connection: sa.Connection, table: sa.Table, operation: Callable[..., T], *arguments: object
) -> T:
    if _vendor(connection) in (POSTGRESQL, MYSQL):
        # Whatever the engine's level: see no uncommitted row and, if possible, lock no gap.
        level = "REPEATABLE READ" if _logs_statements(connection) else "READ COMMITTED"
        connection.execution_options(isolation_level=level)
    try:
        with unprepared(connection.connection.driver_connection):
            return operation(_Connection(table, connection), *arguments)
    except sa.exc.DBAPIError:
        if _vendor(connection) in (POSTGRESQL, MYSQL):
            connection.invalidate()  # it may lead to a former primary, which is now read-only
        raise


def _logs_statements(connection: sa.Connection) -> bool:
    """Return whether MySQL's binary log has the format that forbids writes at READ COMMITTED."""
    if _vendor(connection) != MYSQL:
        return False
    with connection.begin():
        query = sa.text("SELECT @@log_bin AND @@binlog_format = 'STATEMENT'")
        return bool(connection.scalar(query))


def _vendor(connection: sa.Connection) -> str:
    return MYSQL if connection.dialect.name == "mariadb" else connection.dialect.name


def _set_collation(table: sa.Table, connection: sa.Connection, **_event: object) -> None:
    if _vendor(connection) == MYSQL:
        is_mariadb = getattr(connection.dialect, "is_mariadb", False)
        sql = queries.exact_collation_sql("%(fullname)s", is_mariadb=is_mariadb)
        connection.execute(sa.DDL(sql).against(table))  # type: ignore[no-untyped-call]
