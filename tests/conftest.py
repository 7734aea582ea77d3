"""Shared fixtures, and a hook that runs each coroutine test in its own event loop."""

import asyncio
import gc
import importlib
import inspect
import logging
import signal
import sys
import threading

import pytest

from tests.support.same_examples import use_same_examples
from tests.support.steady_loop import steady_loops

use_same_examples()
gc.set_threshold(20_000, 20, 20)  # as in a broker's process; the collected items are many
# Background jobs of a shell ignore SIGINT, and their children inherit that. Restore the handler, or
# tests that interrupt a subprocess would hang.
if (
    signal.getsignal(signal.SIGINT) is signal.SIG_IGN
    and threading.current_thread() is threading.main_thread()
):
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture(autouse=True)
def logging_as_before():
    """Undo the logging setup of a server's `main`, whose stream closes with the test."""
    root = logging.getLogger()
    level, handlers = root.level, root.handlers[:]
    yield
    for handler in root.handlers[:]:
        if type(handler) is logging.StreamHandler and handler not in handlers:
            root.removeHandler(handler)
    if root.level != level:
        root.setLevel(level)


@pytest.fixture(autouse=True, scope="module")
def no_celery_clients_left():
    """Close the clients that Celery leaves open, so they do not connect to later tests' ports."""
    yield
    if "dledger.celery.cluster_client" in sys.modules:
        importlib.import_module("kombu.pools").reset()
        sys.modules[
            "dledger.celery.cluster_client"
        ].CLUSTER_CLIENTS.close()  # includes clients that wait for results


@pytest.fixture
def steady_time():
    """Make event loops ignore machine stalls; see `steady_loop`."""
    with steady_loops():
        yield


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    if not inspect.iscoroutinefunction(pyfuncitem.obj):
        return None
    names = inspect.signature(pyfuncitem.obj).parameters
    asyncio.run(pyfuncitem.obj(**{name: pyfuncitem.funcargs[name] for name in names}))
    return True
