"""The rules of an inbox table that do not depend on the database library. No I/O.

A row is the id of a message and `recorded_at_s`, a Unix time. All times come from the database's
clock, so a wrong clock in a consumer cannot make rows expire early.

An insert of a known id must not fail, since that would abort the caller's transaction. PostgreSQL
and SQLite have `ON CONFLICT DO NOTHING`. MySQL's `INSERT IGNORE` also hides other errors, so there
the insert adds a second to the existing row instead, which MySQL reports as two affected rows.

A handler may catch an error that has ended its whole transaction. PostgreSQL then refuses every
statement, but answers COMMIT with a silent rollback. MySQL and SQLite begin a new transaction, in
which only the loss of a savepoint shows what happened: another consumer may have added the row.
"""

from __future__ import annotations

import datetime
from typing import Final, NamedTuple

from dledger.errors import InvalidParameterError

TABLE_NAME: Final = "dledger_inbox"
CLEAN_UP_ROWS: Final = 500  # deleted in one transaction

_NOW_S: Final = {
    "postgresql": "CAST(FLOOR(EXTRACT(EPOCH FROM CLOCK_TIMESTAMP())) AS BIGINT)",
    "mysql": "UNIX_TIMESTAMP()",
    "mariadb": "UNIX_TIMESTAMP()",
    "sqlite": "CAST((JULIANDAY('now') - JULIANDAY('1970-01-01')) * 86400 AS INTEGER)",
}


def now_sql(dialect: str) -> str:
    """Return the SQL expression for the Unix time in seconds.

    Raises:
        InvalidParameterError: The database is not supported.
    """
    if dialect not in _NOW_S:
        raise InvalidParameterError(
            f"the inbox does not support {dialect}: use PostgreSQL, MariaDB, MySQL or SQLite"
        )
    return _NOW_S[dialect]


class Probe(NamedTuple):
    """A statement that follows the record, and one that fails if the transaction has ended."""

    begin: str | None
    check: str


def probe(dialect: str, number: int = 0) -> Probe:
    """Return the probe for a database. Nested probes need different numbers."""
    if dialect == "postgresql":
        return Probe(None, "SELECT 1")
    savepoint = f"SAVEPOINT {TABLE_NAME}_{number:d}"
    return Probe(savepoint, f"RELEASE {savepoint}")


def rolled_back_error() -> InvalidParameterError:
    """Return the error for a transaction that can no longer commit its record."""
    return InvalidParameterError(
        "the transaction with an inbox record has failed or ended, so the message must be "
        "delivered again: let database errors leave the block, and neither commit nor roll back "
        "inside it"
    )


def is_new(affected_rows: int) -> bool:
    """Return whether an insert added its row.

    Raises:
        InvalidParameterError: The driver did not tell. Skipping the message could then lose it.
    """
    if affected_rows not in (0, 1, 2):
        raise InvalidParameterError(
            f"the database driver reports {affected_rows} rows for an insert into the inbox: "
            "use a driver that counts the affected rows"
        )
    return affected_rows == 1


def age_s(older_than: datetime.timedelta) -> int:
    """Return the age in whole seconds beyond which rows are deleted.

    Raises:
        InvalidParameterError: The age is not a timedelta of at least a second.
    """
    second = datetime.timedelta(seconds=1)
    if not isinstance(older_than, datetime.timedelta) or older_than < second:
        raise InvalidParameterError(
            f"invalid age {older_than!r:.60}: pass a timedelta that is longer than any "
            "redelivery, such as timedelta(days=30)"
        )
    return -(-older_than // second)


def no_transaction_error(remedy: str) -> InvalidParameterError:
    """Return the error for a connection on which the record could not be rolled back."""
    return InvalidParameterError(
        "the inbox needs a transaction, or a message whose handler fails would stay recorded and "
        f"be lost: {remedy}"
    )
