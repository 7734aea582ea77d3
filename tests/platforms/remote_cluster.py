"""A `LocalCluster` in a Linux process, controlled by a test that runs under Wine.

Each connection owns one cluster, which ends with the connection. The listener is on loopback, and
accepts only the processes that inherit its key.
"""

import contextlib
import os
import secrets
import threading
from functools import partial
from multiprocessing.connection import Client, Listener

import pytest

from dledger.runtime.lifecycle import Lifetime
from dledger.testing.cluster import LocalCluster

VARIABLE = "TEST_CLUSTER_SERVICE"
HOST = "127.0.0.1"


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
        arguments, options = connection.recv()
        with contextlib.closing(LocalCluster(*arguments, **options)) as cluster:
            while True:
                name, arguments, options = connection.recv()
                try:
                    found = getattr(cluster, name)
                    outcome = (found(*arguments, **options) if callable(found) else found), None
                except Exception as error:
                    outcome = None, error
                connection.send(outcome)


def skip_for_servers(*_arguments, **_options):
    pytest.skip("needs the servers in its own process")


class RemoteCluster(Lifetime):
    """The public interface of `LocalCluster`. Without a Linux process, the test is skipped."""

    def __init__(self, *arguments, directory=None, **options):
        if VARIABLE not in os.environ:
            pytest.skip("needs servers on Linux: `make test-windows` runs it")
        if type(self) is not RemoteCluster:
            skip_for_servers()
        self._shape = arguments, options
        self._connection = None
        self._lock = threading.Lock()
        self.interrupted = threading.Event()

    def start(self):
        port, key = os.environ[VARIABLE].split(":")
        self._connection = Client((HOST, int(port)), authkey=key.encode())
        self._connection.send(self._shape)
        self._call("start")

    def close(self):
        if self._connection is not None and not self._connection.closed:
            with self._connection:
                self._call("close")

    def __getattr__(self, name):
        if name in ("_hosts", "_nameserver"):
            skip_for_servers()
        is_property = isinstance(getattr(LocalCluster, name), property)
        return self._call(name) if is_property else partial(self._call, name)

    def _call(self, name, /, *arguments, **options):
        with self._lock:
            self._connection.send((name, arguments, options))
            result, error = self._connection.recv()
        if error is not None:
            raise error
        return result
