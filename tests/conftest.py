"""Tests may be coroutines: each runs in an event loop of its own."""

import asyncio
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
# Whatever a shell starts in the background ignores Ctrl-C, and so does what that starts: tests that
# interrupt a program would wait for it for ever.
if (
    signal.getsignal(signal.SIGINT) is signal.SIG_IGN
    and threading.current_thread() is threading.main_thread()
):
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture(autouse=True)
def logging_as_before():
    """A server's `main` sets logging up for its process, with a stream that ends with the test."""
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
    """Celery's `close` leaves connections open; their clients would dial later tests' ports."""
    yield
    if "dledger.celery.cluster_client" in sys.modules:
        importlib.import_module("kombu.pools").reset()
        sys.modules[
            "dledger.celery.cluster_client"
        ].LINKS.close()  # such as those that wait for results


@pytest.fixture
def steady_time():
    """Has loops take no notice when the machine stands still; see `steady_loop`."""
    with steady_loops():
        yield


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    if not inspect.iscoroutinefunction(pyfuncitem.obj):
        return None
    names = inspect.signature(pyfuncitem.obj).parameters
    asyncio.run(pyfuncitem.obj(**{name: pyfuncitem.funcargs[name] for name in names}))
    return True
