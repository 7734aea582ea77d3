"""Dropped duplicates as operators see them: the admin client, the CLI, the console, the metric."""

import pytest

from cli.main import run
from dledger import Admin, Message, Producer
from dledger.codes import DEDUP_ID_PROPERTY, ResponseCode
from dledger.codes import RequestCode as Code
from dledger.remoting.bodies.duplicates import Duplicates
from dledger.remoting.bodies.migration import decode_body
from dledger.testing import LocalCluster
from tests.integration.cli.web.test_evidence import Visitor
from tests.support.browser import served
from tests.support.isolation import done, two_teams
from tests.support.metrics import scrape


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(replicas=1, groups=2) as running:
        yield running


@pytest.fixture
def admin(cluster):
    with Admin(nameserver=cluster.nameserver) as client:
        yield client


@pytest.fixture
def dledger(cluster, capsys):
    def command(line, code=0):
        assert run([*line.split(), "--nameserver", cluster.nameserver]) == code
        return " ".join("".join(capsys.readouterr()).split())

    return command


def send_twice(cluster, admin, topic):
    """Send a message to the first broker group and its duplicate to the second; return its id."""
    admin.create_topic(topic, queue_count=1)
    with Producer(nameserver=cluster.nameserver) as producer:
        for queue, key in zip(admin.queues(topic), ("first", "second"), strict=True):
            message = Message(topic, b"x", keys=[f"{topic}-{key}"])
            result = producer.send(message, queue=queue, dedup_id=f"{topic}-id")
    return result.message_id


def test_a_duplicate_is_found_by_each_of_its_names(cluster, admin, dledger):
    original = send_twice(cluster, admin, "pay")
    assert admin.find_dedup_id("pay", "pay-id").message_id == original
    assert admin.find_dedup_id("pay", "pay-second") is None
    [dropped] = admin.duplicates("pay").dropped
    assert dropped.original_id == original != dropped.message_id
    assert "pay 1" in dledger("topic duplicates")
    assert "pay-second" in dledger("message query pay --dedup-id pay-id")
    assert "its window has ended" in dledger("message query pay --dedup-id other", 1)
    own = dropped.message_id
    for line in ("query pay --key pay-second", f"get {own}", f"explain {own} --topic pay"):
        assert f"had message {original} under" in dledger(f"message {line}", 1)
    with served(cluster.nameserver) as address:
        visitor = Visitor(address)
        for text in ("pay-id", "pay-second", own):
            assert "pay-second was dropped as a duplicate" in visitor.open(f"/search?q={text}")
        assert "pay-first" in visitor.open(visitor.link("a message"))
        assert "Duplicates 1 dropped" in visitor.open("/topic?name=pay")


def test_a_duplicate_within_a_batch_names_its_original(cluster, admin):
    admin.create_topic("batch", queue_count=1)
    messages = [
        Message("batch", b"x", keys=[key, "k" * 300]).with_dedup_id(key[0])
        for key in ("a1", "b1", "a2")
    ]
    with Producer(nameserver=cluster.nameserver) as producer:
        producer.send_batch(messages)
    [dropped] = admin.duplicates("batch").dropped
    assert (dropped.keys, dropped.original_id) == (
        ("a2",),
        admin.find_dedup_id("batch", "a").message_id,
    )


def test_an_id_is_unknown_while_its_broker_group_is_down(cluster, admin, dledger):
    original = send_twice(cluster, admin, "down")
    cluster.stop(cluster.leader(cluster.groups[0]))
    try:
        assert "it is unknown whether" in dledger("message query down --dedup-id down-id", 1)
    finally:
        cluster.mend()
    assert admin.find_dedup_id("down", "down-id").message_id == original


@pytest.mark.virtual_time
async def test_a_team_sees_only_its_own_duplicates_and_the_metric_counts_all(tmp_path):
    async with two_teams(tmp_path, metrics_port=0) as teams:
        for topic in ("orders", "bills") * 3:
            await teams.root.send(topic, b"x", properties={DEDUP_ID_PROPERTY: "a"})
        listed, searched = [
            decode_body((await done(teams.ben, Code.GET_DUPLICATES, fields)).body, Duplicates)
            for fields in ({}, {"search": "a"})
        ]
        assert listed.counts == {"bills": 2}
        for found in (listed.dropped, searched.dropped, searched.records):
            assert {each.topic for each in found} == {"bills"}
        refused = await teams.ben.call(Code.GET_DUPLICATES, {"topic": "orders"})
        assert refused.code == ResponseCode.NO_PERMISSION
        metrics = await scrape(teams.broker.metrics_port)
    assert metrics["dledger_topic_duplicates_total", (("topic", "orders"),)] == 2
