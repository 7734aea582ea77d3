"""Tests of how RocketMQ's clients reach a new leader: shared address and forced rebalance."""

import asyncio
import socket

import pytest

from broker.clients import heartbeats as clients_of_groups
from dledger.codes import RequestCode, ResponseCode
from dledger.errors import DLedgerError
from dledger.message import decode_stored
from dledger.model import MessageQueue
from dledger.remoting.bodies.clients import LockBatchBody, encode_lock_batch
from dledger.remoting.bodies.lists import decode_consumer_ids
from dledger.remoting.bodies.routes import decode_topic_route
from tests.support.brokers import TestClient
from tests.support.cluster import cluster
from tests.support.foreign_client import JAVA_5_3_3, call_as
from tests.support.ports import free_port
from tests.support.waiting import until

pytestmark = pytest.mark.steady_time


def free_address():
    return f"127.0.0.1:{free_port()}"


async def leader_address(nameserver, **ext):
    code = RequestCode.GET_ROUTEINFO_BY_TOPIC
    answer = await call_as(nameserver, code, {"topic": "t", **ext}, language="JAVA")
    if answer.code != 0:
        return None
    return decode_topic_route(answer.body).broker_datas[0].addresses.get(0)


async def sent(client, body):
    """Retry a send until a leader listens at the client's address."""

    async def is_sent():
        try:
            return (await client.send("t", body)).code == 0
        except DLedgerError:
            return False

    await until(is_sent, "a leader is found at the address")


def test_the_current_leader_listens_on_the_shared_address(tmp_path):
    async def run():
        shared = free_address()
        async with cluster(tmp_path, shared_address=shared) as group:
            await group.create_topic("t")
            foreign = TestClient(shared)
            for number in range(2):
                leader = await group.leader()

                async def is_known(leader=leader):
                    own = await leader_address(group.nameserver, dlOwnAddresses="true")
                    return (
                        own == leader.address and await leader_address(group.nameserver) == shared
                    )

                await until(is_known, "the nameserver knows both addresses")
                await sent(foreign, b"%d" % number)
                if number == 0:
                    await group.kill_leader()

                    await sent(foreign, b"again")
            await foreign.close()

    asyncio.run(run())


def test_rocketmqs_tools_see_the_shared_address_as_the_store_host(tmp_path):
    """Otherwise they report a consumed message as NOT_CONSUME_YET."""

    async def run():
        shared = free_address()
        async with cluster(tmp_path, shared_address=shared) as group:
            await group.create_topic("t")
            foreign = TestClient(shared)
            await sent(foreign, b"x")
            answer = await foreign.send("t", b"y")
            leader = await group.leader()
            offset = int(answer.ext["msgId"][16:], 16)
            for language, host in (("JAVA", shared), ("PYTHON", leader.address)):
                code, fields = RequestCode.VIEW_MESSAGE_BY_ID, {"offset": offset}
                found = await call_as(leader.address, code, fields, language=language)
                message = decode_stored(found.body)
                assert (message.body, message.store_host) == (b"y", host)
            await foreign.close()

    asyncio.run(run())


def test_a_leader_registers_its_own_address_if_the_shared_one_is_taken(tmp_path):
    async def run():
        with socket.socket() as taken:
            taken.bind(("127.0.0.1", 0))
            taken.listen()
            shared = f"127.0.0.1:{taken.getsockname()[1]}"
            async with cluster(tmp_path, shared_address=shared) as group:
                await group.create_topic("t")
                leader = await group.leader()

                async def is_known():
                    return await leader_address(group.nameserver) == leader.address

                await until(is_known, "the leader's own address is given")
                taken.close()

                async def is_taken():
                    return await leader_address(group.nameserver) == shared

                await until(is_taken, "the address is taken when it is free")

    asyncio.run(run())


def test_a_deposed_leader_releases_the_shared_address(tmp_path):
    async def run():
        shared = free_address()
        async with cluster(tmp_path, shared_address=shared) as group:
            await group.create_topic("t")
            leader = await group.leader()
            foreign = TestClient(shared)
            await sent(foreign, b"1")
            await leader.raft.transfer_leadership()
            successor = await group.leader()
            assert successor is not leader
            # Connections to the old leader stay open, and their requests are forwarded.
            assert (await foreign.send("t", b"2")).code == 0
            await foreign.close()
            newcomer = TestClient(shared)

            async def is_at_the_successor():
                try:
                    answer = await newcomer.call(RequestCode.GET_BROKER_RUNTIME_INFO)
                except DLedgerError:
                    return False  # neither replica listens during the transfer
                return successor.config.replica_id.encode() in answer.body

            await until(is_at_the_successor, "newcomers reach the new leader")
            await newcomer.close()

    asyncio.run(run())


class Producer(TestClient):
    """A fake RocketMQ producer that keeps its connection and accepts broker requests."""

    def _on_request(self, connection, command):
        super()._on_request(connection, command)
        connection.reply(command)

    def pushed_of(self, code):
        return [ext for known, ext in self.pushed if known == code]


def test_producers_connected_to_the_old_leader_get_replies_and_checks(tmp_path):
    async def run():
        shared = free_address()
        eager = {"immunity_s": 0.1, "check_interval_s": 0.1}
        async with cluster(tmp_path, shared_address=shared, transactions=eager) as group:
            await group.create_topic("t")
            before = await group.leader()
            producer = Producer(shared)
            await sent(producer, b"1")
            await producer.heartbeat("asking", "cg", {"t": "*"}, producers=["pg"])
            await before.raft.transfer_leadership()
            leader = await group.leader()
            assert leader is not before
            other = TestClient(leader.address)
            for client_id, code in (("asking", 0), ("nobody", ResponseCode.SYSTEM_ERROR)):
                answer = await other.send(
                    "DefaultCluster_REPLY_TOPIC",
                    b"the answer",
                    code=RequestCode.SEND_REPLY_MESSAGE_V2,
                    properties={"REPLY_TO_CLIENT": client_id, "CORRELATION_ID": "7"},
                )
                assert answer.code == code, answer.remark
            (pushed,) = producer.pushed_of(RequestCode.PUSH_REPLY_MESSAGE_TO_CLIENT)
            assert "CORRELATION_ID\x017" in pushed["properties"]
            assert not [name for name in pushed if name.startswith("dl")]
            half = {"TRAN_MSG": "true", "PGROUP": "pg", "UNIQ_KEY": "U"}
            assert (await other.send("t", b"half", properties=half, sys_flag=4)).code == 0
            check = RequestCode.CHECK_TRANSACTION_STATE
            await until(lambda: producer.pushed_of(check), "the producer is asked")
            assert producer.pushed_of(check)[0]["transactionId"] == "U"
            await other.close()
            await producer.close()

    asyncio.run(run())


def test_a_reply_waits_for_the_first_heartbeat_of_a_new_producer(tmp_path):
    first_heartbeat_s = 1.0  # after the start of Go's client, which sends requests before that

    async def run():
        async with cluster(tmp_path) as group:
            await group.create_topic("t")
            leader = await group.leader()
            producer, other = Producer(leader.address), TestClient(leader.address)
            await sent(producer, b"the request")
            replying = asyncio.create_task(
                other.send(
                    "DefaultCluster_REPLY_TOPIC",
                    b"the answer",
                    code=RequestCode.SEND_REPLY_MESSAGE_V2,
                    properties={"REPLY_TO_CLIENT": "asking", "CORRELATION_ID": "7"},
                )
            )
            await asyncio.wait([replying], timeout=first_heartbeat_s)
            await producer.heartbeat("asking", "cg", {"t": "*"}, producers=["pg"])
            answer = await replying
            assert answer.code == 0, answer.remark
            assert len(producer.pushed_of(RequestCode.PUSH_REPLY_MESSAGE_TO_CLIENT)) == 1
            await other.close()
            await producer.close()

    asyncio.run(run())


async def member_ids(address, group, language, version=JAVA_5_3_3):
    code = RequestCode.GET_CONSUMER_LIST_BY_GROUP
    answer = await call_as(
        address, code, {"consumerGroup": group}, language=language, version=version
    )
    return decode_consumer_ids(answer.body) if answer.code == 0 else None


def test_members_release_and_reacquire_their_queues_after_failover(tmp_path, monkeypatch):
    monkeypatch.setattr(clients_of_groups, "RELEASE_S", 3.0)  # long enough for several requests

    async def run():
        async with cluster(tmp_path) as group:
            await group.create_topic("t")
            clients = [TestClient(broker.address) for broker in group.brokers.values()]
            for client in clients:
                await client.heartbeat("c1", "free", {"t": "*"})
                await client.heartbeat("c1", "ordered", {"t": "*"})
            body = LockBatchBody(
                consumer_group="ordered",
                client_id="c1",
                queues=[MessageQueue("t", "broker-a", 0)],
            )
            code = RequestCode.LOCK_BATCH_MQ
            answer = await clients[0].call(code, None, encode_lock_batch(body))
            assert answer.code == 0, answer.remark
            leader = await group.kill_leader()
            assert await member_ids(leader.address, "free", "GO") == ["nobody"]
            assert await member_ids(leader.address, "free", "PYTHON") == ["c1"]
            assert await member_ids(leader.address, "free", "CPP") == ["c1"]
            seen = [await member_ids(leader.address, "free", "JAVA", v) for v in (409, 439, 479)]
            assert seen == [["nobody"], ["c1"], ["c1"]], "4.9.8, 5.1.3, 5.3.3"
            assert await member_ids(leader.address, "ordered", "GO") == ["c1"]

            async def is_back():
                return await member_ids(leader.address, "free", "GO") == ["c1"]

            await until(is_back, "the members are shown again")
            [mine] = [client for client in clients if client.address == leader.address]
            told = (RequestCode.NOTIFY_CONSUMER_IDS_CHANGED, {"consumerGroup": "free"})
            await until(lambda: mine.pushed.count(told) >= 2, "members are told before and after")
            for client in clients:
                await client.close()

    asyncio.run(run())


def test_members_keep_their_queues_after_a_leadership_transfer(tmp_path):
    async def run():
        async with cluster(tmp_path) as group:
            await group.create_topic("t")
            clients = [TestClient(broker.address) for broker in group.brokers.values()]
            for client in clients:
                await client.heartbeat("c1", "free", {"t": "*"})
            leader = await group.leader()
            await leader.raft.transfer_leadership()
            successor = await group.leader()
            assert successor is not leader
            assert await member_ids(successor.address, "free", "GO") == ["c1"]
            for client in clients:
                await client.close()

    asyncio.run(run())
