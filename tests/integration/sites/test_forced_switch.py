"""Forced switches: what is kept, what consumers do, and the return of the old site."""

import asyncio
import base64
import json
import os
import subprocess
import sys
import zlib

import pytest
from kombu import Connection, Exchange, Queue

from dledger import (
    Admin,
    AsyncAdmin,
    AsyncPushConsumer,
    GroupConfig,
    LiteConsumer,
    Message,
    Producer,
    ProducerConfig,
    PullConsumer,
    PushConsumer,
    PushConsumerConfig,
    SimpleConsumer,
    TransactionProducer,
    TransactionState,
)
from dledger.celery.cluster_client import CLUSTER_CLIENTS
from dledger.codes import MessageFlag, RequestCode, ResponseCode
from dledger.errors import ChangeRefusedError, DLedgerError
from dledger.message.compression import DECOMPRESSED_BYTES_MAX
from dledger.remoting.bodies.clients import ConsumerData, HeartbeatData, encode_heartbeat
from dledger.remoting.bodies.dedup import AckAndSend, Output
from dledger.remoting.bodies.migration import encode_body
from dledger.testing import LocalCluster
from store.filesystem import OsFileSystem
from store.log.vote_file import Vote, save_vote
from tests.support.brokers import TestClient
from tests.support.preconditions import require_kept_state
from tests.support.waiting import until, wait_until


def send(cluster, numbers, topic="t"):
    with Producer("p", nameserver=cluster.nameserver) as producer:
        for number in numbers:
            producer.send(Message(topic, b"%d" % number))


def read(cluster, topic="t"):
    with PullConsumer("reader", nameserver=cluster.nameserver) as consumer:
        [queue] = consumer.queues(topic)
        found = []
        while messages := consumer.pull(queue, timeout_s=0):
            found += messages
        return found


def numbers(messages):
    return [int(message.body) for message in messages]


def base_of(cluster, topic="t"):
    """Return the base of the current generation. The topic must have all its messages."""
    with Admin(nameserver=cluster.nameserver) as admin:
        return admin.bounds(topic)[0].offset_min


def exported(cluster, topic="t"):
    """Return the lines of the longest export."""
    files = [path.read_text().splitlines() for path in cluster.exported_files(topic)]
    return [json.loads(line) for line in max(files, key=len, default=[])]


def cut_off_west(cluster):
    cluster.wait_until_replicated()
    cluster.partition(cluster.replicas(site="west"))


def lose_east(cluster):
    cluster.kill_site("east")
    cluster.heal()
    [result] = cluster.switch_site("west", force=True)
    assert result.is_forced
    return result


def damage(data_directory):
    """Damage the message with the body DAMAGED."""
    for path in (data_directory / "log").iterdir():
        if path.is_file() and b"DAMAGED" in (data := path.read_bytes()):
            path.write_bytes(data.replace(b"DAMAGED", b"damaged"))


def bring_back(cluster):
    cluster.heal()
    cluster.restart()
    cluster.wait_until_replicated(60)


def test_the_missing_messages_are_exactly_the_exported_ones(cluster):
    send(cluster, range(3))
    cluster.wait_until_replicated()
    with cluster.partition(["broker-a-3", "broker-a-5"]):
        began_ms = cluster.time() * 1000
        send(cluster, range(3, 5))
        with Admin(nameserver=cluster.nameserver) as admin:
            leader = admin.broker_runtime_info(cluster.address(cluster.leader()))
            wait_until(
                lambda: (
                    int(admin.broker_runtime_info(cluster.address("broker-a-4"))["durableIndex"])
                    >= int(leader["commitIndex"])
                )
            )
        cluster.partition(cluster.replicas(site="west"))
        ended_ms = cluster.time() * 1000
        send(cluster, range(5, 9))
        result = lose_east(cluster)
    assert result.kept.replica_id == "broker-a-4"
    assert began_ms - 1 <= result.kept.time_ms <= ended_ms
    send(cluster, range(9, 11))
    assert numbers(read(cluster)) == [0, 1, 2, 3, 4, 9, 10]

    home = cluster._home.path
    for name in cluster.replicas(site="east"):  # no term lets the old site take over
        save_vote(OsFileSystem(), home / name / "log", Vote(1_000_000, None))
    bring_back(cluster)
    assert cluster.leader() in cluster.replicas(site="west")
    assert [line["body"] for line in exported(cluster)] == ["5", "6", "7", "8"]

    everything = b"".join(path.read_bytes() for path in cluster.exported_files("t"))
    command = ["produce", "t", "--format", "json", "--nameserver", cluster.nameserver]
    subprocess.run([sys.executable, "-m", "cli", *command], input=everything, check=True)
    cluster.switch_site("east")
    assert numbers(read(cluster)) == [0, 1, 2, 3, 4, 9, 10, 5, 6, 7, 8]


@pytest.mark.parametrize("kind", ["clustering", "broadcasting", "unknown group", "unknown topic"])
def test_a_running_consumer_skips_no_new_message(cluster, kind, tmp_path, monkeypatch):
    """The consumer runs only inside `take`, so the queue has grown past its offset by then."""
    monkeypatch.setenv("HOME", str(tmp_path))
    topic = "late" if kind == "unknown topic" else "t"
    if kind.startswith("unknown"):
        cut_off_west(cluster)
        cluster.create_topic(topic, queue_count=1)
    consumer = AsyncPushConsumer(
        "g",
        subscriptions={topic: "*"},
        consume_from="latest",
        message_model="broadcasting" if kind == "broadcasting" else "clustering",
        nameserver=cluster.nameserver,
    )

    async def take(last):
        received = set()
        async with asyncio.timeout(60):
            async for message in consumer:
                received.add(int(message.body))
                if last in received:
                    break
        return received

    with asyncio.Runner() as runner:
        runner.run(consumer.start())
        try:
            runner.run(until(lambda: any(it.topic == topic for it in consumer.assignment)))
            if not kind.startswith("unknown"):
                send(cluster, range(2))
                assert runner.run(take(1)) == {0, 1}
                cut_off_west(cluster)
            send(cluster, range(2, 7), topic)
            assert runner.run(take(6)) == {2, 3, 4, 5, 6}
            lose_east(cluster)
            cluster.create_topic(topic, queue_count=1)
            send(cluster, range(10, 20), topic)
            assert runner.run(take(19)) >= set(range(10, 20))
        finally:
            runner.run(consumer.close())


def test_an_ack_and_send_without_an_epoch_commits_no_lost_offset():
    """The push consumers of version 0.2 send it like this."""

    async def ack_and_send(client, offset):
        request = AckAndSend(
            queue_id=0,
            queue_offset=offset,
            input_id=str(offset),
            client_id="c",
            commit_offset=offset + 1,
            outputs=[Output("out", 0, str(offset), 0, 0, "", b"x")],
        )
        ext = {"consumerGroup": "g", "topic": "t"}
        response = await client.call(RequestCode.ACK_AND_SEND, ext, encode_body(request))
        assert response.code == ResponseCode.SUCCESS, response.remark

    async def run(client):
        heartbeat = HeartbeatData(client_id="c", consumers=[ConsumerData(group="g")])
        await client.call(RequestCode.HEART_BEAT, {}, encode_heartbeat(heartbeat))
        await ack_and_send(client, 5)
        await ack_and_send(client, base + 2)  # refused if the offset had been committed
        ext = {"consumerGroup": "g", "topic": "t", "queueId": 0}
        response = await client.call(RequestCode.QUERY_CONSUMER_OFFSET, ext)
        assert int(response.ext["offset"]) == base + 3

    async def connect(address):
        client = TestClient(address)
        try:
            await run(client)
        finally:
            await client.close()

    with LocalCluster(replicas=1, sites=["east", "west"]) as cluster:
        for topic in ("t", "out"):
            cluster.create_topic(topic, queue_count=1)
        send(cluster, range(2))
        cut_off_west(cluster)
        send(cluster, range(2, 6))
        lose_east(cluster)
        send(cluster, range(10, 20))
        base = base_of(cluster)
        asyncio.run(connect(cluster.address(cluster.leader())))


def test_lost_leases_and_acknowledgements_are_delivered_again(cluster):
    send(cluster, range(3))
    with SimpleConsumer(
        "g", subscriptions={"t": "*"}, consume_from="earliest", nameserver=cluster.nameserver
    ) as consumer:

        def take(count):
            found = []
            while len(found) < count:
                for message in consumer.receive(count - len(found), wait_s=1):
                    consumer.ack(message)
                    found.append(int(message.body))
            return sorted(found)

        assert take(1) == [0]
        cut_off_west(cluster)
        send(cluster, [3])
        assert take(3) == [1, 2, 3]
        lose_east(cluster)
        send(cluster, [4, 5])
        assert take(4) == [1, 2, 4, 5]


def test_the_export_has_what_clients_sent_and_keeps_retries_apart(cluster):
    cluster.create_topic("chats", lite=True)
    with Producer("p", nameserver=cluster.nameserver) as producer:
        producer.send(Message("t", b"kept delay"), delay=60)
        cut_off_west(cluster)
        producer.send(Message("t", b"delayed"), delay=86_400)
        producer.send(Message("t", b"due"), delay=30)
        producer.send(Message("t", b"\xff" * 10_000, tags="a", keys=["k"]), dedup_id="own")
        producer.send(Message("chats", b"hello").with_lite_topic("ann"))
    outcomes = {
        b"committed": TransactionState.COMMIT,
        b"rolled back": TransactionState.ROLLBACK,
        b"open": TransactionState.UNKNOWN,
    }
    with TransactionProducer(
        "tx", checker=lambda message: outcomes[message.body], nameserver=cluster.nameserver
    ) as producer:
        for body in outcomes:
            producer.send(Message("t", body), lambda message, _half: outcomes[message.body])
    cluster.advance(seconds=61)
    with PushConsumer(
        "g", subscriptions={"t": "*"}, consume_from="earliest", nameserver=cluster.nameserver
    ) as consumer:
        for message in consumer:
            message.nack()
            break
    lose_east(cluster)
    bring_back(cluster)

    delayed, due, binary, committed = exported(cluster)
    assert (delayed["body"], due["body"], committed["body"]) == ("delayed", "due", "committed")
    assert 86_000 < delayed["delay"] < 86_400 and "delay" not in due
    assert (binary["tags"], binary["keys"]) == ("a", ["k"])
    assert [line["lite_topic"] for line in exported(cluster, "chats")] == ["ann"]
    assert [line["body"] for line in exported(cluster, "prepared/t")] == ["open"]
    directory = cluster.exported_files("t")[0].parent
    assert {path.name for path in directory.glob("*.jsonl")} == {"t.jsonl", "chats.jsonl"}
    [retry] = exported(cluster, "failed/%RETRY%g")
    assert retry["properties"]["RETRY_TOPIC"] == "t"

    for topic in ("t", "chats"):
        lines = "".join(json.dumps(line) + "\n" for line in exported(cluster, topic)).encode()
        command = ["produce", topic, "--format", "json", "--nameserver", cluster.nameserver]
        subprocess.run([sys.executable, "-m", "cli", *command], input=lines, check=True)
    cluster.advance(days=1)
    bodies = sorted(message.body for message in read(cluster))
    assert bodies == [b"committed", b"delayed", b"due", b"kept delay", b"\xff" * 10_000]


def test_an_exported_message_that_fits_only_when_compressed_can_be_sent_again():
    body, config = bytes(6 << 20), ProducerConfig(message_bytes_max=8 << 20)
    with LocalCluster(replicas=1, sites=["east", "west"]) as cluster:
        cluster.create_topic("t", queue_count=1)
        cut_off_west(cluster)
        with Producer("p", nameserver=cluster.nameserver, config=config) as producer:
            producer.send(Message("t", body))
        lose_east(cluster)
        bring_back(cluster)
        [path] = cluster.exported_files("t")
        command = ["produce", "t", path, "--format", "json", "--nameserver", cluster.nameserver]
        subprocess.run([sys.executable, "-m", "cli", *command], check=True)
        assert [message.body == body for message in read(cluster)] == [True]


def test_a_body_that_is_too_large_to_decompress_is_not_sent_again_as_its_compressed_bytes():
    packed = zlib.compress(bytes(DECOMPRESSED_BYTES_MAX + 1))

    async def store(address):
        client = TestClient(address)
        try:
            for body in (packed, b"7"):
                await client.send("t", body, sys_flag=int(MessageFlag.COMPRESSED))
        finally:
            await client.close()

    with LocalCluster(replicas=1, sites=["east", "west"]) as cluster:
        cluster.create_topic("t", queue_count=1)
        cut_off_west(cluster)
        asyncio.run(store(cluster.address(cluster.leader())))
        lose_east(cluster)
        bring_back(cluster)
        [path] = cluster.exported_files("t")
        command = [sys.executable, "-m", "cli", "produce", "t", "--format", "json", "--keep-going"]
        sent = subprocess.run(
            [*command, "--nameserver", cluster.nameserver], input=path.read_bytes(), check=False
        )
        assert sent.returncode
        assert [message.body for message in read(cluster)] == [b"7"]
        assert base64.b64decode(exported(cluster)[0]["compressed_body_base64"]) == packed


def test_a_routed_task_is_exported_only_from_its_exchange():
    shop = Exchange("shop", "topic")
    with LocalCluster(replicas=1, sites=["east", "west"]) as cluster:
        cluster.create_topic("mail", queue_count=1)
        with Connection(f"dledger://{cluster.nameserver}") as connection:
            Queue("mail", shop, "invoice")(connection).declare()
            cut_off_west(cluster)
            for _ in range(3):
                connection.Producer().publish("task", "invoice", exchange=shop)
        CLUSTER_CLIENTS.close()
        send(cluster, [7], "mail")
        wait_until(lambda: len(read(cluster, "mail")) == 4)
        lose_east(cluster)
        bring_back(cluster)
        assert len(exported(cluster, "shop%exchange")) == 3
        assert [line["body"] for line in exported(cluster, "mail")] == ["7"]


def test_a_nameserver_stops_an_old_site_that_is_cut_off_but_alive():
    with LocalCluster(replicas=1, sites=["east", "west"]) as cluster:
        cluster.create_topic("t", queue_count=1)
        send(cluster, [0])
        cut_off_west(cluster)
        send(cluster, [1])
        [result] = cluster.switch_site("west", force=True)
        assert result.is_forced and cluster.leader() == "broker-a-1"
        send(cluster, [2])
        bring_back(cluster)
        assert numbers(read(cluster)) == [0, 2]
        assert [line["body"] for line in exported(cluster)] == ["1"]


def test_the_old_site_does_not_serve_while_the_new_one_is_down():
    with LocalCluster(replicas=1, sites=["east", "west"]) as cluster:
        cluster.create_topic("t", queue_count=1)
        send(cluster, [0])
        cut_off_west(cluster)
        send(cluster, [1])
        lose_east(cluster)
        send(cluster, [2])
        cluster.kill_site("west")
        # Only the nameserver can tell it of the switch.
        cluster.restart("broker-a-0")
        wait_until(lambda: cluster.exported_files("t"))
        with pytest.raises(TimeoutError):
            cluster.leader(timeout_s=0.5)
        bring_back(cluster)
        assert numbers(read(cluster)) == [0, 2]


def test_force_is_not_used_while_the_site_has_a_leader(cluster):
    [result] = cluster.switch_site("west", force=True)
    assert not result.is_forced and result.kept is None


def test_a_survivor_continues_in_place_after_the_loss_of_a_majority():
    require_kept_state()
    with LocalCluster() as cluster, Admin(nameserver=cluster.nameserver) as admin:
        cluster.create_topic("t", queue_count=1)
        send(cluster, [0])
        cluster.wait_until_replicated()
        cluster.kill("broker-a-2")
        send(cluster, [1])
        cluster.kill("broker-a-0")
        cluster.kill("broker-a-1")
        cluster.restart("broker-a-2")
        known = {name: cluster.address(name) for name in cluster.replicas()}
        result = admin.sites().switch("broker-a", known, list(known), force=True)
        assert result.voters == ("broker-a-2",)
        cluster.wait_until_serving()
        send(cluster, [2])
        bring_back(cluster)
        wait_until(lambda: all(it.is_voter for it in admin.replicas("broker-a").members))
        assert numbers(read(cluster)) == [0, 2]
        assert [line["body"] for line in exported(cluster)] == ["1"]


def test_a_forced_switch_to_short_disks_needs_consent(cluster, monkeypatch):
    send(cluster, range(3))
    cluster.wait_until_replicated()
    cluster.kill_site("east")
    short_bytes = 3 * cluster._hosts["broker-a-3"].config.store.disk_free_min_bytes
    target = "dledger.testing.server_loader.store.filesystem.OsFileSystem.free_bytes"
    monkeypatch.setattr(target, lambda *_: short_bytes)
    west = {name: cluster.address(name) for name in cluster.replicas(site="west")}
    with Admin(nameserver=cluster.nameserver) as admin:
        sites = admin.sites()
        with pytest.raises(ChangeRefusedError, match="would delete its oldest messages early"):
            sites.switch("broker-a", west, west, force=True)
        assert not any(each.origin.switches for each in sites.states("broker-a", west).values())
        assert sites.switch("broker-a", west, west, force=True, allow_early_deletion=True).is_forced


def test_all_dead_letters_can_be_read_after_a_forced_switch():
    with LocalCluster(replicas=1, sites=["east", "west"]) as cluster:
        cluster.create_topic("%DLQ%g", queue_count=1)
        send(cluster, range(4), "%DLQ%g")
        with Admin(nameserver=cluster.nameserver) as admin:
            letters = admin.dead_letters()
            [queue] = letters.queues("g")
            letters.note_replayed(queue, 2)
            cluster.wait_until_replicated()
            lose_east(cluster)
            [queue] = letters.queues("g")
            assert numbers(letters.read(queue, queue.offset_min + 3)) == [3]
            assert numbers(letters.read(queue)) == [0, 1, 2, 3]


@pytest.mark.parametrize("kept", [0, 1])
def test_a_replay_that_outlasts_a_forced_switch_leaves_its_dead_letters_waiting(kept):
    with LocalCluster(replicas=1, sites=["east", "west"]) as cluster:
        cluster.create_topic("%DLQ%g", queue_count=1)
        send(cluster, range(4), "%DLQ%g")
        with Admin(nameserver=cluster.nameserver) as admin:
            letters = admin.dead_letters()
            if kept:
                letters.note_replayed(*letters.queues("g"), kept)
            [earlier] = letters.queues("g")
            cut_off_west(cluster)
            lose_east(cluster)
            letters.note_replayed(earlier, 3)
            [queue] = letters.queues("g")
            assert queue.waiting == 4 - kept
            letters.note_replayed(queue, queue.offset_min + 3)
            assert letters.queues("g")[0].waiting == 1


def test_a_deletion_that_was_prepared_before_a_forced_switch_deletes_no_new_dead_letter():
    with LocalCluster(replicas=1, sites=["east", "west"]) as cluster:
        cluster.create_topic("%DLQ%g", queue_count=1)
        cut_off_west(cluster)
        send(cluster, range(2), "%DLQ%g")
        with Admin(nameserver=cluster.nameserver) as admin:
            letters = admin.dead_letters()
            [earlier] = letters.queues("g")
            lose_east(cluster)
            send(cluster, range(2, 5), "%DLQ%g")
            with pytest.raises(DLedgerError, match="predates a forced switch"):
                letters.delete(earlier, earlier.offset_max)
            [queue] = letters.queues("g")
            letters.delete(queue, queue.offset_min + 1)
            assert letters.queues("g")[0].count == 2


@pytest.mark.parametrize(("reset", "first"), [("never", 1), ("before", 4), ("after", 4)])
def test_only_an_operators_reset_moves_a_consumer_forward(reset, first):
    with LocalCluster(replicas=1, sites=["east", "west"]) as cluster:
        cluster.create_topic("t", queue_count=1)
        send(cluster, range(4))

        def reset_at(moment):
            if reset == moment:
                with Admin(nameserver=cluster.nameserver) as admin:
                    admin.reset_offsets("g", "t", "latest")

        with PullConsumer("g", nameserver=cluster.nameserver) as consumer:
            [queue] = consumer.queues("t")
            consumer.commit(queue, 3)
        reset_at("before")
        for site in ("west", "east"):
            bring_back(cluster)
            cluster.kill_site("east" if site == "west" else "west")
            cluster.switch_site(site, force=True)
        reset_at("after")
        send(cluster, [4])
        with PullConsumer("g", nameserver=cluster.nameserver) as consumer:
            consumer.seek(queue, 1)
            assert numbers(consumer.pull(queue))[0] == first


def test_a_running_pull_consumer_goes_back_to_the_end_of_the_kept_messages():
    with (
        LocalCluster(replicas=1, sites=["east", "west"]) as cluster,
        PullConsumer("g", nameserver=cluster.nameserver) as consumer,
    ):
        cluster.create_topic("t", queue_count=1)
        [queue] = consumer.queues("t")
        send(cluster, [0])
        cut_off_west(cluster)
        send(cluster, [1])
        assert numbers(consumer.pull(queue)) == [0, 1]
        consumer.commit()
        lose_east(cluster)
        assert consumer.pull(queue, timeout_s=0) == []
        send(cluster, [2])
        assert numbers(consumer.pull(queue)) == [2]
        consumer.commit()
        assert consumer.committed(queue) == base_of(cluster) + 2


def test_a_pull_consumer_that_seeks_to_its_lost_offset_again_skips_no_new_message():
    """An application that stores its own offsets does not notice that an empty pull went back."""
    with (
        LocalCluster(replicas=1, sites=["east", "west"]) as cluster,
        PullConsumer("g", nameserver=cluster.nameserver) as consumer,
    ):
        cluster.create_topic("t", queue_count=1)
        [queue] = consumer.queues("t")

        def pull_from(offset):
            consumer.seek(queue, offset)
            return numbers(consumer.pull(queue, timeout_s=0))

        send(cluster, [0])
        cut_off_west(cluster)
        send(cluster, [1])
        assert pull_from(0) == [0, 1]
        lose_east(cluster)
        assert pull_from(2) == []
        send(cluster, [2, 3])
        assert pull_from(2) == [2, 3]
        assert pull_from(2) == [2, 3]
        assert pull_from(base_of(cluster) + 2) == [3]


def test_skipping_a_lost_message_does_not_skip_the_new_one_at_its_offset():
    with (
        LocalCluster(replicas=1, sites=["east", "west"]) as cluster,
        PullConsumer("g", nameserver=cluster.nameserver) as consumer,
    ):
        cluster.create_topic("t", queue_count=1)
        [queue] = consumer.queues("t")
        consumer.commit(queue, 0)
        cut_off_west(cluster)
        send(cluster, [0])
        [lost] = read(cluster)
        lose_east(cluster)
        send(cluster, [1])

        async def skip():
            async with AsyncAdmin(nameserver=cluster.nameserver) as admin:
                await admin.interventions().skip("g", lost)

        with pytest.raises(DLedgerError, match="has lost the message"):
            asyncio.run(skip())
        assert consumer.committed(queue) == base_of(cluster)


@pytest.mark.parametrize(("moment", "first"), [("followed", 0), ("before", 3), ("after", 3)])
def test_only_a_pending_skip_moves_a_consumer_forward(moment, first):
    with (
        LocalCluster(replicas=1, sites=["east", "west"]) as cluster,
        PullConsumer("g", nameserver=cluster.nameserver) as consumer,
    ):
        cluster.create_topic("t", queue_count=1)
        send(cluster, range(5))
        [queue], message = consumer.queues("t"), read(cluster)[2]
        consumer.commit(queue, 2)

        async def skip():
            async with AsyncAdmin(nameserver=cluster.nameserver) as admin:
                await admin.interventions().skip("g", message)

        if moment != "after":
            asyncio.run(skip())
        if moment == "followed":
            consumer.commit(queue, 3)
        cluster.wait_until_replicated()
        lose_east(cluster)
        if moment == "after":
            asyncio.run(skip())
        consumer.seek(queue, 0)
        assert numbers(consumer.pull(queue))[0] == first


@pytest.mark.parametrize("is_taken_back", [False, True])
def test_a_lite_topic_that_was_taken_over_in_the_lost_time_keeps_its_new_owner(is_taken_back):
    with (
        LocalCluster(replicas=1, sites=["east", "west"]) as cluster,
        Admin(nameserver=cluster.nameserver) as admin,
        Producer("p", nameserver=cluster.nameserver) as producer,
    ):
        cluster.create_topic("chats", lite=True)
        admin.create_group(GroupConfig(name="g", attributes={"lite.sub.model": "Exclusive"}))
        lost = []
        with (
            LiteConsumer(
                "g", "chats", on_takeover=lost.append, nameserver=cluster.nameserver
            ) as old,
            LiteConsumer("g", "chats", nameserver=cluster.nameserver) as new,
        ):
            if is_taken_back:
                new.subscribe("zoe")
            old.subscribe("zoe")
            cut_off_west(cluster)
            new.subscribe("zoe")
            wait_until(lambda: old.receive(wait_s=0) or lost)
            lose_east(cluster)
            producer.send(Message("chats", b"7").with_lite_topic("zoe"))
            assert numbers(new.receive(wait_s=10)) == [7]


@pytest.mark.parametrize("prefetched", [2, 100], ids=["full", "pulling"])
def test_a_broadcasting_consumer_keeps_the_messages_that_it_has_prefetched(prefetched, tmp_path):
    with LocalCluster(replicas=1, sites=["east", "west"]) as cluster:
        cluster.create_topic("t", queue_count=1)
        send(cluster, range(3))
        cut_off_west(cluster)
        send(cluster, [3])
        with PushConsumer(
            "g",
            subscriptions={"t": "*"},
            consume_from="earliest",
            message_model="broadcasting",
            manual_ack=True,
            config=PushConsumerConfig(
                offset_directory=str(tmp_path), queue_messages_max=prefetched
            ),
            nameserver=cluster.nameserver,
        ) as consumer:
            messages = iter(consumer)
            consumer.ack(next(messages))
            lose_east(cluster)
            send(cluster, [4])
            rest = []
            while 4 not in rest:
                consumer.ack(message := next(messages))
                rest += numbers([message])
            assert rest in ([1, 2, 4], [1, 2, 3, 4])


def test_a_lite_consumer_that_resumes_at_a_lost_offset_skips_no_new_message():
    with (
        LocalCluster(replicas=1, sites=["east", "west"]) as cluster,
        Producer("p", nameserver=cluster.nameserver) as producer,
    ):

        def say(*said):
            for number in said:
                producer.send(Message("chats", b"%d" % number).with_lite_topic("zoe"))

        def resume(offset):
            with LiteConsumer("g", "chats", nameserver=cluster.nameserver) as consumer:
                consumer.subscribe("zoe", start=offset)
                messages = consumer.receive(per_topic=16, wait_s=10)
                consumer.ack_all(messages)
                return numbers(messages)

        cluster.create_topic("chats", lite=True)
        say(0, 1)
        assert resume(0) == [0, 1]
        cut_off_west(cluster)
        say(2, 3)
        lose_east(cluster)
        say(12, 13, 14)
        assert resume(4) == [12, 13, 14]
        assert resume(base_of(cluster, "chats") + 4) == [14]
        assert resume(1) == [1, 12, 13, 14]


def test_a_lite_consumer_gets_nothing_from_a_subscription_that_it_ended_in_the_lost_time():
    with (
        LocalCluster(replicas=1, sites=["east", "west"]) as cluster,
        Producer("p", nameserver=cluster.nameserver) as producer,
    ):
        cluster.create_topic("chats", lite=True)
        options = {"lite_topics": ["ann", "zoe"], "nameserver": cluster.nameserver}
        with LiteConsumer("g", "chats", **options) as consumer:
            cut_off_west(cluster)
            consumer.unsubscribe("zoe")
            lose_east(cluster)
            for name in ("zoe", "ann"):
                producer.send(Message("chats", b"0").with_lite_topic(name))
            assert [message.lite_topic for message in consumer.receive(wait_s=10)] == ["ann"]


def test_a_late_commit_of_a_lost_batch_acknowledges_no_new_message():
    with LocalCluster(replicas=1, sites=["east", "west"]) as cluster:
        cluster.create_topic("t", queue_count=1)
        with PullConsumer("g", nameserver=cluster.nameserver) as consumer:
            [queue] = consumer.queues("t")
            send(cluster, [0])
            consumer.commit(queue, 1)
            cut_off_west(cluster)
            send(cluster, [1, 2])
            at_worker = consumer.pull(queue)
            lose_east(cluster)
            send(cluster, [11, 12, 13])
            assert numbers(consumer.pull(queue)) == [11, 12, 13]  # fetched ahead
            consumer.commit(queue, at_worker[-1].queue_offset + 1)
        with PullConsumer("g", nameserver=cluster.nameserver) as consumer:
            assert numbers(consumer.pull(queue)) == [11, 12, 13]


@pytest.mark.parametrize("has_popped", [False, True])
def test_a_queue_that_is_not_pulled_for_a_day_skips_no_new_message(has_popped):
    """RocketMQ's push consumer commits regularly, but does not pull while its buffer is full."""
    with (
        LocalCluster(replicas=1, sites=["east", "west"]) as cluster,
        PullConsumer("g", nameserver=cluster.nameserver) as consumer,
    ):
        cluster.create_topic("t", queue_count=1)
        [queue] = consumer.queues("t")
        send(cluster, [0])
        if has_popped:
            options = {"subscriptions": {"t": "*"}, "consume_from": "earliest"}
            with SimpleConsumer("g", nameserver=cluster.nameserver, **options) as former:
                assert numbers(former.receive(wait_s=10)) == [0]
        consumer.commit(queue, 1)
        cut_off_west(cluster)
        send(cluster, [1])
        assert numbers(consumer.pull(queue)) == [1]
        lose_east(cluster)
        send(cluster, [2, 3])
        consumer.commit(queue, 1)
        cluster.advance(days=1)
        assert numbers(consumer.pull(queue)) == [2, 3]


def test_a_forced_switch_names_the_damaged_log_that_stops_it(monkeypatch):
    settings = {"store": {"segment_bytes": 1 << 16, "scrub_bytes_per_s": 0}}
    with LocalCluster(sites=["east", "west"], settings=settings) as cluster:
        cluster.create_topic("t", queue_count=1)
        send(cluster, [0])
        cluster.wait_until_replicated()
        cluster.partition(["broker-a-4", "broker-a-5"])
        with Producer("p", nameserver=cluster.nameserver) as producer:
            for body in b"DAMAGED", *(os.urandom(3000) for _ in range(80)):
                producer.send(Message("t", body))
        ahead, leader = cluster._host("broker-a-3"), cluster._host(cluster.leader())
        wait_until(lambda: ahead._broker.raft.applied_index >= leader._broker.raft.commit_index)
        cluster.kill_site("east")
        cluster.heal()
        cluster.stop("broker-a-3")
        damage(ahead.config.data_directory)
        cluster.restart("broker-a-3")
        with pytest.raises(DLedgerError, match="the log of broker-a-3 is damaged"):
            cluster.switch_site("west", force=True)
        with monkeypatch.context() as patch:  # a repeated command has no response to go by
            patch.setattr("dledger.client.admin.sites._PATIENCE_S", 1.0)
            patch.setattr("dledger.testing.cluster._SWITCH_TIMEOUT_S", 5.0)
            with pytest.raises(DLedgerError, match="the log of broker-a-3 is damaged"):
                cluster.switch_site("west", force=True)
        cluster.kill("broker-a-3")
        cluster.switch_site("west", force=True)
        send(cluster, [1])
        assert numbers(read(cluster)) == [0, 1]


async def test_concurrent_forced_switches_begin_one_generation(cluster):
    async def force(delay_s):
        await asyncio.sleep(delay_s)
        addresses = {name: cluster.address(name) for name in cluster.replicas()}
        async with AsyncAdmin(nameserver=cluster.nameserver) as admin:
            west = cluster.replicas(site="west")
            return await admin.sites().switch("broker-a", addresses, west, force=True)

    await asyncio.to_thread(cluster.wait_until_replicated)
    await asyncio.to_thread(cluster.kill_site, "east")
    results = await asyncio.gather(*(force(number / 160) for number in range(32)))
    assert sum(result.is_forced for result in results) == 1


def test_the_generation_shows_the_time_of_a_forced_switch(cluster):
    cluster.wait_until_replicated()
    with Admin(nameserver=cluster.nameserver) as admin:
        assert admin.sites().generations() == {"broker-a": (0, 0)}
        kept_ms = lose_east(cluster).kept.time_ms or 0
        wait_until(lambda: admin.sites().generations()["broker-a"][1] > kept_ms)


def test_a_forced_switch_can_be_repeated_with_a_planned_replica_that_is_no_member(monkeypatch):
    monkeypatch.setattr("dledger.client.admin.sites._PATIENCE_S", 5.0)
    with LocalCluster(1, sites=["east", "west"]) as cluster:
        cluster.wait_until_replicated()
        cluster.kill_site("east")
        addresses = {name: cluster.address(name) for name in cluster.replicas()}
        addresses["not-added"] = cluster.address("broker-a-0")
        active = ["broker-a-1", "not-added"]
        with Admin(nameserver=cluster.nameserver) as admin:
            for is_first in (True, False):
                result = admin.sites().switch("broker-a", addresses, active, force=True)
                assert (result.voters, result.is_forced) == (("broker-a-1",), is_first)


def test_a_start_fetches_a_lost_segment_with_several_terms_from_a_former_log():
    bodies = [os.urandom(3000) for _ in range(80)]
    settings = {"store": {"segment_bytes": 1 << 16}}
    with LocalCluster(1, sites=["east", "west"], settings=settings) as cluster:
        east, west = (cluster._host(name).config.data_directory for name in cluster.replicas())
        cluster.create_topic("t", queue_count=1)
        cluster.restart("broker-a-0")
        cluster.wait_until_serving()
        with Producer("p", nameserver=cluster.nameserver) as producer:
            for body in bodies:
                producer.send(Message("t", body))
        cut_off_west(cluster)
        send(cluster, [1])
        lose_east(cluster)
        cluster.partition(["broker-a-0"])  # it is admitted again, but copies nothing
        cluster.restart("broker-a-0")
        wait_until((east / "join").exists)
        cluster.stop("broker-a-1")
        (west / "log" / ("0" * 20)).unlink()
        bring_back(cluster)
        assert [message.body for message in read(cluster)] == bodies
