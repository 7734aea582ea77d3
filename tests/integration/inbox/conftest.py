"""The databases on which the inbox is tested."""

import pytest

from tests.support.databases import database_server


@pytest.fixture(scope="package", params=["postgresql", "mariadb", "sqlite"])
def server(request):
    """Yield a database server, or None for SQLite."""
    if request.param == "sqlite":
        yield None
        return
    with database_server(request.param) as server:
        yield server
