"""Database servers for tests."""

import signal
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from jepsen_tests.databases import SERVERS, DatabaseServer, NotInstalledError, Postgres


class PgBouncer(Postgres):
    """PgBouncer in transaction mode. Transactions take turns on a few sessions of `server`."""

    name = "pgbouncer"
    _stop_signal = _kill_signal = signal.SIGKILL

    def __init__(self, server: Postgres) -> None:
        self.server = server

    def _initialize_command(self) -> list[str]:
        lines = [
            "[databases]",
            f"postgres = host={self.server.directory} user=postgres",
            "[pgbouncer]",
            f"unix_socket_dir = {self.directory}",
            "listen_port = 5432",
            "auth_type = any",
            "pool_mode = transaction",
            "default_pool_size = 6",
            "server_round_robin = 1",
        ]
        Path(self.directory, "pgbouncer.ini").write_text("\n".join(lines))
        return [self._program("pgbouncer", "/usr/sbin"), "--version"]

    def _serve_command(self) -> list[str]:
        return [self._program("pgbouncer", "/usr/sbin"), "pgbouncer.ini"]


@contextmanager
def database_server(name: str) -> Iterator[DatabaseServer]:
    """Run "postgresql", "pgbouncer" or "mariadb", or skip the test if it is not installed."""
    with ExitStack() as stack:
        try:
            if name == PgBouncer.name:
                server = stack.enter_context(PgBouncer(stack.enter_context(Postgres())))
            else:
                server = stack.enter_context(SERVERS[name]())
        except NotInstalledError as error:
            pytest.skip(str(error))
        yield server
