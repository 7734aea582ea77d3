"""A `LocalCluster` in a Linux process, controlled by a test that runs under Wine.

Each connection owns one cluster, which ends with the connection, or receives the servers' log
records. The listener is on loopback, and accepts only the processes that inherit its key.
"""

import contextlib
import logging
import os
import queue
import secrets
import threading
from functools import cached_property, partialmethod
from logging.handlers import QueueHandler
from multiprocessing.connection import Client, Listener
from pathlib import PurePath, PureWindowsPath

import pytest

from dledger.client.sync.background_loop import BackgroundLoop
from dledger.runtime.lifecycle import Lifetime
from dledger.testing.cluster import LocalCluster

VARIABLE = "TEST_CLUSTER_SERVICE"
HOST = "127.0.0.1"


# --- on Linux -------------------------------------------------------------------------------------


def serve_clusters():
    """Serve clusters for the rest of this process's life, and return the value for `VARIABLE`."""
    key = secrets.token_hex()
    listener = Listener((HOST, 0), backlog=16, authkey=key.encode())

    def accept():
        while True:
            threading.Thread(target=_serve, args=[listener.accept()], daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()
    return f"{listener.address[1]}:{key}"


def _serve(connection):
    with connection, contextlib.suppress(EOFError, ConnectionError):
        service, arguments = connection.recv()
        service(connection, *arguments)


def _serve_logs(connection):
    records = queue.SimpleQueue()
    logging.root.setLevel(logging.INFO)
    logging.root.addHandler(QueueHandler(records))
    while True:
        connection.send(records.get())


def _serve_cluster(connection, replicas, groups, settings, nameserver_settings):
    class Cluster(LocalCluster):
        def _nameserver_settings(self):
            return super()._nameserver_settings() | nameserver_settings

    with contextlib.closing(Cluster(replicas, groups, settings=settings)) as cluster:
        while True:
            name, arguments, options = connection.recv()
            try:
                found = getattr(cluster, name)
                outcome = (found(*arguments, **options) if callable(found) else found), None
            except Exception as error:
                outcome = None, error
            connection.send(outcome)


# --- under Wine -----------------------------------------------------------------------------------


def skip_for_servers(*_arguments, **_options):
    pytest.skip("needs the servers in its own process")


def follow_server_logs():
    """Pass the servers' log records to this process's loggers, where tests look for them."""

    def follow():
        with _connect(_serve_logs) as connection:
            while True:
                record = connection.recv()
                logger = logging.getLogger(record.name)
                if logger.isEnabledFor(record.levelno) and logger.hasHandlers():
                    logger.handle(record)

    if VARIABLE in os.environ:
        threading.Thread(target=follow, name="server logs", daemon=True).start()


def _connect(service, *arguments):
    port, key = os.environ[VARIABLE].split(":")
    connection = Client((HOST, int(port)), authkey=key.encode())
    connection.send((service, arguments))
    return connection


def _with_linux_paths(setting):
    if isinstance(setting, dict):
        return {name: _with_linux_paths(value) for name, value in setting.items()}
    if isinstance(setting, str | PurePath) and (path := PureWindowsPath(setting)).is_absolute():
        drive = f"{os.environ['WINEPREFIX']}/dosdevices/{path.drive.lower()}"
        return "/".join([drive, *path.parts[1:]])
    return setting


class RemoteCluster(Lifetime):
    """The public interface of `LocalCluster`, and the internals that `RealisticCluster` uses.

    Without a Linux process, the test is skipped.
    """

    _hosts = _nameserver = property(skip_for_servers)
    _make_admin = LocalCluster._make_admin
    _tls_section = LocalCluster._tls_section

    def __init__(self, replicas=3, groups=1, *, directory=None, settings=None):
        if VARIABLE not in os.environ:
            pytest.skip("needs servers on Linux: `make test-windows` runs it")
        self._shape = replicas, groups
        self._settings = settings or {}
        self._cleanup = contextlib.ExitStack()
        self._lock = threading.Lock()
        self.interrupted = threading.Event()

    def start(self):
        settings = map(_with_linux_paths, (self._settings, self._nameserver_settings()))
        self._connection = _connect(_serve_cluster, *self._shape, *settings)
        self._cleanup.callback(self._connection.close)
        self._cleanup.callback(self._call, "close")
        self._call("start")
        self._nameserver_address = self.nameserver

    def close(self):
        self._cleanup.close()

    def _nameserver_settings(self):
        return {}

    def _running(self):
        return self._loop_and_admin

    @cached_property
    def _loop_and_admin(self):
        loop, admin = BackgroundLoop("cluster admin"), self._make_admin()
        loop.start()
        self._cleanup.callback(loop.stop)
        loop.run(admin.start())
        self._cleanup.callback(lambda: loop.run(admin.close()))
        return loop, admin

    def _call(self, name, /, *arguments, **options):
        with self._lock:
            self._connection.send((name, arguments, options))
            result, error = self._connection.recv()
        if error is not None:
            raise error
        return result


def _forwarded(name):
    if isinstance(getattr(LocalCluster, name), property):
        return property(lambda self: self._call(name))
    return partialmethod(RemoteCluster._call, name)


# Not `__getattr__`, which `super()` ignores.
for _name in vars(LocalCluster).keys() - vars(RemoteCluster).keys():
    if not _name.startswith("_"):
        setattr(RemoteCluster, _name, _forwarded(_name))
