"""A PostgreSQL server in a temporary directory, reached through a Unix socket there."""

import os
import shutil
import signal
import subprocess
import tempfile
from pathlib import Path

import psycopg
import pytest

from tests.support.waiting import wait_until


class Postgres:
    """A server with the user and database `postgres`. Use it as a context manager."""

    def __enter__(self):
        found = [*Path("/usr/lib/postgresql").glob("*/bin/initdb"), shutil.which("initdb")]
        if not any(found):
            pytest.skip("PostgreSQL is not installed; run tests/setup.sh")
        self._programs = Path(found[0]).resolve().parent
        self.directory = tempfile.mkdtemp(prefix="postgres-")
        self._as = {"user": "nobody" if os.geteuid() == 0 else None, "cwd": self.directory}
        if self._as["user"]:  # PostgreSQL refuses to run as root
            shutil.chown(self.directory, self._as["user"])
        command = [self._programs / "initdb", "--no-sync", "-A", "trust", "-U", "postgres"]
        command += ["-E", "UTF8", "--locale", "C", "data"]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL, **self._as)
        self.start()
        return self

    def __exit__(self, *_):
        self.stop()
        shutil.rmtree(self.directory)

    @property
    def url(self):
        return f"postgresql+psycopg://postgres@/postgres?host={self.directory}"

    def start(self):
        command = [self._programs / "postgres", "-D", "data", "-F", "-h", "", "-k", self.directory]
        self._server = subprocess.Popen(command, stderr=subprocess.DEVNULL, **self._as)
        wait_until(self._accepts, "PostgreSQL accepts connections")

    def stop(self):
        self._server.send_signal(signal.SIGINT)  # ends the sessions
        self._server.wait(60)

    def _accepts(self):
        assert self._server.poll() is None, "PostgreSQL has ended"
        try:
            psycopg.connect(host=self.directory, user="postgres").close()
        except psycopg.OperationalError:
            return False
        return True
