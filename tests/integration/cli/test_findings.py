"""Tests that findings follow the state: they appear before any refusal and end with their cause."""

import asyncio
import json
import socket
from contextlib import ExitStack, contextmanager
from unittest.mock import AsyncMock

import pytest
from typer.testing import CliRunner

from cli.diagnosis.cluster_status import collect_status
from cli.main import app
from dledger import (
    Admin,
    AsyncAdmin,
    DLedgerError,
    GroupConfig,
    Message,
    Producer,
    ProducerConfig,
    PushConsumer,
    TransactionProducer,
    TransactionState,
)
from dledger.access.credentials import Credentials
from dledger.codes import TASK_PROPERTY, RequestCode
from dledger.errors import FlowControlError
from dledger.findings import Kind, Level
from dledger.raft.node import RaftNode
from dledger.remoting.bodies.clients import ConsumerData, HeartbeatData, encode_heartbeat
from dledger.remoting.client import RemotingClient
from dledger.remoting.commands import encode_request
from dledger.testing import LocalCluster
from tests.support.users import cluster_with_users
from tests.support.waiting import wait_until

# No disk has this much free space, so any kept message counts as filling it.
NO_ROOM = {"store": {"retention_free_bytes": 1 << 50}, "timing": {"retention_check_s": 0.1}}
LIMITS = {
    "limits": {"dedup_ids_max": 4, "lite_topics_max": 5, "topics_max": 30, "groups_max": 10},
    "timers": {"pending_max": 4},
}
BROKER = "dledger.testing.server_loader.broker"
IMPATIENT = ProducerConfig(send_timeout_s=0.2)


def findings(user, kind=None):
    """Return the problems and warnings, except those about the machine that runs the test."""

    async def collect():
        keys = {name: value for name, value in user.items() if name != "nameserver"}
        remoting = RemotingClient(credentials=(lambda: Credentials(**keys)) if keys else None)
        try:
            return await collect_status(remoting, [user["nameserver"]], {})
        finally:
            await remoting.close()

    found = asyncio.run(collect()).findings()
    return [f for f in found if f.advice and kind in (None, f.kind) and "% full" not in f.text]


def assert_refused(user, reason, message, call="send", **options):
    """Send until the error has the broker's reason. A busy machine may not respond in time."""

    def has_reason():
        with pytest.raises(DLedgerError) as raised:
            getattr(producer, call)(message, **options)
        return reason in str(raised.value)

    config = IMPATIENT if call == "send" else ProducerConfig(send_timeout_s=0.5)
    with Producer("p", config=config, **user) as producer:
        wait_until(has_reason)


def run(cluster, *words):
    return CliRunner().invoke(app, [*words, "--nameserver", cluster.nameserver])


@contextmanager
def clients(user):
    with Admin(**user) as admin, Producer("p", **user) as producer:
        yield admin, producer


def create_kept(admin, topic, group, **options):
    admin.create_topic(topic, queue_count=1, keep_until_consumed=True, **options)
    admin.create_group(GroupConfig(name=group))
    for queue in admin.queues(topic):
        admin.set_committed(group, queue, 0)


def fill_disk(user):
    with clients(user) as (admin, producer):
        create_kept(admin, "exports", "forgotten")
        create_kept(admin, "jobs", "workers")
        queues = admin.queues("exports")
        for queue in queues:
            producer.send(Message("exports", bytes(1000)), queue=queue)
    wait_until(lambda: len(findings(user, Kind.KEPT_DISK)) == len(queues))


def test_kept_disk_blames_the_group_that_pins_it_even_after_a_failover(monkeypatch):
    # Other writers would make the disks seem to differ, and the leadership move.
    target = "dledger.testing.server_loader.store.filesystem.OsFileSystem.free_bytes"
    monkeypatch.setattr(target, lambda *_: 1 << 34)
    with LocalCluster(3, settings=NO_ROOM) as cluster:
        user = {"nameserver": cluster.nameserver}
        fill_disk(user)
        assert_refused(user, "disk", Message("jobs", b"x"))
        result = run(cluster, "doctor", "--json")
        report = json.loads(result.stdout)
        assert (result.exit_code, report["healthy"]) == (4, False)
        first = report["findings"][0]
        assert (first["check"], first["kind"]) == ("retention", "kept-disk")
        assert first["console"] == ["/group?name=forgotten", "/topic?name=exports"]
        assert "consumer release" in first["remedy"]
        assert "workers" not in result.stdout
        assert "forgotten" in run(cluster, "topic", "disk").stdout

        cluster.stop(cluster.leader())
        cluster.wait_until_serving()
        assert [each.group for each in findings(user, Kind.KEPT_DISK)] == ["forgotten"]
        with Admin(**user) as admin:
            [row] = admin.disk_usage().found["broker-a"].topics
            assert (row.topic, row.pinned_by, row.pinned_count) == ("exports", "forgotten", 1)
            assert row.stored_bytes > 1000
            admin.set_committed("forgotten", admin.queues("exports")[0], 1)
        wait_until(lambda: not findings(user, Kind.KEPT_DISK))


def test_a_send_that_every_broker_group_refuses_fails_with_their_reason():
    with LocalCluster(1, 2, settings=NO_ROOM) as cluster:
        user = {"nameserver": cluster.nameserver}
        fill_disk(user)
        assert_refused(user, "not stored: SERVICE_NOT_AVAILABLE", Message("jobs", b"x"))
        assert_refused(user, "disk", Message("jobs", b"x"), "request", timeout_s=0.2)


def test_dedup_lookup_names_the_broker_group_that_is_down():
    with LocalCluster(1, 2) as cluster:
        user = {"nameserver": cluster.nameserver}
        with clients(user) as (admin, producer):
            admin.create_topic("orders", queue_count=1)
            queues = admin.queues("orders")
            for queue in queues:
                producer.send(Message("orders", b"x"), queue=queue, dedup_id=queue.broker_name)
        assert not findings(user, Kind.DEDUP_LOOKUP)
        cluster.kill_leader("broker-b")
        [found] = findings(user, Kind.DEDUP_LOOKUP)
        assert (found.topic, "broker-b" in found.text) == ("orders", True)
        assert_refused(user, "looked up", Message("orders", b"x"), queue=queues[0], dedup_id="new")


def test_dedup_lookup_follows_a_leader_that_has_moved():
    with LocalCluster(groups=[1, 3]) as cluster:
        user = {"nameserver": cluster.nameserver}
        with clients(user) as (admin, producer):
            admin.create_topic("orders", queue_count=1)
            for queue in reversed(admin.queues("orders")):
                producer.send(Message("orders", b"x"), queue=queue, dedup_id=queue.broker_name)
        cluster.stop(cluster.leader("broker-b"))
        cluster.wait_until_serving()
        assert not findings(user, Kind.DEDUP_LOOKUP)


def test_conditions_of_the_whole_broker_group(monkeypatch):
    settings = {
        "store": {"retention_free_bytes": 0},
        "timing": {"disk_check_s": 0.05},
    }
    with LocalCluster(1, settings=settings) as cluster:
        user, message = {"nameserver": cluster.nameserver}, Message("orders", b"x")
        with clients(user) as (_, producer):
            producer.send(message)

        with monkeypatch.context() as patch:
            patch.setattr(f"{BROKER}.disk.disk_budget.DiskBudget._free_bytes", lambda _: 0)
            wait_until(lambda: "turned off" in repr(findings(user, Kind.DISK)))
            first = findings(user)[0]
            assert (first.kind, first.level, first.topic) == (Kind.DISK, Level.PROBLEM, "orders")
            assert "early deletion of old messages is turned off on broker-a-0" in first.text
            assert_refused(user, "disk full", message)
        wait_until(lambda: not findings(user))

        with monkeypatch.context() as patch:
            patch.setattr(RaftNode, "pending_bytes", property(lambda _: 1 << 40))
            assert findings(user)[0].kind == Kind.OVERLOAD
            assert_refused(user, "[OVERLOAD]", message)

        with monkeypatch.context() as patch:
            patch.setattr(
                f"{BROKER}.capacity.usage.Usage.refresh",
                AsyncMock(side_effect=FlowControlError("busy")),
            )
            result = run(cluster, "doctor", "--json")
            report = json.loads(result.stdout)
            assert (result.exit_code, report["healthy"], report["verdict"]) == (0, False, "unknown")

        async def retire():
            async with AsyncAdmin(**user) as admin:
                await admin.migration().set_retired("broker-a", True)

        asyncio.run(retire())
        assert findings(user, Kind.FENCED)
        assert_refused(user, "retired", message)


def test_the_culprit_may_spread_over_topics_that_are_smaller_than_a_victim():
    with LocalCluster(1, settings={"timers": {"pending_max": 20}}) as cluster:
        user = {"nameserver": cluster.nameserver}
        with clients(user) as (_, producer):
            for topic in ["shop"] * 4 + ["ml-a", "ml-b", "ml-c", "ml-d"] * 3:
                producer.send(Message(topic, b"x"), delay=9999)
        assert findings(user)[0].topic.startswith("ml-")


@pytest.fixture(scope="module")
def rights(tmp_path_factory):
    with cluster_with_users(tmp_path_factory.mktemp("findings"), replicas=1, **LIMITS) as found:
        yield found


@pytest.fixture(scope="module")
def users(rights):
    """Return an operator, the team `hog` and the team `calm`."""
    teams = [
        rights.user(name, (f"Topic:{name}*", "All"), (f"Group:{name}*", "All"))
        for name in ("hog", "calm")
    ]
    with Admin(**teams[1]) as admin:
        admin.create_topic("calm-orders", queue_count=1)
    return rights.user(
        "operator", *((f"{k}:*", "All") for k in ("Cluster", "Topic", "Group"))
    ), *teams


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        (Kind.DELAYED, lambda _: {"delay": 9999}),
        (Kind.DEDUP_IDS, lambda number: {"dedup_id": str(number)}),
    ],
)
def test_dedup_ids_and_delayed_messages_name_the_culprit_but_not_to_other_teams(
    users, kind, options
):
    operator, hog, calm = users
    topic = f"hog-{kind}"
    assert not findings(operator, kind)
    with clients(hog) as (admin, producer):
        admin.create_topic(topic, queue_count=1)
        for number in range(4):
            producer.send(Message(topic, b"x"), **options(number))
    for user in (operator, hog):
        [found] = findings(user, kind)
        assert (found.level, found.topic) == (Level.PROBLEM, topic)
        assert "_max" not in found.text
    assert "calm" not in repr(found)
    [found] = findings(calm, kind)
    assert (found.level, found.topic, found.is_effect) == (Level.PROBLEM, "calm-orders", True)
    with Admin(**calm) as admin:
        assert "hog" not in repr([findings(calm), admin.disk_usage()])
    assert_refused(calm, "is reached", Message("calm-orders", b"x"), **options(5))


def test_backlog_warns_first_and_ends_when_the_group_catches_up(users):
    operator, hog, calm = users
    message = Message("hog-jobs", b"x")
    with clients(operator) as (admin, producer):
        create_kept(admin, "hog-jobs", "calm-audit", backlog_messages_max=5)
        for count, level in ((4, Level.WARNING), (1, Level.PROBLEM)):
            producer.send_batch([message] * count)
            [found] = findings(operator, Kind.BACKLOG)
            assert (found.level, found.topic, found.group) == (level, "hog-jobs", "calm-audit")
        [found] = findings(hog, Kind.BACKLOG)
        assert "consumer reset" in found.advice.remedy
        assert "calm" not in repr(found)
        assert not findings(calm, Kind.BACKLOG)
        assert_refused(hog, "[BACKLOG]", message)
        admin.set_committed("calm-audit", admin.queues("hog-jobs")[0], 5)
    assert not findings(operator, Kind.BACKLOG)


def test_lite_topics_warn_before_their_limit(users):
    _, hog, _ = users
    with clients(hog) as (admin, producer):
        admin.create_topic("hog-chats", lite=True)
        for names, level in (("abcd", Level.WARNING), ("e", Level.PROBLEM)):
            for name in names:
                producer.send(Message("hog-chats", b"x").with_lite_topic(name))
            assert [each.level for each in findings(hog, Kind.LITE_TOPICS)] == [level]
    assert_refused(hog, "is reached", Message("hog-chats", b"x").with_lite_topic("f"))


def test_rate_quota_and_read_only_topic(users):
    operator, hog, _ = users

    async def set_quota():
        async with AsyncAdmin(**operator) as admin:
            await admin.inspector().change_topic("hog-logs", {"quota.bytes_per_second": "1"})

    with clients(operator) as (admin, producer):
        admin.create_topic("hog-logs", queue_count=1)
        asyncio.run(set_quota())
        assert not findings(hog, Kind.RATE_QUOTA)
        producer.send(Message("hog-logs", bytes(1000)))
        assert [each.topic for each in findings(hog, Kind.RATE_QUOTA)] == ["hog-logs"]
        assert_refused(hog, "[QUOTA]", Message("hog-logs", b"x"))
        admin.create_topic("hog-logs", permission=4)
        assert [each.topic for each in findings(hog, Kind.READ_ONLY)] == ["hog-logs"]
        admin.delete_topic("hog-logs")


@pytest.mark.parametrize("kind", [Kind.TOPICS, Kind.GROUPS])
def test_topics_and_groups_name_their_largest_owner(users, kind):
    operator, hog, calm = users
    with Admin(**hog) as admin:
        created = []
        for name in map("hog-{}".format, range(30)):
            if [each for each in findings(hog, kind) if each.level is Level.PROBLEM]:
                break
            created.append(name)
            if kind is Kind.TOPICS:
                admin.create_topic(name, queue_count=1)
            else:
                admin.create_group(GroupConfig(name=name))
        [found] = findings(operator, kind)
        assert (found.level, found.topic or found.group) == (Level.PROBLEM, "hog-0")
        assert "hog" not in repr(findings(calm))
        for name in created:
            (admin.delete_topic if kind is Kind.TOPICS else admin.delete_group)(name)
    assert not findings(operator, kind)


def test_team_quota_is_shown_to_the_team_and_ends_when_it_is_raised(users):
    operator, hog, calm = users
    with clients(operator) as (admin, producer):
        admin.teams().set("hog-ml", stored_bytes=1000)
        create_kept(admin, "hog-ml-jobs", "hog-ml-workers")
        producer.send(Message("hog-ml-jobs", bytes(1000)))
        for user in (operator, hog):
            [found] = findings(user, Kind.TEAM_QUOTA)
            assert found.level is Level.PROBLEM
            assert list(found.links) == ["group hog-ml-workers", "topic hog-ml-jobs", "team hog-ml"]
        assert not findings(calm, Kind.TEAM_QUOTA)
        assert_refused(hog, "team hog-ml", Message("hog-ml-jobs", b"x"))
        admin.teams().set("hog-ml", stored_bytes=10_000)
        assert not findings(operator, Kind.TEAM_QUOTA)
        admin.teams().set("hog-ml", groups=1)
        assert [each.group for each in findings(hog, Kind.TEAM_QUOTA)] == ["hog-ml-workers"]


def test_a_backlog_is_a_problem_while_its_refused_batch_does_not_fit(users):
    operator, batch = users[0], [Message("batches", b"x")] * 3
    with clients(operator) as (admin, producer):
        create_kept(admin, "batches", "batches", backlog_messages_max=5)
        producer.send_batch(batch)
        assert_refused(operator, "[BACKLOG]", batch, "send_batch")
        assert [each.level for each in findings(operator, Kind.BACKLOG)] == [Level.PROBLEM]
        admin.set_committed("batches", admin.queues("batches")[0], 1)
    assert not findings(operator, Kind.BACKLOG)


def test_a_group_is_not_blamed_for_the_bytes_that_it_has_consumed(users):
    with clients(users[0]) as (admin, producer):
        create_kept(admin, "done", "done")
        producer.send_batch([Message("done", bytes(2000)), Message("done", b"x")])
        admin.set_committed("done", admin.queues("done")[0], 1)
        admin.teams().set("done", stored_bytes=1000)
    assert [each.group for each in findings(users[0], Kind.TEAM_QUOTA) if each.team == "done"] == [
        ""
    ]


def test_a_reader_of_one_topic_does_not_learn_of_its_team(rights):
    with Admin(**rights.own) as admin:
        admin.create_topic("pay-public", queue_count=1, permission=4)
        admin.teams().set("secret", prefixes=["pay"], topics=1)
    assert "secret" not in repr(findings(rights.user("guest", ("Topic:pay-public", "Sub"))))


def test_the_last_line_counts_warnings():
    with LocalCluster(1) as cluster, Admin(nameserver=cluster.nameserver) as admin:
        admin.create_topic("archive", permission=4)
        assert run(cluster, "doctor").stdout.splitlines()[-1].startswith("healthy, but ")


def test_backlogs_that_were_not_measured_in_time_are_unknown(monkeypatch):
    with LocalCluster(1) as cluster, Admin(nameserver=cluster.nameserver) as admin:
        admin.create_topic("jobs", backlog_messages_max=5)
        monkeypatch.setattr(f"{BROKER}.monitoring.topic_findings.SURVEYS_MAX_S", -1)
        assert json.loads(run(cluster, "doctor", "--json").stdout)["verdict"] == "unknown"


def test_a_consumer_whose_group_may_not_be_created_is_reported(caplog):
    with LocalCluster(1, settings={"auto_create_groups": False}) as cluster:
        user = {"nameserver": cluster.nameserver}
        with Admin(**user) as admin:
            admin.create_topic("t", queue_count=1)
            with PushConsumer("billing", subscriptions={"t": "*"}, **user):
                wait_until(lambda: "until the consumer group is created" in caplog.text)
                [finding] = findings(user, Kind.NO_GROUP)
                assert "[billing] does not exist, and auto_create_groups is off" in finding.text
                admin.create_group(GroupConfig(name="billing"))
                assert not findings(user, Kind.NO_GROUP)


def test_a_replica_at_its_connection_limit_is_not_reported_as_down():
    settings = {"limits": {"connections_max": 30}}
    with LocalCluster(1, settings=settings) as cluster, ExitStack() as sockets:
        user = {"nameserver": cluster.nameserver}
        host, port = cluster.address(cluster.leader()).split(":")

        def connect(count):
            for _ in range(count):
                connection = sockets.enter_context(socket.create_connection((host, int(port))))
                connection.sendall(encode_request(RequestCode.GET_BROKER_CONFIG, 1))
                assert connection.recv(1)

        assert not findings(user, Kind.CLIENTS)
        connect(21)
        [warning] = findings(user, Kind.CLIENTS)
        assert warning.level is Level.WARNING
        assert "of them from 127.0.0.1; the limit is 30" in warning.text
        connect(15)
        [problem] = findings(user)
        assert "refuses new connections: connections_max = 30 is reached" in problem.text
        sockets.close()
        wait_until(lambda: not findings(user))


def test_the_limit_of_members_names_its_largest_group_and_the_refused_one():
    with LocalCluster(1, settings={"limits": {"members_max": 1}}) as cluster:
        user = {"nameserver": cluster.nameserver}
        host, port = cluster.address(cluster.leader()).split(":")
        with Admin(**user) as admin, socket.create_connection((host, int(port))) as connection:
            admin.create_group(GroupConfig(name="pay"))
            admin.create_topic("t", queue_count=1)
            with Producer("shop", **user) as producer:
                admin.set_committed("pay", producer.send(Message("t", b"x")).queue, 0)
            wait_until(lambda: not findings(user, Kind.CLIENTS))
            consumers = [ConsumerData(group="pay")]  # after a producer group that is refused too
            heartbeat = HeartbeatData(client_id="c", producers=["shop", "x"], consumers=consumers)
            body = encode_heartbeat(heartbeat)
            connection.sendall(encode_request(RequestCode.HEART_BEAT, 1, body=body))
            assert connection.recv(1)
            why = run(cluster, "consumer", "why", "--group", "pay", "--json")
            assert "members_max = 1 is reached" in why.output
            [problem] = findings(user, Kind.CLIENTS)
            assert "1 of them in shop" in problem.text


def test_a_task_queue_that_never_had_a_worker_is_reported():
    with LocalCluster(1, settings={"timing": {"retention_check_s": 0.1}}) as cluster:
        user = {"nameserver": cluster.nameserver}
        with Producer("shop", **user) as producer:
            producer.send(Message("typo", b"x", properties={TASK_PROPERTY: "1"}))
        cluster.advance(minutes=2)
        wait_until(lambda: [f.group for f in findings(user, Kind.NO_CONSUMER)] == ["typo"])
        why = json.loads(run(cluster, "consumer", "why", "--group", "typo", "--json").stdout)
        assert (why["lag"], why["queues"][0]["kind"]) == (1, Kind.NO_CONSUMER)
        run(cluster, "consumer", "release", "--group", "typo", "--topic", "typo", "--yes")
        assert not findings(user, Kind.NO_CONSUMER)


def test_a_full_team_is_told_of_its_open_transactions():
    def undecided(*_):
        return TransactionState.UNKNOWN

    with LocalCluster(1) as cluster:
        user = {"nameserver": cluster.nameserver}
        with Admin(**user) as admin, TransactionProducer("p", checker=undecided, **user) as sender:
            admin.teams().set("shop", stored_bytes=1)
            sender.send(Message("shop-orders", b"x"), undecided)
        [problem] = findings(user, Kind.TEAM_QUOTA)
        assert problem.text.endswith("shop-orders uses the most; it has 1 open transaction")
