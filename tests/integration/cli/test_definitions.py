"""Tests of `dledger export` and `dledger apply`."""

import json
import tomllib

import pytest

from cli.operations.definition_file import ATTRIBUTE_KEYS, parse
from dledger import Admin, GroupConfig, Message, Producer
from dledger.model import TopicConfig
from dledger.testing import LocalCluster
from tests.support.commands import run_command
from tests.support.ports import free_port_base
from tests.support.released import Released
from tests.support.users import cluster_with_users

EVERYTHING = """
[groups.billing]
retry_max = 3
retry_queue_count = 2
consume_enable = false
consume_broadcast_enable = false
consume_message_orderly = true
notify_consumer_ids_changed_enable = false
quota_messages_per_second = 0.5
priority_factor = 0
paused = true
subscription_guard = "refuse"

[groups.gateway]
lite_bind_topic = "chats"
lite_sub_model = "Exclusive"
lite_sub_reset_offset_exclusive = true
lite_sub_reset_offset_unsubscribe = true
lite_sub_wildcard = false
lite_sub_client_quota = 50

[groups.plain]

[topics."%DLQ%billing"]
queues = 1
retention = "90d"

[topics.chats]
queues = 1
broker_groups = ["broker-b"]
lite_expiration = "2h"
wait_only_for_subscribers = true
message_type = "LITE"

[topics.frozen]
queues = 1
permission = "r"
broker_groups = ["broker-a"]

[topics.orders]
queues = 8
retention = "forever"
keep_until_consumed = false
backlog_messages = 1000
backlog_bytes = "10GiB"
ttl = "90s"
dead_letter_expired = true
dedup_window = "7d"
message_bytes = "256KiB"
protected = true
quota_bytes_per_second = 1000000
order = { broker-a = 8, broker-b = 2 }

[teams.shop]
prefixes = ["orders", "shop-"]
stored_bytes = "1TiB"
topics = 10

[users."ann.admin"]
super = true
enabled = false

[[users.shop.rules]]
resource = "Topic:orders"
actions = ["Pub", "Sub"]

[[users.shop.rules]]
resource = "Topic:orders"
actions = ["Sub"]
sources = ["10.0.0.0/8"]
allow = false
"""


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(replicas=1, groups=2) as running:
        yield running


@pytest.fixture
def admin(cluster):
    with Admin(nameserver=cluster.nameserver) as started:
        yield started


@pytest.fixture
def apply(cluster, tmp_path):
    """Provide a function that applies a text and returns both outputs."""

    def run(text, *options, code=0, stdin=b""):
        (file := tmp_path / "dledger.toml").write_text(text)
        where = {"nameserver": cluster.nameserver, "code": code, "stdin": stdin}
        done = run_command("apply", file, *options, **where)
        return (done.stdout + done.stderr).decode()

    return run


def test_an_export_that_is_applied_to_an_empty_cluster_exports_the_same(tmp_path, monkeypatch):
    text, exports = EVERYTHING, []
    for name in ("first", "second"):
        (folder := tmp_path / name).mkdir()
        (file := folder / "dledger.toml").write_text(text)
        with cluster_with_users(folder, replicas=1, groups=2) as users:
            monkeypatch.setenv("DLEDGER_ACCESS_KEY", users.own["access_key"])
            monkeypatch.setenv("DLEDGER_SECRET_KEY", users.own["secret_key"])
            where = {"nameserver": users.nameserver}
            run_command("apply", file, "--check", code=6, **where)
            assert b"dledger user rotate shop" in run_command("apply", file, **where).stderr
            assert run_command("apply", file, "--check", **where).stdout.startswith(b"0 of 10 ")
            exports.append(text := run_command("export", **where).stdout.decode())
    assert exports[0] == exports[1]
    assert tomllib.loads(text) == tomllib.loads(EVERYTHING)
    assert all(f"\n{key} = " in text for key in ATTRIBUTE_KEYS), "add it to EVERYTHING"


def test_a_user_exports_only_what_it_may_see_and_rules_are_never_revoked(tmp_path, monkeypatch):
    with cluster_with_users(tmp_path, replicas=1) as users:
        users.user("shop", ("Topic:shop*", "Get"), ("Group:shop*", "Get"))
        with Admin(**users.own) as admin:
            for topic in ("shop-orders", "salaries"):
                admin.create_topic(topic)
            admin.update_topic(TopicConfig(name="shop-orders", attributes={"password": "hunter2"}))
        where, file = {"nameserver": users.nameserver}, tmp_path / "dledger.toml"
        monkeypatch.setenv("DLEDGER_CREDENTIALS", str(users.file("shop")))
        exported = json.loads(run_command("export", "--json", **where).stdout)
        assert exported["topics"] == {"shop-orders": {"queues": 4}}
        monkeypatch.delenv("DLEDGER_CREDENTIALS")
        monkeypatch.setenv("DLEDGER_ACCESS_KEY", users.own["access_key"])
        monkeypatch.setenv("DLEDGER_SECRET_KEY", users.own["secret_key"])
        file.write_text('[[users.shop.rules]]\nresource = "topic:shop*"\nactions = ["pub"]')
        done = run_command("apply", file, **where)
        assert b'- rule {"resource": "Topic:shop*", "actions": ["Get"]}' in done.stdout
        assert b"users.shop.rules on Group:shop*" in done.stderr
        rules = users.manage(lambda each: each.list())[0].rules
        assert {it.resource: it.actions for it in rules} == {
            "Group:shop*": ("Get",),
            "Topic:shop*": ("Pub",),
        }
        assert (
            users.known["shop"]["secret_key"] not in run_command("export", **where).stdout.decode()
        )


def test_what_the_file_omits_stays(admin, apply):
    admin.create_topic("extra")
    admin.create_topic("events", queue_count=2, ttl_s=60, broker_names=["broker-a"])
    admin.create_group(GroupConfig(name="audit", retry_max=2, attributes={"paused": "true"}))
    text = "[topics.events]\nqueues = 6\n[groups.audit]\nconsume_enable = false"
    shown = apply(text, "--check", code=6)
    assert "~ topics.events\n    queues = 2 -> 6\n" in shown
    assert "topics.events.ttl" in shown and "topics.extra" in shown
    assert admin.topic("events")["broker-a"].write_queue_count == 2
    assert "2 of 2 definitions changed" in apply(text)
    ((name, config),) = admin.topic("events").items()
    assert (name, config.read_queue_count, [*config.attributes]) == (
        "broker-a",
        6,
        ["message.ttl.ms"],
    )
    group = next(each for each in admin.groups() if each.name == "audit")
    assert (group.consume_enable, group.retry_max, [*group.attributes]) == (False, 2, ["paused"])
    text = '[topics.events]\nttl = "default"\nbroker_groups = ["broker-b"]'
    apply(text)
    assert [each.attributes for each in admin.topic("events").values()] == [{}, {}]
    apply(text, "--check")


def test_a_difference_in_one_broker_group_is_found(cluster, admin, apply):
    admin.create_topic("uneven")
    admin.create_topic("uneven", queue_count=2, broker_names=["broker-b"])
    assert b"topics.uneven" in run_command("export", nameserver=cluster.nameserver).stderr
    assert "queues = 4 or 2 -> 4" in apply("[topics.uneven]\nqueues = 4")
    assert [each.write_queue_count for each in admin.topic("uneven").values()] == [4, 4]


def test_a_shorter_retention_needs_a_confirmation(cluster, admin, apply):
    admin.create_topic("ledger", retention_s=30 * 86_400)
    with Producer(nameserver=cluster.nameserver) as producer:
        producer.send_batch([Message("ledger", b"x")] * 20)
    text = '[topics.created]\n[topics.ledger]\nretention = "1h"'
    shown = apply(text, code=130)
    assert "which it gives up sooner: 20." in shown and "pass --yes" in shown
    assert "created" not in admin.topics()
    assert "because it is protected" not in apply(f"{text}\nprotected = true", "--yes")
    assert admin.retention().get("ledger")["broker-b"].retention_ms == 3_600_000
    assert "because it is protected" in apply(text.replace("1h", "5min"), "--yes", code=1)


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("[topic.t]", "did you mean topics?"),
        ('[topics.t]\nretension = "1h"', "did you mean retention?"),
        ("[topics.t]\nkeep-until-consumed = true", "did you mean keep_until_consumed?"),
        ("[topics.t]\nretention = 72", "with its unit"),
        ('[topics.t]\nretention = "off"', "topics.t.retention"),
        ("[topics.t]\nprotected = 1", "true or false"),
        ("[topics.t]\nqueues = 0", "from 1 to 1024"),
        ('[topics.t]\nmessage_type = "PRIORTY"', "PRIORITY"),
        ('[topics.t]\nbroker_groups = ["broker-z"]', "no broker group broker-z"),
        ("[topics.t]\norder = { broker-a = 0 }", "topics.t.order"),
        ('[topics.t]\nlite_expiration = "1h"', "needs a parent"),
        ('[topics.t]\nmessage_type = "lite"\nqueues = 4', "one queue"),
        ('[topics."a b"]', "a b"),
        ("[topics.TBW102]", "system topic"),
        ("[groups.g]\nretry_max = -2", "groups.g.retry_max"),
        ('[groups.g]\nlite_sub_wildcard = true\nlite_sub_model = "exclusive"', "groups.g: "),
        ('[teams.x]\nprefixes = ["a b"]', "prefix"),
        ('[users.u]\nsecret = "x"', "is unknown"),
        ('[[users.u.rules]]\nresource = "Topic:t"\nactions = ["Write"]', "not an action"),
        ("[topics.t", "not valid TOML"),
        ("[topics.t]\nqueues =\N{NO-BREAK SPACE}4", "replace the no-break space"),
    ],
)
def test_a_mistake_in_the_file_is_refused_before_any_change(admin, apply, text, error):
    assert error in apply(f"[groups.early]\n[topics.early]\n{text}", code=2)
    assert "early" not in [*admin.topics(), *(group.name for group in admin.groups())]


def test_a_change_may_need_a_later_one(admin, apply):
    teams = "[teams.pay]\nprefixes = {}\n[teams.shop]\nprefixes = {}\ntopics = {}\n"
    apply(teams.format(["pay"], ["shop", "billing"], 1) + "[topics.shop-a]")
    later = teams.format(["pay", "billing"], ["shop"], 2) + "[topics.shop-b]\n"
    apply(later)
    apply(later, "--check")
    shown = apply(later + "[topics.shop-c]\n[topics.unowned]", code=1)
    assert "topics.shop-c: " in shown and "1 of 2 changes were refused" in shown
    assert "unowned" in admin.topics()


def test_the_empty_file_of_a_failed_export_does_not_pass_the_check(apply):
    assert "is empty" in apply("", "--check", code=2)
    apply("[topics]", "--check")


def test_equal_values_are_equal_however_they_are_typed():
    typed = {"queues": "8", "retention": " 72 H", "backlog_bytes": 1024, "protected": "TRUE"}
    clean = {"queues": 8, "retention": "3d", "backlog_bytes": "1KiB", "protected": True}
    assert parse({"topics": {"t": typed}})["topics"] == {"t": clean}


def test_nothing_is_exported_or_applied_while_a_broker_group_is_down(tmp_path):
    (file := tmp_path / "dledger.toml").write_text("[topics.t]")
    with LocalCluster(replicas=1, groups=2) as cluster:
        cluster.stop("broker-b-0")
        for words in (["export"], ["apply", file]):
            done = run_command(*words, nameserver=cluster.nameserver, code=1)
            assert not done.stdout and b"broker-b" in done.stderr


@pytest.mark.slow
def test_a_setting_that_a_released_broker_would_ignore_is_refused(tmp_path):
    (file := tmp_path / "dledger.toml").write_text("[topics.orders]\nprotected = true")
    cluster = Released(tmp_path / "old", "19a7b61f").create(tmp_path / "d", free_port_base(), {})
    try:
        done = run_command("apply", file, nameserver=cluster.nameserver, code=1)
        assert b"would ignore protected" in done.stderr
    finally:
        cluster.stop()
