"""QueryRoute against real broker groups."""

import ssl

import pytest

from dledger.grpc import definitions_pb2 as pb
from dledger.grpc.codes import Code
from tests.support.brokers import TestClient
from tests.support.grpc_clients import (
    address_of,
    connected,
    crash,
    followers,
    grpc_group,
    message,
)
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

TOPIC = pb.Resource(name="t")


@pytest.mark.steady_time
async def test_every_replica_returns_the_same_route(tmp_path):
    async with grpc_group(tmp_path) as (brokers, leader):
        admin = TestClient(leader.address)
        await admin.create_topic("t", 3)
        await admin.close()
        ordered = [leader, *followers(brokers, leader)]
        addresses = [broker.grpc_port for broker in ordered]

        async def asked(broker, language="JAVA", context=None):
            to = address_of(broker)
            async with connected(to, language=language, context=context) as client:
                came_by = pb.Endpoints(scheme=1, addresses=[pb.Address(host="h", port=1)])
                answer = await client.done("QueryRoute", topic=TOPIC, endpoints=came_by)
                return answer.message_queues

        async def all_known():
            return len((await asked(leader))[0].broker.endpoints.addresses) == 3

        await until(all_known, "each knows where the others serve")
        routes = [await asked(broker) for broker in ordered]
        assert routes[0] == routes[1] == routes[2]
        queues = routes[0]
        assert [queue.id for queue in queues] == [0, 1, 2]
        assert {queue.permission for queue in queues} == {4}
        assert [list(queue.accept_message_types) for queue in queues] == [[1, 2, 3, 4]] * 3
        found = [address.port for address in queues[0].broker.endpoints.addresses]
        assert (found[0], sorted(found)) == (addresses[0], sorted(addresses))
        [queue, *_] = await asked(ordered[1], "HTTP")
        assert [a.host for a in queue.broker.endpoints.addresses] == ["h"]
        private = ssl.create_default_context()
        private.check_hostname, private.verify_mode = False, ssl.CERT_NONE
        for context, count in ((None, 3), (private, 1)):
            [queue, *_] = await asked(leader, "PYTHON", context)
            assert len(queue.broker.endpoints.addresses) == count


async def test_a_route_waits_for_an_election(tmp_path):
    async with grpc_group(tmp_path) as (brokers, leader):
        one, _ = followers(brokers, leader)
        async with connected(address_of(one)) as client:
            await client.done("QueryRoute", topic=TOPIC)
            await crash(brokers, leader)
            answer = await client.done("QueryRoute", topic=TOPIC)
            assert answer.message_queues
            [entry] = await client.send(message())
            assert entry.status.code == Code.OK


async def test_missing_invalid_and_forbidden_topics_are_rejected(tmp_path):
    async with grpc_group(tmp_path, 1, auto_create_topics=False) as (_, leader):
        admin = TestClient(leader.address)
        await admin.create_topic("closed", permission=0)
        await admin.close()
        async with connected(address_of(leader)) as client:
            for name, code in {
                "t": Code.TOPIC_NOT_FOUND,
                "": Code.ILLEGAL_TOPIC,
                "a b": Code.ILLEGAL_TOPIC,
                "RMQ_SYS_TRANS_HALF_TOPIC": Code.ILLEGAL_TOPIC,
                "closed": Code.FORBIDDEN,
            }.items():
                answer = await client.call("QueryRoute", topic=pb.Resource(name=name))
                assert answer.status.code == code, name
                [entry] = await client.send(message(name))
                assert entry.status.code == code, name
