"""Checks of Celery tasks through Django's outbox. Takes a nameserver, and a database as JSON."""

import asyncio
import json
import sys

import django
import pytest
from asgiref.sync import async_to_sync, sync_to_async
from celery import shared_task
from celery.contrib.django.task import DjangoTask
from celery.contrib.testing.worker import start_worker
from django.conf import settings
from django.core.management import call_command
from django.core.signals import request_finished, request_started
from django.db import close_old_connections, connections, router, transaction

from dledger import Message
from dledger.celery.outbox.django import OutboxCelery
from dledger.errors import InvalidParameterError
from dledger.outbox.django import add

nameserver = sys.argv[1]
settings.configure(
    DATABASES={
        "default": json.loads(sys.argv[2]),
        "other": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"},
    },
    INSTALLED_APPS=["dledger.outbox.django"],
    CELERY_BROKER_URL=f"dledger://{nameserver}/django",
    CELERY_RESULT_BACKEND="cache+memory://",
)
app = OutboxCelery("shop")
app.config_from_object("django.conf:settings", namespace="CELERY")
django.setup()
for database in settings.DATABASES:
    call_command("migrate", database=database, verbosity=0)
rows = django.apps.apps.get_model("dledger_outbox", "OutboxMessage").objects
ran = []


@shared_task(bind=True, base=DjangoTask)
def note(self, text):
    with transaction.atomic():
        if text == "retried" and not self.request.retries:
            raise self.retry(countdown=0)
    ran.append(text)


def wait(*results):
    for result in results:
        result.get(timeout=60, interval=0.05)


with pytest.raises(ZeroDivisionError), transaction.atomic():
    note.delay("rolled back")
    raise ZeroDivisionError
with transaction.atomic():
    held = [note.delay("committed"), note.delay("retried")]
    with transaction.atomic():
        note.delay("savepoint")
        transaction.set_rollback(True)
with transaction.atomic("other"):
    with pytest.raises(InvalidParameterError, match="not of the default one"):
        note.delay("unclear")
    with app.outbox("other"):
        held.append(note.delay("other"))
direct = note.delay("direct")
assert (rows.count(), rows.using("other").count()) == (2, 1)

with start_worker(app, pool="solo", perform_ping_check=False, shutdown_timeout=60):
    wait(direct)
    assert ran == ["direct"]
    for database in settings.DATABASES:
        call_command("dledger_relay", once=True, nameserver=nameserver, database=database)
    wait(*held)
assert sorted(ran) == ["committed", "direct", "other", "retried"]


@app.task(base=DjangoTask)
def confirm(task=None):
    """Do nothing."""


# Celery's own way to wait for the commit writes a row too.
with transaction.atomic():
    confirm.delay_on_commit(task="an argument")
    confirm.apply_async_on_commit(countdown=1)
    with app.without_outbox():
        confirm.delay_on_commit()
    assert rows.count() == 2
confirm.delay_on_commit()
assert rows.count() == 2

# With autocommit off, a task is never sent before the commit.
transaction.set_autocommit(False)
with pytest.raises(InvalidParameterError, match="autocommit is off"):
    confirm.delay()
for block in (app.outbox(), transaction.atomic()):
    with block:
        confirm.delay()
assert rows.count() == 4
transaction.rollback()
assert rows.count() == 2
transaction.rollback()
transaction.set_autocommit(True)

# `delay_on_commit` follows the database of its block, also inside a transaction of the default one.
for is_eager in (False, True):
    app.conf.update(CELERY_TASK_ALWAYS_EAGER=is_eager)
    ran.clear()
    with transaction.atomic():
        for commits in (False, True):
            with transaction.atomic("other"), app.outbox("other"):
                note.delay_on_commit(f"commits: {commits}")
                transaction.set_rollback(not commits, "other")
        transaction.set_rollback(True)
    assert (rows.count(), rows.using("other").count()) == (2, 1)
    assert ran == (["commits: True"] if is_eager else [])
app.conf.update(CELERY_TASK_ALWAYS_EAGER=False)

# Without an alias, no call guesses between the default database and another.
message = Message("orders", b"")
calls = (confirm.delay, confirm.delay_on_commit, lambda: add(message))


class Router:
    def db_for_write(self, model, **hints):
        return "other"


def assert_refused(reason):
    for call in calls:
        with pytest.raises(InvalidParameterError, match=reason):
            call()


with transaction.atomic("other"):
    assert_refused("'other' has a transaction")
    with transaction.atomic():
        assert_refused("'other' has a transaction")
with transaction.atomic(), transaction.atomic("other"):
    assert_refused("'other' has a transaction")
    connections["other"].settings_dict["ATOMIC_REQUESTS"] = True
    assert_refused("'other' has a transaction")
    for signal in (request_started, request_finished):
        signal.disconnect(close_old_connections)  # as Django's test client does
    request_started.send(None)  # now these are a view's blocks
    for call in calls:
        call()
    assert rows.count() == 5
    router.routers.append(Router())
    assert_refused("'other' is chosen by a router")
    add(message, using="default")
    router.routers.clear()
    request_finished.send(None)
    assert_refused("'other' has a transaction")
    transaction.set_rollback(True)
transaction.set_autocommit(False, "other")
assert_refused("'other' has a transaction")
transaction.set_autocommit(True, "other")
assert (rows.count(), rows.using("other").count()) == (2, 1)


# A coroutine has other connections than its caller.
async def send():
    confirm.delay()


def send_from_a_thread():
    asyncio.run(sync_to_async(confirm.delay)())


for run in (async_to_sync(send), lambda: asyncio.run(send()), send_from_a_thread):
    run()
    with transaction.atomic(), pytest.raises(InvalidParameterError, match="a coroutine cannot"):
        run()
with pytest.raises(InvalidParameterError, match="a coroutine"), transaction.atomic(), app.outbox():
    send_from_a_thread()
with transaction.atomic():
    async_to_sync(sync_to_async(confirm.delay))()
assert rows.count() == 3
