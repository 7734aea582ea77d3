"""Shared fixtures, and a hook that runs each coroutine test in its own event loop."""

import asyncio
import contextlib
import functools
import gc
import importlib
import inspect
import logging
import signal
import sys
import threading
from unittest import mock

import pytest
from hypothesis import given
from hypothesis.strategies import none

from tests.support.same_examples import use_same_examples
from tests.support.steady_loop import steady_loops

pytest_plugins = [
    "tests.support.failure_reports",
    "tests.support.slow_tests",
    "tests.support.temporary_files",
]
CLOCKS = ("virtual_time", "steady_time", "patient_time", "real_time")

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


@pytest.fixture(autouse=True, scope="module")
def no_django_settings_left():
    """Fail a module that configures Django, which changes how later tests' handlers run."""
    yield
    if conf := sys.modules.get("django.conf"):
        assert not conf.settings.configured, "configure Django in a subprocess"


def pytest_addoption(parser):
    parser.addoption("--seed", type=int, default=0, help="seed of the tests on virtual time")
    parser.addoption(
        "--real-sockets", action="store_true", help="run the tests of virtual time on steady time"
    )


def pytest_collection_finish():
    """Exclude the imported modules and the collected tests from later garbage collections."""
    # Hypothesis looks for the owner of its generator on first use, and cannot find a frozen one.
    given(none())(lambda _: None)()
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def _clock(request):
    """Apply the test's closest mark among `CLOCKS`."""
    marks = (mark.name for mark in request.node.iter_markers() if mark.name in CLOCKS)
    clock = next(marks, "real_time")
    if clock == "virtual_time" and not request.config.getoption("real_sockets"):
        from tests.support.virtual_time import run_simulated  # imports the servers

        seed = request.config.getoption("seed")
        request.node.add_report_section("setup", "seed", f"virtual time with --seed {seed}")
        with mock.patch.object(asyncio, "run", functools.partial(run_simulated, seed=seed)):
            yield
    elif clock == "patient_time":
        from tests.support.patient_loop import patient_loops  # imports the clients

        with patient_loops():
            yield
    else:
        with contextlib.nullcontext() if clock == "real_time" else steady_loops():
            yield


@pytest.fixture(autouse=True, scope="session")
def _forked_servers():
    """Fork the server processes that tests start directly; see `fork_server`."""
    if sys.platform == "linux":
        from tests.support.fork_server import fork_or_spawn

        with mock.patch("cli.cluster.processes.spawn", fork_or_spawn):
            yield
    else:
        yield


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    if not inspect.iscoroutinefunction(pyfuncitem.obj):
        return None
    names = inspect.signature(pyfuncitem.obj).parameters
    asyncio.run(pyfuncitem.obj(**{name: pyfuncitem.funcargs[name] for name in names}))
    return True
