"""Tests of the outbox with SQLAlchemy and Django, on PostgreSQL and SQLite."""

import contextlib
import itertools
import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from dledger import Admin, Message, ProducerConfig
from dledger.errors import InvalidParameterError, MessageRejectedError
from dledger.outbox import Relay
from dledger.outbox.sqlalchemy import Outbox
from dledger.testing import LocalCluster
from tests.support.postgres import Postgres
from tests.support.stored import bodies_in, messages_in
from tests.support.waiting import wait_until

NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(replicas=1) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def postgres():
    with Postgres() as server:
        yield server


class Shop:
    """An outbox table and a topic."""

    def __init__(self, cluster, url):
        self.cluster = cluster
        self.topic = f"outbox_{next(NUMBERS)}"
        self.engine = sa.create_engine(url)
        self.outbox = Outbox(sa.MetaData(), self.topic)
        self.outbox.table.create(self.engine)
        self.store = self.outbox.store(self.engine)
        cluster.create_topic(self.topic, queue_count=4)

    def insert(self, body, **options):
        return self.outbox.insert(Message(self.topic, body), **options)

    def commit(self, *statements):
        with self.engine.begin() as connection:
            for statement in statements:
                connection.execute(statement)

    def relay(self, **options):
        return Relay(self.store, nameserver=self.cluster.nameserver, poll_s=0.01, **options)

    @contextlib.contextmanager
    def relaying(self, count=1, **options):
        with ThreadPoolExecutor(count) as pool, contextlib.ExitStack() as stack:
            relays = [stack.enter_context(self.relay(**options)) for _ in range(count)]
            running = [pool.submit(relay.run) for relay in relays]
            try:
                yield
            finally:
                for relay in relays:
                    relay.stop()
            for each in running:
                each.result()

    def rows(self):
        with self.engine.connect() as connection:
            return connection.execute(self.outbox.table.select().order_by("id")).all()

    def bodies(self):
        return bodies_in(self.cluster, self.topic)


@pytest.fixture(params=["postgresql", "sqlite"])
def shop(cluster, request, tmp_path):
    is_sqlite = request.param == "sqlite"
    url = f"sqlite:///{tmp_path}/db" if is_sqlite else request.getfixturevalue("postgres").url
    shop = Shop(cluster, url)
    yield shop
    shop.engine.dispose()


on_postgres = pytest.mark.parametrize("shop", ["postgresql"], indirect=True)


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


def test_a_statement_adds_a_message_each_time_it_is_executed(shop):
    shop.commit(*[shop.insert(b"tick")] * 3)
    with shop.relay() as relay:
        assert relay.run_once() == 3
    assert shop.bodies() == [b"tick"] * 3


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


@on_postgres
def test_a_slow_transaction_with_a_lower_id_is_not_skipped(shop):
    with shop.relay() as relay, shop.engine.connect() as slow:
        slow.execute(shop.insert(b"slow"))
        shop.commit(shop.insert(b"fast"))
        assert relay.run_once() == 1
        slow.commit()
        assert relay.run_once() == 1
    assert sorted(shop.bodies()) == [b"fast", b"slow"]


@on_postgres
def test_a_relay_outlasts_a_restart_of_the_database(shop, postgres, caplog):
    with shop.relaying():
        postgres.stop()
        wait_until(lambda: "cannot use the outbox table" in caplog.text)
        postgres.start()
        shop.commit(shop.insert(b"x"))
        wait_until(shop.bodies)


@pytest.mark.parametrize(
    ("message", "options"),
    [
        (Message("no such name!", b""), {}),
        (Message("t", "text"), {}),
        (Message("t", bytes(5 << 20)), {}),
        (Message("t", b"", keys=["a b"]), {}),
        (Message("t", b""), {"shard_key": 42}),
        (Message("t", b""), {"shard_key": "k", "priority": 1}),
        (Message("t", b""), {"delay": 1, "deliver_at": 1}),
    ],
    ids=range(7),
)
def test_a_message_that_could_never_be_sent_is_rejected_in_the_transaction(message, options):
    with pytest.raises((InvalidParameterError, MessageRejectedError)):
        Outbox(sa.MetaData()).insert(message, **options)


DJANGO_PROGRAM = """
import contextlib, json, sys
import django
from django.conf import settings
from django.core.management import call_command
from django.db import transaction

database, nameserver, topic = json.loads(sys.argv[1])
settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3"}, "shop": database},
    INSTALLED_APPS=["dledger.outbox.django"],
    DLEDGER_RELAY={"count_max": 2},
)
django.setup()
from dledger import Message
from dledger.outbox import django as outbox
from dledger.outbox.django.models import OutboxMessage

call_command("migrate", database="shop", verbosity=0)
with contextlib.suppress(ZeroDivisionError), transaction.atomic("shop"):
    outbox.add(Message(topic, b"rolled back"), using="shop")
    1 / 0
with transaction.atomic("shop"):
    outbox.add(Message(topic, b"rejected"), shard_key="bad", delay=10**9, using="shop")
    for body in (b"1", b"2", b"3"):
        outbox.add(Message(topic, body), shard_key="good", using="shop")
    outbox.add(Message(topic, b"held back"), shard_key="bad", using="shop")
    outbox.add(Message(topic, b"no key"), using="shop")
rows = list(OutboxMessage.objects.using("shop").filter(shard_key="good"))
call_command("dledger_relay", "--once", database="shop", nameserver=nameserver)
OutboxMessage.objects.using("shop").bulk_create(rows)  # as if the relay had died
call_command("dledger_relay", "--once", database="shop", nameserver=nameserver)
left = OutboxMessage.objects.using("shop").order_by("id")
assert [bool(row.error) for row in left] == [True, False]
settings.DATABASES["default"]["NAME"] = ":memory:"
call_command("makemigrations", "--check", "--dry-run", verbosity=0)
"""


@pytest.mark.parametrize("engine", ["postgresql", "sqlite3"])
def test_django(cluster, request, tmp_path, engine):
    database = {"ENGINE": f"django.db.backends.{engine}", "NAME": str(tmp_path / "db")}
    if engine == "postgresql":
        host = request.getfixturevalue("postgres").directory
        database |= {"NAME": "postgres", "USER": "postgres", "HOST": host}
    cluster.create_topic(topic := f"django-{engine}", queue_count=1)
    argument = json.dumps([database, cluster.nameserver, topic])
    command = [sys.executable, "-c", DJANGO_PROGRAM, argument]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=120)
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines() == ["sent 4 messages", "sent 3 messages"]
    found = bodies_in(cluster, topic)
    assert [body for body in found if body != b"no key"] == [b"1", b"2", b"3"] and len(found) == 4
