"""A report says what it has covered, and mentions the messages that are not part of any lag."""

import asyncio
import json
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from unittest.mock import AsyncMock

import pytest

from dledger import (
    Admin,
    GroupConfig,
    Message,
    Producer,
    SimpleConsumer,
    TransactionProducer,
    TransactionState,
)
from dledger.errors import FlowControlError
from dledger.testing import LocalCluster
from nameserver.server import NameserverConfig, NameserverServer
from tests.integration.broker.test_metrics import scrape
from tests.support.brokers import broker_group, serving_leader
from tests.support.certificates import EXPIRED_DAYS, Certificates
from tests.support.commands import run_command
from tests.support.users import cluster_with_users
from tests.support.waiting import until, wait_until

BROKER = "dledger.testing.server_loader.broker"
SETTINGS = {
    "metrics_port": 0,
    "timing": {"retention_check_s": 0.1},
    "transactions": {"check_interval_s": 0.2},
}


@pytest.fixture
def cluster():
    with LocalCluster(1, settings=SETTINGS) as started:
        started.create_topic("t", queue_count=1)
        yield started


def said(nameserver, line, code=0):
    done = run_command(*line.split(), nameserver=nameserver, code=code)
    return " ".join((done.stdout + done.stderr).decode().split())


def findings(nameserver, kind=None, level=None):
    done = run_command("doctor", "--json", nameserver=nameserver, code=None)
    found = json.loads(done.stdout)["findings"]
    return [it for it in found if kind in (None, it["kind"]) and level in (None, it["level"])]


def warning(cluster, kind):
    [found] = wait_until(lambda: findings(cluster.nameserver, kind, "warning"))
    return found["text"]


def send(cluster, message):
    with Producer("shop", nameserver=cluster.nameserver) as producer:
        return producer.send(message)


def consumer(cluster, topic="t", group="g", **user):
    return SimpleConsumer(
        group, subscriptions={topic: "*"}, **{"nameserver": cluster.nameserver, **user}
    )


def join(cluster, topic="t", group="g", **user):
    with consumer(cluster, topic, group, **user) as member:
        return member.receive(wait_s=0)


def test_nothing_is_said_about_a_broker_group_that_is_down():
    with LocalCluster(groups=[1, 1]) as cluster:
        at = cluster.nameserver
        with Admin(nameserver=at) as admin:
            admin.create_topic("t", queue_count=1, broker_names=["broker-b"])
            admin.create_group(GroupConfig(name="both"))
        sent = send(cluster, Message("t", b"x"))
        join(cluster)
        cluster.kill("broker-b-0")
        wait_until(lambda: findings(at, "quorum", "problem"))

        passed = [it["text"] for it in findings(at, level="good") if it["kind"] != "nameserver"]
        assert passed and all(text.startswith("broker-a: ") for text in passed)
        unknown = {it["kind"] for it in findings(at) if it.get("unknown")}
        assert unknown == {"versions", "clocks", "subscriptions", "agreement", "sends"}
        assert "the lag of g is unknown" in said(at, "consumer why --group g", 1)
        for line in (
            *(f"{words} --group g" for words in ("consumer history", "consumer progress")),
            "job list --group g",
            "dlq show g",
            "topic show t",
            f"message explain {sent.message_id} --topic t",
        ):
            assert re.match(r"error: unknown whether .* may be in broker-b", said(at, line, 1))
        for line in ("consumer progress --group both", "job list --group both", "dlq show both"):
            assert "in the broker groups that respond" in said(at, line, 1)


def test_a_replica_that_is_down_is_named_by_each_statement_about_replicas():
    with LocalCluster(3) as cluster:
        cluster.create_topic("t")
        sent = send(cluster, Message("t", b"x"))
        down = next(each for each in cluster.replicas() if each != cluster.leader())
        address = cluster.address(down)
        cluster.kill(down)
        found = findings(cluster.nameserver)
        partial = {it["kind"] for it in found if it["text"].endswith(f"unknown for {down}")}
        assert partial >= {"lag", "disk", "tasks", "settings", "clocks", "versions"}
        assert not partial & {it["kind"] for it in found if it["level"] == "good"}
        line = f"message explain {sent.message_id} --topic t --json"
        copies = json.loads(said(cluster.nameserver, line))["replicas"]
        assert [it["address"] for it in copies if it["holds"] is None] == [address]


@pytest.mark.parametrize("days", [2.5, EXPIRED_DAYS])
async def test_the_certificate_of_each_nameserver_is_checked(tmp_path, monkeypatch, days):
    certificates = Certificates(tmp_path)
    sections = [certificates.section(), certificates.section(certificates.file("soon", days=days))]
    servers = [NameserverServer(NameserverConfig(port=0, tls=each)) for each in sections]
    async with AsyncExitStack() as stack:
        for server in servers:
            await server.start()
            stack.push_async_callback(server.stop)
        first, second = addresses = [f"127.0.0.1:{server.port}" for server in servers]
        tls = {"certificate": str(sections[0].certificate), "ca": str(certificates.ca)}
        group = broker_group(tmp_path, 1, nameservers=addresses, tls=tls, metrics_port=0)
        leader = await serving_leader(await stack.enter_async_context(group))
        await until(lambda: leader.counters.nameservers.get(first), "it has registered")
        monkeypatch.setenv("DLEDGER_TLS_CA", str(certificates.ca))

        # Only the replica's settings name the second nameserver.
        worst, *_ = found = await asyncio.to_thread(findings, first, "certificates")
        assert "good" not in {it["level"] for it in found}
        assert worst["level"] == ("warning" if days > 0 else "problem")
        assert f"nameserver {second}: " in worst["text"]
        status = await asyncio.to_thread(said, f"{second};{first}", "status")
        assert re.search(rf"nameserver {second} .*(expires in 2 days|has expired)", status)
        if days > 0:
            await until(lambda: leader.counters.nameservers.get(second), "it has registered")
            name = "dledger_nameserver_certificate_days_left"
            assert (await scrape(leader.metrics_port))[name, (("nameserver", second),)] == 2

        await servers[1].stop()
        [finding] = await asyncio.to_thread(findings, first, "certificates")
        assert finding["unknown"] and finding["text"].endswith(f"for nameserver {second}")


async def test_nameservers_may_differ_in_version_and_routes(tmp_path, monkeypatch):
    monkeypatch.setattr("nameserver.handlers.VERSION", "9.9.9")
    servers = [NameserverServer(NameserverConfig(port=0)) for _ in range(2)]
    async with AsyncExitStack() as stack:
        for server in servers:
            await server.start()
            stack.push_async_callback(server.stop)
        empty, used = (f"127.0.0.1:{server.port}" for server in servers)
        brokers = await stack.enter_async_context(broker_group(tmp_path, 1, nameservers=[used]))
        leader = await serving_leader(brokers)
        await until(lambda: leader.counters.nameservers.get(used), "it has registered")
        assert leader.address in await asyncio.to_thread(said, f"{empty};{used}", "status")
        [finding] = await asyncio.to_thread(findings, used, "versions", "warning")
        assert f"9.9.9: nameserver {used}" in finding["text"]


def test_a_transaction_is_reported_while_it_is_open_and_once_it_is_abandoned(cluster):
    def undecided(*_):
        return TransactionState.UNKNOWN

    def age_s():
        metrics = asyncio.run(scrape(cluster._hosts["broker-a-0"]._broker.metrics_port))
        return metrics["dledger_oldest_open_transaction_seconds", ()]

    at = cluster.nameserver
    join(cluster)
    with TransactionProducer("box-office", checker=undecided, nameserver=at) as producer:
        producer.send(Message("t", b"postponed"), undecided, immunity_s=864_000)
        cluster.advance(hours=1)
        assert not findings(at, "transaction") and age_s() == 0
        producer.send(Message("t", b"12A"), undecided)
    assert not findings(at, "transaction")
    cluster.advance(days=1)
    assert "group box-office has been open for 1 d" in warning(cluster, "transaction")
    assert 86_400 <= age_s() < 90_000
    assert "open transactions withhold 2 messages" in said(at, "consumer why --group g")
    cluster.advance(days=3)
    assert warning(cluster, "abandoned").endswith("not delivered: 1")
    assert not findings(at, "transaction")


def test_overdue_delayed_messages_are_reported(cluster, monkeypatch):
    join(cluster)
    sent = send(cluster, Message("t", b"x").with_delay(3600))
    assert "yet to get 1 delayed message" in said(cluster.nameserver, "consumer why --group g")
    assert not findings(cluster.nameserver, "overdue")
    with monkeypatch.context() as patch:
        delivery = f"{BROKER}.delays.delivery.TimerDelivery"
        patch.setattr(f"{delivery}._deliver_due", lambda self: self._retry())
        cluster._clock.skipped_ms += 2 * 3_600_000
        assert "messages of t are overdue by up to 1 h" in warning(cluster, "overdue")
        patch.setattr("cli.diagnosis.outcomes.time", cluster)  # its clock is ahead
        line = f"message explain {sent.message_id} --topic t"
        assert "is overdue" in said(cluster.nameserver, line, 1)
    wait_until(lambda: not findings(cluster.nameserver, "overdue"))


def test_expired_messages_are_reported(cluster):
    at = cluster.nameserver
    join(cluster)
    assert "expire" not in said(at, "consumer why --group g")
    sent = send(cluster, Message("t", b"x").with_ttl(60))
    cluster.advance(hours=1)
    explanation = said(at, f"message explain {sent.message_id} --topic t --json")
    assert "expires instead of being delivered" in explanation
    assert not join(cluster)
    for command in ("consumer why", "consumer progress", "job list"):
        assert "1 message expired" in said(at, f"{command} --group g")
    cluster.kill("broker-a-0")
    cluster.restart()
    cluster.wait_until_serving()
    assert "earlier expiries are unknown" in said(at, "consumer why --group g")


def test_dead_letters_are_reported_until_they_are_replayed(cluster):
    send(cluster, Message("t", b"x"))
    with consumer(cluster) as member:
        member.reject(member.receive(1, wait_s=30)[0])
    assert warning(cluster, "dead-letter").endswith("group g that were not replayed: 1")
    assert "1 dead letter to replay" in said(cluster.nameserver, "consumer why --group g")
    said(cluster.nameserver, "dlq replay g")
    assert not findings(cluster.nameserver, "dead-letter")


def test_messages_that_retention_has_deleted_are_reported_for_a_day(cluster):
    at = cluster.nameserver
    cluster.create_topic("other", queue_count=1)
    with Admin(nameserver=at) as admin:
        admin.retention().set("t", retention_s=3600)
    join(cluster)
    lost, kept = (send(cluster, Message(topic, b"x")) for topic in ("t", "other"))
    cluster.advance(days=1)
    wait_until(lambda: "g had not consumed: 1" in str(findings(at, "retention", "warning")))
    for command in ("consumer why", "consumer progress", "job list"):
        assert "retention deleted 1 message of t" in said(at, f"{command} --group g")
    assert "retention may have" in said(at, f"message explain {lost.message_id} --topic t", 1)

    def moved_copy():
        found = json.loads(said(at, f"message explain {kept.message_id} --topic other --json"))
        return found["replicas"] if found["log_index"] is None else None

    assert [copy["holds"] for copy in wait_until(moved_copy)] == [True]
    cluster.advance(hours=25)
    assert not findings(at, "retention", "warning")


def test_outputs_that_cannot_be_forwarded_are_reported(monkeypatch):
    with LocalCluster(groups=[1, 1]) as cluster, Admin(nameserver=cluster.nameserver) as admin:
        admin.create_topic("t", queue_count=1, broker_names=["broker-a"])
        admin.create_topic("out", queue_count=1, broker_names=["broker-b"])
        send(cluster, Message("t", b"x"))
        with (
            consumer(cluster) as member,
            ThreadPoolExecutor() as pool,
            monkeypatch.context() as patch,
        ):
            [message] = member.receive(1, wait_s=30)
            refuse = AsyncMock(side_effect=FlowControlError("no room"))
            patch.setattr(f"{BROKER}.ack_and_send.forwarder.OutputForwarder._store", refuse)
            pool.submit(member.ack_and_send, message, Message("out", b"y"))
            [finding] = wait_until(lambda: findings(cluster.nameserver, "tasks", "problem"))
            assert "out in broker-b: no room" in finding["text"]
            assert "earlier outputs" in said(cluster.nameserver, "consumer why --group g")


def test_a_user_is_told_that_its_view_is_partial(tmp_path, monkeypatch):
    with cluster_with_users(tmp_path, replicas=1) as users:
        at = users.nameserver
        users.user("part", ("Topic:mine", "Sub"), ("Group:g", "Sub"), ("Group:own", "Sub"))
        with Admin(**users.own) as admin, Producer("shop", **users.own) as producer:
            for topic, group in (("secret", "g"), ("mine", "own")):
                admin.create_topic(topic, queue_count=1)
                join(users, topic, group, **users.own)
            producer.send(Message("secret", b"x"))
        monkeypatch.setenv("DLEDGER_CREDENTIALS", str(users.file("part")))
        for command in ("consumer why", "consumer progress", "job list"):
            text = said(at, f"{command} --group g")
            assert "topics that you may not see" in text
            assert "secret" not in text and "no backlog" not in text
            assert "may not see" not in said(at, f"{command} --group own")
