"""Tests of the inbox for SQLAlchemy, on PostgreSQL, MariaDB and SQLite."""

import asyncio
import contextlib
import itertools
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from dledger import Message, ReceivedMessage
from dledger.errors import InvalidParameterError
from dledger.inbox.sqlalchemy import Inbox
from tests.support.waiting import wait_until

NUMBERS = itertools.count()
DAY = timedelta(days=1)
WAITING = {
    "postgresql": "SELECT count(*) FROM pg_locks WHERE NOT granted",
    "mysql": "SELECT variable_value FROM information_schema.global_status "
    "WHERE variable_name = 'INNODB_ROW_LOCK_CURRENT_WAITS'",
}
on_servers = pytest.mark.parametrize("server", ["postgresql", "mariadb"], indirect=True)


def received(number=0):
    return ReceivedMessage(topic="deposits", body=b"", properties={"UNIQ_KEY": f"key{number}"})


class Bank:
    """An inbox, and a table with one row for each time that a handler took effect."""

    def __init__(self, server, folder):
        self.engine = sa.create_engine(server.url if server else f"sqlite:///{folder}/db")
        self.async_url = server.async_url if server else f"sqlite+aiosqlite:///{folder}/db"
        metadata, number = sa.MetaData(), next(NUMBERS)
        self.inbox = Inbox(metadata, f"inbox_{number}")
        self.effects = sa.Table(f"effects_{number}", metadata, sa.Column("name", sa.String(20)))
        metadata.create_all(self.engine)

    def handle(self, transaction, message, **options):
        is_new = self.inbox.record(transaction, message, **{"scope": "bank", **options})
        if is_new:
            transaction.execute(self.effects.insert().values(name=message.unique_key))
        return is_new

    def commit(self, message, engine=None, **options):
        with (engine or self.engine).begin() as connection:
            return self.handle(connection, message, **options)

    def names(self):
        with self.engine.connect() as connection:
            return sorted(connection.scalars(self.effects.select()))

    def age(self, days):
        column = self.inbox.table.c.recorded_at_s
        with self.engine.begin() as connection:
            connection.execute(self.inbox.table.update().values({column: column - days * 86_400}))

    def blocked(self):
        with self.engine.connect() as connection:
            return int(connection.scalar(sa.text(WAITING[self.engine.name])))


@pytest.fixture
def bank(server, tmp_path):
    bank = Bank(server, tmp_path)
    yield bank
    bank.engine.dispose()


def test_a_duplicate_is_skipped_and_leaves_the_transaction_usable(bank):
    assert bank.commit(received(1))
    with bank.engine.begin() as connection:
        found = [bank.handle(connection, received(number)) for number in (2, 1, 2, 3)]
    assert found == [True, False, False, True]
    assert bank.names() == ["key1", "key2", "key3"]


def test_a_rollback_removes_the_record(bank):
    with Session(bank.engine) as session:
        assert bank.handle(session, received())
    assert [bank.commit(received()), bank.commit(received())] == [True, False]
    assert bank.names() == ["key0"]


def test_a_session_records_in_the_database_of_the_inbox_table(bank):
    binds = {bank.inbox.table: bank.engine, bank.effects: bank.engine}
    session = scoped_session(sessionmaker(binds=binds))
    assert bank.handle(session, received())
    session.commit()
    session.remove()
    assert not bank.commit(received())


def test_keys_and_scopes_are_compared_exactly(bank):
    texts = ["a", "A", "á", "a ", "a\0", "'; --", "😀", "😁", "x" * 5000, "x" * 5000 + "y"]
    for expected in (True, False):
        assert {bank.commit(received(), key=text) for text in texts} == {expected}
        assert {bank.commit(received(), scope=text) for text in texts} == {expected}


def test_autocommit_is_refused(bank):
    by_option = bank.engine.execution_options(isolation_level="AUTOCOMMIT")
    setting = {"isolation_level": None} if bank.engine.name == "sqlite" else {"autocommit": True}
    by_driver = sa.create_engine(bank.engine.url, connect_args=setting, poolclass=sa.NullPool)
    for engine in (by_option, by_driver):
        with pytest.raises(InvalidParameterError, match="needs a transaction"):
            bank.commit(received(), engine)
    assert bank.commit(received())


@pytest.mark.parametrize("server", ["sqlite"], indirect=True)
def test_sqlite_may_begin_its_transactions_in_a_listener(bank):
    arguments = {"connect_args": {"isolation_level": None}, "poolclass": sa.NullPool}
    engine = sa.create_engine(bank.engine.url, **arguments)
    sa.event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))
    with engine.connect() as connection:
        assert bank.handle(connection, received())
    assert bank.commit(received(), engine)


@pytest.mark.parametrize("server", ["sqlite"], indirect=True)
def test_invalid_arguments_are_refused(bank):
    with pytest.raises(InvalidParameterError, match="with a Engine"):
        bank.handle(bank.engine, received())
    with pytest.raises(InvalidParameterError, match="pass the handler's AsyncConnection"):
        asyncio.run(bank.inbox.record_async(Session(), received(), scope="bank"))
    for message, options, text in [
        (Message("deposits", b""), {}, "pass one ReceivedMessage"),
        (ReceivedMessage(topic="deposits", body=b""), {}, "no unique key"),
        (received(), {"scope": ""}, "invalid scope"),
        (received(), {"scope": None}, "invalid scope"),  # no consumer has delivered it
        (received(), {"key": ""}, "invalid key"),
        (received(), {"key": 7}, "invalid key"),
    ]:
        with pytest.raises(InvalidParameterError, match=text):
            bank.commit(message, **options)
    for age in (30, timedelta(0), -DAY):
        with pytest.raises(InvalidParameterError, match="invalid age"):
            bank.inbox.clean_up(bank.engine, older_than=age)


@pytest.mark.parametrize("begin", [sa.Engine.begin, lambda engine: sessionmaker(engine).begin()])
def test_the_record_of_a_rejected_message_is_never_committed(bank, begin):
    message = received()
    with pytest.raises(InvalidParameterError, match="after nack"), begin(bank.engine) as each:
        bank.handle(each, message)
        message.nack()
    assert bank.commit(received(1))  # on the same pooled connection
    assert bank.commit(received())
    assert bank.names() == ["key0", "key1"]


def test_a_batch_may_reject_a_message_whose_savepoint_is_rolled_back(bank):
    good, bad = received(1), received(2)
    with bank.engine.begin() as connection:
        bank.handle(connection, good)
        with connection.begin_nested() as savepoint:
            bank.handle(connection, bad)
            savepoint.rollback()
        bad.nack()
    assert [bank.commit(received(1)), bank.commit(received(2))] == [False, True]


@on_servers
@pytest.mark.parametrize("level", ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"])
@pytest.mark.parametrize("first_commits", [True, False])
def test_copies_wait_for_the_first_and_one_takes_effect(bank, level, first_commits):
    engine = bank.engine.execution_options(isolation_level=level)

    def deliver():
        try:
            return bank.commit(received(), engine)
        except sa.exc.OperationalError:  # a deadlock or a serialization failure
            return bank.commit(received(), engine)

    with ThreadPoolExecutor() as pool, engine.connect() as first:
        assert bank.handle(first, received())
        copies = [pool.submit(deliver) for _ in range(2)]
        wait_until(lambda: bank.blocked() == 2, "both copies wait")
        assert bank.commit(received(1), engine)  # other messages do not
        first.commit() if first_commits else first.rollback()
        assert sum(copy.result() for copy in copies) == (0 if first_commits else 1)
    assert bank.names() == ["key0", "key1"]


def test_clean_up_deletes_only_old_rows_in_bounded_transactions(bank):
    with bank.engine.begin() as connection:
        for number in range(1100):
            bank.inbox.record(connection, received(number), scope="bank")
    bank.age(2)
    bank.commit(received(-1))
    bank.age(29)
    commits = []
    sa.event.listen(bank.engine, "commit", commits.append)
    assert bank.inbox.clean_up(bank.engine, older_than=30 * DAY) == 1100
    assert len(commits) == 3
    assert [bank.commit(received(-1)), bank.commit(received(0))] == [False, True]


@on_servers
def test_clean_up_does_not_wait_for_a_running_handler(bank):
    bank.commit(received(1))
    bank.age(2)
    with ThreadPoolExecutor() as pool, bank.engine.begin() as running:
        bank.handle(running, received(2))
        assert pool.submit(bank.inbox.clean_up, bank.engine, older_than=DAY).result(30) == 1


def test_asyncio(bank):
    async def main():
        engine, inbox = create_async_engine(bank.async_url, poolclass=sa.NullPool), bank.inbox
        async with engine.connect() as connection:
            assert await inbox.record_async(connection, received(), scope="bank")  # rolled back
        for expected in (True, False):
            async with AsyncSession(engine) as session, session.begin():
                assert await inbox.record_async(session, received(), scope="bank") is expected
        bad = received(1)
        with pytest.raises(InvalidParameterError, match="after nack"):
            async with engine.begin() as connection:
                assert await inbox.record_async(connection, bad, scope="bank")
                bad.nack()
        async with engine.execution_options(isolation_level="AUTOCOMMIT").begin() as connection:
            with pytest.raises(InvalidParameterError, match="needs a transaction"):
                await inbox.record_async(connection, received(1), scope="bank")
            with pytest.raises(InvalidParameterError, match="use record_async"):
                inbox.record(connection, received(1), scope="bank")
        bank.age(2)
        assert await inbox.clean_up_async(engine, older_than=DAY) == 1

    asyncio.run(main())


@pytest.mark.parametrize("server", ["sqlite"], indirect=True)
def test_a_savepoint_that_sqlite_would_commit_is_refused(bank):
    def record_and_roll_back(engine):
        with Session(engine) as session, session.begin_nested():
            assert bank.handle(session, received())

    with pytest.raises(InvalidParameterError, match="in a savepoint"):
        record_and_roll_back(bank.engine)
    engine = sa.create_engine(bank.engine.url, connect_args={"isolation_level": None})
    sa.event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))
    record_and_roll_back(engine)
    engine.dispose()
    assert bank.commit(received())


def end_transaction(bank, connection):
    """Run a statement whose error takes the whole transaction with it."""
    if bank.engine.name == "postgresql":
        kill = "SELECT pg_terminate_backend(pg_backend_pid())"
        connection.exec_driver_sql(kill if connection.in_nested_transaction() else "SELECT 1 / 0")
    elif bank.engine.name == "sqlite":
        connection.execute(bank.inbox.table.insert().prefix_with("OR ROLLBACK"), {"id": "no time"})
    else:  # InnoDB ends the smaller transaction of a deadlock
        with ThreadPoolExecutor(1) as pool, bank.engine.connect() as other:
            for number in range(100, 120):
                bank.handle(other, received(number))
            copy = pool.submit(lambda: (bank.handle(other, received()), other.commit()))
            wait_until(bank.blocked)
            try:
                bank.handle(connection, received(100))
            finally:
                copy.result()  # so the record exists, but is another consumer's


@pytest.mark.parametrize("savepoint", ["none", "around the error", "around both", "around each"])
def test_a_caught_error_that_has_ended_the_transaction_fails_the_commit(bank, savepoint):
    def block(*when):
        return connection.begin_nested() if savepoint in when else contextlib.nullcontext()

    refused = pytest.raises((InvalidParameterError, sa.exc.PendingRollbackError))
    with refused, bank.engine.begin() as connection:
        if bank.engine.name == "sqlite" and savepoint != "none":
            bank.handle(connection, received(1))  # it refuses a first record in a savepoint
        with contextlib.suppress(sa.exc.DBAPIError), block("around both"):
            with block("around each"):
                bank.handle(connection, received())
            with block("around the error", "around each"):
                end_transaction(bank, connection)
        with contextlib.suppress(sa.exc.DBAPIError):
            connection.execute(bank.effects.insert().values(name="second half"))
    assert "second half" not in bank.names()
    assert bank.commit(received(2))


def test_a_caught_error_that_a_savepoint_has_undone_keeps_the_record(bank):
    with bank.engine.begin() as connection:
        for number in range(3):
            with connection.begin_nested() if number else contextlib.nullcontext():
                bank.handle(connection, received(number))
                with contextlib.suppress(sa.exc.DBAPIError), connection.begin_nested():
                    connection.exec_driver_sql("SELECT * FROM nowhere")
    assert bank.names() == ["key0", "key1", "key2"]


@on_servers
def test_a_transaction_may_have_only_savepoints_or_two_inboxes(bank):
    other = Inbox(sa.MetaData(), f"inbox_{next(NUMBERS)}")
    other.table.create(bank.engine)
    with bank.engine.begin() as connection:
        for number in range(2):
            with connection.begin_nested():
                bank.handle(connection, received(number))
        other.record(connection, received(), scope="bank")
    assert bank.names() == ["key0", "key1"]


@pytest.mark.parametrize("server", ["pgbouncer"], indirect=True)
def test_the_inbox_works_behind_a_pooler_with_the_defaults_of_psycopg(bank):
    with bank.engine.connect() as first, bank.engine.connect() as second:
        for each in (first, second):  # makes the pooler open two sessions
            each.execute(sa.select(2))
        second.rollback()
        for number in range(20):
            first.commit()
            assert bank.inbox.record(first, received(number), scope="bank")
        first.commit()
    bank.age(2)
    assert bank.inbox.clean_up(bank.engine, older_than=DAY) == 20
