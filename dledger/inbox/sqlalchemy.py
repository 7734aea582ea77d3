"""The inbox for SQLAlchemy 2.

inbox = Inbox(Base.metadata)

with Session.begin() as session:
    if inbox.record(session, message):
        session.add(Posting(...))
"""

from __future__ import annotations

import datetime
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

import sqlalchemy as sa
from sqlalchemy.dialects import mysql, postgresql, sqlite
from sqlalchemy.orm import Session, scoped_session

from dledger.errors import InvalidParameterError
from dledger.inbox.commit_guard import CommitGuard
from dledger.inbox.identity import ID_LENGTH, row_id
from dledger.inbox.table import (
    CLEAN_UP_ROWS,
    TABLE_NAME,
    age_s,
    is_new,
    no_transaction_error,
    now_sql,
)
from dledger.inbox.watch import Watch
from dledger.message import ReceivedMessage
from dledger.prepared_statements import unprepared

if TYPE_CHECKING:  # these need greenlet
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession

_guards: WeakKeyDictionary[sa.Connection, CommitGuard] = WeakKeyDictionary()


class Inbox:
    """An inbox table in PostgreSQL, MariaDB, MySQL or SQLite.

    Attributes:
        table: The table. `metadata.create_all` and Alembic create it like the application's own.
    """

    def __init__(self, metadata: sa.MetaData, name: str = TABLE_NAME) -> None:
        """Define the table `name` in `metadata`."""
        self.table = sa.Table(
            name,
            metadata,
            sa.Column("id", sa.String(ID_LENGTH), primary_key=True),
            sa.Column("recorded_at_s", sa.BigInteger, nullable=False, index=True),
            mysql_engine="InnoDB",  # the server's default engine may lack transactions
            mariadb_engine="InnoDB",
        )

    def record(
        self,
        transaction: sa.Connection | Session | scoped_session[Any],
        message: ReceivedMessage,
        *,
        scope: str | None = None,
        key: str | None = None,
    ) -> bool:
        """Record a message in the handler's transaction, and return whether it is new.

        Call it before the handler's other statements. If an open transaction has recorded a copy,
        the call waits for that transaction to end. A duplicate leaves the transaction usable.

        Roll the record back if you give the message back: with `nack`, `suspend`, `reject`, or
        `change_invisible_duration` without `extend`. Otherwise the commit raises
        `InvalidParameterError` and rolls back everything, since the retry would be skipped. So it
        does after a failed `ack_and_send`, and after a caught error that has ended the transaction.
        If a handler returns without a commit or a rollback, the message is delivered again.

        Args:
            transaction: The connection or session that makes the handler's changes.
            message: The received message.
            scope: Each scope sees a message once. The default is the message's consumer group.
            key: Identifies the message within its topic, instead of its unique key and content.
                The lite topics of a parent count as one topic.

        Raises:
            InvalidParameterError: An argument is invalid, or a rollback might not undo the record.
            sqlalchemy.exc.DBAPIError: An error of the database, such as a deadlock. Roll back, and
                let the message be delivered again.
        """
        identity = row_id(message, scope, key)
        connection = self._connection(transaction)
        insert = self._insert(connection.dialect.name, identity)
        if not connection.in_transaction():
            connection.begin()  # as the insert would; a listener may turn autocommit off then
        if _commits_each_statement(connection):
            raise no_transaction_error("use a connection that is not in autocommit mode")
        guard = _guards.get(connection)
        if _savepoint_may_commit(connection) and not (guard and guard.recorded):
            raise InvalidParameterError(
                "cannot record a message in a savepoint, because sqlite3 may commit it when the "
                "savepoint ends: record it before the savepoint, or connect with "
                "isolation_level=None and send BEGIN from a listener for the event 'begin'"
            )
        with unprepared(connection.connection.driver_connection):
            count = connection.execute(insert.execution_options(preserve_rowcount=True)).rowcount
        watch = Watch(message, identity)
        if not is_new(count):
            if guard and (self.table, identity) in guard.recorded:
                guard.add_copy(watch)
            else:
                watch.note(None)
            return False
        if guard is None:
            guard = _guards[connection] = CommitGuard(connection)
        guard.add(connection, self.table, identity, watch)
        if not isinstance(transaction, sa.Connection):
            guard.follow(transaction() if isinstance(transaction, scoped_session) else transaction)
        return True

    async def record_async(
        self,
        transaction: AsyncConnection | AsyncSession,
        message: ReceivedMessage,
        *,
        scope: str | None = None,
        key: str | None = None,
    ) -> bool:
        """Do the same as `record`, with SQLAlchemy's asyncio classes."""
        if not hasattr(transaction, "run_sync"):
            raise InvalidParameterError(
                f"cannot record a message with a {type(transaction).__name__}: pass the handler's "
                "AsyncConnection or AsyncSession, or use record"
            )
        return await transaction.run_sync(self.record, message, scope=scope, key=key)

    def clean_up(self, engine: sa.Engine, *, older_than: datetime.timedelta) -> int:
        """Delete old rows in short transactions, and return their number.

        A message that is delivered again after its row was deleted counts as new.

        Raises:
            InvalidParameterError: `older_than` is not a timedelta of at least a second.
        """
        with engine.connect() as connection:
            return self._clean_up(connection, older_than)

    async def clean_up_async(self, engine: AsyncEngine, *, older_than: datetime.timedelta) -> int:
        """Do the same as `clean_up`, with an `AsyncEngine`."""
        async with engine.connect() as connection:
            return await connection.run_sync(self._clean_up, older_than)

    def _connection(self, transaction: object) -> sa.Connection:
        if isinstance(transaction, sa.Connection):
            return transaction
        if isinstance(transaction, Session | scoped_session):
            return transaction.connection(bind_arguments={"clause": self.table.insert()})
        raise InvalidParameterError(
            f"cannot record a message with a {type(transaction).__name__}: pass the handler's "
            "Connection or Session, or use record_async"
        )

    def _insert(self, dialect: str, identity: str) -> sa.Insert:
        table = self.table
        row = {"id": identity, "recorded_at_s": sa.literal_column(now_sql(dialect))}
        if dialect == "postgresql":
            return postgresql.insert(table).values(row).on_conflict_do_nothing(None, [table.c.id])
        if dialect == "sqlite":
            return sqlite.insert(table).values(row).on_conflict_do_nothing([table.c.id])
        insert = mysql.insert(table).values(row)
        return insert.on_duplicate_key_update(recorded_at_s=table.c.recorded_at_s + 1)

    def _clean_up(self, connection: sa.Connection, older_than: datetime.timedelta) -> int:
        table, age = self.table, age_s(older_than)
        now = sa.literal_column(now_sql(connection.dialect.name), sa.BigInteger)
        before_s, at_s = (
            connection.execute(sa.select(now)).scalar_one() - age,
            table.c.recorded_at_s,
        )
        oldest = sa.select(table.c.id).where(at_s < before_s).order_by(at_s)
        # `+ 0` keeps InnoDB off the index of ages, where it would wait for open transactions.
        delete = table.delete().where(table.c.id == sa.bindparam("old"), at_s + 0 < before_s)
        count = 0
        with unprepared(connection.connection.driver_connection):
            while ids := connection.scalars(oldest.limit(CLEAN_UP_ROWS)).all():
                connection.execute(delete, [{"old": each} for each in ids])
                connection.commit()
                count += len(ids)
        return count


def _savepoint_may_commit(connection: sa.Connection) -> bool:
    """By default sqlite3 sends no BEGIN before a savepoint, which then is the whole transaction."""
    if connection.dialect.name != "sqlite" or not connection.in_nested_transaction():
        return False
    driver: Any = connection.connection.driver_connection
    return driver.isolation_level is not None and getattr(driver, "autocommit", None) is not False


def _commits_each_statement(connection: sa.Connection) -> bool:
    """Ask the driver, since autocommit can be turned on without SQLAlchemy's knowledge."""
    driver: Any = connection.connection.driver_connection
    if connection.dialect.name == "sqlite":
        is_on = driver.isolation_level is None or getattr(driver, "autocommit", None) is True
        return is_on and not driver.in_transaction
    if hasattr(driver, "get_autocommit"):  # most drivers for MySQL
        return bool(driver.get_autocommit())
    adapted: Any = connection.connection.dbapi_connection
    return bool(adapted.autocommit)
