"""Checks of the inbox for Django, whose settings last for a process. Takes a database as JSON."""

import contextlib
import json
import sys
from concurrent.futures import ThreadPoolExecutor

import django
import pymysql
import pytest
from django.conf import settings
from django.core.management import CommandError, call_command
from django.db import Error, connections, router, transaction
from django.db.models import F

from dledger import ReceivedMessage
from dledger.errors import InvalidParameterError
from dledger.inbox import django as inbox
from dledger.message.delivery_state import DeliveryState, RecordState

pymysql.install_as_MySQLdb()
settings.configure(
    DATABASES={
        "default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"},
        "bank": json.loads(sys.argv[1]),
    },
    INSTALLED_APPS=["dledger.inbox.django"],
)
django.setup()
call_command("makemigrations", check=True, dry_run=True, verbosity=0)
if connections["bank"].vendor == "mysql":  # the table must not get an engine without transactions
    connections["bank"].cursor().execute("SET default_storage_engine = Aria")
call_command("migrate", database="bank", verbosity=0)
rows = django.apps.apps.get_model("dledger_inbox", "InboxRecord").objects.using("bank")


def deliver(number, then=lambda message: None, **options):
    message = ReceivedMessage(topic="deposits", body=b"", properties={"UNIQ_KEY": str(number)})
    with inbox.atomic(message, scope="bank", using="bank", **options) as is_new:
        then(message)
    return is_new


def deliver_in_thread(number):
    try:
        return deliver(number)
    finally:
        connections.close_all()


# A failure or a rejection removes the record.
with pytest.raises(ZeroDivisionError):
    deliver(1, lambda message: 1 / 0)
assert deliver(1, ReceivedMessage.nack)
assert [deliver(1), deliver(1)] == [True, False]

# In a batch, neither a duplicate nor a rejection affects the other messages.
with transaction.atomic("bank"):
    found = [deliver(2), deliver(1), deliver(3, ReceivedMessage.nack), deliver(4)]
assert found == [True, False, True, True]
assert [deliver(2), deliver(3), deliver(4)] == [False, True, False]

assert [deliver(1, key="a"), deliver(1, key="A"), deliver(2, key="a")] == [True, True, False]

with ThreadPoolExecutor(4) as pool:
    assert sum(pool.map(deliver_in_thread, [10 + n // 4 for n in range(40)])) == 10

with transaction.atomic("bank"):
    for number in range(100, 700):
        deliver(number)
rows.update(recorded_at_s=F("recorded_at_s") - 2 * 86_400)
deliver(5)
rows.update(recorded_at_s=F("recorded_at_s") - 29 * 86_400)
with pytest.raises(CommandError, match="--days 0 is invalid"):
    call_command("dledger_clean_inbox", "--days=0")
connections["bank"].close()
connections["bank"].settings_dict["AUTOCOMMIT"] = False  # the command commits all the same
call_command("dledger_clean_inbox", "--days=30", "--database=bank")
connections["bank"].close()
connections["bank"].settings_dict["AUTOCOMMIT"] = True
assert [deliver(5), deliver(1)] == [False, True]


# A block that cannot commit raises.
def catch_an_error(message):
    with contextlib.suppress(Error):  # Django marks the block for a rollback
        rows.create(id=rows.first().id, recorded_at_s=0)


def end_the_transaction(message):
    """Leave it as a caught deadlock does, without Django's knowledge."""
    with contextlib.suppress(Error), connections["bank"].cursor() as cursor:
        cursor.execute("SELECT 1 / 0" if connections["bank"].vendor == "postgresql" else "ROLLBACK")


def end_it_in_a_savepoint(message):
    with contextlib.suppress(Error), transaction.atomic("bank"):
        connections["bank"].cursor().execute("ROLLBACK")


def mark_for_rollback(message):
    transaction.set_rollback(True, "bank")


def disconnect(message):
    connections["bank"].close()


failures = (
    catch_an_error,
    end_the_transaction,
    end_it_in_a_savepoint,
    mark_for_rollback,
    disconnect,
)
for number, fail in enumerate(failures, 1000):
    with pytest.raises(InvalidParameterError, match="has failed or ended"):
        deliver(number, fail)
    assert deliver(number), fail


# The state of a record follows the enclosing block, whose callbacks the inbox never drops.
def received(number):
    message = ReceivedMessage("deposits", b"", properties={"UNIQ_KEY": str(number)})
    message.delivery_state = DeliveryState(group="bank")
    return message, message.delivery_state


for number, fail in enumerate((*failures, None), 2000):
    message, state = received(number)
    with transaction.atomic("bank"):
        with inbox.atomic(message, using="bank"):
            pass
        assert state.has_record(RecordState.PENDING)
        if fail:
            fail(message)
    assert bool(state.records) == deliver(number) == bool(fail), fail
    assert not state.has_record(RecordState.PENDING), fail
    if fail is end_the_transaction:  # Django has reported a commit
        assert state.has_record(RecordState.ABANDONED)

if connections["bank"].vendor == "postgresql":  # a schema for each tenant
    (message, state), ran = received(3000), []
    with transaction.atomic("bank"), connections["bank"].cursor() as cursor:
        cursor.execute("CREATE SCHEMA acme")
        cursor.execute("CREATE TABLE acme.dledger_inbox (LIKE dledger_inbox INCLUDING ALL)")
        cursor.execute("SET LOCAL search_path = acme")
        with inbox.atomic(message, using="bank"):
            pass
        transaction.on_commit(lambda: ran.append("mail"), "bank")
    assert ran and not state.records


# Without an alias, the block does not guess between the default database and another.
class Router:
    def db_for_write(self, model, **hints):
        return "bank"


with (
    pytest.raises(InvalidParameterError, match="'bank' has a transaction"),
    transaction.atomic("bank"),
    inbox.atomic(message),
):
    pass
router.routers.append(Router())
with pytest.raises(InvalidParameterError, match="chosen by a router"), inbox.atomic(message):
    pass
