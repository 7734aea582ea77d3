"""Tests of a broker group that is started again after it was forgotten."""

import asyncio
import shutil
from contextlib import contextmanager
from uuid import uuid4

import pytest
from kombu import Connection, Exchange, Queue

from cli.diagnosis.agreement import compare_unrouted
from cli.operations.tombstones import ensure_tombstones
from dledger import (
    ConsumeFrom,
    GroupConfig,
    LiteConsumer,
    Message,
    MessageQueue,
    Producer,
    ProducerConfig,
    PushConsumer,
    TransactionProducer,
    TransactionState,
)
from dledger.celery.cluster_client import CLUSTER_CLIENTS
from dledger.client.admin.partial_cluster import PartialAdmin
from dledger.client.consumer.ack_and_send import is_transient
from dledger.codes import BROKER_GROUPS_NAMESPACE, RequestCode, ResponseCode
from dledger.codes import FORGOTTEN_GROUPS_NAMESPACE as TOMBSTONES
from dledger.errors import DLedgerError
from dledger.grpc import definitions_pb2 as pb
from dledger.remoting.client import RemotingClient
from dledger.remoting.nameserver_headers import DeleteKvConfigHeader
from dledger.testing import LocalCluster
from tests.integration.cli.test_broker_groups import QUICKLY, Operator
from tests.support.grpc_clients import connected
from tests.support.rounds import confirm_in
from tests.support.stored import bodies_in
from tests.support.waiting import wait_until

READ_ONLY, READ_WRITE = 2, 4  # in gRPC routes


@pytest.fixture
def two(capfd):
    with LocalCluster(replicas=1, groups=2) as cluster:
        yield Operator(cluster, capfd)
        CLUSTER_CLIENTS.close()


def stop(operator, name):
    operator.cluster.stop(f"{name}-0")
    wait_until(lambda: name not in operator.call(lambda admin: admin.cluster()).brokers)


@contextmanager
def forgotten(operator):
    """Keep broker-a down and forgotten within the block. Yield the output of `forget`."""
    stop(operator, "broker-a")
    output = operator.run("broker-group forget broker-a")
    host = operator.cluster._hosts["broker-b-0"]
    confirm_in(host)
    yield output
    operator.cluster.restart()
    operator.cluster.wait_until_serving()


def grpc_route(operator, topic):
    """Return the permission of each broker group in the route that broker-a gives."""

    async def query():
        async with connected(operator.cluster.grpc.split(";")[0]) as client:
            return await client.done("QueryRoute", topic=pb.Resource(name=topic))

    return {queue.broker.name: queue.permission for queue in asyncio.run(query()).message_queues}


def test_it_gets_no_sends_while_its_attributes_are_outdated(two):
    two.run("topic create orders --no-keep-until-consumed")
    with forgotten(two):
        two.run("topic update orders --keep-until-consumed")
    assert "false in broker-a but true in broker-b" in two.run("broker-group add broker-a", code=1)
    assert grpc_route(two, "orders") == {"broker-a": READ_ONLY, "broker-b": READ_WRITE}
    two.run("topic update orders --keep-until-consumed")
    two.run("broker-group add broker-a")
    assert grpc_route(two, "orders") == {"broker-a": READ_WRITE, "broker-b": READ_WRITE}


def test_it_gets_no_sends_while_consumption_is_still_paused_there(two):
    two.run("topic create orders --permission w")
    two.call(lambda admin: admin.create_group(GroupConfig(name="billing", consume_enable=False)))
    with forgotten(two):
        two.run("topic update orders --permission rw")
        two.call(lambda admin: admin.create_group(GroupConfig(name="billing")))
    refusal = two.run("broker-group add broker-a", code=1)
    assert "readable is false in broker-a" in refusal
    assert "consume_enable is false in broker-a" in refusal


def test_it_gets_no_sends_while_a_setting_is_outdated(two):
    two.run("config set store.retention_hours=4d")
    with forgotten(two):
        two.run("config set store.retention_hours=30d")
    assert "store.retention_hours differs" in two.run("broker-group add broker-a", code=1)
    two.run("config set store.retention_hours=30d")
    two.run("broker-group add broker-a")


@pytest.mark.parametrize("command", ["broker-group add broker-c", "topic create orders"])
def test_its_attributes_are_not_copied(two, command):
    two.run("topic create orders --no-keep-until-consumed")
    with forgotten(two):
        two.run("topic update orders --keep-until-consumed")
    two.cluster.add_group(1)
    two.run(command)
    assert two.metadata("broker-c").topics["orders"].attributes["keep.until.consumed"] == "true"


def test_its_retirement_does_not_restore_outdated_consumer_groups(two):
    two.call(lambda admin: admin.create_group(GroupConfig(name="billing", consume_enable=False)))
    two.call(lambda admin: admin.create_group(GroupConfig(name="sole")))
    with forgotten(two):
        two.call(lambda admin: admin.create_group(GroupConfig(name="billing")))
        two.run("consumer delete --group sole --yes")
    two.run("broker-group retire broker-a", *QUICKLY)
    assert two.metadata("broker-b").groups == {
        name: GroupConfig(name=name) for name in ("billing", "sole")
    }


def is_duplicate(operator, dedup_id, broker_name):
    with Producer(**operator.place) as producer:
        queue = MessageQueue("orders", broker_name, 0)
        return producer.send(Message("orders", b""), dedup_id=dedup_id, queue=queue).deduplicated


def delete_at_nameserver(operator, namespace):
    header = DeleteKvConfigHeader(namespace=namespace, key="broker-a")
    operator.call(
        lambda admin: admin._session.request_all_nameservers(RequestCode.DELETE_KV_CONFIG, header)
    )


def register(operator):
    """Make broker-a register now, and wait until the nameserver lists it as fenced."""
    host = operator.cluster._hosts["broker-a-0"]

    async def request():
        host._broker._services.registrar.register_soon()

    host._loop.run(request())
    wait_until(lambda: operator.call(lambda admin: admin.migration().fenced()) == {"broker-a"})


def wait_until_replicated(operator):
    def tombstone():
        return operator.call(lambda admin: admin.migration()._key_values(TOMBSTONES))["broker-a"]

    wait_until(lambda: tombstone().isdecimal())
    return tombstone()


@contextmanager
def forgotten_while_running(operator):
    """Like `forgotten`, for a broker group that was only unreachable and has no election."""
    yield
    operator.call(lambda admin: admin.migration().remove_dedup_peer("broker-b", "broker-a"))
    delete_at_nameserver(operator, BROKER_GROUPS_NAMESPACE)
    register(operator)


@pytest.mark.parametrize("absence", [forgotten, forgotten_while_running])
@pytest.mark.parametrize("ending", ["stays", "retire", "add"])
def test_its_earlier_deduplication_ids_are_void(two, absence, ending):
    two.run("topic create orders")
    is_duplicate(two, "order-0", "broker-a")
    with absence(two):
        pass
    if ending == "add":
        two.run("broker-group add broker-a")
        assert not is_duplicate(two, "order-1", "broker-a")
        assert is_duplicate(two, "order-1", "broker-b")
    elif ending == "retire":
        two.run("broker-group retire broker-a", *QUICKLY)
    assert not is_duplicate(two, "order-0", "broker-b")


def test_an_input_that_it_has_completed_stays_completed(two):
    def decide(topic):
        options = {"consume_from": ConsumeFrom.EARLIEST, **two.place}
        with PushConsumer("g", subscriptions={"orders": "*"}, **options) as consumer:
            consumer.ack_and_send(consumer.poll(30), Message(topic, b"order"))

    two.run("topic create orders --broker-group broker-a")
    for topic in ("approved", "declined"):
        two.run("topic create", topic)
    with Producer(**two.place) as producer:
        producer.send(Message("orders", b""), queue=MessageQueue("orders", "broker-a", 0))
    decide("approved")
    with forgotten(two):
        pass
    rewind = {"consumerGroup": "g", "topic": "orders", "queueId": "0", "commitOffset": "0"}
    two.call(
        lambda admin: admin._session.call_leader(
            "broker-a", RequestCode.UPDATE_CONSUMER_OFFSET, rewind
        )
    )
    decide("declined")
    assert bodies_in(two.cluster, "approved") == [b"order"]
    assert bodies_in(two.cluster, "declined") == []


@pytest.mark.parametrize("dedup_id", [None, "order-0"])
@pytest.mark.patient_time
def test_it_refuses_a_producer_that_still_has_its_queue(two, dedup_id):
    two.run("topic create orders")
    with Producer(config=ProducerConfig(send_timeout_s=2), **two.place) as producer:
        options = {"dedup_id": dedup_id, "queue": MessageQueue("orders", "broker-a", 0)}
        with forgotten_while_running(two):
            producer.send(Message("orders", b"before"), queue=options["queue"])
        wait_until_replicated(two)
        with pytest.raises(DLedgerError, match="broker-a was forgotten") as refusal:
            producer.send(Message("orders", b"refused"), **options)
        assert is_transient(refusal.value.__cause__)  # an input of ack-and-send keeps its retries
        two.run("broker-group add broker-a")
        producer.send(Message("orders", b"after"), **options)
    assert bodies_in(two.cluster, "orders") == [b"before", b"after"]


def test_it_refuses_a_rocketmq_client_that_has_sent_before(two):
    def send():
        header = {"a": "p", "b": "orders", "c": "TBW102", "d": "4", "e": "0", "f": "0", "g": "1"}
        header |= {"h": "0", "i": f"UNIQ_KEY\x01{uuid4().hex}\x02"}  # for the fast path

        async def request():
            client, address = RemotingClient(), two.cluster.address("broker-a-0")
            try:
                return await client.request(address, RequestCode.SEND_MESSAGE_V2, header, b"x")
            finally:
                await client.close()

        return asyncio.run(request()).code

    two.run("topic create orders")
    with forgotten_while_running(two):
        assert send() == ResponseCode.SUCCESS
    wait_until_replicated(two)
    assert send() == ResponseCode.SERVICE_NOT_AVAILABLE


def test_a_nameserver_without_its_mark_learns_the_fence_after_a_restart(two):
    with forgotten(two):
        pass
    wait_until_replicated(two)
    stop(two, "broker-a")
    two.call(lambda admin: admin.migration().set_routed("broker-a", True))
    two.cluster.restart()
    wait_until(lambda: two.call(lambda admin: admin.migration().fenced()) == {"broker-a"})


def test_it_is_fenced_again_after_a_restore_to_an_earlier_state(capfd, tmp_path):
    with LocalCluster(replicas=1, groups=2, directory=tmp_path) as cluster:
        two, [home] = Operator(cluster, capfd), tmp_path.rglob("broker-a-0")
        with forgotten(two):
            shutil.copytree(home, tmp_path / "backup")
        wait_until_replicated(two)
        stop(two, "broker-a")
        shutil.rmtree(home)
        shutil.copytree(tmp_path / "backup", home)
        cluster.restart()
        cluster.wait_until_serving()
        wait_until(lambda: two.metadata("broker-a").is_fenced)
        two.run("broker-group add broker-a")
        assert not two.metadata("broker-a").is_fenced


def test_a_restarted_copy_reports_a_new_fence(two):
    """Otherwise a later copy, in which the old fence has ended, would delete the tombstone."""
    seen = set()
    for _ in range(2):
        with forgotten(two):
            pass
        seen.add(wait_until_replicated(two))
    assert len(seen) == 2


def test_it_is_fenced_before_it_lists_its_peers(two):
    host = two.cluster._hosts["broker-a-0"]
    services = host._broker._services
    host._loop.run(services.registrar.stop(5))
    delete_at_nameserver(two, BROKER_GROUPS_NAMESPACE)
    host._loop.run(services.other_groups.names())
    assert services.context.fence.is_fenced


def test_a_consumer_group_that_started_meanwhile_gets_what_is_sent_after_add(two):
    two.run("topic create orders")
    with forgotten(two), PushConsumer("audit", subscriptions={"orders": "*"}, **two.place):
        pass
    two.run("broker-group add broker-a")
    with Producer(**two.place) as producer:
        producer.send(Message("orders", b"new"), queue=MessageQueue("orders", "broker-a", 0))
    with PushConsumer("audit", subscriptions={"orders": "*"}, **two.place) as consumer:
        assert consumer.poll(30).body == b"new"


def test_messages_without_a_key_avoid_its_pinned_queues(two):
    two.run("topic create orders")
    two.run("topic order orders --queues broker-a:4;broker-b:4")
    two.run("topic create carts --broker-group broker-a")
    with Producer(**two.place) as producer:
        producer.send(Message("carts", b""))
    with forgotten(two):
        pass
    options = {"consume_from": ConsumeFrom.EARLIEST, **two.place}
    with PushConsumer("g", subscriptions={"carts": "*"}, **options) as consumer:
        results = consumer.ack_and_send(consumer.poll(30), [Message("orders", b"")] * 8)
    assert {result.queue.broker_name for result in results} == {"broker-b"}


def test_its_former_parent_is_not_deleted_with_open_transactions(two):
    def undecided(*_):
        return TransactionState.UNKNOWN

    two.run("topic create chats --lite --broker-group broker-a")
    with TransactionProducer("p", checker=undecided, **two.place) as producer:
        producer.send(Message("chats", b"").with_lite_topic("ann"), undecided)
    with forgotten(two):
        two.run("topic create chats --lite")
    assert "transactions" in two.run("topic delete chats --broker-group broker-a --yes", code=1)


def test_adding_its_write_permission_does_not_end_the_fence(two):
    with forgotten(two):
        two.call(lambda admin: admin.migration().set_routed("broker-a", True))
    wait_until(lambda: two.metadata("broker-a").is_fenced)


def test_its_dead_letters_are_replayed_in_another_broker_group(two):
    two.run("topic create orders")
    with PushConsumer("g", subscriptions={"orders": "*"}, **two.place) as consumer:
        with Producer(**two.place) as producer:
            producer.send(Message("orders", b"order"), queue=MessageQueue("orders", "broker-a", 0))
        consumer.poll(30).nack(dead_letter=True)
    with forgotten(two):
        pass
    two.run("dlq replay g --to topic")
    assert bodies_in(two.cluster, "orders") == [b"order"] * 2


def test_an_interrupted_add_is_resumed(two):
    two.run("topic create orders")
    with forgotten(two):
        pass
    wait_until_replicated(two)
    two.call(lambda admin: admin.migration().set_routed("broker-a", True))
    two.run("broker-group add broker-a")
    assert not two.metadata("broker-a").is_fenced
    assert not is_duplicate(two, "order-0", "broker-a")


def test_its_former_parent_is_not_deleted_with_delayed_messages(two):
    two.run("topic create chats --lite --broker-group broker-a")
    with Producer(**two.place) as producer:
        producer.send(Message("chats", b"").with_lite_topic("ann"), delay=3600)
    with forgotten(two):
        two.run("topic create chats --lite")
    assert "delayed" in two.run("topic delete chats --broker-group broker-a --yes", code=1)


def test_it_is_not_added_while_another_broker_group_is_down(two):
    with forgotten(two):
        pass
    stop(two, "broker-b")
    assert "broker-b" in two.run("broker-group add broker-a", code=1)
    assert two.call(lambda admin: admin.migration().fenced()) == {"broker-a"}


def test_its_former_parent_does_not_hide_the_new_one(two):
    def send(body):
        with Producer(**two.place) as producer:
            producer.send(Message("chats", body).with_lite_topic("ann"))

    two.run("topic create chats --lite --broker-group broker-a")
    send(b"former")
    with forgotten(two):
        two.run("topic create chats --lite")
    send(b"new")
    with LiteConsumer("g", "chats", lite_topics="*", **two.place) as consumer:
        assert [message.body for message in consumer.receive()] == [b"new"]
    assert grpc_route(two, "chats") == {"broker-b": READ_WRITE}
    problem = "exists in broker-a, broker-b"
    assert problem in two.disagreements(code=4)
    assert problem in two.run("broker-group add broker-a", code=1)
    assert problem in two.run("broker-group retire broker-a", *QUICKLY, code=1)
    assert "former" in two.run("consume chats --group rescue --from earliest --count 2")
    two.run("topic delete chats --broker-group broker-b --yes", code=2)
    two.run("topic delete chats --broker-group broker-a --yes")
    two.run("broker-group retire broker-a", *QUICKLY)
    wait_until(lambda: [*two.call(lambda admin: admin.topic("chats"))] == ["broker-b"])
    assert bodies_in(two.cluster, "chats") == [b"new"]


def test_new_exchanges_and_parents_are_created_where_they_get_sends(two):
    with forgotten(two):
        pass
    with Connection(f"dledger://{two.cluster.nameserver}") as connection:
        Queue("mail", Exchange("shop", "topic"), "#")(connection).declare()
    parents = ["chats", "feeds", "rooms", "users"]
    for name in parents:
        two.run("topic create --lite", name)
    assert not {"shop%exchange", *parents} & two.metadata("broker-a").topics.keys()


def test_forget_warns_of_keys_that_are_pinned_to_it(two):
    two.run("topic create orders")
    two.run("topic order orders --queues broker-a:4;broker-b:4")
    with forgotten(two) as output:
        assert "keys of orders are still pinned to broker-a" in output


def test_a_second_forget_still_warns_of_its_messages(two):
    for reason in ("was not retired", "may not have been retired"):
        with forgotten(two) as output:
            assert reason in output


def test_the_only_broker_group_gets_sends(capfd):
    with LocalCluster(replicas=1) as cluster:
        one = Operator(cluster, capfd)
        stop(one, "broker-a")
        one.run("broker-group forget broker-a")
        cluster.restart()
        cluster.wait_until_serving()
        assert one.call(lambda admin: admin.migration().unrouted()) == set()


def test_doctor_reports_a_nameserver_that_offers_it():
    unrouted = {"first:1": {"broker-a": "fenced", "gone": "true"}, "second:1": {}}
    [finding] = compare_unrouted(unrouted, ["broker-a", "broker-b"])
    assert finding.text.startswith("broker-a should get no sends, but nameserver second:1")


def test_a_consumer_group_that_only_it_had_a_record_of_can_be_deleted(two):
    two.run("topic create t --broker-group broker-a")
    two.call(lambda admin: admin.reset_offsets("g", "t", ConsumeFrom.EARLIEST))
    two.run("topic create t --broker-group broker-b")
    stop(two, "broker-a")
    two.run("broker-group forget broker-a")
    assert two.call(lambda admin: admin.topic_consumers("t")) == ["g"]
    two.run("consumer delete --group g --yes")
    assert two.call(lambda admin: admin.topic_consumers("t")) == []


def test_a_nameserver_of_an_earlier_release_gets_the_tombstone_from_the_command(two, monkeypatch):
    forget = PartialAdmin.forget

    async def without_tombstone(admin, name):
        await forget(admin, name)
        header = DeleteKvConfigHeader(namespace=TOMBSTONES, key=name)
        await admin._session.request_all_nameservers(RequestCode.DELETE_KV_CONFIG, header)

    monkeypatch.setattr(PartialAdmin, "forget", without_tombstone)
    stop(two, "broker-a")
    two.run("broker-group forget broker-a")
    assert "broker-a" in two.call(lambda admin: admin.migration()._key_values(TOMBSTONES))


def test_add_deletes_a_tombstone_that_older_servers_ignore(two, monkeypatch):
    monkeypatch.setattr("nameserver.handlers.NameserverHandlers._remember_group", lambda *_: None)
    two.call(lambda _: ensure_tombstones([two.cluster.nameserver], "broker-a"))
    two.run("broker-group add broker-a")
    assert not two.call(lambda admin: admin.migration().forgotten())
