"""Tests that every replica finds clients that are connected to only one replica."""

import pytest

from dledger.codes import RequestCode
from dledger.remoting.bodies.admin import RunningInfo, decode_running_info, encode_running_info
from dledger.remoting.bodies.clients import decode_connection_list
from tests.support.brokers import TestClient, broker_group, serving_leader

pytestmark = pytest.mark.virtual_time


class RespondingClient(TestClient):
    """A client that responds to every broker request with its running info."""

    def _on_request(self, connection, command):
        info = RunningInfo(properties={"who": command.ext["clientId"]})
        connection.reply(command, body=encode_running_info(info))


async def test_every_replica_finds_a_client_of_another_replica(tmp_path):
    async with broker_group(tmp_path) as brokers:
        await serving_leader(brokers)
        one, *others = (broker.address for broker in brokers.values())
        # Some clients open two connections to a replica. They count as one member.
        older, member = RespondingClient(one), RespondingClient(one)
        for connection in (older, member):
            await connection.heartbeat("c", "g", {"t": "a"}, producers=["p"])
        for address in (one, *others):
            client = TestClient(address)
            ask = {"consumerGroup": "g", "clientId": "c"}
            answer = await client.call(RequestCode.GET_CONSUMER_RUNNING_INFO, ask)
            assert answer.code == 0, answer.remark
            assert decode_running_info(answer.body).properties == {"who": "c"}
            for code, group in (
                (RequestCode.GET_CONSUMER_CONNECTION_LIST, {"consumerGroup": "g"}),
                (RequestCode.GET_PRODUCER_CONNECTION_LIST, {"producerGroup": "p"}),
            ):
                answer = await client.call(code, group)
                assert answer.code == 0, answer.remark
                found = decode_connection_list(answer.body)
                assert [each.client_id for each in found.connections] == ["c"]
            nobody = {"consumerGroup": "g", "clientId": "d"}
            answer = await client.call(RequestCode.GET_CONSUMER_RUNNING_INFO, nobody)
            assert "not online" in answer.remark
            await client.close()
        await member.close()
        await older.close()
