"""Tests for the pytest plugin's fixtures, run in a pytest subprocess like a user's project."""

import pytest

from dledger import Admin
from dledger.testing import LocalCluster

pytest_plugins = ["pytester"]

TESTS = """
from dledger import Message, Producer

seen = []


def test_one(dledger_cluster, dledger_topic):
    with Producer("p", nameserver=dledger_cluster.nameserver) as producer:
        assert producer.send(Message(dledger_topic, b"x")).queue.topic == dledger_topic
    seen.append((dledger_cluster, dledger_topic))
    dledger_cluster.kill_leader()


def test_two(dledger_cluster, dledger_topic):
    assert "down" not in [dledger_cluster.state(name) for name in dledger_cluster.replicas()]
    [(cluster, topic)] = seen
    assert topic != dledger_topic
    assert (cluster is dledger_cluster) is SHARED
    assert len(cluster.replicas()) == REPLICAS or not SHARED
"""


def make(pytester, text, settings=""):
    pytester.makeini(f"[pytest]\nfilterwarnings = error\n{settings}\n")
    pytester.makepyfile(text)
    return pytester.runpytest_subprocess("-p", "no:cacheprovider")


def test_one_cluster_for_the_session_and_a_topic_for_each_test(pytester):
    text = TESTS.replace("SHARED", "True").replace("REPLICAS", "3")
    make(pytester, text).assert_outcomes(passed=2)


def test_cluster_scope_and_size_are_configurable(pytester):
    text = TESTS.replace("SHARED", "False").replace("REPLICAS", "1")
    settings = "dledger_cluster_scope = function\ndledger_replicas = 1"
    make(pytester, text.replace("kill_leader()", "pause(dledger_cluster.leader())"), settings)
    result = make(pytester, text, settings)
    result.assert_outcomes(passed=2)


def test_numbers_are_accepted_in_pyproject_toml(pytester):
    table = "pytest" if pytest.version_tuple >= (9,) else "pytest.ini_options"
    pytester.makepyprojecttoml(f"[tool.{table}]\ndledger_replicas = 1\ndledger_queues = 2\n")
    pytester.makepyfile("def test_it(dledger_cluster): assert len(dledger_cluster.replicas()) == 1")
    pytester.runpytest_subprocess("-p", "no:cacheprovider").assert_outcomes(passed=1)


def test_an_invalid_setting_is_named_in_the_error(pytester):
    for setting, text in (
        ("dledger_replicas = 4", "dledger_replicas must be 1, 3 or 5, not '4'"),
        ("dledger_groups = 0", "dledger_groups must be an integer of at least 1, not '0'"),
        ("dledger_settings = so", "dledger_settings must be lines of broker.toml: "),
        ("dledger_cluster_scope = planet", "dledger_cluster_scope must be one of session, "),
    ):
        result = make(pytester, TESTS, setting)
        assert result.ret == 4  # usage error, before any test runs
        [line] = [line for line in result.errlines if line.strip()]
        assert text in line


SETTINGS = """
import pytest
from dledger import Message, Producer
from dledger.errors import RouteNotFoundError


def test_it(dledger_cluster, dledger_topic):
    with Producer("shop", nameserver=dledger_cluster.nameserver) as producer:
        assert len(producer.queues(dledger_topic)) == 1
        with pytest.raises(RouteNotFoundError):
            producer.send(Message("made-by-nobody", b"x"))
"""


def test_broker_settings_are_configurable(pytester):
    lines = "# no topics by accident\n  auto_create_topics = false\n  limits.queue_count_max = 16"
    sizes = "dledger_replicas = 1\ndledger_queues = 1"
    make(pytester, SETTINGS, f"{sizes}\ndledger_settings =\n  {lines}").assert_outcomes(passed=1)


def test_a_run_without_the_fixtures_loads_no_cluster(pytester):
    text = "import sys\ndef test_it(): assert 'dledger.testing.cluster' not in sys.modules\n"
    make(pytester, text).assert_outcomes(passed=1)


SHOP = """
import broker  # the shop's, as `store` below
from dledger import Message, Producer


def test_the_shop(dledger_cluster, dledger_topic):
    with Producer("shop", nameserver=dledger_cluster.nameserver) as producer:
        producer.send(Message(dledger_topic, b"x"))
    import nameserver
    import store.shelf

    assert (broker.OWNER, nameserver.OWNER, store.shelf.OWNER) == ("shop",) * 3
"""


@pytest.mark.parametrize("options", ["prepend", "append", "importlib -n 2"])
def test_project_packages_may_shadow_the_server_package_names(pytester, options):
    owner = "OWNER = 'shop'"
    pytester.makepyfile(broker=owner, nameserver=owner)
    pytester.mkpydir("store").joinpath("shelf.py").write_text(owner)
    pytester.makeconftest("import broker")
    pytester.makeini("[pytest]\ndledger_replicas = 1\nfilterwarnings = error\n")
    pytester.makepyfile(test_one=SHOP, test_two=SHOP)
    result = pytester.runpytest_subprocess(
        f"--import-mode={options.split()[0]}", *options.split()[1:]
    )
    result.assert_outcomes(passed=2)


RETRIES = """
import time

from dledger import Admin, Message, Producer, PushConsumer


def test_one(dledger_cluster, dledger_topic):
    nameserver = dledger_cluster.nameserver
    with Producer("shop", nameserver=nameserver) as producer:
        producer.send(Message(dledger_topic, b"x"))
    everything = {dledger_topic: "*"}
    with PushConsumer(
        "billing", subscriptions=everything, nameserver=nameserver, consume_from="earliest"
    ) as consumer:

        def fail(message):
            consumer.stop()
            raise ValueError("not now")

        consumer.run(fail)
    with Admin(nameserver=nameserver) as admin:
        while "%RETRY%billing" not in admin.topics():  # a nameserver hears of it a little later
            time.sleep(0.01)


def test_two(dledger_cluster, dledger_topic):
    with Admin(nameserver=dledger_cluster.nameserver) as admin:
        assert "%RETRY%billing" not in admin.topics()
"""


def test_retry_topics_do_not_leak_into_the_next_test(pytester):
    make(pytester, RETRIES, "dledger_replicas = 1").assert_outcomes(passed=2)


EXPORTED = """
import asyncio, os, subprocess, sys

import pytest
from celery import Celery

from dledger import Admin, Message, Producer
from dledger.taskiq import DLedgerBroker

early = Producer("early")
app = Celery(broker=f"dledger://{os.environ['DLEDGER_NAMESERVER']}")
broker = DLedgerBroker(os.environ["DLEDGER_NAMESERVER"])
os.environ.update(DLEDGER_TLS="1", DLEDGER_ACCESS_KEY="only-for-production")


@broker.task
async def job():
    pass


@pytest.fixture(scope="session", autouse=True)
def seeded():
    with Producer("seed") as producer:
        producer.send(Message("seeded", b"x"))


def test_it(dledger_cluster):
    async def kick():
        await broker.startup()
        await job.kiq()
        await broker.shutdown()

    with early:
        early.send(Message("early", b"x"))
    app.send_task("job", queue="celery-jobs")
    app.close()
    asyncio.run(kick())
    subprocess.run([sys.executable, "-m", "dledger", "produce", "child"], input=b"x", check=True)
    with Admin(nameserver=dledger_cluster.nameserver) as admin:
        assert {"seeded", "early", "celery-jobs", "taskiq", "child"} <= set(admin.topics())
"""


def test_the_exported_celery_url_keeps_its_namespace(pytester, monkeypatch):
    monkeypatch.setenv("CELERY_BROKER_URL", "dledgers://ada:secret@127.0.0.1:1/shop")
    test = """
import os

def test_url(dledger_cluster):
    assert os.environ["CELERY_BROKER_URL"] == f"dledger://{dledger_cluster.nameserver}/shop"
"""
    make(pytester, test, "dledger_replicas = 1").assert_outcomes(passed=1)


@pytest.mark.parametrize("scope", ["session", "function"])
def test_nothing_reaches_the_exported_cluster(pytester, monkeypatch, scope):
    with LocalCluster(replicas=1) as exported, Admin(nameserver=exported.nameserver) as admin:
        monkeypatch.setenv("DLEDGER_NAMESERVER", exported.nameserver)
        before = admin.topics()
        settings = f"dledger_replicas = 1\ndledger_cluster_scope = {scope}"
        make(pytester, EXPORTED, settings).assert_outcomes(passed=1)
        assert admin.topics() == before
