"""Database servers for tests."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import pytest

from jepsen_tests.databases import SERVERS, DatabaseServer, NotInstalledError


@contextmanager
def database_server(name: str) -> Iterator[DatabaseServer]:
    """Run "postgresql" or "mariadb", or skip the test if it is not installed."""
    with ExitStack() as stack:
        try:
            server = stack.enter_context(SERVERS[name]())
        except NotInstalledError as error:
            pytest.skip(str(error))
        yield server
