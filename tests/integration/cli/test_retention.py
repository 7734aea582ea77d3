"""Retention per topic as users meet it: commands, `Admin`, clients and skipped time."""

import asyncio
import json

import pytest
from celery import Celery
from kombu import Exchange, Queue
from kombu.common import Broadcast

from cli.main import run
from dledger import (
    Admin,
    ConsumeFrom,
    GroupConfig,
    Message,
    Producer,
    ProducerConfig,
    PushConsumer,
    SimpleConsumer,
    errors,
)
from dledger.taskiq import DLedgerBroker
from dledger.testing import LocalCluster
from tests.support.waiting import wait_until


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster() as running:
        yield running


@pytest.fixture
def dledger(cluster, monkeypatch, capsys):
    """Provide a function that runs a command, checks its exit code and returns its output."""
    monkeypatch.setenv("DLEDGER_NAMESERVER", cluster.nameserver)

    def command(line, code=0):
        capsys.readouterr()
        found = run(line.split())
        output = capsys.readouterr()
        assert code in (found, None), output
        return json.loads(output.out) if "--json" in line else output.out + output.err

    yield command
    cluster.mend()


@pytest.fixture
def admin(dledger):
    with Admin() as running:
        yield running


@pytest.fixture
def producer(dledger):
    with Producer("p") as running:
        yield running


def receive(group, topic, count):
    found = []
    with SimpleConsumer(group, subscriptions={topic: "*"}) as consumer:
        while len(found) < count:
            batch = consumer.receive(count - len(found), wait_s=30)
            assert batch, found
            for message in batch:
                consumer.ack(message)
            found += batch
    return [message.body for message in found]


def test_settings_are_changed_one_by_one_and_shown(dledger, admin):
    dledger("topic update set --retention 1h", 1)
    assert "with its unit" in dledger("topic create set --retention 30", 2)
    assert "set" not in admin.topics()
    dledger("topic create set --retention 30d --keep-until-consumed --backlog-bytes 1GiB")
    dledger("topic update set --ttl 90s --backlog-bytes off")
    assert "retention 30d, kept until consumed, time to live 90s\n" in dledger("topic show set")
    shown = dledger("topic show set --json")["groups"]["broker-a"]
    assert (shown["retention_ms"], shown["backlog_bytes_max"]) == (30 * 86_400_000, None)
    admin.retention().set("set", retention_s=0, keep_until_consumed=False)
    [policy] = admin.retention().get("set").values()
    assert (policy.retention_ms, policy.keep_until_consumed, policy.ttl_ms) == (None, False, 90_000)
    with pytest.raises(errors.InvalidParameterError, match="max=-1 must be"):
        admin.retention().set("set", backlog_messages_max=-1)


@pytest.mark.patient_time
def test_a_backlog_limit_outlives_the_leader(cluster, dledger, admin, producer):
    dledger("topic create limited --queues 1 --backlog-messages 3")
    admin.set_committed("slow", admin.queues("limited")[0], 0)
    for number in range(3):
        producer.send(Message("limited", b"%d" % number))
    cluster.kill_leader()
    cluster.wait_until_serving()
    with Producer("impatient", config=ProducerConfig(send_timeout_s=2)) as impatient:
        with pytest.raises(errors.DLedgerError, match=r"limited.*max = 3.*group is slow") as caught:
            impatient.send(Message("limited", b"refused"))
        assert caught.value.definite
    assert "topic limited refuses sends" in dledger("doctor", 4)
    waiting = producer.submit(Message("limited", b"3"))
    assert receive("slow", "limited", 4) == [b"0", b"1", b"2", b"3"]
    waiting.result()


def test_a_push_consumer_gets_only_what_has_not_expired(cluster, dledger, producer):
    dledger("topic create quotes --queues 1 --dead-letter-expired")
    producer.send(Message("quotes", b"stale").with_ttl(60))
    producer.send(Message("quotes", b"lasting"))
    producer.send(Message("quotes", b"delayed").with_ttl(1800), delay=3500)
    cluster.kill_leader()
    cluster.advance(hours=1)
    found = []
    with PushConsumer(
        "ticker", subscriptions={"quotes": "*"}, consume_from=ConsumeFrom.EARLIEST
    ) as consumer:
        for message in consumer:
            found.append(message.body)
            if len(found) == 2:
                break
    assert found == [b"lasting", b"delayed"]
    letters = wait_until(lambda: dledger("dlq show ticker --json"), "the dead letter is listed")
    assert {(each["body"], each["reason"]) for each in letters} == {("stale", "expired")}


def test_doctor_warns_before_a_group_loses_messages(cluster, dledger, admin, producer):
    def findings():
        found = dledger("doctor --json", None)["findings"]
        return [
            (each["level"], each["text"])
            for each in found
            if each["check"] == "retention" and "weekend" in each["text"]
        ]

    dledger("topic create weekend --queues 1 --retention 8d")
    admin.set_committed("away", admin.queues("weekend")[0], 0)
    producer.send(Message("weekend", b"x"))
    cluster.advance(days=3)
    assert findings() == []
    cluster.advance(days=1, minutes=30)
    [(level, text)] = findings()
    assert level == "warning"
    assert "away will lose unconsumed messages of weekend in 3 d 23 h" in text
    cluster.advance(days=3)
    assert [level for level, _ in findings()] == ["problem"]
    dledger("topic update weekend --keep-until-consumed")
    assert findings() == []


def test_a_replay_passes_a_refused_dead_letter_without_losing_it(dledger, admin, producer):
    def waiting():
        return [each["body"] for each in dledger("dlq show failing --waiting --json")]

    for topic in ("open", "closed"):
        admin.create_topic(topic, queue_count=1)
    for number, topic in enumerate(("open", "closed", "open", "closed")):
        producer.send(Message(topic, b"%d" % number))
        with SimpleConsumer("failing", subscriptions={topic: "*"}) as consumer:
            consumer.reject(*consumer.receive(1, wait_s=30))
    wait_until(lambda: len(waiting()) == 4, "the dead letters are listed")
    admin.create_topic("closed", permission=4)
    result = dledger("dlq replay failing --to topic --json", 1)
    assert [each["body"] for each in result["replayed"]] == ["0", "2"]
    assert [each["body"] for each in result["refused"]] == ["1", "3"]
    assert waiting() == ["3", "1"]
    assert dledger("dlq delete failing --replayed --yes --json")["deleted"] == 3
    assert dledger("dlq delete failing --count 1 --yes --json")["deleted"] == 1
    assert [each["body"] for each in dledger("dlq show failing --json")] == ["1"]
    admin.create_topic("closed", permission=6)
    assert "replayed 1 " in dledger("dlq replay failing --to topic")
    assert waiting() == []


def test_a_deleted_group_takes_its_retry_topic_along(dledger, admin):
    admin.create_group(GroupConfig(name="ended"))
    for topic in ("%RETRY%ended", "%DLQ%ended"):
        admin.create_topic(topic, queue_count=1)
    admin.delete_group("ended")
    assert [t.name for t in admin.describe_topics() if t.name.endswith("%ended")] == ["%DLQ%ended"]


def test_task_queues_are_recognized_while_their_workers_are_away(cluster, dledger, admin, producer):
    async def kick():
        broker = DLedgerBroker(cluster.nameserver, queue_name="taskiq-queue")
        await broker.register_task(lambda: None, "job").kiq()
        await broker.shutdown()

    dledger("topic create unkept --no-keep-until-consumed")
    asyncio.run(kick())
    with Celery(broker=f"dledger://{cluster.nameserver}", set_as_current=False) as app:
        app.send_task("job", ("x" * 10_000,), queue="celery-queue")
        app.send_task("job", queue="unkept")
        app.send_task("job", queue=Queue("bound", Exchange("routed", "topic"), "key"))
        app.send_task("job", queue=Broadcast("everyone"))
    producer.send(Message("ordinary", b'{"task_id": "1", "task_name": "job"}', keys=["1"]))
    wait_until(lambda: any(map(admin.offset_max, admin.queues("bound"))), "the task is routed")
    cluster.advance()
    kept = {
        topic.name
        for topic in admin.describe_topics()
        if admin.retention().get(topic.name)["broker-a"].keep_until_consumed
    }
    assert {"taskiq-queue", "celery-queue", "bound"} <= kept
    assert kept.isdisjoint({"unkept", "ordinary", "everyone%exchange"})


def test_what_must_stay_outlives_the_retention_and_the_leader(cluster, dledger, admin, producer):
    def stored(topic):
        return sum(each.offset_max - each.offset_min for each in admin.bounds(topic))

    topics = {"jobs": "--keep-until-consumed", "month": "--retention 30d", "hour": "--retention 1h"}
    for topic, options in topics.items():
        dledger(f"topic create {topic} --queues 1 {options}")
        for number in range(3):
            producer.send(Message(topic, b"%d" % number))
    with SimpleConsumer("worker", subscriptions={"jobs": "*"}) as consumer:
        consumer.reject(*consumer.receive(1, wait_s=30))
    cluster.advance(days=5)
    cluster.kill_leader()
    cluster.advance(days=5)
    cluster.wait_until_serving()
    assert [stored(topic) for topic in (*topics, "%DLQ%worker")] == [2, 3, 0, 1]
    assert receive("worker", "jobs", 2) == [b"1", b"2"]
    dledger("dlq replay worker")
    cluster.advance(days=21)
    assert [stored(topic) for topic in (*topics, "%DLQ%worker")] == [0, 0, 0, 0]
    assert stored("%RETRY%worker") == 1


@pytest.mark.parametrize("options", ["", "--queue 0"])
def test_consume_reads_a_kept_topic_from_the_start_as_its_first_group(dledger, producer, options):
    topic = f"unread-{len(options)}"
    dledger(f"topic create {topic} --queues 1 --keep-until-consumed")
    producer.send(Message(topic, b"stored"))
    assert "stored" in dledger(f"consume {topic} --group {topic} --count 1 --timeout 20 {options}")


def test_doctor_predicts_the_loss_of_a_job_only_once_it_seems_abandoned(cluster, dledger, producer):
    dledger("topic create slow --queues 1 --retention 1h")
    producer.send(Message("slow", b"x"))
    with SimpleConsumer("patient", subscriptions={"slow": "*"}) as worker:
        assert worker.receive(1, invisible_s=3 * 3600, wait_s=30)
        cluster.advance(hours=2)
        assert "patient will lose" not in dledger("doctor", None)
        cluster.advance(days=4)
        assert "patient will lose" in dledger("doctor", None)


def test_consume_without_a_group_only_looks(dledger, admin, producer):
    dledger("topic create browsed --queues 2 --keep-until-consumed")
    for queue in admin.queues("browsed"):
        producer.send(Message("browsed", b"stored"), queue=queue)
    for _ in range(2):
        assert dledger("consume browsed --count 2 --timeout 20").count("stored") == 2
    assert admin.retention().waiting_for("browsed") == {"broker-a": []}
    assert "needs --group" in dledger("consume browsed --lite-topic a", 2)
