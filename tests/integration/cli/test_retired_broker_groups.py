"""A retired broker group stays empty, and the others wait for its consumer groups."""

import asyncio
from importlib import import_module

import pytest
from msgspec.structs import replace

from broker.replicated.commands import encode_entry
from broker.replicated.topic_groups import ChangeTopicGroups
from cli.operations.extend import join
from dledger import GroupConfig, Message, MessageQueue, Producer, SimpleConsumer
from dledger.client.admin.migration import Migration
from dledger.codes import RequestCode
from dledger.message import Property, encode_properties
from dledger.remoting.bodies.migration import MoveMessages
from dledger.remoting.bodies.topic_groups import ReleaseTopicHeader
from dledger.remoting.headers import ConsumerSendBackHeader, SendMessageHeaderV2, to_ext
from dledger.testing import LocalCluster
from tests.integration.cli.test_broker_groups import QUICKLY, Operator, queue_b
from tests.support.foreign_client import call_as
from tests.support.rounds import confirm_in
from tests.support.waiting import wait_until

other_holders = import_module("dledger.testing.server_loader.broker.catalog.other_holders")


@pytest.fixture
def two(monkeypatch, capfd):
    """Provide two broker groups that adopt each other's facts only on request."""
    monkeypatch.setattr("cli.operations.retire.POLL_S", 0.02)
    monkeypatch.setattr(other_holders, "SETTLE_S", 3600)
    with LocalCluster(1, 2) as cluster:
        cluster.create_topic("t", queue_count=1)
        yield Operator(cluster, capfd)


def exchange(two, name):
    host = two.cluster._hosts[f"{name}-0"]
    confirm_in(host)
    return host._broker._services.other_holders.view


def request(two, code, header, body=b""):
    """Send a request to broker-b once, whatever the routes say, and return its error's text."""
    address = two.cluster.address("broker-b-0")
    response = asyncio.run(call_as(address, code, to_ext(header), body, language="JAVA"))
    return response.remark if response.code else ""


def send(two, topic, **fields):
    header = SendMessageHeaderV2(
        producer_group="p",
        topic=topic,
        queue_id=0,
        sys_flag=0,
        born_timestamp_ms=1,
        flag=0,
        **fields,
    )
    return request(two, RequestCode.SEND_MESSAGE_V2, header, b"x")


def read_only_in_broker_b(two, topic):
    two.call(lambda admin: admin.move_offset("audit", queue_b(topic), 0))


def test_it_stores_no_message_until_it_is_added_again(two):
    send(two, "t")
    with SimpleConsumer("g", subscriptions={"t": "*"}, **two.place) as consumer:
        [message] = consumer.receive(1)
        consumer.ack(message)
    two.run("broker-group retire broker-b", *QUICKLY)
    two.cluster.stop("broker-b-0")
    two.cluster.restart("broker-b-0")
    two.cluster.wait_until_serving()
    two.call(lambda admin: admin.migration().set_routed("broker-b", True))  # a lost mark
    assert "broker-b should get no sends" in two.run("doctor", code=4)
    assert "broker-b is retired" in two.run("broker-group retire broker-a", *QUICKLY, code=1)
    two.cluster.create_topic("later")
    assert "was retired" in send(two, "later")
    for level in (-1, 1):  # a dead letter and a retry
        back = ConsumerSendBackHeader(
            physical_offset=message.physical_offset, group="g", delay_level=level
        )
        assert "was retired" in request(two, RequestCode.CONSUMER_SEND_MESSAGE_BACK, back)
    two.run("broker-group add broker-b")
    assert not send(two, "t")


def test_a_message_that_arrives_just_before_the_mark_is_moved(two, monkeypatch):
    two.cluster.create_topic("%DLQ%g", queue_count=1)
    set_retired, marks = Migration.set_retired, []

    async def overtaken(self, name, is_retired):
        if not marks:
            await asyncio.to_thread(send, two, "%DLQ%g")
        marks.append(is_retired)
        await set_retired(self, name, is_retired)

    monkeypatch.setattr(Migration, "set_retired", overtaken)
    two.run("broker-group retire broker-b", *QUICKLY)
    assert marks == [True, False, True]
    assert two.call(lambda admin: admin.offset_max(MessageQueue("%DLQ%g", "broker-a", 0))) == 1


@pytest.mark.parametrize("is_built_in", [False, True])
def test_its_readers_reach_a_broker_group_that_is_added_right_after_forget(two, is_built_in):
    topic = two.metadata("broker-a").settings["cluster_name"] if is_built_in else "%DLQ%g"
    if not is_built_in:
        two.cluster.create_topic(topic, queue_count=1)
    exchange(two, "broker-a")
    read_only_in_broker_b(two, topic)
    two.run("broker-group retire broker-b", *QUICKLY)
    two.cluster.stop("broker-b-0")
    two.run("broker-group forget broker-b")
    name = two.cluster.add_group(1)
    for _ in range(2):
        assert "audit" in exchange(two, name).groups(topic)


def test_every_other_broker_group_takes_over_the_readers_of_its_dead_letters(two):
    two.cluster.add_group(1)
    two.cluster.create_topic("%DLQ%g", queue_count=1, groups=["broker-b"])
    read_only_in_broker_b(two, "%DLQ%g")
    two.run("broker-group retire broker-b", *QUICKLY)
    found = two.call(lambda admin: admin.retention().waiting_for("%DLQ%g"))
    assert all("audit" in found[name] for name in ("broker-a", "broker-c"))


def test_inherited_readers_are_reported_until_they_are_released(two):
    names = "broker-a", two.cluster.add_group(1)
    two.cluster.create_topic("%DLQ%g", queue_count=1)
    read_only_in_broker_b(two, "%DLQ%g")
    for name in names:
        exchange(two, name)
    two.cluster.stop("broker-b-0")
    two.run("broker-group forget broker-b")
    exchange(two, names[1])
    for name in names * 2:
        assert "audit" in exchange(two, name).groups("%DLQ%g")
    two.call(lambda admin: admin.retention().release("%DLQ%g", "audit"))
    for name in names:
        assert not exchange(two, name).groups("%DLQ%g")


def subscribe_only_in_broker_b(two, topic):
    host = two.cluster._hosts["broker-b-0"]
    command = encode_entry(ChangeTopicGroups([(topic, "audit")]))

    async def submit():
        await host._broker.raft.submit(command)

    host._loop.run(submit())


def test_the_subscribers_of_topics_that_do_not_exist_are_taken_over(two):
    topics = "later", "%DLQ%g", "t"
    for topic in topics:
        subscribe_only_in_broker_b(two, topic)
    two.cluster.delete_topic("t")
    two.run("broker-group retire broker-b", *QUICKLY)
    two.cluster.stop("broker-b-0")
    two.run("broker-group forget broker-b")
    exchange(two, "broker-a")
    for topic in topics:
        two.cluster.create_topic(topic, groups=["broker-a"])
        found = two.call(lambda admin, topic=topic: admin.retention().waiting_for(topic))
        assert "audit" in found["broker-a"], topic


@pytest.mark.parametrize("topic", ["%DLQ%g", "kept"])
def test_a_topic_waits_for_a_subscriber_from_a_broker_group_that_lacks_it(two, topic):
    two.run(f"topic create {topic} --keep-until-consumed --broker-group broker-a")
    subscribe_only_in_broker_b(two, topic)
    assert "audit" in exchange(two, "broker-a").groups(topic)
    assert "audit" in two.call(lambda admin: admin.retention().waiting_for(topic))["broker-a"]


@pytest.mark.parametrize("is_restored", [False, True])
def test_an_omitted_reader_is_released_only_by_the_generation_that_listed_it(
    two, monkeypatch, is_restored
):
    two.run("topic update t --keep-until-consumed")
    subscribe_only_in_broker_b(two, "t")
    exchange(two, "broker-a")
    assert not request(two, RequestCode.RELEASE_TOPIC, ReleaseTopicHeader(topic="t", group="audit"))
    two.cluster.stop("broker-b-0")
    if is_restored:
        peers = import_module("dledger.testing.server_loader.broker.catalog.peers").Peers
        monkeypatch.setattr(peers, "generation", lambda it: int(it.status().name == "broker-b"))
    two.cluster.restart("broker-b-0")
    two.cluster.wait_until_serving()
    wait_until(lambda: not confirm_in(two.cluster._hosts["broker-a-0"]))
    found = two.call(lambda admin: admin.retention().waiting_for("t"))
    assert ("audit" in found["broker-a"]) == is_restored
    assert ("audit" in exchange(two, "broker-b").groups("t")) == is_restored


def test_a_nameserver_drops_the_retirement_of_a_broker_group_without_the_mark(two):
    two.run("broker-group retire broker-b", *QUICKLY)
    assert two.call(lambda admin: admin.migration().retired()) == {"broker-b"}
    two.call(lambda admin: admin.migration().set_retired("broker-b", False))  # as by a restore
    wait_until(lambda: not two.call(lambda admin: admin.migration().retired()))
    assert two.call(lambda admin: admin.migration().unrouted()) == {"broker-b"}


def test_the_readers_of_a_topic_that_is_not_kept_are_taken_over(two):
    subscribe_only_in_broker_b(two, "t")
    two.run("broker-group retire broker-b", *QUICKLY)
    assert "audit" in two.call(lambda admin: admin.retention().waiting_for("t"))["broker-a"]


def test_a_replay_of_all_dead_letters_takes_the_moved_copies(two):
    two.call(lambda admin: admin.create_group(GroupConfig(name="g")))
    two.cluster.create_topic("%DLQ%g", queue_count=1)
    send(two, "%DLQ%g", properties=encode_properties({Property.RETRY_TOPIC: "t"}).decode())
    # Task workers that have yet to record the dead letter do not hold up the retirement.
    two.call(lambda admin: admin.create_group(GroupConfig(name="g%failures")))
    two.call(
        lambda admin: admin.move_offset("g%failures", MessageQueue("%DLQ%g", "broker-b", 0), 0)
    )
    two.run("broker-group retire broker-b", *QUICKLY)
    assert "skipped the retired broker group broker-b" in two.run("dlq replay g --all")
    assert two.call(lambda admin: admin.offset_max(MessageQueue("%RETRY%g", "broker-a", 0))) == 1


@pytest.mark.parametrize(
    ("staying", "leaving"),
    [
        ("--no-keep-until-consumed", "--keep-until-consumed"),
        ("--retention 1h", ""),
        ("--ttl 1h", ""),
    ],
)
def test_no_message_moves_to_where_it_is_deleted_sooner(two, staying, leaving):
    two.run(f"topic create t --broker-group broker-a {staying}")
    two.run(f"topic create t --broker-group broker-b {leaving}")
    send(two, "t")
    assert "give up the messages sooner" in two.run(
        "broker-group retire broker-b", *QUICKLY, code=3
    )
    two.run("topic update t --keep-until-consumed --ttl 2h")
    two.run("broker-group retire broker-b", *QUICKLY)


@pytest.mark.parametrize("warning", ["give up the messages sooner", "another retention"])
def test_closing_a_topic_moves_no_delayed_message_to_where_it_is_deleted_sooner(
    two, monkeypatch, warning
):
    if warning == "another retention":
        report_an_older_broker_a(monkeypatch)
    two.run("topic update t --broker-group broker-a --retention 1h")
    with Producer(**two.place) as producer:
        producer.send(Message("t", b"x").with_delay(3600), queue=queue_b("t"))
    assert warning in two.run("topic update t --permission r --broker-group broker-b")
    assert two.call(lambda admin: admin.migration().remaining("broker-b", {})).timers == 1


def test_a_topic_adopts_the_retention_with_the_first_moved_message(two):
    two.run("topic update t --broker-group broker-b --retention 30d --keep-until-consumed")
    with Producer(**two.place) as producer:
        producer.send(Message("t", b"x").with_delay(3600), queue=queue_b("t"))
    two.run("topic update t --permission r --broker-group broker-b")
    policies = two.call(lambda admin: admin.retention().get("t"))
    assert policies["broker-a"] == policies["broker-b"]


def report_an_older_broker_a(monkeypatch):
    metadata = Migration.metadata

    async def older(self, name):
        found = await metadata(self, name)
        return replace(found, is_retired=None) if name == "broker-a" else found

    monkeypatch.setattr(Migration, "metadata", older)


def test_the_broker_groups_that_stay_must_be_upgraded(two, monkeypatch):
    report_an_older_broker_a(monkeypatch)
    assert "broker-a runs an older" in two.run("broker-group retire broker-b", *QUICKLY, code=1)


@pytest.mark.parametrize("is_finished", [False, True])
def test_forget_warns_unless_the_retirement_has_finished(two, is_finished):
    if not is_finished:
        send(two, "t")
        read_only_in_broker_b(two, "t")
    two.run("broker-group retire broker-b --grace 0 --timeout 0", code=0 if is_finished else 3)
    two.cluster.stop("broker-b-0")
    assert ("was not retired" in two.run("broker-group forget broker-b")) != is_finished


def test_a_retirement_is_unfinished_until_the_successor_has_adopted_the_retention(two):
    two.run("topic update t --retention 30d")
    two.run("topic update t --retention default --broker-group broker-a")
    assert "cannot adopt the retention" in two.run("broker-group retire broker-b", *QUICKLY, code=3)
    two.run("topic update t --retention 30d")
    two.run("broker-group retire broker-b", *QUICKLY)


@pytest.mark.parametrize("step", ["move", "copy_topic_groups"])
def test_add_cancels_a_running_retirement(two, monkeypatch, step):
    original = getattr(Migration, step)

    async def overtaken(self, source, argument):
        await asyncio.to_thread(two.call, lambda admin: join(admin, source, print, topics=True))
        return await original(self, source, argument)

    send(two, "t")
    monkeypatch.setattr(Migration, step, overtaken)
    monkeypatch.delattr(Migration, "remove_dedup_peer")  # it must stay a peer
    assert "another command has" in two.run("broker-group retire broker-b", *QUICKLY, code=3)
    assert not send(two, "t")


def test_closing_a_topic_ends_although_its_delayed_messages_return(two, monkeypatch):
    move, counts = Migration.move, []

    async def there_and_back(self, source, request):
        counts.append(await move(self, source, request))
        assert counts == [1]
        return await move(self, request.target, MoveMessages(target=source))

    with Producer(**two.place) as producer:
        producer.send(Message("t", b"x").with_delay(3600), queue=queue_b("t"))
    monkeypatch.setattr(Migration, "move", there_and_back)
    assert "1 more delayed" in two.run("topic update t --permission r --broker-group broker-b")
