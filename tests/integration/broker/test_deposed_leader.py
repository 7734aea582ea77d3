"""Tests that a deposed leader reports no success before it learns of its successor."""

import asyncio
import contextlib

import pytest

from broker.pop.leases import ConsumerReport, DisconnectedConsumer, encode_report
from broker.replicated.feature_levels import NEWEST
from dledger.codes import RequestCode
from dledger.model import MessageQueue
from dledger.remoting.bodies.clients import LockBatchBody, decode_locked_queues, encode_lock_batch
from tests.support.brokers import TestClient, broker_group, serving_leader
from tests.support.foreign_client import call_as
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


@contextlib.asynccontextmanager
async def replaced_leader(path):
    """Partition the leader; yield it, its successor and a client for each."""
    # The old leader does not step down during the test.
    raft = {"check_quorum_ms": 3000, "heartbeat_ms": 20}
    raft |= {"election_timeout_min_ms": 100, "election_timeout_max_ms": 200}
    async with broker_group(path, raft=raft) as brokers:
        old = await serving_leader(brokers)
        rest = {name: broker for name, broker in brokers.items() if broker is not old}
        await until(
            lambda: all(
                b.store.level == NEWEST and b.store.topic("rmq_sys_wheel_timer")
                for b in brokers.values()
            ),
            "the group is ready",
        )
        clients = [TestClient(old.address)]
        await clients[0].create_topic("t", queues=1)
        reset = {"group": "g", "topic": "t", "timestamp": "-1", "isForce": "true"}
        answer = await clients[0].call(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, reset)
        assert answer.code == 0, answer.remark
        node = old.raft
        node.on_message = lambda *_: None
        send, node._transport.send = node._transport.send, lambda *_: True
        new = await serving_leader(rest)
        clients.append(TestClient(new.address))
        try:
            yield old, new, *clients
        finally:
            node._transport.send = send
            del node.on_message
            for client in clients:
                await client.close()


def lock_of(topic):
    queues = [MessageQueue(topic, "broker-a", 0)]
    return encode_lock_batch(LockBatchBody(consumer_group="g", client_id="c", queues=queues))


def test_a_deposed_leader_reports_no_success_from_stale_state(tmp_path):
    async def run():
        async with replaced_leader(tmp_path) as (old, new, client, other):
            await other.create_topic("fresh", queues=1)
            locks = lock_of("fresh")
            granted = await other.call(RequestCode.LOCK_BATCH_MQ, None, locks)
            assert decode_locked_queues(granted.body)
            later = await other.send("t", b"x", properties={"TIMER_DELAY_SEC": "60"})
            recall = {"topic": "t", "recallHandle": later.ext["recallHandle"]}
            commit = {"consumerGroup": "g", "topic": "t", "queueId": 0, "commitOffset": 5}
            where = {"consumerGroup": "g", "topic": "t", "queueId": 0}
            me = old.config.replica_id
            assert old.raft.is_serving
            gone = encode_report(
                ConsumerReport("r", gone=[DisconnectedConsumer("c", is_certain=True)])
            )
            answers = await asyncio.gather(
                client.call(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "fresh"}),
                client.call(RequestCode.UNLOCK_BATCH_MQ, None, locks),
                client.call(RequestCode.UPDATE_CONSUMER_OFFSET, commit),
                client.call(RequestCode.QUERY_CONSUMER_OFFSET, where),
                client.call(RequestCode.TRANSFER_LEADER, {"replicaId": me}),
                call_as(old.address, RequestCode.RECALL_MESSAGE, recall, language="JAVA"),
                client.call(RequestCode.KEEP_POPPED, None, gone),
            )
            outcomes = [answer.ext.get("dlOutcome") for answer in answers]
            assert outcomes == ["refused"] * 6 + ["unknown"]
            assert new.store.topic("fresh") is not None
            assert new.store.timers.count() == 1

    asyncio.run(run())
