"""SQL servers that live in a temporary directory and listen only on a Unix socket there.

Commits are written but not synced: they survive `kill`, though not a crash of the machine.
"""

import os
import shutil
import signal
import subprocess
import tempfile
import time
from abc import ABC, abstractmethod
from pathlib import Path
from typing import ClassVar, Self

from jepsen_tests.hosts.shell import HarnessError

_DEADLINE_S = 60.0
_POLL_S = 0.05
_LOG_TAIL_CHARS = 2000


class NotInstalledError(HarnessError):
    """The programs of a database server are missing."""


class DatabaseServer(ABC):
    """A server with one empty database.

    As a context manager, it creates the data directory and starts, then ends and removes it.

    Raises:
        NotInstalledError: On entry, if the server's programs are missing.
    """

    name: ClassVar[str]
    _stop_signal: ClassVar[signal.Signals]
    _kill_signal: ClassVar[signal.Signals]

    directory: str
    _process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Self:
        self._user = "nobody" if os.geteuid() == 0 else None  # the servers refuse to run as root
        self.directory = tempfile.mkdtemp(prefix=f"{self.name}-")
        try:
            if self._user:
                shutil.chown(self.directory, self._user)
            if self._spawn(self._initialize_command()).wait() != 0:
                raise self._failure("could not create its data directory")
            self.start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
        shutil.rmtree(self.directory)

    @property
    @abstractmethod
    def url(self) -> str:
        """The URL of the database for `sqlalchemy.create_engine`."""

    @property
    def async_url(self) -> str:
        """The URL of the database for `sqlalchemy.ext.asyncio.create_async_engine`."""
        return self.url

    @property
    @abstractmethod
    def django_settings(self) -> dict[str, str]:
        """The database as an entry of Django's `DATABASES`."""

    def start(self) -> None:
        """Start the server, and wait until it accepts connections."""
        self._process = self._spawn(self._serve_command())
        deadline = time.monotonic() + _DEADLINE_S
        while not self.is_serving():
            if self._process.poll() is not None or time.monotonic() > deadline:
                raise self._failure("did not start")
            time.sleep(_POLL_S)

    def is_serving(self) -> bool:
        """Return whether the server accepts connections."""
        probe = subprocess.run(self._probe_command(), capture_output=True, timeout=_DEADLINE_S)
        return probe.returncode == 0

    def stop(self) -> None:
        """End all sessions and shut down cleanly."""
        self._end(self._stop_signal)

    def kill(self) -> None:
        """End the server at once, so that the next start runs crash recovery."""
        self._end(self._kill_signal)

    @abstractmethod
    def _probe_command(self) -> list[str]: ...

    @abstractmethod
    def _initialize_command(self) -> list[str]: ...

    @abstractmethod
    def _serve_command(self) -> list[str]: ...

    def _program(self, name: str, *other_places: Path | str) -> str:
        places = [os.environ.get("PATH", os.defpath), *map(str, other_places)]
        found = shutil.which(name, path=os.pathsep.join(places))
        if found is None:
            raise NotInstalledError(f"{name} of {self.name} is not installed: run tests/setup.sh")
        return found

    def _spawn(self, command: list[str]) -> subprocess.Popen[bytes]:
        with Path(self.directory, "log").open("ab") as log:
            return subprocess.Popen(
                command, stdout=log, stderr=log, user=self._user, cwd=self.directory
            )

    def _end(self, how: signal.Signals) -> None:
        if self._process is not None:
            self._process.send_signal(how)
            self._process.wait(_DEADLINE_S)
            self._process = None

    def _failure(self, what: str) -> HarnessError:
        log = Path(self.directory, "log").read_text(errors="replace")
        return HarnessError(f"{self.name} {what}:\n{log[-_LOG_TAIL_CHARS:]}")


class Postgres(DatabaseServer):
    """PostgreSQL, with the user and the database `postgres`."""

    name = "postgresql"
    _stop_signal = signal.SIGINT
    _kill_signal = signal.SIGQUIT  # SIGKILL would leave the processes of its sessions running

    @property
    def url(self) -> str:
        """The URL for psycopg, which also serves asyncio."""
        return f"postgresql+psycopg://postgres@/postgres?host={self.directory}"

    @property
    def django_settings(self) -> dict[str, str]:
        """The settings for psycopg."""
        engine = "django.db.backends.postgresql"
        return {"ENGINE": engine, "NAME": "postgres", "USER": "postgres", "HOST": self.directory}

    def _probe_command(self) -> list[str]:
        return [self._versioned("pg_isready"), "-h", self.directory, "-U", "postgres"]

    def _initialize_command(self) -> list[str]:
        options = ["--no-sync", "-A", "trust", "-U", "postgres", "-E", "UTF8", "--locale", "C"]
        return [self._versioned("initdb"), *options, "data"]

    def _serve_command(self) -> list[str]:
        return [self._versioned("postgres"), "-D", "data", "-F", "-h", "", "-k", self.directory]

    def _versioned(self, name: str) -> str:
        return self._program(name, *sorted(Path("/usr/lib/postgresql").glob("*/bin")))


class MariaDB(DatabaseServer):
    """MariaDB, with the database `test` and Debian's collation, which ignores case."""

    name = "mariadb"
    _stop_signal = signal.SIGTERM
    _kill_signal = signal.SIGKILL

    @property
    def url(self) -> str:
        """The URL for PyMySQL."""
        return f"mysql+pymysql://root@/test?unix_socket={self._socket}"

    @property
    def async_url(self) -> str:
        """The URL for aiomysql."""
        return f"mysql+aiomysql://root@/test?unix_socket={self._socket}"

    @property
    def django_settings(self) -> dict[str, str]:
        """The settings for mysqlclient, or for PyMySQL after `pymysql.install_as_MySQLdb()`."""
        engine = "django.db.backends.mysql"
        return {"ENGINE": engine, "NAME": "test", "USER": "root", "HOST": self._socket}

    @property
    def _socket(self) -> str:
        return f"{self.directory}/socket"

    def _probe_command(self) -> list[str]:
        return [self._program("mariadb"), "--no-defaults", "-S", self._socket, "-e", "DO 0"]

    def _initialize_command(self) -> list[str]:
        return [self._program("mariadb-install-db"), *self._options()]

    def _serve_command(self) -> list[str]:
        access = [f"--socket={self._socket}", "--skip-networking", "--skip-grant-tables"]
        return [self._program("mariadbd", "/usr/sbin"), *self._options(), *access]

    def _options(self) -> list[str]:
        return [
            "--no-defaults",
            f"--datadir={self.directory}/data",
            f"--tmpdir={self.directory}",
            "--character-set-server=utf8mb4",
            "--collation-server=utf8mb4_general_ci",
            "--innodb-flush-log-at-trx-commit=2",
            "--innodb-log-file-size=16M",
        ]


SERVERS: dict[str, type[DatabaseServer]] = {Postgres.name: Postgres, MariaDB.name: MariaDB}
