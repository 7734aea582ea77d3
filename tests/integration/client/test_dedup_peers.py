"""Tests of deduplication ids in a topic of several broker groups."""

import asyncio
from importlib import import_module

import pytest
from msgspec.structs import replace

from cli.main import run
from dledger import AsyncAdmin, AsyncProducer, Message, MessageQueue, Producer, ProducerConfig
from dledger.errors import SendFailedError
from dledger.testing import LocalCluster
from tests.support.stages import Stage
from tests.support.stored import bodies_in
from tests.support.waiting import wait_until

A, B, C = (MessageQueue("t", f"broker-{letter}", 0) for letter in "abc")
TopicPeers = import_module("dledger.testing.server_loader.broker.dedup.peers").TopicPeers
IMPATIENT = ProducerConfig(send_timeout_s=1.0, attempt_timeout_s=1.0)


@pytest.fixture
def cluster(monkeypatch):
    monkeypatch.setattr("cli.operations.retire.POLL_S", 0.02)
    with LocalCluster(replicas=1, groups=2) as cluster:
        cluster.create_topic("t", queue_count=1)
        yield cluster


def send(cluster, dedup_id, queue, config=None):
    with Producer(nameserver=cluster.nameserver, config=config) as producer:
        return producer.send(Message("t", dedup_id.encode()), dedup_id=dedup_id, queue=queue)


def command(cluster, *words):
    assert run(["broker-group", *words, "--nameserver", cluster.nameserver]) == 0


def stop(cluster, group):
    cluster.stop(cluster.replicas(group)[0])


async def test_broker_groups_that_get_the_same_ids_at_once_store_each_once(cluster):
    async def send_all(queue):
        async with AsyncProducer(nameserver=cluster.nameserver) as producer:
            return [
                await producer.send(Message("t", b"%d" % n), dedup_id=str(n), queue=queue)
                for n in range(100)
            ]

    for one, two in zip(*await asyncio.gather(send_all(A), send_all(B)), strict=True):
        assert (one.message_id, one.queue) == (two.message_id, two.queue)
        assert one.deduplicated != two.deduplicated
    assert sorted(map(int, bodies_in(cluster, "t"))) == list(range(100))


def test_ids_hold_while_broker_groups_are_added_and_retired(cluster):
    old = send(cluster, "old", B)
    command(cluster, "add", cluster.add_group(1))
    new = send(cluster, "new", C)
    for queue in (A, B, C):
        assert send(cluster, "old", queue) == replace(old, deduplicated=True)
        assert send(cluster, "new", queue) == replace(new, deduplicated=True)

    command(cluster, "retire", "broker-b", "--grace", "0", "--timeout", "0")
    stop(cluster, "broker-b")
    for queue in (A, C):
        assert send(cluster, "old", queue) == replace(old, deduplicated=True)
    assert not send(cluster, "later", C).deduplicated
    cluster.mend()
    cluster.advance(hours=25)
    assert not send(cluster, "old", C).deduplicated


@pytest.mark.parametrize("has_joined", [False, True])
@pytest.mark.patient_time
def test_a_send_fails_while_a_broker_group_that_may_have_its_id_is_down(cluster, has_joined):
    send(cluster, "x", B)
    if has_joined:
        send(cluster, "y", A)
    stop(cluster, "broker-b")
    with pytest.raises(SendFailedError, match="broker-b") as caught:
        send(cluster, "x", A, IMPATIENT)
    assert caught.value.definite
    cluster.mend()
    assert send(cluster, "x", A).deduplicated


def test_a_broker_group_without_ids_of_the_topic_may_be_down(cluster):
    send(cluster, "x", A)
    stop(cluster, "broker-b")
    assert send(cluster, "x", A).deduplicated and not send(cluster, "y", A).deduplicated


def test_forgetting_a_lost_broker_group_gives_up_its_ids(cluster):
    send(cluster, "x", B)
    send(cluster, "y", A)
    stop(cluster, "broker-b")
    place = ["--nameserver", cluster.nameserver]
    wait_until(lambda: run(["broker-group", "forget", "broker-b", *place]) == 0)
    assert not send(cluster, "x", A).deduplicated and send(cluster, "y", A).deduplicated


def forget_peer(cluster, group, peer):
    """Leave the state of a restore that cut `group`'s log before `peer` joined."""

    async def main():
        async with AsyncAdmin(nameserver=cluster.nameserver) as admin:
            await admin.migration().remove_dedup_peer(group, peer)

    asyncio.run(main())


def restart(cluster, group):
    stop(cluster, group)
    cluster.mend()


def test_a_new_leader_finds_a_forgotten_peer_before_it_stores_an_id(cluster, monkeypatch):
    send(cluster, "first", A)
    send(cluster, "x", B)
    forget_peer(cluster, "broker-a", "broker-b")
    monkeypatch.setattr(TopicPeers, "on_serving", lambda *_: None, raising=False)
    restart(cluster, "broker-a")
    assert send(cluster, "x", A).deduplicated


def test_a_new_leader_reminds_a_peer_that_has_forgotten_it(cluster, monkeypatch):
    send(cluster, "first", A)
    send(cluster, "x", B)
    forget_peer(cluster, "broker-a", "broker-b")
    admit, admitted = TopicPeers.admit, []

    async def observed(self, request):
        is_peer = await admit(self, request)
        admitted.append(request.broker_name)
        return is_peer

    monkeypatch.setattr(TopicPeers, "admit", observed)
    restart(cluster, "broker-b")
    wait_until(lambda: "broker-b" in admitted, within_s=10)
    assert send(cluster, "x", A).deduplicated


def test_a_new_leader_stores_ids_while_a_broker_group_without_any_is_down(cluster):
    send(cluster, "x", A)
    restart(cluster, "broker-a")
    stop(cluster, "broker-b")
    assert send(cluster, "x", A).deduplicated and not send(cluster, "y", A).deduplicated


def test_no_send_repeats_an_announcement_that_all_have_answered(cluster, monkeypatch):
    """It would wait for the nameservers of a silent site, once for each topic."""
    send(cluster, "x", A)
    rejoin_all, rejoin, events = TopicPeers._rejoin_all, TopicPeers._rejoin, []

    async def observed_all(self, term):
        await rejoin_all(self, term)
        events.append("all have answered")

    async def observed(self, *arguments):
        events.append("announced")
        return await rejoin(self, *arguments)

    monkeypatch.setattr(TopicPeers, "_rejoin_all", observed_all)
    monkeypatch.setattr(TopicPeers, "_rejoin", observed)
    restart(cluster, "broker-a")
    wait_until(lambda: "all have answered" in events)
    assert send(cluster, "x", A).deduplicated
    assert events[-1] == "all have answered"


def test_a_new_leader_announces_the_topics_of_a_request_concurrently(cluster, monkeypatch):
    stage = Stage(cluster)
    stage.put(b"1", b"2")
    outputs = [Message(topic, b"") for topic in (stage.near, stage.second, stage.near)]
    with stage.push() as consumer:
        consumer.ack_and_send(consumer.poll(30), outputs)
    rejoin, events = TopicPeers._rejoin, []

    async def observed(self, *arguments):
        events.append("begins")
        await asyncio.sleep(0.2)  # a silent broker group
        events.append("ends")
        return await rejoin(self, *arguments)

    monkeypatch.setattr(TopicPeers, "on_serving", lambda *_: None)
    monkeypatch.setattr(TopicPeers, "_rejoin", observed)
    restart(cluster, "broker-a")
    with stage.push() as consumer:
        consumer.ack_and_send(consumer.poll(30), outputs)
    assert events == ["begins", "begins", "ends", "ends"]
