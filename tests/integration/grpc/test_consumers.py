"""gRPC consumers over real sockets: receive, ack, redelivery and dead-lettering."""

import asyncio
import json
import math
import zlib
from unittest.mock import Mock

import pytest

from broker.grpc import lease_renewal
from broker.grpc.receive import poll_time_s
from broker.replicated.command_types import CommandType
from broker.replicated.pop_leases import all_leases
from dledger.codes import RequestCode
from dledger.grpc import definitions_pb2 as pb
from dledger.grpc.codes import Code, QueryOffsetPolicy
from dledger.grpc.server_connection import ServerConnection
from dledger.message import iter_stored
from tests.support.brokers import single_broker
from tests.support.grpc_consumer import grpc_consumer
from tests.support.pop_client import Popper
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


def with_consumer(tmp_path, scenario, *, queues=2, **changes):
    async def run():
        async with single_broker(tmp_path, grpc_port=0, **changes) as (broker, client):
            await client.create_topic("t", queues=queues)
            async with grpc_consumer(broker.grpc_port) as consumer:
                await scenario(broker, client, consumer)

    asyncio.run(run())


async def set_group(client, **fields):
    body = json.dumps({"groupName": "g", **fields}).encode()
    answer = await client.call(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTION_GROUP, None, body)
    assert answer.code == 0, answer.remark


async def dead_letters_of(client):
    answer = await client.pull("%DLQ%g")
    return list(iter_stored(answer.body)) if answer.code == 0 else []


def bodies(messages):
    return sorted(message.body for message in messages)


def test_messages_of_all_queues_are_received_once_and_acked(tmp_path):
    async def scenario(broker, client, consumer):
        for number in range(4):
            await client.send("t", b"%d" % number, queue_id=number % 2, properties={"TAGS": "a"})
        messages = await consumer.receive()
        assert bodies(messages) == [b"0", b"1", b"2", b"3"]
        assert {message.system_properties.tag for message in messages} == {"a"}
        assert await consumer.receive() == []
        assert await consumer.ack(messages[0]) == (Code.OK, [Code.OK])
        assert await consumer.ack(*messages) == (Code.OK, [Code.OK] * 4), "again is no error"
        offsets = [broker.store.consumer_offset("g", "t", queue_id) for queue_id in range(2)]
        assert offsets == [2, 2], "a remoting client goes on from there"

    with_consumer(tmp_path, scenario)


def test_unacked_message_is_redelivered_with_a_new_handle(tmp_path):
    async def scenario(_broker, client, consumer):
        await client.send("t", b"x")
        (first,) = await consumer.receive(invisible_s=0.3)
        (second,) = await consumer.receive(poll_s=5)
        assert second.system_properties.delivery_attempt == 2
        stale = Code.INVALID_RECEIPT_HANDLE
        assert await consumer.change(first, 5) == stale
        assert await consumer.ack(first, second) == (Code.MULTIPLE_RESULTS, [stale, Code.OK])

    with_consumer(tmp_path, scenario)


def test_changing_invisibility_renews_the_handle_and_zero_redelivers(tmp_path):
    async def scenario(_broker, client, consumer):
        await client.send("t", b"x")
        (message,) = await consumer.receive()
        old = message.system_properties.receipt_handle
        assert await consumer.change(message, 60) == Code.OK
        assert message.system_properties.receipt_handle != old
        assert await consumer.change(message, 0) == Code.OK
        (again,) = await consumer.receive(poll_s=5)
        assert await consumer.ack(again) == (Code.OK, [Code.OK])

    with_consumer(tmp_path, scenario)


def test_filters_by_tag_and_by_sql(tmp_path):
    async def scenario(_broker, client, consumer):
        for tag in "abc":
            await client.send("t", tag.encode(), properties={"TAGS": tag, "size": str(ord(tag))})
        assert bodies(await consumer.receive(expression="a || c")) == [b"a", b"c"]
        consumer.group = "other"
        sql = consumer.receive_request()
        sql.filter_expression.type = 2
        sql.filter_expression.expression = "size > 97 AND TAGS <> 'c'"
        answers = await consumer.call(sql)
        assert [answer.message.body for answer in answers[1:-1]] == [b"b"]
        sql.filter_expression.expression = "size >"
        (refused,) = await consumer.call(sql)
        assert refused.status.code == Code.ILLEGAL_FILTER_EXPRESSION
        sql.filter_expression.type = 9
        (refused,) = await consumer.call(sql)
        assert refused.status.code == Code.ILLEGAL_FILTER_EXPRESSION

    with_consumer(tmp_path, scenario)


def test_message_is_dead_lettered_after_the_last_attempt(tmp_path):
    async def scenario(_broker, client, consumer):
        await set_group(client, retryMaxTimes=1)
        await client.send("t", b"x")
        for attempt in (1, 2):
            (message,) = await consumer.receive(poll_s=5)
            assert message.system_properties.delivery_attempt == attempt
            assert await consumer.change(message, 0) == Code.OK
        assert await consumer.receive(poll_s=0.2) == []
        (letter,) = await until(lambda: dead_letters_of(client), "it is a dead letter")
        assert letter.body == b"x"
        consumer.topic = "%DLQ%g"
        consumer.group = "undertaker"
        (letter,) = await consumer.receive(poll_s=5)
        assert letter.system_properties.dead_letter_queue.topic == "t"

    with_consumer(tmp_path, scenario)


@pytest.mark.parametrize("is_ordered", [False, True])
@pytest.mark.parametrize("auto_renew", [False, True])
def test_a_response_is_bounded_by_its_inflated_size(tmp_path, is_ordered, auto_renew):
    async def scenario(_broker, client, consumer):
        await set_group(client, retryMaxTimes=0, consumeMessageOrderly=is_ordered)
        for number in range(5):
            await client.send("t", zlib.compress(bytes([number]) * 2_200_000), sys_flag=1)
        for expected in ([0, 1], [2, 3], [4]):
            found = await consumer.receive(poll_s=20, auto_renew=auto_renew)
            assert [message.body[0] for message in found] == expected
            assert {message.system_properties.delivery_attempt for message in found} == {1}
            await consumer.ack(*found)
        request = consumer.receive_request()
        pull = pb.PullMessageRequest(
            group=request.group,
            message_queue=request.message_queue,
            filter_expression=request.filter_expression,
            batch_size=32,
        )
        _, *pulled, last = await consumer.call(pull)
        assert len(pulled) == last.next_offset == 2

    with_consumer(tmp_path, scenario, queues=1)


def test_a_congested_connection_uses_up_no_delivery(tmp_path, monkeypatch):
    async def scenario(_broker, client, consumer):
        await client.send("t", b"x")
        with monkeypatch.context() as patched:
            patched.setattr(ServerConnection, "is_congested", lambda _: True)
            assert await consumer.receive() == []
        (message,) = await consumer.receive(poll_s=20)
        assert message.system_properties.delivery_attempt == 1

    with_consumer(tmp_path, scenario)


def test_consumer_forwards_a_message_to_the_dead_letter_queue(tmp_path):
    async def scenario(broker, client, consumer):
        await client.send("t", b"x", properties={"UNIQ_KEY": "ID1"})
        (message,) = await consumer.receive()
        request = pb.ForwardMessageToDeadLetterQueueRequest(
            group=pb.Resource(name="g"),
            topic=pb.Resource(name="t"),
            receipt_handle=message.system_properties.receipt_handle,
            message_id="ID1",
            delivery_attempt=3,
            max_delivery_attempts=3,
        )
        for _ in range(2):  # clients retry until they get a success response
            assert (await consumer.one(request)).status.code == Code.OK
        (letter,) = await dead_letters_of(client)
        assert (letter.unique_key, letter.reconsume_times) == ("ID1", 3)
        assert letter.properties["DL_RETRY_REASON"] == "given up by its consumer"
        assert broker.store.consumer_offset("g", "t", 0) == 1
        assert await consumer.ack(message) == (Code.OK, [Code.OK]), "it is done with"

    with_consumer(tmp_path, scenario)


def test_message_due_for_redelivery_is_not_dead_lettered(tmp_path):
    async def scenario(_broker, client, consumer):
        await client.send("t", b"x")
        (message,) = await consumer.receive(invisible_s=1)
        request = pb.ForwardMessageToDeadLetterQueueRequest(
            group=pb.Resource(name="g"),
            topic=pb.Resource(name="t"),
            receipt_handle=message.system_properties.receipt_handle,
        )
        # The client continues with its queue, and the next receiver handles the message.
        assert (await consumer.one(request)).status.code == Code.OK
        (again,) = await consumer.receive(poll_s=5)
        assert again.system_properties.delivery_attempt == 2
        assert await dead_letters_of(client) == []

    with_consumer(tmp_path, scenario)


def test_messages_sent_back_by_remoting_consumers_come_first(tmp_path):
    async def scenario(_broker, client, consumer):
        await client.heartbeat("old", "g", {"t": "*"})
        sent = await client.send("t", b"failed")
        fields = {"group": "g", "delayLevel": "0", "dlDelayMs": "0", "originTopic": "t"}
        (stored,) = iter_stored((await client.pull("t")).body)
        fields["offset"] = str(stored.physical_offset)
        back = await client.call(RequestCode.CONSUMER_SEND_MESSAGE_BACK, fields)
        assert (sent.code, back.code) == (0, 0), back.remark
        (message,) = await consumer.receive(poll_s=5)
        assert (message.body, message.topic.name) == (b"failed", "t")
        assert message.system_properties.delivery_attempt == 2
        assert await consumer.ack(message) == (Code.OK, [Code.OK])
        (first,) = await consumer.receive()
        assert first.system_properties.delivery_attempt == 1
        assert await consumer.ack(first) == (Code.OK, [Code.OK])
        assert await consumer.receive() == []

    with_consumer(tmp_path, scenario)


def test_foreign_and_malformed_receipt_handles_are_rejected(tmp_path):
    async def scenario(_broker, client, consumer):
        await client.create_topic("u")
        await client.send("t", b"x")
        (message,) = await consumer.receive()
        stale = Code.INVALID_RECEIPT_HANDLE, [Code.INVALID_RECEIPT_HANDLE]
        assert await consumer.ack(message, group=pb.Resource(name="h")) == stale
        assert await consumer.ack(message, topic=pb.Resource(name="u")) == stale
        handle = message.system_properties.receipt_handle
        for wrong in ("", "1 2", "x" * 10_000, handle.replace("broker-a", "broker-b")):
            message.system_properties.receipt_handle = wrong
            assert await consumer.ack(message) == stale
        message.system_properties.receipt_handle = handle
        assert await consumer.ack(message) == (Code.OK, [Code.OK])
        assert (await consumer.ack())[0] == Code.BAD_REQUEST

    with_consumer(tmp_path, scenario)


def test_rejected_receive_reports_the_reason(tmp_path):
    async def scenario(_broker, _client, consumer):
        (answer,) = await consumer.call(consumer.receive_request(invisible_s=0))
        assert answer.status.code == Code.ILLEGAL_INVISIBLE_TIME
        consumer.topic = "nowhere"
        (answer,) = await consumer.call(consumer.receive_request())
        assert answer.status.code == Code.TOPIC_NOT_FOUND
        consumer.topic, consumer.group = "t", ""
        (answer,) = await consumer.call(consumer.receive_request())
        assert 40000 <= answer.status.code < 41000
        assert answer.status.message

    with_consumer(tmp_path, scenario)


def test_long_poll_returns_on_a_message_or_before_the_deadline(tmp_path):
    async def scenario(_broker, client, consumer):
        waiting = asyncio.create_task(consumer.receive(poll_s=30))
        await asyncio.sleep(0.1)
        await client.send("t", b"x", queue_id=1)
        (message,) = await waiting
        assert message.body == b"x"
        request = consumer.receive_request(poll_s=30)
        (answer,) = await consumer.call(request, timeout_s=1.5)
        assert answer.status.code == Code.MESSAGE_NOT_FOUND

    with_consumer(tmp_path, scenario)


@pytest.mark.parametrize(
    ("asked_s", "remaining_s", "waits_s"),
    [
        pytest.param(None, 6, 3, id="as Go: the deadline alone says how long"),
        pytest.param(5, 8, 5, id="as Java: what it asks for"),
        pytest.param(40, 40, 20, id="as Rust: no time is left for the answer"),
        pytest.param(10, 1, 0.5, id="a client in a hurry"),
        pytest.param(10, -1, 0, id="too late"),
        pytest.param(None, math.inf, 20, id="no deadline"),
    ],
)
@pytest.mark.steady_time
def test_poll_time_depends_on_the_request_and_the_deadline(asked_s, remaining_s, waits_s):
    asked = None if asked_s is None else pb.Duration(seconds=asked_s)
    assert poll_time_s(asked, remaining_s) == waits_s


@pytest.mark.parametrize("is_withdrawn", [True, False], ids=["waiting", "in flight"])
def test_cancelled_receive_takes_no_messages(tmp_path, is_withdrawn):
    async def scenario(broker, client, consumer):
        polls = broker._services.pops.polls
        polls.withdraw = Mock(wraps=polls.withdraw if is_withdrawn else None)
        call = consumer.connection.begin(
            "/apache.rocketmq.v2.MessagingService/ReceiveMessage", consumer.metadata, 30
        )
        call.write(consumer.receive_request(poll_s=20).SerializeToString())
        call.half_close()
        await until(lambda: polls.table, "the pop waits")
        call.cancel()
        await until(lambda: polls.withdraw.called, "the broker has seen the cancellation")
        await client.send("t", b"x")
        (message,) = await consumer.receive(poll_s=5)
        assert message.system_properties.delivery_attempt == 1

    with_consumer(tmp_path, scenario)


def test_a_cancelled_ordered_receive_is_reported_once_and_not_counted(tmp_path, monkeypatch):
    async def scenario(broker, client, consumer):
        await set_group(client, consumeMessageOrderly=True)
        polls = broker._services.pops.polls
        wake, polls.wake, polls.withdraw = polls.wake, Mock(), Mock()
        call = consumer.connection.begin(
            "/apache.rocketmq.v2.MessagingService/ReceiveMessage", consumer.metadata, 30
        )
        call.write(consumer.receive_request(poll_s=20, attempt_id="a").SerializeToString())
        call.half_close()
        await until(lambda: polls.table, "the pop waits")
        call.cancel()
        await until(lambda: polls.withdraw.called, "the broker has seen the cancellation")
        for _ in range(3):
            await client.send("t", b"x", queue_id=0)
        await broker.raft.read_barrier()
        polls.wake = wake
        polls.wake_all(broker.store.topic("t").topic_id)
        await until(lambda: undelivered.called, "the pop has returned")
        assert [len(each.args[0]) for each in undelivered.call_args_list] == [1]
        again = await consumer.receive(poll_s=5, attempt_id="a")
        assert [each.system_properties.delivery_attempt for each in again] == [1, 1, 1]

    undelivered = Mock()
    monkeypatch.setattr("broker.grpc.receive.LeaseReporter.record_undelivered", undelivered)
    with_consumer(tmp_path, scenario)


def test_ordered_receive_with_the_same_attempt_id_is_idempotent(tmp_path):
    async def scenario(_broker, client, consumer):
        await set_group(client, consumeMessageOrderly=True)
        for number in range(4):
            await client.send("t", b"%d" % number, queue_id=number % 2)
        first = await consumer.receive(count=1, attempt_id="a")
        again = await consumer.receive(count=1, attempt_id="a")
        assert bodies(first) == bodies(again)
        assert again[0].system_properties.delivery_attempt == 1
        others = await consumer.receive(count=1, attempt_id="b")
        assert others[0].system_properties.queue_id != first[0].system_properties.queue_id
        assert await consumer.receive(attempt_id="c") == [], "earlier ones are out"
        assert await consumer.ack(*again) == (Code.OK, [Code.OK])
        (next_,) = await consumer.receive(attempt_id="d")
        assert next_.system_properties.queue_id == first[0].system_properties.queue_id

    with_consumer(tmp_path, scenario)


def test_assignments_depend_on_ordering_and_topic_permission(tmp_path):
    async def scenario(_broker, client, consumer):
        request = pb.QueryAssignmentRequest(
            topic=pb.Resource(name="t"), group=pb.Resource(name="g")
        )
        shared = await consumer.one(request)
        assert [each.message_queue.id for each in shared.assignments] == [-1]
        await set_group(client, consumeMessageOrderly=True)
        ordered = await consumer.one(request)
        assert [each.message_queue.id for each in ordered.assignments] == [0, 1]
        assert ordered.assignments[0].message_queue.broker.name == "broker-a"
        await client.create_topic("t", queues=2, permission=2)
        assert (await consumer.one(request)).status.code == Code.FORBIDDEN

    with_consumer(tmp_path, scenario)


def test_push_consumer_keeps_its_lease_until_it_disconnects(tmp_path, monkeypatch):
    monkeypatch.setattr(lease_renewal, "RECONNECT_GRACE_S", 0.5)

    async def scenario(broker, client, consumer):
        await client.send("t", b"x")
        (message,) = await consumer.receive(auto_renew=True)
        queue_id = message.system_properties.queue_id
        assert queue_id == 0
        await until(lambda: all_leases(broker.store.rows), "it is kept")
        async with grpc_consumer(broker.grpc_port, "consumer-2") as other:
            assert await other.receive() == []
            consumer.connection.close()
            (again,) = await other.receive(poll_s=10, auto_renew=True)
            assert again.system_properties.delivery_attempt == 2
            assert await other.ack(message) == (
                Code.INVALID_RECEIPT_HANDLE,
                [Code.INVALID_RECEIPT_HANDLE],
            )
            assert await other.ack(again) == (Code.OK, [Code.OK])
            request = pb.NotifyClientTerminationRequest(group=pb.Resource(name="g"))
            assert (await other.one(request)).status.code == Code.OK

    with_consumer(tmp_path, scenario)


def test_messages_are_released_if_client_leaves_before_the_response(tmp_path):
    async def scenario(broker, client, consumer):
        popper = Popper(client, "t")
        propose, held = broker.raft.propose, []

        def hold_first_pop(command, callback, *more):
            if held or more or command[0] != CommandType.POP_BATCH:
                propose(command, callback, *more)
            else:
                held.append((command, callback))

        broker.raft.propose = hold_first_pop
        call = consumer.connection.begin(
            "/apache.rocketmq.v2.MessagingService/ReceiveMessage", consumer.metadata, 30
        )
        call.write(consumer.receive_request(poll_s=20, invisible_s=600).SerializeToString())
        call.half_close()
        await client.send("t", b"x")
        await until(lambda: held, "the message is chosen for the client")
        consumer.connection.close()
        await until(lambda: not broker._grpc._server.connections, "the broker has seen it go")
        propose(*held[0])
        ((message, _),) = await popper.pop(poll_ms=10_000)
        assert message.body == b"x"

    with_consumer(tmp_path, scenario)


def test_pull_and_offset_calls(tmp_path):
    async def scenario(_broker, client, consumer):
        for number in range(3):
            await client.send("t", b"%d" % number)
        queue = pb.MessageQueue(topic=pb.Resource(name="t"), id=0)
        place = {"group": pb.Resource(name="g"), "message_queue": queue}
        pulled = await consumer.call(pb.PullMessageRequest(**place, offset=1, batch_size=8))
        assert pulled[0].status.code == Code.OK
        assert [answer.message.body for answer in pulled[1:-1]] == [b"1", b"2"]
        assert pulled[-1].next_offset == 3
        nothing = await consumer.call(pb.PullMessageRequest(**place, offset=3, batch_size=8))
        assert [nothing[0].status.code, nothing[1].next_offset] == [Code.MESSAGE_NOT_FOUND, 3]
        beyond = await consumer.call(pb.PullMessageRequest(**place, offset=9, batch_size=8))
        assert [beyond[0].status.code, beyond[1].next_offset] == [Code.ILLEGAL_OFFSET, 3]

        stored = await consumer.one(pb.UpdateOffsetRequest(**place, offset=2))
        assert stored.status.code == Code.OK
        assert (await consumer.one(pb.GetOffsetRequest(**place))).offset == 2
        for policy, offset in ((QueryOffsetPolicy.BEGINNING, 0), (QueryOffsetPolicy.END, 3)):
            asked = pb.QueryOffsetRequest(message_queue=queue, query_offset_policy=policy)
            assert (await consumer.one(asked)).offset == offset
        asked.query_offset_policy = QueryOffsetPolicy.TIMESTAMP
        asked.timestamp.seconds = 1
        assert (await consumer.one(asked)).offset == 0
        asked.query_offset_policy = 7
        assert (await consumer.one(asked)).status.code == Code.BAD_REQUEST
        wrong = pb.UpdateOffsetRequest(**place, offset=-1)
        assert (await consumer.one(wrong)).status.code == Code.ILLEGAL_OFFSET

    with_consumer(tmp_path, scenario)
