"""pytest fixtures, registered automatically when the distribution is installed.

    def test_order(dledger_cluster, dledger_topic):
        with Producer("shop", nameserver=dledger_cluster.nameserver) as producer:
            producer.send(Message(dledger_topic, b"..."))

pytest imports this module in every run, so the cluster is imported only when a test needs it.
"""

from __future__ import annotations

import itertools
import os
import re
import tomllib
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from dledger.testing.cluster import LocalCluster

_SCOPES = ("session", "package", "module", "class", "function")
_SIZES = ("1", "3", "5")
_NUMBERS = {
    "dledger_replicas": ("number of replicas per broker group: 1, 3 or 5", 3),
    "dledger_groups": ("number of broker groups in dledger_cluster", 1),
    "dledger_queues": ("number of queues in dledger_topic", 4),
}
_NAMESERVER = "DLEDGER_NAMESERVER"
# Prefixes of the clients' variables, each with the section of the settings that gives it a use.
_SECURITY = {
    "DLEDGER_TLS": "tls",
    **dict.fromkeys(("DLEDGER_ACCESS_KEY", "DLEDGER_SECRET_KEY", "DLEDGER_CREDENTIALS"), "access"),
}
_CELERY_URLS = ("CELERY_BROKER_URL", "CELERY_BROKER_READ_URL", "CELERY_BROKER_WRITE_URL")
_TOPIC_NAME_MAX = 100
_COUNTER = itertools.count(1)


def pytest_addoption(parser: pytest.Parser) -> None:
    """Register the fixtures' settings for pytest.ini or pyproject.toml."""
    parser.addini(
        "dledger_cluster_scope", "scope of the fixture dledger_cluster", default="session"
    )
    for name, (text, default) in _NUMBERS.items():
        parser.addini(name, text, type=_number_type(), default=default)
    parser.addini(
        "dledger_settings",
        "broker.toml settings, one per line: transactions.check_interval_s = 1",
        type="linelist",
        default=[],
    )


def _number_type() -> Any:
    """Return the type of a numeric setting. From pytest 9 on, `[tool.pytest]` enforces it."""
    if pytest.version_tuple >= (9, 2):
        return int | str
    return "int" if pytest.version_tuple >= (9,) else "string"


def pytest_configure(config: pytest.Config) -> None:
    """Validate the settings before any test runs, and report errors as usage errors."""
    scope = config.getini("dledger_cluster_scope")
    if scope not in _SCOPES:
        raise pytest.UsageError(
            f"dledger_cluster_scope must be one of {', '.join(_SCOPES)}, not {scope!r}"
        )
    replicas = _text(config, "dledger_replicas")
    if replicas not in _SIZES:
        raise pytest.UsageError(f"dledger_replicas must be 1, 3 or 5, not {replicas!r}")
    _number(config, "dledger_groups")
    _number(config, "dledger_queues")
    _settings(config)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Start the cluster before a test's other fixtures, which might use an exported cluster."""
    if _exported_addresses():
        for item in items:
            names: list[str] = getattr(item, "fixturenames", [])
            names.sort(key=lambda name: name != "dledger_cluster")


def _exported_addresses() -> list[str]:
    """Return the nameserver addresses in the environment, including those in Celery's URLs."""
    addresses = re.findall(r"[^;,\s]+", os.environ.get(_NAMESERVER, ""))
    for name in _CELERY_URLS:
        for host in re.findall(r"dledgers?://(?:[^/;]*@)?([^/;?]*)", os.environ.get(name, "")):
            has_port = re.search(r":\d+$", host)
            addresses.append(host if has_port else f"{host or 'localhost'}:9876")
    return addresses


def _redirect(patch: pytest.MonkeyPatch, nameserver: str) -> None:
    """Make the clients that the environment configures use the test's cluster."""
    from dledger.client.cluster.nameservers import REDIRECTS

    for address in _exported_addresses():
        patch.setitem(REDIRECTS, address, nameserver)
    patch.setenv(_NAMESERVER, nameserver)
    for name in _CELERY_URLS:
        if url := re.match(r"dledgers?://[^/;?]*([^;?]*)", os.environ.get(name, "")):
            patch.setenv(name, f"dledger://{nameserver}{url[1]}")  # with its namespace


def _unset_security(patch: pytest.MonkeyPatch, settings: dict[str, Any]) -> None:
    """Unset the variables for TLS and for a user, unless the test's cluster has a use for them."""
    prefixes = tuple(prefix for prefix, section in _SECURITY.items() if section not in settings)
    for name in [name for name in os.environ if name.startswith(prefixes)]:
        patch.delenv(name)


def _scope(fixture_name: str, config: pytest.Config) -> str:
    return str(config.getini("dledger_cluster_scope"))


def _text(config: pytest.Config, name: str) -> str:
    try:
        return str(config.getini(name))
    except (TypeError, ValueError) as error:
        raise pytest.UsageError(f"{name} must be an integer: {error}") from None


def _number(config: pytest.Config, name: str) -> int:
    text = _text(config, name)
    if not text.isascii() or not text.isdigit() or int(text) < 1:
        raise pytest.UsageError(f"{name} must be an integer of at least 1, not {text!r}")
    return int(text)


def _settings(config: pytest.Config) -> dict[str, Any]:
    lines = config.getini("dledger_settings")
    try:
        return tomllib.loads("\n".join(lines))
    except tomllib.TOMLDecodeError as error:
        raise pytest.UsageError(f"dledger_settings must be lines of broker.toml: {error}") from None


@pytest.fixture(scope=_scope)  # type: ignore[arg-type]
def dledger_settings(pytestconfig: pytest.Config) -> dict[str, Any]:
    """Return the nested broker settings for `dledger_cluster`. Override it in `conftest.py`."""
    return _settings(pytestconfig)


@pytest.fixture(scope=_scope)  # type: ignore[arg-type]
def dledger_cluster(
    pytestconfig: pytest.Config, dledger_settings: dict[str, Any]
) -> Iterator[LocalCluster]:
    """Provide a running `LocalCluster`, shared by the session or by `dledger_cluster_scope`.

    While it runs, `DLEDGER_NAMESERVER` names it, and the address that was exported leads to it.

    A test that injects faults should undo them with `restart()`, `resume()` or `heal()`. The
    `dledger_topic` fixture undoes any remaining faults.
    """
    from dledger.runtime.platforms import RUNS_SERVERS, no_servers_text

    if not RUNS_SERVERS:
        pytest.fail(no_servers_text("the fixture dledger_cluster"), pytrace=False)
    from dledger.testing.cluster import LocalCluster

    replicas = _number(pytestconfig, "dledger_replicas")
    groups = _number(pytestconfig, "dledger_groups")
    with pytest.MonkeyPatch.context() as patch:
        _unset_security(patch, dledger_settings)
        with LocalCluster(replicas, groups, settings=dledger_settings) as cluster:
            _redirect(patch, cluster.nameserver)
            yield cluster


@pytest.fixture
def dledger_topic(request: pytest.FixtureRequest, dledger_cluster: LocalCluster) -> Iterator[str]:
    """Create a topic for this test, provide its name and delete it afterwards.

    The topic has four queues unless `dledger_queues` is set.
    """
    dledger_cluster.mend()
    stem = re.sub(r"[^A-Za-z0-9_-]+", "-", str(request.node.name))[:_TOPIC_NAME_MAX].strip("-")
    name = f"{stem}-{next(_COUNTER)}"
    queue_count = _number(request.config, "dledger_queues")
    dledger_cluster.create_topic(name, queue_count=queue_count)
    yield name
    dledger_cluster.mend()
    dledger_cluster.forget_retries(name)
    dledger_cluster.delete_topic(name)
