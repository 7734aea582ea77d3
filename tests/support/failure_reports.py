"""A pytest plugin that adds the servers' logs to the report of a failed test."""

import contextlib
import logging
import os
import sys
import time
from collections import deque
from contextvars import ContextVar
from pathlib import Path
from unittest import mock

import pytest

LINES_MAX = 300  # of the servers in this process
FILE_LINES_MAX, FILES_MAX = 40, 12
_TAIL_BYTES = 32 * 1024
_LOGGERS = ("broker", "nameserver", "store", "dledger.raft", "dledger.testing")
_FORMAT = "%(asctime)s.%(msecs)03d %(levelname)s [%(server)s] %(name)s: %(message)s"

# The directories in which a test's server processes may write logs.
DIRECTORIES = pytest.StashKey[list[Path]]()
_STARTED = pytest.StashKey[float]()
_REPLICA = ContextVar("replica")


class _RecentLines(logging.Handler):
    def __init__(self):
        super().__init__(logging.INFO)
        self.setFormatter(logging.Formatter(_FORMAT, "%H:%M:%S"))
        self.lines = deque(maxlen=LINES_MAX)

    def emit(self, record):
        record.server = _REPLICA.get(record.threadName)
        self.lines.append(self.format(record))


_recent = _RecentLines()


@pytest.fixture(autouse=True, scope="session")
def _server_logs(pytestconfig, tmp_path_factory):
    pytestconfig.stash.setdefault(DIRECTORIES, []).append(tmp_path_factory.getbasetemp())
    is_debugging = str(pytestconfig.getoption("log_level")).upper() in ("DEBUG", "10")
    for logger in map(logging.getLogger, _LOGGERS):
        logger.setLevel(logging.DEBUG if is_debugging else logging.INFO)
        logger.addHandler(_recent)
    with _replica_names() if "broker.server" in sys.modules else contextlib.nullcontext():
        yield


def _replica_names():
    """Name the replica in the context that its tasks, timers and connections inherit."""
    broker_class = sys.modules["broker.server"].Broker
    start = broker_class.start

    async def start_named(self):
        token = _REPLICA.set(self.config.replica_id)
        try:
            await start(self)
        finally:
            with contextlib.suppress(ValueError):  # closed in another context, by a simulated kill
                _REPLICA.reset(token)

    return mock.patch.object(broker_class, "start", start_named)


def pytest_runtest_logstart():
    _recent.lines.clear()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    item.stash[_STARTED] = time.time()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    if report.failed:
        if lines := list(_recent.lines):
            report.sections.append(("Log of the servers in this process", "\n".join(lines)))
        directories = item.config.stash.get(DIRECTORIES, [])
        for path in _logs_since(directories, item.stash.get(_STARTED, 0.0))[:FILES_MAX]:
            report.sections.append((f"End of {path}", _tail(path)))
    return report


def _logs_since(directories, started):
    """Return the log files that have changed since a time. The servers may still be running."""
    found = []
    for directory in directories:
        for folder, _, names in os.walk(directory):
            for path in (Path(folder, name) for name in names if name.endswith(".log")):
                with contextlib.suppress(OSError):
                    if path.is_file() and path.stat().st_mtime >= started - 1:
                        found.append(path)
    return sorted(found)


def _tail(path):
    try:
        with path.open("rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - _TAIL_BYTES))
            lines = file.read().decode(errors="replace").splitlines()
    except OSError as error:
        return str(error)
    return "\n".join(lines[-FILE_LINES_MAX:])
