"""A pytest plugin that runs the client's tests on Windows.

    python -m pytest -p tests.platforms.windows

Every `LocalCluster` is replaced with one in a Linux process: see `remote_cluster`. The tests that
are listed in `not_on_windows.txt` are deselected. A test is skipped when it creates a broker in its
own process, or patches the code of one.
"""

import sys
from pathlib import Path

import pytest

import dledger.testing
import dledger.testing.async_cluster
import dledger.testing.cluster
from dledger.testing import server_loader
from tests.platforms.remote_cluster import RemoteCluster, skip_for_servers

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
    for module in (dledger.testing, dledger.testing.cluster, dledger.testing.async_cluster):
        module.LocalCluster = RemoteCluster
    pytest.MonkeyPatch.setattr = _patch_unless_server


def _patch_unless_server(self, target, *arguments, patch=pytest.MonkeyPatch.setattr, **options):
    name = target if isinstance(target, str) else getattr(target, "__module__", None)
    if (name or getattr(target, "__name__", "")).startswith(server_loader.__name__):
        skip_for_servers()
    patch(self, target, *arguments, **options)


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
