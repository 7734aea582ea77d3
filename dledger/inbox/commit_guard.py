"""The listeners that follow a SQLAlchemy transaction with inbox records to its end."""

from __future__ import annotations

from typing import Final

import sqlalchemy as sa
from sqlalchemy.sql import expression

from dledger.inbox.table import probe, rolled_back_error
from dledger.inbox.watch import Watch
from dledger.message.delivery_state import RecordState
from dledger.prepared_statements import unprepared

_SAVEPOINT_ENDS: Final = (expression.ReleaseSavepointClause, expression.RollbackToSavepointClause)


class CommitGuard:
    """The guard of one connection.

    It refuses the commit of a message that was given back, and that of a transaction that has
    failed. It keeps the state of each record current.

    Attributes:
        recorded: The messages that the current transaction has recorded, by table and row id.
    """

    def __init__(self, connection: sa.Connection) -> None:
        self.recorded: dict[tuple[sa.Table, str], Watch] = {}
        self._probe = probe(connection.dialect.name)
        self._later_savepoints: set[str] = set()  # than that of the probe
        self._pending: list[Watch] = []  # including those of duplicates
        for name in ("commit", "prepare_twophase", "commit_twophase"):
            sa.event.listen(connection, name, self._check)
        for name in ("rollback", "rollback_twophase"):
            sa.event.listen(connection, name, self._roll_back)
        if self._probe.begin:
            sa.event.listen(connection, "after_execute", self._keep_probe)

    def add(self, connection: sa.Connection, table: sa.Table, identity: str, watch: Watch) -> None:
        """Guard a record that was just inserted."""
        if not self.recorded:
            self._begin_probe(connection)
        self.recorded[table, identity] = watch
        self.add_copy(watch)

    def add_copy(self, watch: Watch) -> None:
        """Follow a duplicate whose record belongs to the current transaction."""
        self._pending.append(watch)
        watch.note(RecordState.PENDING)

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


def _has_row(connection: sa.Connection, table: sa.Table, identity: str) -> bool:
    """Return False if a savepoint has undone the record."""
    return connection.execute(table.select().where(table.c.id == identity)).first() is not None
