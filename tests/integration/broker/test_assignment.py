"""Tests of broker-side queue assignment (QUERY_ASSIGNMENT) over sockets."""

import json

import pytest

from dledger.codes import RequestCode
from dledger.remoting.bodies.pop import RequestMode, encode_request_mode
from tests.support.brokers import TestClient, single_broker
from tests.support.waiting import until
from tests.support.wire import decode_assignments

pytestmark = pytest.mark.virtual_time


async def test_members_are_assigned_queues_and_a_request_mode(tmp_path):
    async with single_broker(tmp_path) as (broker, client):
        await client.create_topic("t", queues=4)
        other = TestClient(client.address)
        await client.heartbeat("c1", "g", {"t": "*"})
        await other.heartbeat("c2", "g", {"t": "*"})

        async def ask(client_id, **more):
            body = {
                "topic": "t",
                "consumerGroup": "g",
                "clientId": client_id,
                "strategyName": "AVG",
                "messageModel": "CLUSTERING",
                **more,
            }
            answer = await client.call(
                RequestCode.QUERY_ASSIGNMENT, None, json.dumps(body).encode()
            )
            assert answer.code == 0, answer.remark
            found = decode_assignments(answer.body).assignments
            return found and [(entry.mode, entry.queue.queue_id) for entry in found]

        await until(lambda: broker.store.group("g"), "the group exists")
        assert await ask("c1") == [("PULL", 0), ("PULL", 1)]
        assert await ask("c2") == [("PULL", 2), ("PULL", 3)]
        third = TestClient(client.address)
        await third.heartbeat("c3", "g", {"u": "*"})
        assert await ask("c1") == [("PULL", 0), ("PULL", 1)], "who does not subscribe gets none"
        assert await ask("c3") == []
        await third.close()
        assert len(await ask("c3", messageModel="BROADCASTING")) == 4
        assert await ask("c1", strategyName="NOVEL") is None
        assert await ask("c1", topic="unknown") is None

        async def set_mode(code, **more):
            fields = {"topic": "t", "group": "g", "mode": "POP", **more}
            body = encode_request_mode(RequestMode(**fields))
            answer = await client.call(RequestCode.SET_MESSAGE_REQUEST_MODE, None, body)
            assert answer.code == code, answer.remark

        await set_mode(17, topic="unknown")
        await set_mode(0, group="later")
        assert broker.store.group("later"), "named before its first member comes"
        await set_mode(29, group="a b")
        await set_mode(16, topic="%RETRY%g")
        await set_mode(29, mode="PUSH")
        client.pushed.clear()
        await set_mode(0)
        assert await ask("c1") == [("POP", -1)]
        code = RequestCode.NOTIFY_CONSUMER_IDS_CHANGED
        await until(lambda: (code, {"consumerGroup": "g"}) in client.pushed, "members are told")
        await set_mode(0, mode="PULL")
        assert await ask("c2") == [("PULL", 2), ("PULL", 3)]
        await other.close()
