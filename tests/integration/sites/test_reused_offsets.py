"""Requests from before a forced switch, whose positions in the store now have other messages."""

import asyncio

import pytest
from msgspec.structs import replace

from dledger import (
    Admin,
    Message,
    PushConsumer,
    SimpleConsumer,
    TransactionProducer,
    TransactionState,
)
from dledger.codes import RequestCode, ResponseCode
from dledger.grpc import definitions_pb2 as pb
from dledger.grpc.codes import Code
from dledger.message import decode_stored_batch
from dledger.testing import LocalCluster
from tests.integration.sites.test_forced_switch import (
    base_of,
    bring_back,
    cut_off_west,
    lose_east,
    numbers,
    read,
    send,
)
from tests.support.brokers import TestClient
from tests.support.grpc_consumer import grpc_consumer


@pytest.fixture(scope="module")
def cluster():
    """A broker group whose topic t has kept 0 and 1, has lost 2 to 4, and has got 10 to 14."""
    settings = {"young_queue_bytes": 0}
    with LocalCluster(replicas=1, sites=["east", "west"], settings=settings) as cluster:
        cluster.create_topic("t", queue_count=1)
        send(cluster, range(2))
        cut_off_west(cluster)
        send(cluster, range(2, 5))
        lose_east(cluster)
        send(cluster, range(10, 15))
        bring_back(cluster)
        yield cluster


def test_a_popping_group_whose_start_may_be_lost_skips_no_new_message(cluster):
    options = {"subscriptions": {"t": "*"}, "consume_from": "latest"}
    with SimpleConsumer("pops", nameserver=cluster.nameserver, **options) as consumer:
        assert numbers(consumer.receive(10, wait_s=5)) == [10, 11, 12, 13, 14]


def call(cluster, code, fields):
    async def run():
        client = TestClient(cluster.address(cluster.leader()))
        try:
            return (await client.call(code, fields)).code
        finally:
            await client.close()

    return asyncio.run(run())


def test_the_rollback_of_a_lost_transaction_does_not_end_another(cluster):
    cluster.create_topic("orders", queue_count=1)
    codes = []

    def roll_back_another(_message, half):
        fields = {
            "producerGroup": "tx",
            "tranStateTableOffset": half.queue_offset,
            "commitLogOffset": int(half.offset_message_id[-16:], 16),
            "commitOrRollback": TransactionState.ROLLBACK.value,
            "msgId": "AB" * 16,
        }
        codes.append(call(cluster, RequestCode.END_TRANSACTION, fields))
        return TransactionState.COMMIT

    with TransactionProducer(
        "tx", checker=lambda _: TransactionState.UNKNOWN, nameserver=cluster.nameserver
    ) as producer:
        producer.send(Message("orders", b"1"), roll_back_another)
    assert codes == [ResponseCode.SYSTEM_ERROR]
    assert numbers(read(cluster, "orders")) == [1]


def test_the_failure_of_a_lost_message_does_not_dead_letter_another(cluster):
    message = read(cluster)[-1]

    def send_back(message_id):
        fields = {"offset": message.physical_offset, "group": "reader", "delayLevel": -1}
        code = RequestCode.CONSUMER_SEND_MESSAGE_BACK
        return call(cluster, code, {**fields, "originMsgId": message_id})

    assert send_back("AB" * 16) != ResponseCode.SUCCESS
    for own in (message.message_id, message.offset_message_id, ""):
        assert send_back(own) == ResponseCode.SUCCESS


@pytest.mark.parametrize("late", ["ack", "dead_letter", "ack_and_send"])
def test_the_end_of_a_lost_message_does_not_end_another_at_its_position(cluster, late):
    cluster.create_topic("outputs", queue_count=1)
    options = {"subscriptions": {"t": "*"}, "consume_from": "earliest", "manual_ack": True}
    with PushConsumer(late, nameserver=cluster.nameserver, **options) as consumer:
        new = next(consumer.messages(idle_timeout_s=30))
        lost = replace(new, store_timestamp_ms=1, properties={}, delivery_state=None)
        if late == "ack":
            assert not consumer.ack(lost)
        elif late == "dead_letter":
            assert not consumer.nack(lost, dead_letter=True)
        else:
            consumer.ack_and_send(lost, Message("outputs", b"1"))
            with Admin(nameserver=cluster.nameserver) as admin:
                assert admin.committed(late, admin.queues("t")[0]) == new.queue_offset
        assert consumer.ack(new)


async def test_grpc_pulls_and_commits_skip_no_new_message(cluster):
    place = {
        "group": pb.Resource(name="grpc"),
        "message_queue": pb.MessageQueue(topic=pb.Resource(name="t")),
    }
    async with grpc_consumer(cluster._hosts[cluster.leader()].config.grpc_port) as consumer:
        wait = pb.Duration(seconds=5)
        request = pb.PullMessageRequest(**place, offset=5, batch_size=9, long_polling_timeout=wait)
        _, *found, last = await consumer.call(request)
        base = base_of(cluster)
        assert [each.message.body for each in found] == [b"%d" % it for it in range(10, 15)]
        assert found[0].message.system_properties.queue_offset == base + 2
        assert last.next_offset == base + 7
        for offset in (base + 2, 5):
            response = await consumer.one(pb.UpdateOffsetRequest(**place, offset=offset))
            assert response.status.code == Code.OK
        assert (await consumer.one(pb.GetOffsetRequest(**place))).offset == base + 2


async def test_a_pull_through_a_standby_skips_no_new_message(cluster):
    client = TestClient(cluster.address("broker-a-0"))
    try:
        response = await client.pull("t", 5, group="forwarded", wait_ms=15_000)
        assert numbers(decode_stored_batch(response.body)) == [10, 11, 12, 13, 14]
    finally:
        await client.close()
