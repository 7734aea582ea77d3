"""Tests of what a team's manager can and cannot do about the limits of an administrator."""

import itertools
import json
import math
import random

import pytest
from msgspec.structs import replace

from dledger import Admin, DLedgerError, GroupConfig, Message, Producer
from dledger.attributes import QUOTA_MESSAGES, RESERVE_HOURS
from dledger.message.trace import TRACE_TOPIC
from tests.support.commands import run_command
from tests.support.sending_ways import fail_at_first_refusal
from tests.support.users import cluster_with_users

DAY_S = 86_400
NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def rights(tmp_path_factory):
    with cluster_with_users(tmp_path_factory.mktemp("bounds"), replicas=1) as rights:
        rights.user("root", ("*", "All"))
        rights.user("shop", ("Topic:shop-*", "All"), ("Group:shop-*", "All"))
        yield rights


@pytest.fixture(scope="module")
def manager(rights):
    with Admin(**rights.known["shop"]) as admin:
        yield admin


@pytest.fixture
def name(manager):
    name = f"shop-{next(NUMBERS)}"
    manager.create_topic(name)
    manager.create_group(GroupConfig(name=name))
    return name


@pytest.fixture
def run(rights, monkeypatch):
    def run(user, words, code=0):
        monkeypatch.setenv("DLEDGER_ACCESS_KEY", user)
        monkeypatch.setenv("DLEDGER_SECRET_KEY", rights.known[user]["secret_key"])
        done = run_command(*words.split(), code=code, nameserver=rights.nameserver)
        return (done.stderr if code else done.stdout).decode()

    return run


def denied():
    return pytest.raises(DLedgerError, match="only an administrator can")


@pytest.mark.parametrize(
    "command",
    [
        "topic quota {} --messages",
        "consumer quota --group {} --bytes",
        "topic update {} --backlog-messages",
    ],
)
def test_a_manager_stays_below_the_limit_of_an_administrator(run, name, command):
    command = command.format(name)
    for value in (10, "off", 10, 100):
        run("shop", f"{command} {value}")
    run("root", f"{command} 100")
    for value in (50, 100):
        run("shop", f"{command} {value}")
        for excess in (101, "off"):
            assert "raise it above 100" in run("shop", f"{command} {excess}", code=1)
    run("root", f"{command} off")
    run("shop", f"{command} 500")


def test_a_quota_survives_a_forged_ceiling_and_a_deletion(run, manager, name):
    run("root", f"topic quota {name} --messages 5")
    run("root", f"consumer quota --group {name} --messages 5")
    forged = {f"{QUOTA_MESSAGES}.ceiling": "none"}
    manager.create_group(GroupConfig(name=name, attributes={QUOTA_MESSAGES: "5", **forged}))
    with denied():
        manager.create_group(GroupConfig(name=name, attributes=forged))
    for delete in (manager.delete_topic, manager.delete_group):
        with denied():
            delete(name)
    run("root", f"topic delete {name} --yes")


def test_long_windows_need_an_administrator_and_then_stay(run, manager, name):
    manager.create_topic(name, dedup_window_s=7 * DAY_S, retention_s=90 * DAY_S)
    for options in ({"dedup_window_s": 3650 * DAY_S}, {"retention_s": math.inf}):
        with denied():
            manager.create_topic(name, **options)
    with denied():
        config = manager.topic(name)["broker-a"]
        manager.update_topic(replace(config, attributes={RESERVE_HOURS: "87600"}))
    run("root", f"topic update {name} --dedup-window 30d --retention forever")
    manager.create_topic(name, queue_count=8, dedup_window_s=20 * DAY_S)


def test_a_team_sees_only_itself_and_cannot_change_its_quotas(rights, run, name):
    run("root", "team set bank --topics 5")
    run("root", "team set shop --prefix shop-* --stored-bytes 2GiB")
    assert any("set stored_bytes=2147483648 of team shop" in line for line in rights.audit)
    with Producer("shop-p", **rights.known["shop"]) as producer:
        producer.send(Message(name, b"x"))
    [team] = json.loads(run("shop", "team list --json"))
    assert team["usage"]["broker-a"]["stored_bytes"]["largest"] == name
    assert "of 2.0 GiB" in run("shop", "team list")
    rights.allow("shop", ("Topic:bank-rates", "Sub"))
    assert "no team bank" in run("shop", "team show bank", code=1)
    for words in ("set shop --stored-bytes off", "set shop-x", "delete shop"):
        assert "Update on Cluster" in run("shop", f"team {words}", code=1)
    assert "500MiB" in run("root", "team set shop --stored-bytes 2G", code=2)
    run("root", "team delete shop")
    assert "no teams" in run("shop", "team list")


def test_a_rate_keeps_its_owner_when_a_manager_extends_the_topic(tmp_path):
    with cluster_with_users(tmp_path, replicas=1, groups=2) as rights:
        rate = {QUOTA_MESSAGES: "5"}
        with Admin(**rights.own) as root, Admin(**rights.user("m", ("Topic:t", "All"))) as manager:
            root.create_topic("t", broker_names=["broker-a"])
            root.update_topic(replace(root.topic("t")["broker-a"], attributes=rate))
            assert [*root.topic("t")] == ["broker-a"]
            manager.create_topic("t")
            assert root.topic("t")["broker-b"].attributes == rate


def test_traces_take_only_a_tenth_of_the_log(rights, run):
    run("root", "config set store.retention_bytes=20MiB")
    trace = Message(TRACE_TOPIC, random.randbytes(3 << 20))
    with Producer("p", **rights.known["shop"]) as producer:
        producer.send(trace)
        assert "trace topic refuses" in run("root", "doctor --json")
        fail_at_first_refusal(producer)
        with pytest.raises(DLedgerError, match="trace topic refuses"):
            producer.send(Message(TRACE_TOPIC, b"x"))
        run("root", f"team set {TRACE_TOPIC} --stored-bytes 1GiB")
        producer.send(Message(TRACE_TOPIC, b"x"))
    run("root", f"team delete {TRACE_TOPIC}")
    run("root", "config set store.retention_bytes=0")
