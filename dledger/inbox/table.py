"""The rules of an inbox table that do not depend on the database library. No I/O.

A row is the id of a message and `recorded_at_s`, a Unix time. All times come from the database's
clock, so a wrong clock in a consumer cannot make rows expire early.

An insert of a known id must not fail, since that would abort the caller's transaction. PostgreSQL
and SQLite have `ON CONFLICT DO NOTHING`. MySQL's `INSERT IGNORE` also hides other errors, so there
the insert adds a second to the existing row instead, which MySQL reports as two affected rows.
"""

from __future__ import annotations

import datetime
from typing import Final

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
