"""The PostgreSQL server of `tests.support.databases`."""

from functools import partial

from tests.support.databases import database_server

Postgres = partial(database_server, "postgresql")
