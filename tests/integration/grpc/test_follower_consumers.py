"""gRPC consumers connected to a follower, including across leader failover."""

import asyncio
import hmac

import pytest

from broker.replicated.pop_leases import all_leases
from dledger.access.credentials import make_credentials, write_credentials
from dledger.access.signing import sign_login
from dledger.codes import RequestCode
from dledger.grpc.codes import Code
from tests.support.brokers import TestClient, broker_group, serving_leader
from tests.support.grpc_consumer import grpc_consumer
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


def signature_of(user):
    """Return the signed call metadata of a user."""
    date = "20260102T030405Z"
    signature = hmac.digest(user.secret_key.encode(), date.encode(), "sha1").hex()
    fields = f"Credential={user.access_key}, SignedHeaders=x-mq-date-time, Signature={signature}"
    return {"x-mq-date-time": date, "authorization": f"MQv2-HMAC-SHA1 {fields}"}


async def log_in(client, user):
    nonce = (await client.call(RequestCode.AUTHENTICATE)).ext["nonce"]
    login = {"AccessKey": user.access_key, "Signature": sign_login(user.secret_key, nonce)}
    assert (await client.call(RequestCode.AUTHENTICATE, login)).code == 0


def with_follower(tmp_path, scenario, user=None, **changes):
    """Run a scenario with three brokers and a consumer connected to a follower."""

    async def run():
        async with broker_group(tmp_path, grpc_port=0, **changes) as brokers:
            leader = await serving_leader(brokers)
            await until(lambda: leader.store.level, "the level is raised")
            client = TestClient(leader.address)
            if user is not None:
                await log_in(client, user)
            await client.create_topic("t", queues=2)
            for broker in brokers.values():
                await until(lambda here=broker: here.store.topic("t"), "the topic is known")
            follower = next(b for b in brokers.values() if b is not leader)
            async with grpc_consumer(follower.grpc_port) as consumer:
                consumer.metadata |= {} if user is None else signature_of(user)
                await scenario(brokers, leader, client, consumer)
            await client.close()

    asyncio.run(run())


async def crash_leader(brokers, leader):
    """Crash the leader and return its successor."""
    del brokers[leader.config.replica_id]
    await leader.crash()
    return await serving_leader(brokers)


def test_long_poll_survives_leader_failover(tmp_path):
    async def scenario(brokers, leader, client, consumer):
        waiting = asyncio.create_task(consumer.receive(poll_s=15))
        await asyncio.sleep(0.2)
        new = await crash_leader(brokers, leader)
        other = TestClient(new.address)
        assert (await other.send("t", b"x")).code == 0
        await other.close()
        (message,) = await waiting
        assert message.body == b"x"
        assert await consumer.ack(message) == (Code.OK, [Code.OK])

    with_follower(tmp_path, scenario)


def test_new_leader_keeps_the_leases_of_a_live_consumer(tmp_path):
    async def scenario(brokers, leader, client, consumer):
        assert (await client.send("t", b"x")).code == 0
        (message,) = await consumer.receive(auto_renew=True)
        await until(lambda: all_leases(leader.store.rows), "it is kept")
        new = await crash_leader(brokers, leader)
        ((_, hold),) = all_leases(new.store.rows)
        assert hold.seen_by != leader.config.replica_id
        async with grpc_consumer(new.grpc_port, "consumer-2") as other:
            assert await other.receive() == []
            assert await consumer.ack(message) == (Code.OK, [Code.OK])
            assert new.store.consumer_offset("g", "t", 0) == 1

    with_follower(tmp_path, scenario)


def test_leader_learns_that_a_consumer_left_a_follower(tmp_path):
    async def scenario(_brokers, leader, client, consumer):
        assert (await client.send("t", b"x")).code == 0
        await consumer.receive(auto_renew=True)
        await until(lambda: all_leases(leader.store.rows), "it is kept")
        consumer.connection.close()
        async with grpc_consumer(leader.grpc_port, "consumer-2") as other:
            (message,) = await other.receive(poll_s=15)
            assert message.system_properties.delivery_attempt == 2

    with_follower(tmp_path, scenario)


def test_followers_report_consumers_when_authentication_is_enabled(tmp_path):
    async def scenario(_brokers, leader, client, consumer):
        assert (await client.send("t", b"x")).code == 0
        (message,) = await consumer.receive(auto_renew=True)
        await until(lambda: all_leases(leader.store.rows), "it is kept")
        assert await consumer.ack(message) == (Code.OK, [Code.OK])

    user = make_credentials("root")
    path = tmp_path / "credentials.toml"
    write_credentials(path, user)
    with_follower(tmp_path, scenario, user, access={"credentials": str(path)})
