"""A pytest plugin that runs the client's tests on Windows.

    python -m pytest -p tests.platforms.windows

Every `LocalCluster` is replaced with one in a Linux process: see `remote_cluster`. The tests that
are listed in `not_on_windows.txt` are deselected. A test is skipped when it creates a broker in its
own process, or patches the code of one.
"""

import sys
from pathlib import Path
from unittest import mock

import pytest

import dledger.testing
import dledger.testing.async_cluster
import dledger.testing.cluster
from dledger.testing import server_loader
from tests.platforms.remote_cluster import RemoteCluster, follow_server_logs, skip_for_servers

TESTS = [
    "tests/platforms/on_windows.py",
    "tests/integration/platforms/test_commands.py",
    "tests/unit/cli/test_input.py",
    "tests/unit/client",
    "tests/integration/client",
]
_LINES = Path(__file__).with_name("not_on_windows.txt").read_text(encoding="utf-8").splitlines()
LEFT_OUT = {line for line in _LINES if line and not line.startswith("#")}


def pytest_configure(config):
    if config.args_source != pytest.Config.ArgsSource.ARGS:
        config.args[:] = TESTS
    config.option.real_sockets = True  # virtual time needs the servers
    for module in (dledger.testing, dledger.testing.cluster, dledger.testing.async_cluster):
        module.LocalCluster = RemoteCluster
    pytest.MonkeyPatch.setattr = _setattr_unless_server
    mock.patch.object = _patch_unless_server
    follow_server_logs()


def _setattr_unless_server(self, target, *arguments, patch=pytest.MonkeyPatch.setattr, **options):
    _skip_if_server(target)
    patch(self, target, *arguments, **options)


def _patch_unless_server(target, *arguments, patch=mock.patch.object, **options):
    _skip_if_server(target)
    return patch(target, *arguments, **options)


def _skip_if_server(target):
    name = target if isinstance(target, str) else getattr(target, "__module__", None)
    if (name or getattr(target, "__name__", "")).startswith(server_loader.__name__):
        skip_for_servers()


def pytest_ignore_collect(collection_path):
    return collection_path.name in LEFT_OUT or None


def pytest_collection_modifyitems(config, items):
    def is_left_out(item):
        return any(
            f"{item.path.name}::{name}" in LEFT_OUT for name in (item.name, item.originalname)
        )

    config.hook.pytest_deselected(items=[item for item in items if is_left_out(item)])
    items[:] = [item for item in items if not is_left_out(item)]


def pytest_collection_finish():
    if server := sys.modules.get("broker.server"):
        server.Broker.__init__ = skip_for_servers
