"""Tests of `topic delete` and the `dlq` commands against an embedded cluster."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from cli.main import run
from dledger import (
    Admin,
    AsyncAdmin,
    ConsumeFrom,
    GroupConfig,
    Message,
    Producer,
    PullConsumer,
    PushConsumer,
    PushConsumerConfig,
    SimpleConsumer,
    TransactionProducer,
    TransactionState,
)
from dledger.client.consumer.redelivery import BrokerRedelivery
from dledger.message import ReceivedMessage
from dledger.testing import LocalCluster
from tests.support.waiting import wait_until


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(replicas=1) as started:
        yield started


@pytest.fixture(autouse=True)
def where(cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DLEDGER_NAMESERVER", cluster.nameserver)


@pytest.mark.parametrize(
    ("answer", "code"),
    [("n\n", 130), ("\n", 130), ("other\n", 130), ("y\n", 0), ("Yes\n", 0), ("", 0)],
)
def test_a_topic_is_deleted_unless_the_prompt_is_declined(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    answer: str,
    code: int,
) -> None:
    assert run(["topic", "create", "t"]) == 0
    (tmp_path / "answer").write_text(answer)
    with (tmp_path / "answer").open() as stdin, monkeypatch.context() as patch:
        patch.setattr(sys, "stdin", stdin)
        assert run(["topic", "delete", "t"]) == code
    assert ("t was not deleted" in capsys.readouterr().err) == (code != 0)
    assert run(["topic", "show", "t"]) == (1 if code == 0 else 0)


def test_a_partial_second_replay_does_not_rewind_the_replay_offset(
    cluster: LocalCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster.create_topic("failing", queue_count=1)
    with Producer(nameserver=cluster.nameserver) as producer:
        sent = [producer.submit(Message("failing", b"%d" % n)) for n in range(50)]
        for future in sent:
            future.result()
    with PushConsumer(
        "g",
        subscriptions={"failing": "*"},
        consume_from=ConsumeFrom.EARLIEST,
        nameserver=cluster.nameserver,
    ) as consumer:
        count = 0

        def give_up(message: ReceivedMessage) -> None:
            nonlocal count
            count += 1
            message.nack(dead_letter=True)
            if count == len(sent):
                consumer.stop()

        consumer.run(give_up)

    for wanted, is_cut in ((49, True), (50, False)):
        capsys.readouterr()
        assert run(["dlq", "show", "g", "--count", str(wanted), "--json"]) == 0
        shown = capsys.readouterr()
        assert len(json.loads(shown.out)) == wanted
        assert ("more than 49" in shown.err) == is_cut

    def replayed(*options: str) -> int:
        capsys.readouterr()
        assert run(["dlq", "replay", "g", "--rate", "10000", "--json", *options]) == 0
        return len(json.loads(capsys.readouterr().out)["replayed"])

    assert replayed() == 50
    assert replayed("--all", "--count", "45") == 45
    assert replayed() == 0


@pytest.mark.parametrize("kind", ["ordered", "local"])
def test_a_consumer_that_retries_locally_gets_replays(cluster: LocalCluster, kind: str) -> None:
    def start() -> PushConsumer:
        return PushConsumer(
            kind,
            subscriptions={kind: "*"},
            ordered=kind == "ordered",
            consume_from=ConsumeFrom.EARLIEST,
            nameserver=cluster.nameserver,
            config=PushConsumerConfig(failed_messages="local" if kind == "local" else "broker"),
        )

    def count() -> int:
        return sum(queue.count for queue in admin.dead_letters().queues(kind))

    cluster.create_topic(kind, queue_count=1)
    with Producer(nameserver=cluster.nameserver) as producer:
        producer.send(Message(kind, b"payment"))
    with Admin(nameserver=cluster.nameserver) as admin:
        with start() as consumer:
            consumer.poll(30).nack(dead_letter=True)
            wait_until(lambda: consumer.poll(0) is None and count() == 1)
            assert run(["dlq", "replay", kind]) == 0
            consumer.poll(30).nack(dead_letter=True)
            wait_until(lambda: consumer.poll(0) is None and count() == 2)
        assert run(["dlq", "replay", kind]) == 0
        with start() as consumer:
            message = consumer.poll(30)
        assert (message.topic, message.body, count()) == (kind, b"payment", 2)


@pytest.mark.parametrize("kind", ["ordered", "local", "refused"])
def test_a_consumer_never_gets_the_retry_of_another_members_topic(cluster, monkeypatch, kind):
    async def refuse_once(self, *args):
        monkeypatch.undo()
        return False

    name, place = f"split-{kind}", {"nameserver": cluster.nameserver}
    for topic in ("own", "other"):
        cluster.create_topic(f"{name}-{topic}", queue_count=1)
    with Producer(**place) as producer:
        producer.send(Message(f"{name}-other", b"refund"))
    options = {"consume_from": ConsumeFrom.EARLIEST, "ordered": kind == "ordered", **place}
    config = PushConsumerConfig(failed_messages="local" if kind == "local" else "broker")
    with PushConsumer(name, subscriptions={f"{name}-other": "*"}, **options) as consumer:
        consumer.poll(30).nack(dead_letter=True)
    assert run(["dlq", "replay", name]) == 0
    if kind == "refused":
        monkeypatch.setattr(BrokerRedelivery, "send_back", refuse_once)
    with (
        PushConsumer(name, subscriptions={f"{name}-own": "*"}, config=config, **options) as other,
        Admin(**place) as admin,
    ):
        [queue] = admin.queues(f"%RETRY%{name}")
        wait_until(lambda: other.poll(0.1) or admin.committed(name, queue))
        assert admin.committed(name, queue) == 1
    with PushConsumer(name, subscriptions={f"{name}-other": "*"}, **options) as consumer:
        assert consumer.poll(60).body == b"refund"


def test_a_simple_consumer_leaves_the_retry_of_another_members_topic(cluster):
    place = {"nameserver": cluster.nameserver}
    for topic in ("debits", "credits"):
        cluster.create_topic(topic, queue_count=1)
    with Producer(**place) as producer:
        for topic in ("debits", "credits"):
            producer.send(Message(topic, topic.encode()))
            options = {"subscriptions": {topic: "*"}, "consume_from": "earliest", **place}
            with PushConsumer("books", **options) as consumer:
                consumer.poll(30).nack(dead_letter=True)
    assert run(["dlq", "replay", "books"]) == 0
    for topic in ("credits", "debits"):
        with SimpleConsumer("books", subscriptions={topic: "*"}, **place) as consumer:
            [message] = consumer.receive(16, wait_s=30, invisible_s=60)
            assert (message.body, message.reconsume_times) == (topic.encode(), 0)
            consumer.ack(message)
            consumer.receive(wait_s=0)  # by now, it has returned the other member's retry
        cluster.advance(seconds=61)


def test_a_replay_to_running_ordered_consumers_needs_upgraded_brokers(cluster, monkeypatch, capsys):
    async def released(self, address):
        return {"programLevel": "3"}

    monkeypatch.setattr(AsyncAdmin, "broker_runtime_info", released)
    cluster.create_topic("early", queue_count=1)
    options = {"subscriptions": {"early": "*"}, "nameserver": cluster.nameserver}
    with PushConsumer("early", ordered=True, **options):
        assert run(["dlq", "replay", "early"]) != 0
    assert "upgrade the brokers" in " ".join(capsys.readouterr().err.split())


def test_a_retry_for_running_ordered_consumers_is_refused(cluster, capsys):
    cluster.create_topic("sorted", queue_count=1)
    with Producer(nameserver=cluster.nameserver) as producer:
        producer.send(Message("sorted", b"payment"))
    options = {"consume_from": "earliest", "nameserver": cluster.nameserver}
    with PushConsumer("sorter", subscriptions={"sorted": "*"}, ordered=True, **options) as consumer:
        message_id = consumer.poll(30).offset_message_id
        assert run(["message", "retry", message_id, "--group", "sorter"]) != 0
    assert "are ordered" in capsys.readouterr().err


def test_a_retry_for_a_group_without_a_retry_queue_is_refused(cluster, capsys):
    cluster.create_topic("single", queue_count=1)
    with Producer(nameserver=cluster.nameserver) as producer:
        message_id = producer.send(Message("single", b"payment")).offset_message_id
    with Admin(nameserver=cluster.nameserver) as admin:
        admin.create_group(GroupConfig(name="once", retry_queue_count=0))
        assert run(["message", "retry", message_id, "--group", "once"]) != 0
        assert "%DLQ%once" not in admin.topics()
    assert "has no retry queue" in " ".join(capsys.readouterr().err.split())


def test_a_replay_to_pull_consumers_is_refused_or_warns_if_they_are_stopped(cluster, capsys):
    cluster.create_topic("quotes", queue_count=1)
    with Producer(nameserver=cluster.nameserver) as producer:
        producer.send(Message("quotes", b"EUR"))
    with SimpleConsumer(
        "puller", subscriptions={"quotes": "*"}, nameserver=cluster.nameserver
    ) as s:
        s.reject(s.receive()[0])
    with Admin(nameserver=cluster.nameserver) as admin:
        wait_until(lambda: admin.consumer_connections("puller") is None)
        with PullConsumer("puller", nameserver=cluster.nameserver) as consumer:
            consumer.pull(consumer.queues("quotes")[0], timeout_s=0.1)
            assert run(["dlq", "replay", "puller"]) != 0
        assert "do not read its retry topic" in " ".join(capsys.readouterr().err.split())
        wait_until(lambda: admin.consumer_connections("puller") is None)
    assert run(["dlq", "replay", "puller"]) == 0
    assert "Cannot see a running consumer" in " ".join(capsys.readouterr().err.split())


def test_a_replay_to_a_running_broadcasting_group_is_refused(
    cluster: LocalCluster, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    cluster.create_topic("news", queue_count=1)
    with Producer(nameserver=cluster.nameserver) as producer:
        producer.send(Message("news", b"headline"))
    with PushConsumer(
        "screens",
        subscriptions={"news": "*"},
        message_model="broadcasting",
        consume_from=ConsumeFrom.EARLIEST,
        nameserver=cluster.nameserver,
        config=PushConsumerConfig(offset_directory=str(tmp_path)),
    ) as consumer:
        message_id = consumer.poll(30).offset_message_id
        assert run(["message", "retry", message_id, "--group", "screens"]) != 0
        assert run(["dlq", "replay", "screens"]) != 0
    assert "replay with --to topic" in " ".join(capsys.readouterr().err.split())


@pytest.mark.parametrize("kind", ["delayed", "transactional"])
def test_the_waiting_copy_of_a_message_is_not_retried(
    cluster: LocalCluster, capsys: pytest.CaptureFixture[str], kind: str
) -> None:
    cluster.create_topic(kind, queue_count=1)
    message = Message(kind, b"payment")
    if kind == "delayed":
        with Producer(nameserver=cluster.nameserver) as producer:
            sent = producer.send(message, delay=3600)
    else:
        commit, place = TransactionState.COMMIT, {"nameserver": cluster.nameserver}
        with TransactionProducer("shop", checker=lambda _: commit, **place) as sender:
            sent = sender.send(message, lambda *_: commit).half
    assert run(["message", "retry", sent.offset_message_id, "--group", "any"]) != 0
    assert f"its unique key {sent.message_id}" in " ".join(capsys.readouterr().err.split())
