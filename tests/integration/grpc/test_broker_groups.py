"""gRPC routes and message recall across several broker groups."""

import time

from dledger.codes import RequestCode
from dledger.grpc import definitions_pb2 as pb
from dledger.grpc.codes import Code, MessageType
from dledger.remoting.headers import CreateTopicHeader
from dledger.testing import AsyncLocalCluster
from tests.support.brokers import TestClient
from tests.support.grpc_clients import connected, message
from tests.support.waiting import until

TOPIC = pb.Resource(name="t")


def first_address(queue):
    [address] = queue.broker.endpoints.addresses
    return f"{address.host}:{address.port}"


async def test_route_lists_live_broker_groups_and_recall_crosses_them():
    async with AsyncLocalCluster(replicas=1, groups=2) as cluster:
        await cluster.create_topic("t", queue_count=2)
        async with connected(cluster.grpc.split(";")[0]) as client:

            async def route():
                answer = await client.done("QueryRoute", topic=TOPIC)
                return answer.message_queues

            async def all_there():
                return len(await route()) == 4

            await until(all_there, "both groups are known")
            queues = await route()
            names = [(queue.broker.name, queue.id) for queue in queues]
            assert names == [(name, n) for name in ("broker-a", "broker-b") for n in (0, 1)]
            assert {len(queue.accept_message_types) for queue in queues} == {4}
            ways = list(dict.fromkeys(map(first_address, queues)))
            assert len(ways) == 2

            due = pb.Timestamp(seconds=int(time.time()) + 3600)
            for number, address in enumerate(ways):
                async with connected(address) as sender:
                    key = str(number)
                    [entry] = await sender.send(message(unique_key=key, delivery_timestamp=due))
                answer = await client.done(
                    "RecallMessage", topic=TOPIC, recall_handle=entry.recall_handle
                )
                assert answer.message_id == key
                answer = await client.call(
                    "RecallMessage", topic=TOPIC, recall_handle=entry.recall_handle
                )
                assert answer.status.code == Code.NOT_FOUND

            [lost] = cluster.cluster.replicas("broker-b")
            await cluster.kill(lost)

            async def one_left():
                return {queue.broker.name for queue in await route()} == {"broker-a"}

            await until(one_left, "nobody is sent to the group that is gone", 30)


async def test_route_has_message_types_of_a_topic_in_another_broker_group():
    async with AsyncLocalCluster(replicas=1, groups=2) as cluster:
        [other] = cluster.cluster.replicas("broker-b")
        admin = TestClient(cluster.cluster.address(other))
        header = CreateTopicHeader(topic="t", attributes="+message.type=FIFO")
        assert (await admin.call(RequestCode.UPDATE_AND_CREATE_TOPIC, header)).code == 0
        await admin.close()
        async with connected(cluster.grpc.split(";")[0]) as client:

            async def found():
                answer = await client.call("QueryRoute", topic=TOPIC)
                queues = answer.message_queues
                return queues if {q.broker.name for q in queues} == {"broker-b"} else None

            [queue, *_] = await until(found, "the topic is in one group")
            assert list(queue.accept_message_types) == [MessageType.FIFO]
