"""The recovery of lost messages, with `dledger site recover` and with `dledger produce`."""

import asyncio
import json
import random

import pytest
import sqlalchemy as sa

from cli.errors import CommandError
from cli.operations.site_recovery import Recovery
from dledger import (
    Admin,
    AsyncAdmin,
    Message,
    Producer,
    PushConsumer,
    SimpleConsumer,
    TransactionProducer,
    TransactionState,
)
from dledger.client.admin.sites import Sites
from dledger.client.consumer.ack_and_send import input_id
from dledger.inbox.sqlalchemy import Inbox
from dledger.message.json_format import message_to_json
from dledger.testing import LocalCluster
from tests.integration.cli.test_sites import as_json, run_command
from tests.integration.sites.test_forced_switch import (
    bring_back,
    cut_off_west,
    lose_east,
    numbers,
    read,
    send,
)
from tests.support.waiting import wait_until


@pytest.fixture
def pair():
    """A broker group with one voter in the site east, and one standby in the site west."""
    with LocalCluster(replicas=1, sites=["east", "west"]) as cluster:
        cluster.create_topic("t", queue_count=1)
        yield cluster


def configure(cluster, topic, **options):
    with Admin(nameserver=cluster.nameserver) as admin:
        admin.create_topic(topic, **options)


def lose_and_return(cluster):
    lose_east(cluster)
    bring_back(cluster)


def recover(cluster, *options, code=0):
    return as_json("site", "recover", "--yes", *options, code=code, nameserver=cluster.nameserver)


def produce(cluster, topic):
    lines = b"".join(path.read_bytes() for path in cluster.exported_files(topic))
    words = "produce", topic, "--format", "json"
    return run_command(*words, stdin=lines, nameserver=cluster.nameserver)


def is_reported(cluster):
    found = as_json("doctor", code=None, nameserver=cluster.nameserver)["findings"]
    return any(each["kind"] == "lost-messages" and "export" in each["text"] for each in found)


def receive(cluster, topic, wait_s=5):
    with SimpleConsumer("g", subscriptions={topic: "*"}, nameserver=cluster.nameserver) as consumer:
        for message in (messages := consumer.receive(wait_s=wait_s)):
            consumer.ack(message)
    return messages


def as_of_version_0_3(cluster):
    for directory in cluster._home.path.glob("*/exported-*"):
        (directory / "CHANGES").unlink()
        for path in directory.glob("*.jsonl"):
            lines = [json.loads(line) for line in path.read_text().splitlines()]
            for line in lines:
                del line["consumed_by"]
            path.write_text("".join(json.dumps(line) + "\n" for line in lines))


@pytest.mark.parametrize("way", ["recover", "produce", "recover 0.3", "produce 0.3"])
def test_messages_keep_their_ids_queues_due_times_and_times_to_live(pair, way):
    engine, metadata = sa.create_engine("sqlite://"), sa.MetaData()
    inbox = Inbox(metadata)
    metadata.create_all(engine)

    def book():
        with engine.begin() as connection:
            return [inbox.record(connection, it, scope="bank") for it in receive(pair, "t")]

    pair.create_topic("queues", queue_count=4)
    pair.create_topic("delays", queue_count=1)
    configure(pair, "quotes", queue_count=1, ttl_s=3 * 3600)
    cut_off_west(pair)
    with Producer("p", nameserver=pair.nameserver) as producer:
        producer.send(Message("t", b"500", tags="a", keys=["k"], properties={"by": "ann"}))
        placed = [producer.send(Message("queues", b"x"), queue=n).message_id for n in (3, 3, 1)]
        producer.send(Message("delays", b"overdue"), delay=3600)
        producer.send(Message("delays", b"waiting"), delay=6 * 3600)
        producer.send(Message("quotes", b"expired by the topic"))
        producer.send(Message("quotes", b"expired").with_ttl(4 * 3600))
        producer.send(Message("quotes", b"valid").with_ttl(6 * 3600))
    assert book() == [True]
    lose_and_return(pair)
    pair.advance(hours=5)
    if way.endswith("0.3"):
        as_of_version_0_3(pair)
    if way.startswith("recover"):
        assert recover(pair)["sent"] == 9
    else:
        for topic in ("t", "queues", "delays", "quotes"):
            produce(pair, topic)
        assert recover(pair)["duplicates"] == 9

    assert book() == [False]
    with Admin(nameserver=pair.nameserver) as admin:
        found = [admin.messages_by_key("queues", each, unique=True)[0] for each in placed]
    assert [it.queue_id for it in found] == [3, 3, 1]
    assert found[0].queue_offset < found[1].queue_offset
    assert [it.body for it in receive(pair, "quotes")] == [b"valid"]
    pair.advance(minutes=1)
    assert [it.body for it in read(pair, "delays")] == [b"overdue"]
    pair.advance(hours=1)
    assert [it.body for it in read(pair, "delays")] == [b"overdue", b"waiting"]
    engine.dispose()


def test_the_exports_of_all_replicas_are_sent_once_and_then_no_longer_reported(cluster):
    configure(cluster, "t", dedup_window_s=60)
    cut_off_west(cluster)
    send(cluster, range(3))
    assert numbers(receive(cluster, "t")) == [0, 1, 2]
    send(cluster, [3, 4])
    lose_east(cluster)
    late = cluster.replicas(site="east")[0]
    bring_back(cluster)
    cluster.kill(late)
    assert is_reported(cluster)
    [row] = recover(cluster, "--dry-run", code=3)["topics"]
    assert (row["topic"], row["messages"], row["consumed"]) == ("t", 5, {"g": 3})
    listed = run_command("site", "recover", "--messages", code=3, nameserver=cluster.nameserver)
    consumers = [json.loads(line)["consumed_by"] for line in listed.stdout.splitlines()]
    assert consumers == [["g"], ["g"], ["g"], [], []]
    run_command("site", "recover", code=130, nameserver=cluster.nameserver)
    refused = run_command("site", "recover", "--yes", code=3, nameserver=cluster.nameserver)
    assert b"nothing was sent" in refused.stderr and late.encode() in refused.stderr
    assert not read(cluster)

    done = recover(cluster, "--allow-unchecked", code=3)
    assert (done["sent"], [*done["unchecked"]]) == (5, [late])
    cluster.restart()
    cluster.wait_until_replicated(60)
    cluster.advance(hours=1)  # past the deduplication window
    assert recover(cluster)["topics"] == []
    assert numbers(read(cluster)) == [0, 1, 2, 3, 4]
    assert not is_reported(cluster)


def test_the_time_of_the_last_kept_entry_can_be_looked_up(pair):
    send(pair, [0])
    cut_off_west(pair)
    kept_ms = lose_east(pair).kept.time_ms
    send(pair, [1])
    bring_back(pair)
    sites = as_json("site", "list", nameserver=pair.nameserver)
    assert [it["kept_ms"] for site in sites for it in site["replicas"]] == [kept_ms, kept_ms]
    assert b"last entry kept: 2" in run_command("site", "list", nameserver=pair.nameserver).stdout


def test_doctor_says_that_it_cannot_read_an_export(pair):
    cut_off_west(pair)
    send(pair, [0])
    lose_and_return(pair)
    recover(pair)
    assert not is_reported(pair)
    [directory] = pair._home.path.glob("*/exported-*")
    (directory / "prepared").touch()  # listing it fails, also for root
    assert is_reported(pair)


def test_a_producers_deduplication_id_holds_in_both_directions(pair):
    def order(*ids):
        with Producer("p", nameserver=pair.nameserver) as producer:
            sent = [producer.send(Message("t", b"%d" % n), dedup_id=f"order-{n}") for n in ids]
        return [result.deduplicated for result in sent]

    cut_off_west(pair)
    order(1, 2)
    lose_and_return(pair)
    assert order(1) == [False]
    done = recover(pair)
    assert (done["sent"], done["duplicates"]) == (1, 1)
    assert order(2) == [True]
    assert numbers(read(pair)) == [1, 2]


def test_lost_changes_are_listed_and_a_lost_topic_gets_its_settings_back(pair):
    pair.create_topic("old")
    cut_off_west(pair)
    configure(pair, "new", queue_count=2, retention_s=86_400 * 30)
    pair.create_topic("chats", lite=True)
    with Admin(nameserver=pair.nameserver) as admin:
        admin.delete_topic("old")
        [before] = admin.topic("new").values()
    with Producer("p", nameserver=pair.nameserver) as producer:
        producer.send(Message("new", b"1").with_ttl(600))
        producer.send(Message("chats", b"2").with_lite_topic("ann"))
        producer.send(Message("t", b"3"))
    lose_and_return(pair)
    with Admin(nameserver=pair.nameserver) as admin:
        admin.delete_topic("t")
        done = recover(pair, code=3)
        [after] = admin.topic("new").values()
        assert [it.body for it in admin.lite_messages("chats", "ann")] == [b"2"]
    [(moment, changes)] = done["changes"].items()
    assert moment.endswith(" UTC")
    assert {"created or changed topic new", "deleted topic old"} <= {*changes}
    assert after.write_queue_count == 2 and before.attributes.items() <= after.attributes.items()
    assert (done["sent"], [*done["failed"]]) == (2, ["t"])
    assert is_reported(pair)
    assert recover(pair, "--discard", "--topic", "new")["discarded"] == 0
    typo = run_command("site", "recover", "--topic", "typo", code=2, nameserver=pair.nameserver)
    assert b"no export has the topic typo" in typo.stderr
    assert recover(pair, "--discard", "--topic", "t")["discarded"] == 1
    assert not is_reported(pair)


def test_a_recovery_that_was_not_recorded_stores_nothing_twice_when_it_is_repeated(pair):
    outcomes = {b"1": TransactionState.COMMIT, b"2": TransactionState.ROLLBACK}
    asked = []

    def check(message):
        asked.append(message.body)
        return outcomes[message.body]

    cut_off_west(pair)
    send(pair, [0])
    with TransactionProducer(
        "tx", checker=lambda _message: TransactionState.UNKNOWN, nameserver=pair.nameserver
    ) as producer:
        for body in outcomes:
            producer.send(Message("t", body), lambda _message, _half: TransactionState.UNKNOWN)
    lose_and_return(pair)
    assert recover(pair)["sent"] == 3
    [record] = pair._home.path.glob("*/exported-*/SETTLED")
    record.unlink()
    assert recover(pair)["sent"] == 0
    assert numbers(read(pair)) == [0]
    with TransactionProducer("tx", checker=check, nameserver=pair.nameserver):
        wait_until(lambda: pair.advance(seconds=30) or (len(read(pair)) > 1 and len(asked) > 1))
    assert numbers(read(pair)) == [0, 1]


def test_retries_are_never_sent_and_are_reported_until_they_are_discarded(pair):
    pair.create_topic("gone", queue_count=1)
    send(pair, [0])
    [kept] = read(pair)
    cut_off_west(pair)
    send(pair, [1], "gone")
    for group in "gh":
        with PushConsumer(
            group, subscriptions={"gone": "*"}, consume_from="earliest", nameserver=pair.nameserver
        ) as consumer:
            next(iter(consumer)).nack()

    async def retry_as_an_operator():
        async with AsyncAdmin(nameserver=pair.nameserver) as admin:
            await admin.interventions().retry("g", kept)

    asyncio.run(retry_as_an_operator())
    lose_and_return(pair)
    pair.exported_files("gone")[0].unlink()  # as if retention had deleted the original
    done = recover(pair)
    assert {it["topic"]: it["retries"] for it in done["topics"]} == {"%RETRY%g": 2, "%RETRY%h": 1}
    assert done["sent"] == 0 and is_reported(pair)
    listed = run_command("site", "recover", "--messages", nameserver=pair.nameserver).stdout
    assert sorted(json.loads(line)["body"] for line in listed.splitlines()) == ["0", "1", "1"]
    assert recover(pair, "--discard")["discarded"] == 3
    assert not is_reported(pair)


def test_a_property_does_not_choose_the_topic(pair, monkeypatch):
    monkeypatch.setattr("dledger.client.producer.encoding._FORBIDDEN", frozenset())
    pair.create_topic("payments", queue_count=1)
    cut_off_west(pair)
    named = {"RETRY_TOPIC": "payments", "REAL_TOPIC": "payments"}
    with Producer("p", nameserver=pair.nameserver) as producer:
        producer.send(Message("t", b"1", properties=named))
        producer.send(Message("t", b"2", properties=named | {"dlOnlyForGroup": "g"}))
    lose_and_return(pair)
    assert [(it["messages"], it["retries"]) for it in recover(pair)["topics"]] == [(1, 1)]
    assert (numbers(read(pair)), read(pair, "payments")) == ([1], [])


def test_what_another_operator_settles_during_the_prompt_is_not_sent(pair):
    pair.create_topic("spam", queue_count=1)
    cut_off_west(pair)
    with TransactionProducer(
        "tx", checker=lambda _message: TransactionState.UNKNOWN, nameserver=pair.nameserver
    ) as producer:
        producer.send(Message("t", b"1"), lambda _message, _half: TransactionState.UNKNOWN)
    send(pair, [2], "spam")
    lose_and_return(pair)

    async def confirm_late():
        async with AsyncAdmin(nameserver=pair.nameserver) as admin:
            recovery = await Recovery.of(admin, ())
            await asyncio.to_thread(recover, pair, "--discard", "--topic", "spam")
            assert (await asyncio.to_thread(recover, pair))["sent"] == 1
            await recovery.send([pair.nameserver], print)
            return recovery.sent

    assert asyncio.run(confirm_late()) == 0


def test_an_export_that_appears_during_the_prompt_is_not_sent(pair):
    cut_off_west(pair)
    send(pair, [1])
    lose_and_return(pair)
    [path] = pair.exported_files("t")
    hidden = path.rename(path.with_suffix(".hidden"))

    async def confirm_late():
        async with AsyncAdmin(nameserver=pair.nameserver) as admin:
            recovery = await Recovery.of(admin, ())
            hidden.rename(path)
            await recovery.send([pair.nameserver], print)

    with pytest.raises(CommandError, match="further exports"):
        asyncio.run(confirm_late())
    assert not read(pair)


def test_the_exports_of_other_topics_are_not_read(pair, monkeypatch):
    pair.create_topic("other", queue_count=1)
    cut_off_west(pair)
    send(pair, [1])
    send(pair, [2], "other")
    lose_and_return(pair)
    names, read_export = set(), Sites.read_export

    def recording(sites, address, name, *span):
        names.add(name.rpartition("/")[2])
        return read_export(sites, address, name, *span)

    async def send_one_topic():
        async with AsyncAdmin(nameserver=pair.nameserver) as admin:
            await (await Recovery.of(admin, ["t"])).send([pair.nameserver], print)

    monkeypatch.setattr(Sites, "read_export", recording)
    asyncio.run(send_one_topic())
    assert (names, numbers(read(pair)), read(pair, "other")) == ({"t.jsonl"}, [1], [])


@pytest.mark.parametrize("is_output_first", [True, False])
def test_a_recovered_input_has_its_output_stored_once(pair, is_output_first):
    def work(count):
        with SimpleConsumer("g", subscriptions={"t": "*"}, nameserver=pair.nameserver) as consumer:
            while count:
                messages = consumer.receive(wait_s=10)
                assert messages
                count -= len(messages)
                for it in messages:
                    consumer.ack_and_send(it, [Message("out", it.body)])

    pair.create_topic("out", queue_count=1)
    cut_off_west(pair)
    send(pair, [1, 2])
    with Producer("p", nameserver=pair.nameserver) as producer:
        producer.send(Message("t", b"3"), delay=1)
    work(3)
    lose_and_return(pair)
    recover(pair, *([] if is_output_first else ["--topic", "t"]))
    work(3)
    recover(pair)
    assert sorted(numbers(read(pair, "out"))) == [1, 2, 3]


def test_a_retry_of_a_recovered_message_keeps_its_input_id(pair):
    cut_off_west(pair)
    send(pair, [1])
    [former] = read(pair)
    lose_and_return(pair)
    recover(pair)
    with PushConsumer(
        "g", subscriptions={"t": "*"}, consume_from="earliest", nameserver=pair.nameserver
    ) as consumer:
        next(iter(consumer)).nack()
    [retry] = wait_until(lambda: pair.advance(minutes=1) or read(pair, "%RETRY%g"))
    retry.topic = "t"  # as consumers get it
    assert input_id(retry) == input_id(former)


def test_celerys_events_and_control_commands_are_never_sent(pair):
    topics = "celeryev%exchange", "celery%2Epidbox%exchange", "reply%2Ecelery%2Epidbox%exchange"
    for topic in topics:
        pair.create_topic(topic, queue_count=1)
    cut_off_west(pair)
    for topic in topics:
        send(pair, [1], topic)
    lose_and_return(pair)
    assert not is_reported(pair)
    assert recover(pair)["topics"] == []
    assert b"skipped 1 exported" in produce(pair, topics[1]).stderr
    assert not any(read(pair, topic) for topic in topics)


def test_damaged_lines_are_reported_and_messages_that_the_log_has_are_left_out(pair):
    send(pair, [0])
    [kept] = read(pair)
    cut_off_west(pair)
    send(pair, [1, 2])
    lose_and_return(pair)
    [path] = pair.exported_files("t")
    first, second = path.read_bytes().splitlines(keepends=True)
    surplus = json.loads(first) | message_to_json(kept) | {"dedup_id": "0" * 32}
    path.write_bytes(json.dumps(surplus).encode() + b"\n" + first[:40] + b"\n" + second)
    assert "damaged" in recover(pair, code=3)["failed"]["t"][0]
    assert numbers(read(pair)) == [0, 2]
    assert is_reported(pair)


def test_a_message_that_the_broker_refuses_is_named_and_holds_up_no_other(pair):
    cut_off_west(pair)
    with Producer("p", nameserver=pair.nameserver) as producer:
        producer.send(Message("t", b"0"))
        large = producer.send(Message("t", random.Random(1).randbytes(1 << 20)))
        producer.send(Message("t", b"1"))
    lose_and_return(pair)
    configure(pair, "t", message_bytes_max=1024)
    [error] = recover(pair, code=3)["failed"]["t"]
    assert large.message_id in error
    assert numbers(read(pair)) == [0, 1]
    assert is_reported(pair)
    pair.advance(hours=25)  # past the deduplication window
    configure(pair, "t", message_bytes_max=0)
    done = recover(pair)
    assert (done["sent"], done["duplicates"], len(read(pair))) == (1, 0, 3)
    assert not is_reported(pair)
