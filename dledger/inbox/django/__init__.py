"""The inbox for Django. Add `"dledger.inbox.django"` to `INSTALLED_APPS`, and migrate.

    with inbox.atomic(message) as is_new:
        if is_new:
            Posting.objects.create(...)

`manage.py dledger_clean_inbox` deletes old rows.
"""

from __future__ import annotations

import datetime
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

from django.db import DEFAULT_DB_ALIAS, Error, connections, transaction

from dledger.django_transactions import atomic_depth, check_default_is_meant
from dledger.errors import InvalidParameterError
from dledger.inbox.identity import row_id
from dledger.inbox.table import (
    CLEAN_UP_ROWS,
    TABLE_NAME,
    age_s,
    is_new,
    no_transaction_error,
    now_sql,
    probe,
    rolled_back_error,
)
from dledger.inbox.watch import Watch
from dledger.message import ReceivedMessage
from dledger.message.delivery_state import RecordState

__all__ = ["atomic", "clean_up"]

# The ORM cannot tell whether an insert that ignores conflicts has added its row.
_INSERT = "INSERT INTO {table} (id, recorded_at_s) VALUES (%s, {now}) {if_known}"
_IF_KNOWN = "ON CONFLICT (id) DO NOTHING"
_IF_KNOWN_MYSQL = "ON DUPLICATE KEY UPDATE recorded_at_s = recorded_at_s + 1"
_EXISTS = "SELECT 1 FROM {table} WHERE id = %s"
_IS_COMMITTED = "SELECT 1 WHERE txid_status(%s) = 'committed'"
_OLDEST = "SELECT id FROM {table} WHERE recorded_at_s < %s ORDER BY recorded_at_s LIMIT %s"
# `+ 0` keeps InnoDB off the index of ages, where it would wait for open transactions.
_DELETE = "DELETE FROM {table} WHERE id = %s AND recorded_at_s + 0 < %s"


@dataclass(slots=True)
class _Block:
    """An open `atomic` block.

    Attributes:
        is_shared: It encloses a block of another message, or is enclosed by one.
        error: Why it must not commit.
    """

    message: ReceivedMessage
    is_shared: bool = False
    error: InvalidParameterError | None = None


_open_blocks: WeakKeyDictionary[object, list[_Block]] = WeakKeyDictionary()  # by connection


@contextmanager
def _block(connection: object, message: ReceivedMessage) -> Iterator[_Block]:
    blocks = _open_blocks.setdefault(connection, [])
    blocks.append(_Block(message))
    if any(each.message is not message for each in blocks):
        for each in blocks:
            each.is_shared = True
    try:
        yield blocks[-1]
    finally:
        error = blocks.pop().error
        for each in blocks:  # also if the handler catches the error
            each.error = each.error or error


class _Commit:
    """The callback for the commit of a record. Django drops it at a rollback.

    Django also calls it if a caught error has ended an enclosing transaction, so it then asks the
    database. It never raises, since that would drop the application's callbacks.
    """

    def __init__(self, connection: Any, identity: str, watch: Watch, *, is_nested: bool) -> None:
        self._connection, self._watch, self._has_run = connection, watch, False
        self._query = (_EXISTS.format(table=TABLE_NAME), [identity]) if is_nested else None
        if is_nested and connection.vendor == "postgresql":  # `SET LOCAL` may choose the table
            with connection.cursor() as cursor:
                cursor.execute("SELECT txid_current()")
                self._query = _IS_COMMITTED, list(cursor.fetchone())
        watch.note(RecordState.PENDING)

    def __call__(self) -> None:
        self._has_run, is_committed = True, self._query is None
        if self._query is not None:
            with suppress(Error), self._connection.cursor() as cursor:
                cursor.execute(*self._query)
                is_committed = cursor.fetchone() is not None
        self._watch.note(None if is_committed else RecordState.ABANDONED)

    def __del__(self) -> None:
        if not self._has_run:
            self._watch.note(RecordState.ROLLED_BACK)


def _check_alive(connection: Any, sql: str) -> None:
    """Run the check of a probe. Django also refuses it if the block is marked for a rollback."""
    try:
        with connection.cursor() as cursor:
            cursor.execute(sql)
    except Error as error:
        raise rolled_back_error() from error


@contextmanager
def atomic(
    message: ReceivedMessage,
    *,
    scope: str | None = None,
    key: str | None = None,
    using: str | None = None,
) -> Iterator[bool]:
    """Open a `transaction.atomic` block, record a message in it, and yield whether it is new.

    If an open transaction has recorded a copy, this waits for that transaction to end. The block
    is rolled back, with the record, if it raises or if the message is given back in or before it:
    with `nack`, `suspend`, `reject`, or `change_invisible_duration` without `extend`. The message
    can then no longer be acknowledged. Nested blocks of different messages share their work, so if
    one of these messages is given back, its block and the enclosing ones raise instead.

    Args:
        message: The received message.
        scope: Each scope sees a message once. The default is the message's consumer group.
        key: Identifies the message within its topic, instead of its unique key and content.
            The lite topics of a parent count as one topic.
        using: The database that the handler changes. If it is omitted, it is "default", and the
            call raises if another database has a transaction or is chosen by a router.

    Raises:
        InvalidParameterError: An argument is invalid, the database has no transactions, autocommit
            is off, an `ack_and_send` in the block has not succeeded, a message of nested blocks was
            given back, or the block cannot commit after a caught error or `set_rollback`.
        django.db.Error: An error of the database, such as a deadlock. Let it fail the handler, so
            that the message is delivered again.
    """
    alias = using or DEFAULT_DB_ALIAS
    identity, connection = row_id(message, scope, key), connections[alias]
    if_known = _IF_KNOWN_MYSQL if connection.vendor == "mysql" else _IF_KNOWN
    insert = _INSERT.format(table=TABLE_NAME, now=now_sql(connection.vendor), if_known=if_known)
    if not connection.features.supports_transactions:
        raise no_transaction_error("use the storage engine InnoDB")
    is_nested = connection.in_atomic_block
    if not (connection.commit_on_exit if is_nested else connection.get_autocommit()):
        raise InvalidParameterError(
            f"cannot record a message in database {alias!r}, because no block commits while "
            "autocommit is off: set AUTOCOMMIT to True for the consumer"
        )
    with _block(connection, message) as block, transaction.atomic(alias):
        if using is None:
            check_default_is_meant("dledger_inbox.InboxRecord", "inbox.atomic(message, using={!r})")
        own_probe = probe(connection.vendor, len(connection.atomic_blocks))
        with connection.cursor() as cursor:
            cursor.execute(insert, [identity])
            is_added = is_new(cursor.rowcount)
            if is_added and own_probe.begin:
                cursor.execute(own_probe.begin)
        watch = Watch(message, identity)
        is_in_test_case = atomic_depth(connection) < len(connection.atomic_blocks)  # never commits
        if is_added and not is_in_test_case:
            transaction.on_commit(_Commit(connection, identity, watch, is_nested=is_nested), alias)
        else:
            watch.note(None)
        yield is_added
        if watch.is_given_back and block.is_shared:
            block.error = InvalidParameterError(
                f"cannot give back message {message.message_id} in nested inbox.atomic blocks, "
                "because that would undo the work of other messages: use the blocks one after "
                "another, or open no block for a message that you give back"
            )
        if block.error is not None:
            raise block.error
        if watch.is_given_back:
            transaction.set_rollback(True, alias)
            if is_added:
                watch.note(RecordState.ABANDONED)
        elif is_added:
            if refusal := watch.refusal():
                raise refusal
            _check_alive(connection, own_probe.check)


def clean_up(*, older_than: datetime.timedelta, using: str = "default") -> int:
    """Delete old rows in short transactions, and return their number.

    A message that is delivered again after its row was deleted counts as new.

    Raises:
        InvalidParameterError: `older_than` is not a timedelta of at least a second.
    """
    age, connection, count = age_s(older_than), connections[using], 0
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT {now_sql(connection.vendor)}")
        before_s = cursor.fetchone()[0] - age
        while True:
            cursor.execute(_OLDEST.format(table=TABLE_NAME), [before_s, CLEAN_UP_ROWS])
            rows = [(identity, before_s) for (identity,) in cursor.fetchall()]
            if not rows:
                return count
            with transaction.atomic(using):
                cursor.executemany(_DELETE.format(table=TABLE_NAME), rows)
            count += len(rows)
