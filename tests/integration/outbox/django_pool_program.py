"""A store leaves a pooled connection that has become read-only. Takes a database as JSON."""

import json
import sys

import django
import pytest
from django.conf import settings
from django.core.management import call_command
from django.db import Error, connection

from dledger.outbox.django.store import DjangoStore

pool = {"OPTIONS": {"pool": {"min_size": 1, "max_size": 1}}}
settings.configure(
    DATABASES={"default": json.loads(sys.argv[1]) | pool}, INSTALLED_APPS=["dledger.outbox.django"]
)
django.setup()
call_command("migrate", verbosity=0)
connection.cursor().execute("SET SESSION CHARACTERISTICS AS TRANSACTION READ ONLY")
store = DjangoStore()
with pytest.raises(Error, match="read-only"):
    store.claim(1, 0, 1)
assert not store.claim(1, 0, 1)
