"""gRPC sends, transactions and telemetry against real broker groups."""

import asyncio
import time

import pytest

from dledger.codes import RequestCode
from dledger.grpc import definitions_pb2 as pb
from dledger.grpc.codes import ClientType, Code, FilterType, MessageType, TransactionResolution
from dledger.message import iter_stored
from dledger.remoting.bodies.admin import decode_running_info
from dledger.remoting.bodies.clients import decode_connection_list
from tests.support.brokers import TestClient, serving_leader
from tests.support.grpc_clients import (
    address_of,
    connected,
    crash,
    followers,
    grpc_group,
    message,
)
from tests.support.wire import decode_direct_result

pytestmark = pytest.mark.virtual_time

TOPIC = pb.Resource(name="t")


async def stored(broker, topic="t", queues=8):
    """Return a topic's messages by queue id."""
    client = TestClient(broker.address)
    found = {}
    for queue_id in range(queues):
        answer = await client.pull(topic, queue_id=queue_id)
        if answer.code == 0:
            found[queue_id] = list(iter_stored(answer.body))
    await client.close()
    return found


async def bodies(broker, topic="t"):
    return sorted(m.body for held in (await stored(broker, topic)).values() for m in held)


# --- sending ------------------------------------------------------------------------------------


async def test_normal_and_fifo_messages_are_readable_over_remoting(tmp_path):
    async with grpc_group(tmp_path) as (brokers, leader):
        one, _ = followers(brokers, leader)
        for number, broker in enumerate((leader, one)):
            async with connected(address_of(broker)) as client:
                plain = message(unique_key=f"A{number}", users={"a": "b"}, tag="T", keys=["k", "l"])
                [entry] = await client.send(plain)
                assert (entry.status.code, entry.message_id) == (Code.OK, f"A{number}")
                groups = [
                    message(unique_key=f"G{number}-{at}", message_group="g", body=b"%d" % at)
                    for at in range(4)
                ]
                entries = await client.send(*groups)
                assert {each.status.code for each in entries} == {Code.OK}
        found = await stored(leader)
        every = [m for held in found.values() for m in held]
        plain = next(m for m in every if m.unique_key == "A1")
        assert (plain.tags, plain.keys, plain.properties["a"]) == ("T", ["k", "l"], "b")
        assert plain.born_host.startswith("127.0.0.1:")
        ordered = [[m.body for m in held if m.unique_key[0] == "G"] for held in found.values()]
        assert [b"0", b"1", b"2", b"3"] * 2 in ordered


async def test_duplicate_id_is_stored_once_across_leader_failover(tmp_path):
    async with grpc_group(tmp_path) as (brokers, leader):
        one, _ = followers(brokers, leader)
        async with connected(address_of(one)) as client, connected(address_of(leader)) as other:
            first, same = await asyncio.gather(client.send(message()), other.send(message()))
            assert first == same
            assert first[0].status.code == Code.OK
            await crash(brokers, leader)
            assert await client.send(message()) == first
            successor = await serving_leader(brokers)
            assert await bodies(successor) == [b"x"]


async def test_invalid_messages_are_rejected_and_valid_ones_stored(tmp_path):
    async with grpc_group(tmp_path, 1) as (_, leader):
        admin = TestClient(leader.address)
        header = {"topic": "f", "attributes": "+message.type=FIFO", "readQueueNums": 1}
        assert (await admin.call(RequestCode.UPDATE_AND_CREATE_TOPIC, header)).code == 0
        await admin.close()
        async with connected(address_of(leader)) as client:
            answer = await client.call(
                "SendMessage", messages=[message(unique_key=""), message(unique_key="2")]
            )
            assert answer.status.code == Code.MULTIPLE_RESULTS
            codes = [entry.status.code for entry in answer.entries]
            assert codes == [Code.ILLEGAL_MESSAGE_ID, Code.OK]
            for messages in ([], [message("a"), message("b")]):
                answer = await client.call("SendMessage", messages=messages)
                assert answer.status.code == Code.MESSAGE_CORRUPTED
            [entry] = await client.send(message("f"))
            assert entry.status.code == Code.MESSAGE_PROPERTY_CONFLICT_WITH_TYPE
            [entry] = await client.send(message("f", message_group="g"))
            assert entry.status.code == Code.OK
            [queue, *_] = (
                await client.done("QueryRoute", topic=pb.Resource(name="f"))
            ).message_queues
            assert list(queue.accept_message_types) == [MessageType.FIFO]


async def test_delayed_message_can_be_recalled_through_another_replica(tmp_path):
    async with grpc_group(tmp_path) as (brokers, leader):
        one, two = followers(brokers, leader)
        due = pb.Timestamp(seconds=int(time.time()) + 3600)
        async with connected(address_of(one)) as client, connected(address_of(two)) as other:
            [entry] = await client.send(message(delivery_timestamp=due))
            assert entry.recall_handle
            answer = await other.done(
                "RecallMessage", topic=TOPIC, recall_handle=entry.recall_handle
            )
            assert answer.message_id == "01"
            again = await other.call(
                "RecallMessage", topic=TOPIC, recall_handle=entry.recall_handle
            )
            assert again.status.code == Code.NOT_FOUND
            answer = await other.call("RecallMessage", topic=TOPIC, recall_handle="?")
            assert answer.status.code == Code.BAD_REQUEST


# --- transactions -------------------------------------------------------------------------------


def publishing(*topics):
    resources = [pb.Resource(name=topic) for topic in topics]
    return pb.Settings(client_type=ClientType.PRODUCER, publishing=pb.Publishing(topics=resources))


async def test_transaction_ends_on_request_or_after_a_status_check(tmp_path):
    timing = {"immunity_s": 0.5, "check_interval_s": 0.5}
    async with grpc_group(tmp_path, transactions=timing) as (brokers, leader):
        one, two = followers(brokers, leader)
        async with connected(address_of(one)) as client, connected(address_of(two)) as other:
            half = {"message_type": MessageType.TRANSACTION}

            async def end(entry, resolution, **more):
                return await client.call(
                    "EndTransaction",
                    topic=TOPIC,
                    message_id=entry.message_id,
                    transaction_id=entry.transaction_id,
                    resolution=resolution,
                    **more,
                )

            committed, dropped = await client.send(
                message(unique_key="1", body=b"yes", **half),
                message(unique_key="2", body=b"no", **half),
            )
            answer = await end(dropped, TransactionResolution.ROLLBACK)
            assert answer.status.code == Code.OK
            for _ in range(2):  # the commit is idempotent
                answer = await end(committed, TransactionResolution.COMMIT)
                assert answer.status.code == Code.OK
            answer = await end(committed, TransactionResolution.ROLLBACK)
            assert answer.status.code == Code.INVALID_TRANSACTION_ID
            committed.transaction_id = "x"
            answer = await end(committed, TransactionResolution.COMMIT)
            assert answer.status.code == Code.INVALID_TRANSACTION_ID

            async with other.telemetry(publishing("t")) as stream:
                [entry] = await client.send(message(unique_key="3", body=b"asked", **half))
                command = (await stream.hear()).recover_orphaned_transaction_command
                assert command.transaction_id == entry.transaction_id
                asked = command.message
                assert (asked.body, asked.topic.name) == (b"asked", "t")
                assert asked.system_properties.message_id == "3"
                answer = await end(entry, TransactionResolution.COMMIT, source=2)
                assert answer.status.code == Code.OK
            assert await bodies(leader) == [b"asked", b"yes"]


# --- telemetry ----------------------------------------------------------------------------------


def subscribing(client_type=ClientType.PUSH_CONSUMER):
    expression = pb.FilterExpression(type=FilterType.TAG, expression="a || b")
    entry = pb.SubscriptionEntry(topic=TOPIC, expression=expression)
    return pb.Settings(
        client_type=client_type,
        request_timeout=pb.Duration(seconds=3),
        subscription=pb.Subscription(group=pb.Resource(name="g"), subscriptions=[entry]),
        user_agent=pb.UserAgent(language=1, version="5"),
    )


@pytest.mark.parametrize("language", ["JAVA", "HTTP"])
async def test_every_client_gets_complete_settings(tmp_path, language):
    async with (
        grpc_group(tmp_path, 1) as (_, leader),
        connected(address_of(leader), language=language) as client,
    ):
        async with client.telemetry(publishing("t")) as stream:
            settings = stream.settings
            assert settings.backoff_policy.exponential_backoff.initial.nanos == 10_000_000
            assert settings.publishing.max_body_size == 4 * 1024 * 1024
            assert settings.publishing.validate_message_type
            assert settings.HasField("metric")
        for client_type in (ClientType.PUSH_CONSUMER, ClientType.SIMPLE_CONSUMER):
            async with client.telemetry(subscribing(client_type)) as stream:
                settings = stream.settings
                assert settings.client_type == client_type
                assert settings.request_timeout.seconds == 3
                assert settings.user_agent.version == "5"
                assert settings.backoff_policy.max_attempts == 17
                strategy = settings.backoff_policy.WhichOneof("strategy")
                wanted = "exponential" if language == "HTTP" else "customized"
                assert strategy == f"{wanted}_backoff"
                subscription = settings.subscription
                assert subscription.subscriptions[0].expression.expression == "a || b"
                assert subscription.receive_batch_size == 32
                assert subscription.long_polling_timeout.seconds == 20
                assert not subscription.fifo


async def test_consumer_on_a_follower_serves_admin_requests_to_the_leader(tmp_path):
    async with grpc_group(tmp_path) as (brokers, leader):
        one, _ = followers(brokers, leader)
        async with (
            connected(address_of(one)) as client,
            client.telemetry(subscribing()) as stream,
        ):
            [entry] = await client.send(message(body=b"try this"))
            assert entry.status.code == Code.OK
            admin = TestClient(leader.address)
            answer = await admin.call(
                RequestCode.GET_CONSUMER_CONNECTION_LIST, {"consumerGroup": "g"}
            )
            [member] = decode_connection_list(answer.body).connections
            assert (member.client_id, member.language) == ("c", "JAVA")

            ask = {"consumerGroup": "g", "clientId": "c"}
            asked = asyncio.create_task(admin.call(RequestCode.GET_CONSUMER_RUNNING_INFO, ask))
            nonce = (await stream.hear()).print_thread_stack_trace_command.nonce
            trace = pb.ThreadStackTrace(nonce=nonce, thread_stack_trace="here")
            stream.say(status=pb.Status(code=Code.OK), thread_stack_trace=trace)
            assert decode_running_info((await asked).body).stacks == "here"

            [[found]] = [held for held in (await stored(leader)).values() if held]
            ask["msgId"] = found.offset_message_id
            asked = asyncio.create_task(admin.call(RequestCode.CONSUME_MESSAGE_DIRECTLY, ask))
            command = (await stream.hear()).verify_message_command
            assert command.message.body == b"try this"
            failed = pb.Status(code=Code.FAILED_TO_CONSUME_MESSAGE, message="no")
            stream.say(
                status=failed, verify_message_result=pb.VerifyMessageResult(nonce=command.nonce)
            )
            result = decode_direct_result((await asked).body)
            assert (result.result, result.remark) == ("CR_LATER", "no")

            await client.done("NotifyClientTermination", group=pb.Resource(name="g"))
            answer = await admin.call(
                RequestCode.GET_CONSUMER_CONNECTION_LIST, {"consumerGroup": "g"}
            )
            assert answer.code != 0
            await admin.close()


@pytest.mark.parametrize(
    ("settings", "code"),
    [
        (pb.Settings(client_type=ClientType.PRODUCER), Code.BAD_REQUEST),
        (publishing("a b"), Code.ILLEGAL_TOPIC),
        (
            pb.Settings(publishing=pb.Publishing(), client_properties={"a": "b" * 300}),
            Code.INVALID_CLIENT_PROPERTIES,
        ),
    ],
)
async def test_invalid_settings_are_rejected_with_a_status(tmp_path, settings, code):
    async with (
        grpc_group(tmp_path, 1) as (_, leader),
        connected(address_of(leader)) as client,
        client.telemetry() as stream,
    ):
        stream.say(settings=settings)
        assert (await stream.hear()).status.code == code
        with pytest.raises(Exception, match="INVALID_ARGUMENT"):
            await stream.hear()


async def test_stopping_replica_tells_clients_to_reconnect(tmp_path):
    async with (
        grpc_group(tmp_path) as (brokers, leader),
        connected(address_of(leader)) as client,
        client.telemetry(publishing("t")) as stream,
    ):
        brokers.pop(leader.config.replica_id)
        stopping = asyncio.create_task(leader.stop())
        assert (await stream.hear()).HasField("reconnect_endpoints_command")
        with pytest.raises(StopAsyncIteration):
            await stream.hear()
        await stopping


async def test_client_without_id_or_settings_is_served(tmp_path):
    async with (
        grpc_group(tmp_path, 1) as (_, leader),
        connected(address_of(leader)) as client,
    ):
        client.metadata = {}
        await client.done("Heartbeat")
        await client.done("Heartbeat", group=pb.Resource(name="g"))
        assert (await client.send(message()))[0].status.code == Code.OK
