"""A poll does not abort a serializable transaction of the application. Takes a database as JSON."""

import json
import sys
from concurrent.futures import ThreadPoolExecutor

import django
import psycopg
from django.conf import settings
from django.core.management import call_command
from django.db import connection, transaction

from dledger import Message
from dledger.outbox.django import add
from dledger.outbox.django.store import DjangoStore

level = {"OPTIONS": {"isolation_level": psycopg.IsolationLevel.SERIALIZABLE}}
settings.configure(
    DATABASES={"default": json.loads(sys.argv[1]) | level}, INSTALLED_APPS=["dledger.outbox.django"]
)
django.setup()
call_command("migrate", verbosity=0)


@transaction.atomic
def execute(sql):
    connection.cursor().execute(sql)


execute("CREATE TABLE rate AS SELECT 1 AS value")
with ThreadPoolExecutor(1) as other, transaction.atomic():
    execute("SELECT value FROM rate")
    other.submit(execute, "UPDATE rate SET value = 2").result()
    other.submit(lambda: DjangoStore().claim(1, 0, 1)).result()
    add(Message("orders", b""))
