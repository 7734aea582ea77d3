"""Tests of the rows that a claim takes from a real table, and of the work that it needs."""

import random
from collections import Counter

import pytest
import sqlalchemy as sa

from dledger.codes import DEDUP_ID_PROPERTY
from dledger.outbox import queries
from dledger.outbox.budget import BYTES_MAX
from dledger.outbox.rows import Failure
from jepsen_tests.databases import SERVERS, MariaDB
from tests.support.databases import database_server
from tests.support.outbox import Shop, in_ms
from tests.support.waiting import wait_until

on_servers = pytest.mark.parametrize("database", ["postgresql", "mariadb"])
both_layouts = pytest.mark.parametrize("is_migrated", [True, False], ids=["new", "unmigrated"])


@pytest.fixture
def shop(new_shop):
    return new_shop()


def ids(rows):
    return [row.id for row in rows]


def rows_read(shop, database):
    """Return the database's own count of the work for one claim."""
    engine = sa.create_engine(shop.url, poolclass=sa.StaticPool)
    store, steps = shop.outbox.store(engine), []
    store.stuck(limit=1)  # inspects the table

    def count():
        with engine.connect() as connection:
            if database == "sqlite":
                raw = connection.connection.driver_connection
                raw.set_progress_handler(lambda: steps.append(1), 100)
                return len(steps)
            if database == "mariadb":
                found = connection.exec_driver_sql("SHOW SESSION STATUS LIKE 'Handler_read%%'")
                return sum(int(value) for _, value in found)
            connection.exec_driver_sql("SELECT pg_stat_force_next_flush()")
            connection.commit()
            return connection.exec_driver_sql(
                "SELECT seq_tup_read + (SELECT sum(idx_tup_read) FROM pg_stat_user_indexes i "
                "WHERE i.relid = t.relid) FROM pg_stat_user_tables t WHERE relname = %s",
                (shop.topic,),
            ).scalar()

    before = count()
    store.claim(100, in_ms(), in_ms(60))
    work = int(count() - before)
    engine.dispose()
    return work


@pytest.mark.parametrize("state", ["ready", "keys", "held", "due", "blocked", "failing"])
def test_the_work_of_a_claim_does_not_grow_with_the_table(new_shop, database, state):
    work = []
    for size in (300, 3000):
        shop = new_shop()
        keys = {"blocked": 1, "keys": size // 3, "failing": size // 3}.get(state)
        held_ms = {"held": in_ms(300), "due": in_ms(-1)}.get(state, 0)
        shop.fill([keys and f"k{n % keys}" for n in range(size)], held_until_ms=held_ms)
        if state in ("blocked", "failing"):
            shop.fail(range(1, keys + 1))
        if database == "postgresql":  # remove old row versions, and count the work so far
            with shop.engine.connect().execution_options(isolation_level="AUTOCOMMIT") as session:
                session.exec_driver_sql(f"VACUUM {shop.topic}")
                session.exec_driver_sql("SELECT pg_stat_force_next_flush()")
        work.append(rows_read(shop, database))
    assert work[1] <= 1.25 * work[0] + 10, work


@both_layouts
def test_the_first_claim_gets_past_whatever_is_stuck(new_shop, is_migrated):
    shop = new_shop(is_migrated=is_migrated)
    shop.fill([f"k{n}" for n in range(200)] * 2 + ["long"] * 1000)
    shop.fail([*range(1, 201), 401])
    shop.fill([None] * 200, held_until_ms=in_ms(300))
    shop.fill([None] * 1000, topic="busy")
    shop.fill(["z", None], body=b"good")
    shop.fill([None], topic="quiet", body=b"good")
    rows = shop.claim(100)
    assert sum(b"good" in row.message for row in rows) == 3
    assert all(row.topic == "busy" for row in rows if b"good" not in row.message)


@pytest.mark.parametrize("count", [1, 7, 100])
def test_every_topic_and_key_gets_a_turn(shop, count):
    lanes = {(topic, key) for topic in "abc" for key in ("x", "y", "z", None)}
    for topic, key in sorted(lanes, key=str):
        shop.fill([key] * 100, topic)
    served = set()
    for _ in range(2 * len(lanes) // min(count, 4)):
        rows = shop.claim(count)
        served |= {(row.topic, row.shard_key) for row in rows}
        shop.store.finish(ids(rows), [], [])
    assert served == lanes


def test_rows_that_arrive_behind_stuck_ones_leave_the_way(shop):
    keys = [f"k{n:03}" for n in range(300)]
    shop.fill(keys)
    shop.fail(range(1, 301))
    shop.fill(keys)
    while (claim := shop.claim(100)).is_partial:
        assert not claim
    shop.fill(["k150x"])
    assert ids(shop.claim(4)) == [601]


def test_a_key_goes_on_after_its_stuck_row_is_deleted_by_hand(shop):
    shop.fill([f"k{n:03}" for n in range(100)] * 2)
    shop.fail(range(1, 101))
    shop.commit(shop.table.delete().filter_by(id=100))
    assert ids([*shop.claim(), *shop.claim()]) == [200]


def test_a_claim_of_large_rows_is_bounded_and_fair(shop):
    size = 3 << 20
    shop.fill(["a", "b", "c", "d", "e"], body=bytes(size))
    shop.fill([None], topic="z")
    first = shop.claim()
    assert sum(len(row.message) for row in first) < BYTES_MAX // 4 + size
    assert ids(first) == [1, 2, 3, 4, 6]
    shop.store.finish([], [], ids(first))
    assert 5 in ids(shop.claim())


@both_layouts
def test_keys_and_topics_that_differ_in_case_or_spaces_are_distinct(new_shop, is_migrated):
    shop = new_shop(is_migrated=is_migrated)
    shop.fill(["a"] * 200, "orders")
    shop.fail([1], "näme 名 '%s :x")
    shop.fill(["A", "a ", "á", " ", "🙂" if is_migrated else "ÿ", "'; -- %s :k0"], "orders")
    shop.fill(["a"], "Orders")
    assert ids(shop.claim(100)) == list(range(201, 208))


@both_layouts
def test_keys_stay_in_order_through_deaths_failures_and_wrong_clocks(new_shop, is_migrated):
    shop, chance = new_shop(is_migrated=is_migrated), random.Random(56)
    keys = [chance.choice("abcde") for _ in range(80)]
    shop.fill(keys)
    relays = [(shop.outbox.store(shop.engine), skew_s) for skew_s in (0, 45, -45, 3600)]
    stored, unfinished, now_s = [], [], 0
    while shop.rows():
        now_s += 10
        assert now_s < 10_000
        store, skew_s = chance.choice(relays)
        now_ms = in_ms(now_s + skew_s)
        sent, failures, skipped, ended = [], [], [], set()
        for row in store.claim(chance.randint(1, 12), now_ms, now_ms + 30_000):
            if row.shard_key in ended:
                skipped.append(row.id)
            elif chance.random() < 0.2:
                ended.add(row.shard_key)
                failures.append(Failure(row.id, "refused", now_ms + 20_000))
            else:
                stored += [row.id] * (row.id not in stored)
                sent.append(row.id)
        if chance.random() < 0.8:  # or else the relay dies
            unfinished.append((sent, failures, skipped))
        while unfinished and chance.random() < 0.7:
            store.finish(*unfinished.pop(chance.randrange(len(unfinished))))
    for key in "abcde":
        expected = [n for n, own in enumerate(keys, 1) if own == key]
        assert [n for n in stored if keys[n - 1] == key] == expected


def impatient_store(shop, database, **options):
    """Return a store whose statements fail instead of waiting for a lock."""
    engine = sa.create_engine(shop.url, poolclass=sa.NullPool, **options)
    setting = "innodb_lock_wait_timeout = 1" if database == "mariadb" else "lock_timeout = 1000"

    @sa.event.listens_for(engine, "connect")
    def set_timeout(connection, _record):
        connection.cursor().execute(f"SET {setting}")
        connection.commit()

    return shop.outbox.store(engine)


@on_servers
@both_layouts
@pytest.mark.parametrize("count", [1, 3, 50])
def test_an_open_transaction_delays_nothing(new_shop, database, is_migrated, count):
    shop = new_shop(is_migrated=is_migrated)
    store = impatient_store(shop, database, isolation_level="READ UNCOMMITTED")
    shop.fill([f"k{n}" for n in range(count)])
    with shop.engine.begin() as slow:
        slow.execute(shop.insert(b"uncommitted", shard_key="k0"))
        claimed = ids(store.claim(500, in_ms(), in_ms(60)))
        assert claimed == list(range(1, count + 1))
        store.finish([], [Failure(row_id, "refused", 1) for row_id in claimed], [])
        store.finish(claimed, [], [])
        assert not shop.rows()


@on_servers
def test_a_row_that_another_session_has_locked_holds_back_only_its_key(shop, database):
    shop.fill(["a", "a", "a", "b", None])
    with shop.engine.begin() as frozen:
        frozen.execute(shop.table.update().filter_by(id=2).values(error="edited"))
        assert ids(impatient_store(shop, database).claim(500, in_ms(), in_ms(60))) == [1, 4, 5]


@pytest.mark.parametrize("database", ["postgresql"])
def test_a_table_in_a_translated_schema(shop):
    engine = shop.engine.execution_options(schema_translate_map={None: "Tenant 1"})
    with engine.begin() as connection:
        connection.execute(sa.schema.CreateSchema("Tenant 1"))
        shop.table.create(connection)
        connection.execute(shop.insert(b"x"))
    assert ids(shop.outbox.store(engine).claim(1, in_ms(), in_ms(60))) == [1]


@pytest.mark.parametrize("count", [1, 10])
def test_rows_without_a_key_all_get_a_turn_however_many_fail_or_arrive(shop, count):
    shop.fill([None] * 3 * count)
    attempts = Counter()
    for _ in range(24):
        claimed = ids(shop.claim(count))
        attempts.update(claimed)
        failures = [Failure(n, "refused", 1) for n in claimed if n <= 3 * count]  # due at once
        shop.store.finish([n for n in claimed if n > 3 * count], failures, [])
        shop.fill([None] * count)
    assert all(attempts[n] >= 2 for n in range(1, 3 * count + 1))
    assert all(attempts[n] == 1 for n in range(3 * count + 1, 8 * count))


@on_servers
@pytest.mark.parametrize("holds_ms", [(0, 0), (1, 2), (1, 1)], ids=["ready", "due", "due together"])
def test_a_window_of_locked_rows_hides_no_other_row(shop, holds_ms):
    shop.fill([None] * 5, held_until_ms=holds_ms[0])
    shop.fill([None], held_until_ms=holds_ms[1])
    with shop.engine.begin() as frozen:
        for row_id in range(1, 6):
            frozen.execute(shop.table.update().filter_by(id=row_id).values(error="edited"))
        assert ids([*shop.claim(5), *shop.claim(5)]) == [6]


@on_servers
def test_the_locks_of_a_frozen_relay_end(shop, monkeypatch):
    monkeypatch.setattr(queries, "SILENCE_MAX_S", 1)
    shop.fill(["k"])
    engine, taken = sa.create_engine(shop.url, poolclass=sa.NullPool), []

    @sa.event.listens_for(engine, "after_cursor_execute")
    def freeze(_connection, _cursor, sql, *_):
        if sql.startswith("DELETE"):
            taken.extend(wait_until(shop.claim))

    with pytest.raises(sa.exc.DBAPIError):
        shop.outbox.store(engine).finish([1], [], [])
    assert ids(taken) == [1]


@pytest.mark.parametrize("database", ["mariadb"])
def test_a_pooled_connection_keeps_its_timeout(shop):
    with shop.engine.connect() as connection:
        connection.exec_driver_sql("SET SESSION wait_timeout = 1234")
    shop.store.finish([1], [], [])
    with shop.engine.connect() as connection:
        assert connection.exec_driver_sql("SELECT @@session.wait_timeout").scalar() == 1234


@pytest.mark.parametrize("database", ["mariadb"])
def test_a_relay_works_in_safe_update_mode_and_keeps_it(shop):
    shop.fill(["k"])
    with shop.engine.connect() as connection:
        connection.exec_driver_sql("SET SESSION sql_safe_updates = 1")
    shop.store.finish(ids(shop.claim()), [], [])
    assert not shop.rows()
    with shop.engine.connect() as connection:
        assert connection.exec_driver_sql("SELECT @@sql_safe_updates").scalar() == 1


@pytest.mark.parametrize("database", ["mariadb"])
@pytest.mark.parametrize("is_new", [True, False], ids=["created", "migrated"])
def test_the_table_has_transactions_whatever_the_default_engine(new_shop, is_new):
    shop = new_shop(is_migrated=False)
    with shop.engine.begin() as connection:
        connection.exec_driver_sql("SET SESSION default_storage_engine = Aria")
        if is_new:
            shop.table.drop(connection)
            shop.table.create(connection)
        else:
            exact = "CONVERT TO CHARACTER SET utf8mb4 COLLATE utf8mb4_nopad_bin"
            connection.exec_driver_sql(f"ALTER TABLE {shop.table.name} ENGINE=Aria, {exact}")
            shop.outbox.migrate(connection)
    with shop.engine.connect() as connection:
        connection.execute(shop.insert(b"rolled back"))
        connection.rollback()
    assert not shop.rows()


@pytest.mark.parametrize("database", ["mariadb"])
@pytest.mark.parametrize("charset", ["utf8", "latin1"])
@both_layouts
def test_a_relay_reads_keys_and_ids_whatever_its_character_set(new_shop, is_migrated, charset):
    shop = new_shop(is_migrated=is_migrated)
    names = ["bob \N{GRINNING FACE}", "bob \N{WINKING FACE}", "bob ?", "bob \N{SNOWMAN}"]
    with shop.engine.begin() as connection:
        if not is_migrated:
            connection.exec_driver_sql(f"ALTER TABLE {shop.table.name} CONVERT TO CHARSET utf8mb4")
        for name in names:
            connection.execute(shop.insert(b"first", shard_key=name, dedup_id=name))
            connection.execute(shop.insert(b"second", shard_key=name))
    engine = sa.create_engine(shop.url, connect_args={"charset": charset})
    store = shop.outbox.store(engine)
    rows = store.claim(100, in_ms(), in_ms(60))
    assert [(row.shard_key, row.dedup_id) for row in rows[::2]] == list(
        zip(names, names, strict=True)
    )
    failure = Failure(rows[0].id, "refused", in_ms(60))
    store.finish(ids(rows[2::2]), [failure], ids(rows[1::2]))
    assert [row.key for row in store.stuck()] == names[:1]
    assert [row.shard_key for row in store.claim(100, in_ms(), in_ms(60))] == names[1:]
    engine.dispose()


@pytest.mark.parametrize("database", ["mariadb"])
def test_an_id_survives_an_insert_that_replaces_its_characters(shop):
    names = ["like \N{GRINNING FACE}", "like \N{WINKING FACE}"]
    engine = sa.create_engine(shop.url, connect_args={"charset": "utf8", "sql_mode": ""})
    with engine.begin() as connection:
        for name in names:
            connection.execute(shop.insert(b"row", dedup_id=name))
    engine.dispose()
    rows = shop.outbox.store(shop.engine).claim(100, in_ms(), in_ms(60))
    assert len({row.dedup_id for row in rows}) == 1
    assert [row.decode().properties[DEDUP_ID_PROPERTY] for row in rows] == names


@pytest.mark.parametrize("database", ["postgresql"])
@pytest.mark.parametrize(
    ("is_migrated", "columns"), [(True, "topic, shard_key, id"), (False, "attempts")]
)
def test_an_invalid_index_that_is_not_needed_is_ignored(new_shop, caplog, is_migrated, columns):
    shop = new_shop(is_migrated=is_migrated)
    name = f"{shop.table.name}_by_key_ccnew"
    with shop.engine.begin() as connection:
        connection.exec_driver_sql(f"CREATE INDEX {name} ON {shop.table.name} ({columns})")
        connection.exec_driver_sql(
            f"UPDATE pg_index SET indisvalid = false WHERE indexrelid = '{name}'::regclass"
        )
    shop.outbox.store(shop.engine).claim(100, in_ms(), in_ms(60))
    assert "REINDEX" not in caplog.text
    assert ("needs a migration" in caplog.text) != is_migrated


@pytest.mark.parametrize("database", ["postgresql"])
def test_an_invalid_index_is_reported(shop, caplog):
    with shop.engine.begin() as connection:
        connection.execute(shop.insert(b"row", shard_key="k"))
        connection.exec_driver_sql(
            "UPDATE pg_index SET indisvalid = false "
            f"WHERE indexrelid = '{shop.table.name}_by_key'::regclass"
        )
    assert len(shop.outbox.store(shop.engine).claim(100, in_ms(), in_ms(60))) == 1
    assert "REINDEX" in caplog.text and "_by_key" in caplog.text
    with shop.engine.begin() as connection:
        connection.exec_driver_sql(f"DROP INDEX {shop.table.name}_by_state")
    shop.outbox.store(shop.engine).claim(100, in_ms(), in_ms(60))
    assert "needs a migration" in caplog.text


@pytest.mark.slow
def test_mariadb_with_a_binary_log_of_statements(monkeypatch):
    class Logging(MariaDB):
        def _serve_command(self):
            return [*super()._serve_command(), "--log-bin=log", "--binlog-format=STATEMENT"]

    monkeypatch.setitem(SERVERS, "mariadb", Logging)
    with database_server("mariadb") as server:
        shop = Shop(server.url)
        shop.fill(["k", None])
        with shop.engine.begin() as slow:
            slow.execute(shop.insert(b"uncommitted", shard_key="k"))
            shop.store.finish(ids(shop.claim()), [], [])
            assert not shop.rows()
        shop.engine.dispose()
