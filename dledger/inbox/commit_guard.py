"""The listeners that follow a SQLAlchemy transaction with inbox records to its end."""

from __future__ import annotations

import sys
from typing import Final

import sqlalchemy as sa
from sqlalchemy.orm import Session, SessionTransaction
from sqlalchemy.pool import ConnectionPoolEntry, Pool, PoolResetState
from sqlalchemy.sql import expression
from sqlalchemy.util import await_only

from dledger.inbox.table import probe, rolled_back_error
from dledger.inbox.watch import Watch
from dledger.message.delivery_state import RecordState
from dledger.prepared_statements import unprepared

_GUARD: Final = "dledger_inbox_guard"  # in `Connection.info`
_GUARDS: Final = "dledger_inbox_guards"  # in `Session.info`
_SAVEPOINT_ENDS: Final = (expression.ReleaseSavepointClause, expression.RollbackToSavepointClause)


class CommitGuard:
    """The guard of one connection.

    It refuses the commit of a message that was given back, and that of a transaction that has
    failed. It keeps the state of each record current.

    A record that is rolled back is abandoned, so that its message is retried, unless the
    application knows of the rollback. It does if it gets an exception or calls `rollback`.

    Attributes:
        recorded: The messages that the current transaction has recorded, by table and row id.
    """

    def __init__(self, connection: sa.Connection) -> None:
        self.recorded: dict[tuple[sa.Table, str], Watch] = {}
        self._probe = probe(connection.dialect.name)
        self._later_savepoints: set[str] = set()  # than that of the probe
        self._pending: list[Watch] = []  # including those of duplicates
        self._undone: list[Watch] = []  # by the last rollback
        self._is_async = connection.dialect.is_async
        for name in ("commit", "prepare_twophase", "commit_twophase"):
            sa.event.listen(connection, name, self._check)
        for name in ("rollback", "rollback_twophase"):
            sa.event.listen(connection, name, self._roll_back)
        if self._probe.begin:
            sa.event.listen(connection, "after_execute", self._keep_probe)

    def add(self, connection: sa.Connection, table: sa.Table, identity: str, watch: Watch) -> None:
        """Guard a record that was just inserted."""
        if not self.recorded:
            self._undone, connection.info[_GUARD] = [], self
            self._begin_probe(connection)
        self.recorded[table, identity] = watch
        self.add_copy(watch)

    def add_copy(self, watch: Watch) -> None:
        """Follow a duplicate whose record belongs to the current transaction."""
        self._pending.append(watch)
        watch.note(RecordState.PENDING)

    def follow(self, session: Session) -> None:
        """Also watch the end of a session's transaction.

        A failed flush rolls back at once. If the handler catches the error, its block ends later.
        """
        if _GUARDS not in session.info:
            sa.event.listen(session, "after_transaction_end", CommitGuard._end_session)
            sa.event.listen(session, "after_soft_rollback", CommitGuard._roll_back_session)
        current = (each for each in session.info.get(_GUARDS, ()) if each.recorded)
        session.info[_GUARDS] = {*current, self}

    @staticmethod
    def _end_session(session: Session, transaction: SessionTransaction) -> None:
        if transaction.parent is None:
            for guard in session.info[_GUARDS]:
                guard._abandon_if_unnoticed()

    @staticmethod
    def _roll_back_session(session: Session, transaction: SessionTransaction) -> None:
        if transaction.parent is None:
            for guard in session.info[_GUARDS]:
                guard._accept_rollback()

    def _abandon_if_unnoticed(self) -> None:
        if self._undone and not (sys.exception() or (self._is_async and await_only(_is_raising()))):
            for watch in self._undone:
                watch.note(RecordState.ABANDONED)

    def _accept_rollback(self) -> None:
        while self._undone:
            self._undone.pop().accept_rollback()

    def _begin_probe(self, connection: sa.Connection) -> None:
        self._later_savepoints.clear()
        if self._probe.begin:
            connection.exec_driver_sql(self._probe.begin)

    def _keep_probe(self, connection: sa.Connection, statement: object, *_: object) -> None:
        """Begin the probe again if it has ended with an enclosing savepoint."""
        if not self.recorded:
            return
        if isinstance(statement, expression.SavepointClause):
            self._later_savepoints.add(statement.ident)
        elif isinstance(statement, _SAVEPOINT_ENDS):
            if statement.ident in self._later_savepoints:
                self._later_savepoints.remove(statement.ident)
            else:
                self._begin_probe(connection)

    def _end(self, record: RecordState | None) -> None:
        pending, self._pending, self.recorded = self._pending, [], {}
        for watch in pending:
            watch.note(record)

    def _roll_back(self, *_: object) -> None:
        self._undone = [each for each in self._pending if not each.is_abandoned]
        self._end(RecordState.ROLLED_BACK)

    def _check(self, connection: sa.Connection, *_: object) -> None:
        if not self.recorded:
            return
        try:
            with unprepared(connection.connection.driver_connection):
                self._check_alive(connection)
                for (table, identity), watch in self.recorded.items():
                    if (refusal := watch.refusal()) and _has_row(connection, table, identity):
                        raise refusal
        except Exception:
            self._roll_back()
            if not connection.invalidated:
                connection.connection.rollback()  # SQLAlchemy takes a failed commit for one
            raise
        self._end(None)

    def _check_alive(self, connection: sa.Connection) -> None:
        try:
            connection.exec_driver_sql(self._probe.check).close()
        except sa.exc.DBAPIError as error:
            if error.connection_invalidated:
                raise
            raise rolled_back_error() from error


@sa.event.listens_for(Pool, "reset")
def _on_close(_driver: object, entry: ConnectionPoolEntry | None, reset: PoolResetState) -> None:
    """Abandon the records of a connection that is closed in the middle of its transaction."""
    guard = entry.info.pop(_GUARD, None) if entry is not None else None
    if guard is not None and reset.transaction_was_reset:
        guard._abandon_if_unnoticed()


def _has_row(connection: sa.Connection, table: sa.Table, identity: str) -> bool:
    """Return False if a savepoint has undone the record."""
    return connection.execute(table.select().where(table.c.id == identity)).first() is not None


async def _is_raising() -> bool:
    """Ask in the handler's coroutine, since SQLAlchemy's greenlet does not see its exception."""
    return sys.exception() is not None
