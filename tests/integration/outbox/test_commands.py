"""Tests of `dledger outbox`, and of the outbox in Django with its commands."""

import io
import json
import subprocess
import sys
import time
from types import SimpleNamespace

import pytest

from cli.main import run
from dledger.outbox import sql_store
from dledger.outbox.rows import Failure
from tests.support.outbox import in_ms
from tests.support.ports import free_port_base
from tests.support.stored import bodies_in


@pytest.mark.parametrize("database", ["postgresql", "sqlite"])  # Django covers MariaDB
def test_stuck_rows_are_listed_retried_and_dropped(new_shop, capsys, monkeypatch):
    shop = new_shop()
    shop.fill(["a", "a", "b"])
    shop.fill([None], "other")
    shop.fail([1, 3, 4], "refused \x1b[2J")

    def outbox(*words, answer=""):
        monkeypatch.setattr(sys, "stdin", io.StringIO(answer))
        code = run(["outbox", *words, "--database", shop.url, "--table", shop.topic])
        return code, capsys.readouterr().out

    code, text = outbox("list")
    assert code == 0 and text.count("refused") == 3 and "\x1b" not in text
    [row] = json.loads(outbox("list", "--topic", "other", "--json")[1])
    assert row == {
        "id": 4,
        "topic": "other",
        "key": None,
        "attempts": 1,
        "error": "refused \x1b[2J",
    }
    assert len(json.loads(outbox("list", "--count", "2", "--json")[1])) == 2
    assert outbox("drop", "--yes")[0] == outbox("retry", "1", "--all")[0] == 2
    assert outbox("drop", "1", "2", "--yes")[0] == 1  # row 2 has not failed
    assert outbox("drop", "--all", answer="n\n")[0] == outbox("drop", "--all")[0] == 130
    assert len(shop.rows()) == 4 and not shop.claim()
    assert outbox("drop", "1", answer="y\n") == (0, "dropped 1 rows\n")
    assert outbox("retry", "--topic", shop.topic, "--json") == (0, '{"retried":1}\n')
    assert [row.id for row in shop.claim()] == [2, 3]
    assert run(["outbox", "drop", "4", "--yes", "--database", shop.url, "--table", shop.topic]) == 0
    notice = capsys.readouterr().err
    assert notice.startswith(f"Database: {shop.url.partition(':')[0]}:")
    assert "dropped unsent: 1." in notice


@pytest.mark.parametrize("database", ["sqlite"])
def test_rows_that_no_relay_has_attempted_are_counted(new_shop, capsys):
    shop = new_shop()
    words = ["outbox", "list", "--json", "--database", shop.url, "--table", shop.topic]
    assert run(words) == 0 and capsys.readouterr() == ("[]\n", "the outbox is empty\n")
    shop.fill([None] * 37)
    assert run(words) == 0
    out, err = capsys.readouterr()
    assert out == "[]\n" and "wait to be sent: 37, the oldest for" in err


def test_a_row_is_not_dropped_while_a_relay_sends_it(new_shop, monkeypatch):
    shop = new_shop()
    shop.fill([None] * 3)
    shop.fail([1, 2, 3], "full")
    shop.store.retry([1, 2, 3])
    assert len(shop.claim()) == 3
    assert [row.error for row in shop.store.stuck()] == ["full"] * 3
    assert shop.store.drop([1, 2, 3], wait_s=0) == 0

    def end_attempts(_seconds):
        shop.store.finish([1], [Failure(2, "full", in_ms(30))], [3])

    clock = SimpleNamespace(time=time.time, monotonic=time.monotonic, sleep=end_attempts)
    monkeypatch.setattr(sql_store, "time", clock)
    assert shop.store.drop([1, 2, 3]) == 2
    assert not shop.rows()


def test_a_row_that_another_relay_has_taken_over_is_dropped_only_after_its_hold(new_shop):
    shop = new_shop()
    shop.fill([None])
    assert shop.claim()
    assert shop.outbox.store(shop.engine).claim(1, in_ms(61), in_ms(120))
    shop.fail([1])
    assert shop.store.drop([1], wait_s=0) == 0
    shop.store.retry([1])  # as if that relay had died, and its hold had ended
    assert shop.store.drop([1], wait_s=0) == 1


@pytest.mark.parametrize("database", ["sqlite"])
def test_an_error_of_the_database_does_not_hide_an_interrupt(shop, monkeypatch):
    def claim(*_):
        relay.stop()  # otherwise a relay that goes on would hang the test
        try:
            raise KeyboardInterrupt
        finally:
            raise OSError("cannot roll back")

    monkeypatch.setattr(shop.store, "claim", claim)
    with shop.relay() as relay, pytest.raises(KeyboardInterrupt):
        relay.run()


@pytest.mark.parametrize(
    ("url", "reason"),
    [
        ("postgresql+psycopg://u:s3cret@/db?host={directory}", "cannot use the database"),
        ("postgresql+psycopg://u@/db?host={directory}/s3cret&password=s3cret", "***"),
        ("postgresql+psycopg://u:s3cret", "is invalid"),
        ("postgresql+psycopg://u:x@s3cret@/db?host={directory}", "is invalid"),
        ("u:s3cret@host/db", "is invalid"),
        ("nosuch://u:s3cret@/db", "not installed"),
        ("mysql+aiomysql://u:s3cret@/db?unix_socket={directory}/none", "is for asyncio"),
        ("sqlite:///{directory}/missing.db", "does not exist"),
    ],
)
def test_a_bad_url_is_reported_without_its_password(tmp_path, capsys, url, reason):
    assert run(["outbox", "list", "--database", url.format(directory=tmp_path)]) in (1, 2)
    [line] = capsys.readouterr().err.splitlines()
    assert reason in line and "s3cret" not in line and not list(tmp_path.iterdir())


DJANGO_PROGRAM = """
import contextlib, io, json, sys, urllib.request
import django, pymysql
from django.conf import settings
from django.core.management import CommandError, call_command
from django.db import connections, transaction

pymysql.install_as_MySQLdb()
database, nameserver, topic, address = json.loads(sys.argv[1])
settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3"}, "shop": database},
    INSTALLED_APPS=["dledger.outbox.django"],
    DLEDGER_RELAY={"count_max": 2},
)
django.setup()
from dledger import Message
from dledger.outbox import django as outbox
from dledger.outbox.django.models import OutboxMessage

def command(*words, **options):
    call_command(*words, database="shop", stdout=(output := io.StringIO()), **options)
    return output.getvalue().strip()

def relay(**options):
    return command("dledger_relay", "--once", nameserver=nameserver, **options)

command("migrate", "dledger_outbox", "0001")
with contextlib.suppress(ZeroDivisionError), transaction.atomic("shop"):
    outbox.add(Message(topic, b"rolled back"), using="shop")
    1 / 0
with transaction.atomic("shop"):
    for key in ("key", "bad", None):  # more than a round
        outbox.add(Message(topic, b"rejected"), shard_key=key, delay=10**9, using="shop")
    for body in (b"1", b"2", b"3"):
        outbox.add(Message(topic, body), shard_key="KEY", using="shop")
    outbox.add(Message(topic, b"held back"), shard_key="key", using="shop")
    outbox.add(Message(topic, b"no key"), using="shop")
rows = [row for row in OutboxMessage.objects.using("shop") if row.shard_key == "KEY"]
assert relay() == "sent 4 messages"
print("migrating", file=sys.stderr)
command("migrate")
OutboxMessage.objects.using("shop").bulk_create(rows)  # as if the relay had died
assert relay(metrics=address) == "sent 3 messages"
direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
assert direct.open(f"http://{address}/metrics").status == 200

stuck = json.loads(command("dledger_outbox", "list", "--json"))
assert [row["key"] for row in stuck] == ["key", "bad", None]
assert command("dledger_outbox", "list", "--count=1").startswith(f"id={stuck[0]['id']} ")
assert command("dledger_outbox", "retry", "--all") == "retried 3 rows"
with contextlib.suppress(CommandError):  # nobody confirms
    command("dledger_outbox", "drop", "--all")

# The commands commit although autocommit is off, on a new connection and on an open one.
connections["shop"].close()
connections["shop"].settings_dict["AUTOCOMMIT"] = False
assert command("dledger_outbox", "drop", stuck[0]["id"], "--yes") == "dropped 1 rows"
assert OutboxMessage.objects.using("shop").count() == 3
assert relay() == "sent 1 messages"
assert not transaction.get_autocommit("shop")
transaction.rollback("shop")
assert OutboxMessage.objects.using("shop").count() == 2
settings.DATABASES["default"]["NAME"] = ":memory:"
call_command("makemigrations", "--check", "--dry-run", verbosity=0)
"""


def test_django(cluster, database, server_of, tmp_path):
    settings = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(tmp_path / "db")}
    if database != "sqlite":
        settings = server_of(database).django_settings
    cluster.create_topic(topic := f"django-{database}", queue_count=1)
    argument = json.dumps([settings, cluster.nameserver, topic, f"127.0.0.1:{free_port_base(1)}"])
    command = [sys.executable, "-c", DJANGO_PROGRAM, argument]
    done = subprocess.run(
        command, input="", capture_output=True, text=True, check=False, timeout=120
    )
    assert done.returncode == 0, done.stderr
    before, after = done.stderr.split("migrating")
    assert "needs a migration" in before and "needs a migration" not in after
    assert "rows that wait to be sent" in after
    found = bodies_in(cluster, topic)
    found.remove(b"no key")
    assert found == [b"1", b"2", b"3", b"held back"]
