"""Tests of the outbox with SQLAlchemy, on PostgreSQL, MariaDB and SQLite."""

import asyncio
import gc
import json
import subprocess
import sys
import threading
from pathlib import Path

import pytest
import sqlalchemy as sa
from prometheus_client import CollectorRegistry
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

from dledger import Admin, Message, MessageQueue, ProducerConfig
from dledger.errors import ConfigError
from dledger.outbox import AsyncRelay, Relay
from dledger.outbox.queries import Queries
from dledger.outbox.rows import Row, new_dedup_id, new_row
from tests.support.databases import database_server
from tests.support.outbox import in_ms
from tests.support.stored import messages_in
from tests.support.waiting import until, wait_until

on_servers = pytest.mark.parametrize("database", ["postgresql", "mariadb"])
on_sqlite = pytest.mark.parametrize("database", ["sqlite"])


def test_a_message_is_sent_if_and_only_if_its_transaction_commits(shop):
    message = Message(shop.topic, b"\0\xff", tags="t", keys="key", properties={"né": "'; --"})
    with Session(shop.engine) as session:
        session.execute(shop.insert(b"rolled back"))
        session.rollback()
        session.execute(shop.outbox.insert(message))
        session.commit()
    with shop.relay() as relay:
        assert (relay.run_once(), relay.run_once(), shop.rows()) == (1, 0, [])
    [stored] = messages_in(shop.cluster, shop.topic)
    assert (stored.body, stored.tags, stored.keys) == (b"\0\xff", "t", ["key"])
    assert stored.properties["né"] == "'; --"


@on_sqlite
def test_a_database_that_is_too_full_for_large_claims_is_drained(shop, monkeypatch):
    set_errors = Queries.set_errors

    def set_errors_of_few_rows(queries, errors, held_until_ms):
        if len(errors) > 3:
            raise OSError("the table is full")
        set_errors(queries, errors, held_until_ms)

    monkeypatch.setattr(Queries, "set_errors", set_errors_of_few_rows)
    shop.commit(*[shop.insert(b"tick")] * 10)
    with shop.relay() as relay:
        thread = threading.Thread(target=relay.run)
        thread.start()
        try:
            wait_until(lambda: not shop.rows())
        finally:
            relay.stop()
            thread.join()
    assert len(messages_in(shop.cluster, shop.topic)) == 10


def test_a_statement_adds_a_message_each_time_it_is_executed(shop):
    shop.commit(*[shop.insert(b"tick")] * 3)
    with shop.relay() as relay:
        assert relay.run_once() == 3
    stored = messages_in(shop.cluster, shop.topic)
    assert [message.body for message in stored] == [b"tick"] * 3
    assert len({message.message_id for message in stored}) == 3


def test_a_relay_that_dies_before_it_deletes_causes_no_duplicate(shop, monkeypatch):
    shop.commit(*(shop.insert(b"%d" % n, shard_key="k") for n in range(3)))
    with shop.relay(count_max=2, hold_s=0.05) as dying, monkeypatch.context() as patch:
        patch.setattr(shop.store, "finish", lambda *_: None)
        assert dying.run_once() == 2
    with shop.relaying():
        wait_until(lambda: not shop.rows())
    assert shop.bodies() == [b"0", b"1", b"2"]


@pytest.mark.parametrize("hold_s", [10.0, 0.001])  # the latter makes relays send the same rows
def test_several_relays_keep_each_key_in_order(shop, hold_s):
    with shop.relaying(3, count_max=7, hold_s=hold_s):
        for first in range(0, 200, 10):
            numbers = range(first, first + 10)
            shop.commit(*(shop.insert(b"%d" % n, shard_key=str(n % 5)) for n in numbers))
        wait_until(lambda: not shop.rows())
    found = [int(body) for body in shop.bodies()]
    for key in range(5):
        assert [n for n in found if n % 5 == key] == list(range(key, 200, 5))


def test_a_rejected_row_holds_back_only_its_key(shop):
    shop.commit(
        shop.insert(b"before", shard_key="k"),
        shop.insert(b"too late", shard_key="k", delay=10**9),
        shop.insert(b"after", shard_key="k"),
        shop.insert(b"other", shard_key="l"),
    )
    with shop.relay() as relay:
        assert (relay.run_once(), relay.run_once()) == (2, 0)
    bad, waiting = shop.rows()
    assert bad.attempts >= 1 and "delay" in bad.error and waiting.attempts == 0
    assert sorted(shop.bodies()) == [b"before", b"other"]
    shop.commit(shop.outbox.table.delete().where(shop.outbox.table.c.id == bad.id))
    with shop.relay() as relay:
        assert relay.run_once() == 1


def test_rows_wait_while_the_topic_refuses_sends(shop):
    place = {"nameserver": shop.cluster.nameserver}
    with Admin(**place) as admin, shop.relaying(config=ProducerConfig(send_timeout_s=0.3)):
        admin.create_topic(shop.topic, permission=4)
        shop.commit(shop.insert(b"1", shard_key="k"), shop.insert(b"2", shard_key="k"))
        wait_until(lambda: shop.rows()[0].attempts)
        admin.create_topic(shop.topic, permission=6)
        wait_until(lambda: not shop.rows())
    assert shop.bodies() == [b"1", b"2"]


@on_servers
def test_a_slow_transaction_with_a_lower_id_is_not_skipped(shop):
    with shop.relay() as relay, shop.engine.connect() as slow:
        slow.execute(shop.insert(b"slow"))
        shop.commit(shop.insert(b"fast"))
        assert relay.run_once() == 1
        slow.commit()
        assert relay.run_once() == 1
    assert sorted(shop.bodies()) == [b"fast", b"slow"]


@on_servers
@pytest.mark.filterwarnings("ignore:unclosed <socket")  # PyMySQL, after a refused connection
def test_a_relay_outlasts_a_restart_of_the_database(shop, database, server_of, caplog):
    with shop.relaying():
        server_of(database).stop()
        wait_until(lambda: "cannot use the outbox table" in caplog.text)
        server_of(database).start()
        with sa.create_engine(shop.url, poolclass=sa.NullPool).begin() as connection:
            connection.execute(shop.insert(b"x"))
        wait_until(shop.bodies)
    gc.collect()


@on_servers
@pytest.mark.parametrize("is_sent", [False, True])
def test_a_locked_row_in_flight_does_not_stop_the_relay(shop, is_sent, caplog):
    options = {} if is_sent else {"delay": 10**9}
    shop.commit(shop.insert(b"locked", shard_key="k", **options), shop.insert(b"free"))
    locked_id = shop.rows()[0].id
    with shop.engine.connect() as operator:

        def lock(_work):  # while the row is in flight
            operator.execute(shop.table.delete().where(shop.table.c.id == locked_id))

        with shop.relay(hooks=[lock]) as relay:
            assert relay.run_once() == 1
            assert [(row.id, row.attempts) for row in shop.rows()] == [(locked_id, 0)]
            assert ("another session has locked them" in caplog.text) == is_sent
            operator.rollback()
            assert relay.run_once() == is_sent
    assert [row.attempts for row in shop.rows()] == ([] if is_sent else [1])


@on_servers
@pytest.mark.parametrize("has_failed", [False, True])
def test_a_drain_gets_past_many_locked_rows(shop, has_failed):
    shop.commit(*(shop.insert(b"%d" % n) for n in range(60)))
    if has_failed:
        shop.commit(shop.table.update().values(held_until_ms=in_ms(-60) + shop.table.c.id))
    last_id = shop.rows()[39].id
    with shop.engine.connect() as operator, shop.relay(count_max=4) as relay:
        for row in shop.rows()[:40]:
            operator.execute(shop.table.delete().where(shop.table.c.id == row.id))
        assert relay.drain() == 20
    assert shop.rows()[-1].id == last_id


@on_servers
@pytest.mark.parametrize("has_rows", [True, False])
def test_a_relay_leaves_a_connection_that_has_become_read_only(shop, database, has_rows):
    engine = sa.create_engine(shop.url, pool_size=1, max_overflow=0)
    with engine.begin() as connection:
        scope = "SESSION CHARACTERISTICS AS" if database == "postgresql" else "SESSION"
        connection.exec_driver_sql(f"SET {scope} TRANSACTION READ ONLY")
    reconnected = threading.Event()
    sa.event.listen(engine, "connect", lambda *_: reconnected.set())
    if has_rows:
        shop.commit(shop.insert(b"x"))
    with shop.relaying(store=shop.outbox.store(engine)):
        wait_until(lambda: reconnected.is_set() and not shop.rows())
    engine.dispose()


@pytest.mark.parametrize("name", ["django_pool_program.py", "django_serializable_program.py"])
@pytest.mark.slow
def test_the_django_store_copes_with_the_settings_of_postgresql(name):
    program = Path(__file__).with_name(name)
    with database_server("postgresql") as server:
        command = [sys.executable, program, json.dumps(server.django_settings)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr


@on_sqlite
def test_a_relay_outlasts_a_pool_without_a_free_connection(shop, caplog):
    engine = sa.create_engine(shop.url, pool_size=1, max_overflow=0, pool_timeout=0.01)
    shop.commit(shop.insert(b"x"))
    busy = engine.connect()
    with shop.relaying(store=shop.outbox.store(engine)):
        wait_until(lambda: "QueuePool limit" in caplog.text)
        busy.close()
        wait_until(lambda: not shop.rows())
    engine.dispose()


@on_sqlite
def test_outcomes_are_kept_until_the_database_takes_them(shop, monkeypatch):
    shop.commit(shop.insert(b"x"))
    with shop.relay(hold_s=600) as relay:
        with monkeypatch.context() as patch, pytest.raises(ZeroDivisionError):
            patch.setattr(shop.store, "finish", lambda *_, origins: 1 / 0)
            relay.run_once()
        assert (relay.run_once(), shop.rows()) == (1, [])


@on_sqlite
def test_a_malformed_row_holds_back_only_the_rest_of_its_key(shop):
    shop.fill(["k"] * 3 + ["l"])
    shop.commit(shop.table.update().filter_by(id=2).values(message=b"\xc1"))
    with shop.relay() as relay:
        assert relay.drain() == 2
    assert [(row.id, "malformed" in row.error) for row in shop.rows()] == [(2, True), (3, False)]


async def test_a_relay_for_an_async_engine(shop, database, server_of):
    is_sqlite = database == "sqlite"
    url = shop.url.replace(":", "+aiosqlite:", 1) if is_sqlite else server_of(database).async_url
    engine = create_async_engine(url)
    place, store = {"nameserver": shop.cluster.nameserver}, shop.outbox.store(engine)
    with pytest.raises(ConfigError, match="use AsyncRelay"):
        Relay(store, **place)
    with pytest.raises(ConfigError, match="use Relay"):
        AsyncRelay(shop.store, **place)
    registry = CollectorRegistry()
    async with AsyncRelay(store, count_max=2, registry=registry, **place) as relay:
        statements = [shop.insert(b"%d" % number, shard_key="k") for number in range(5)]
        if database == "mariadb":  # aiomysql 0.3 cannot bind bytes with PyMySQL 1.2
            shop.commit(*statements)
        else:
            async with engine.begin() as connection:
                for statement in statements:
                    await connection.execute(statement)
        assert await relay.run_once() == 2
        assert registry.get_sample_value("dledger_outbox_waiting_rows") == 5
        running = asyncio.create_task(relay.run())
        await until(lambda: registry.get_sample_value("dledger_outbox_sent_rows_total") == 5)
        relay.stop()
        await running
    await engine.dispose()
    assert (shop.rows(), shop.bodies()) == ([], [b"0", b"1", b"2", b"3", b"4"])


def test_metrics_show_the_backlog_and_the_failures(shop, monkeypatch):
    registry, an_hour_ago = CollectorRegistry(), in_ms(-3600)
    with monkeypatch.context() as patch:
        patch.setattr("time.time", lambda: an_hour_ago / 1000)
        shop.commit(shop.insert(b"too late", delay=10**9))
    shop.commit(shop.insert(b"good"))

    def value(name):
        return registry.get_sample_value(f"dledger_outbox_{name}")

    with shop.relay(registry=registry) as relay:
        assert value("waiting_rows") is None
        relay.drain()
        assert (value("sent_rows_total"), value("send_failures_total")) == (1, 1)
        assert value("waiting_rows") == 2  # measured before the round
        assert 3600 <= value("oldest_row_age_seconds") < 3900
        with pytest.raises(ConfigError, match="its own registry"):
            shop.relay(registry=registry).start()
    assert value("sent_rows_total") is None


@on_sqlite
def test_the_table_is_measured_while_rows_cannot_be_deleted(shop, monkeypatch):
    def refuse(*_arguments, **_named):
        raise sa.exc.OperationalError("DELETE", {}, Exception("permission denied"))

    registry = CollectorRegistry()
    monkeypatch.setattr("dledger.outbox.rounds._MEASURE_EVERY_S", 0.0)
    monkeypatch.setattr(shop.store, "finish", refuse)
    shop.commit(shop.insert(b"first"))
    with shop.relaying(registry=registry):
        wait_until(lambda: registry.get_sample_value("dledger_outbox_database_errors_total"))
        shop.commit(shop.insert(b"second"))
        wait_until(lambda: registry.get_sample_value("dledger_outbox_waiting_rows") == 2)
        monkeypatch.setattr(shop.store, "backlog", refuse)
        wait_until(lambda: registry.get_sample_value("dledger_outbox_waiting_rows") is None)


@on_sqlite
def test_the_gauges_are_absent_while_the_database_does_not_respond(shop, monkeypatch):
    registry, responds, claim = CollectorRegistry(), threading.Event(), shop.store.claim

    def hang(*arguments, **named):
        responds.wait(60)
        return claim(*arguments, **named)

    def waiting_rows():
        return registry.get_sample_value("dledger_outbox_waiting_rows")

    monkeypatch.setattr("dledger.outbox.metrics.UNRESPONSIVE_S", 0.2)
    with shop.relaying(registry=registry):
        wait_until(lambda: waiting_rows() == 0)
        monkeypatch.setattr(shop.store, "claim", hang)
        wait_until(lambda: waiting_rows() is None)
        responds.set()
        wait_until(lambda: waiting_rows() == 0)


@on_sqlite
def test_a_failing_row_does_not_hold_back_the_same_queue_of_another_broker_group(shop):
    shop.commit(
        shop.insert(b"waits", queue=MessageQueue(shop.topic, "broker-z", 0)),
        shop.insert(b"sent", queue=MessageQueue(shop.topic, "broker-a", 0)),
    )
    with shop.relaying():
        wait_until(lambda: shop.bodies() == [b"sent"])


class ListStore:
    """A store with only the two methods of `OutboxStore`, which checks the caller's thread."""

    errors = ()

    def __init__(self, rows):
        self.rows, self._held, self._thread = rows, {}, threading.current_thread()

    def claim(self, count_max, now_ms, until_ms):
        assert threading.current_thread() is self._thread
        rows = [row for row in self.rows if self._held.get(row.id, 0) <= now_ms][:count_max]
        self._held |= {row.id: until_ms for row in rows}
        return rows

    def finish(self, sent, failures, skipped):
        assert threading.current_thread() is self._thread
        self.rows = [row for row in self.rows if row.id not in sent]


@on_sqlite
def test_a_store_of_the_application(shop):
    columns = [new_row(Message(shop.topic, b"%d" % n), shard_key="k") for n in range(3)]
    store = ListStore([Row(n, new_dedup_id(), attempts=0, **columns[n]) for n in range(3)])
    with shop.relay(store, count_max=2, registry=CollectorRegistry()) as relay:
        assert [relay.run_once() for _ in range(3)] == [2, 1, 0]
    assert shop.bodies() == [b"0", b"1", b"2"]


@pytest.mark.parametrize("outcome", ["stored", "failed"])
def test_an_outcome_spares_the_row_that_a_restored_database_has_under_its_id(shop, outcome):
    options = {"delay": 10**9} if outcome == "failed" else {}
    shop.commit(shop.insert(b"old", **options))

    def restore(_work):  # while the row is in flight
        shop.commit(shop.table.delete(), shop.insert(b"new").values(id=1))

    with shop.relay(hooks=[restore]) as relay:
        relay.run_once()
    assert [(row.attempts, row.held_until_ms) for row in shop.rows()] == [(0, 0)]


@on_sqlite
def test_the_outcome_of_a_locked_row_spares_a_new_row_with_its_id(shop, monkeypatch):
    shop.commit(shop.insert(b"old"))
    # No poll may report the old outcome while the new row is still being sent.
    with shop.relay(poll_s=60) as relay, monkeypatch.context() as locked:
        locked.setattr(shop.store, "finish", lambda *_, origins: {1})
        assert relay.run_once() == 0
        shop.commit(shop.table.delete(), shop.insert(b"new", delay=10**9).values(id=1))
        claim = shop.store.claim

        def claim_unlocked(*arguments, budget):
            locked.undo()
            return claim(*arguments, budget=budget)

        locked.setattr(shop.store, "claim", claim_unlocked)
        assert relay.run_once() == 0
    assert [(row.id, row.attempts) for row in shop.rows()] == [(1, 1)]


@on_sqlite
def test_a_store_that_knows_only_ids_gets_no_outcome_from_before_an_error(shop):
    def row(body):
        return Row(1, new_dedup_id(), attempts=0, **new_row(Message(shop.topic, body)))

    store = ListStore([row(b"old")])
    with shop.relay(store) as relay:
        store.finish = lambda *_: 1 / 0
        with pytest.raises(ZeroDivisionError):
            relay.run_once()
        del store.finish
        store.__init__([row(b"new")])  # restored
        assert relay.run_once() == 1
    assert sorted(shop.bodies()) == [b"new", b"old"]


@pytest.mark.parametrize("database", ["pgbouncer"])
@pytest.mark.parametrize("is_async", [False, True])
def test_relays_work_behind_a_pooler_with_the_defaults_of_psycopg(shop, is_async):
    with shop.engine.connect() as first, shop.engine.connect() as second:
        for each in (first, second):  # makes the pooler open two sessions
            each.execute(sa.select(1))
    keys = ["a", "b", None] * 20
    for key in keys:
        with sa.create_engine(shop.url, poolclass=sa.NullPool).begin() as connection:
            connection.execute(shop.insert(b"x", shard_key=key))

    async def drain():
        engine = create_async_engine(shop.url)
        place = {"nameserver": shop.cluster.nameserver}
        async with AsyncRelay(shop.outbox.store(engine), count_max=3, **place) as relay:
            await relay.drain()
        await engine.dispose()

    if is_async:
        asyncio.run(drain())
    else:
        with shop.relay(count_max=3) as relay:
            relay.drain()
    assert (shop.rows(), len(shop.bodies())) == ([], len(keys))
    with shop.engine.connect() as connection:  # the application's setting is as before
        assert connection.connection.driver_connection.prepare_threshold == 5
