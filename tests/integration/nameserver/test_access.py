"""Nameserver read authorization: tenant isolation, with users supplied by brokers."""

import asyncio
import contextlib
import json
import logging

import pytest

from dledger import AsyncProducer, AsyncPushConsumer, ConsumeFrom, Message
from dledger.access.credentials import Credentials, make_credentials, write_credentials
from dledger.access.policies import make_rule
from dledger.access.secret_encryption import seal
from dledger.access.user_sync import SharedUser, encode_users
from dledger.codes import BROKER_GROUPS_NAMESPACE, ORDER_TOPIC_NAMESPACE, ResponseCode
from dledger.codes import RequestCode as Code
from dledger.errors import PermissionDeniedError
from dledger.model import TopicConfig
from dledger.remoting.bodies.config_tables import RegisterBrokerBody
from dledger.remoting.bodies.registration import encode_register_broker
from dledger.remoting.client import RemotingClient
from nameserver import handlers
from nameserver.authorizer import REQUIREMENTS
from nameserver.server import NameserverConfig, NameserverServer
from tests.support.brokers import TestClient, broker_group, serving_leader
from tests.support.isolation import SECRETS, SigningClient
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

QUICK = {"timing": {"register_interval_s": 0.2}}
THEIRS = ("orders", "shop", "hidden")


class Cluster:
    def __init__(self, directory, own, server, brokers, leader):
        self.directory, self.own, self.brokers, self.leader = directory, own, brokers, leader
        self.server = server
        self.address = f"127.0.0.1:{server.port}"
        self.root = self.client("root", own.secret_key)
        self.admin = SigningClient(leader.address, "root", own.secret_key)
        self.clients = [self.root, self.admin]

    def client(self, name, secret=None):
        made = SigningClient(self.address, name, secret or SECRETS[name])
        if name != "root":
            self.clients.append(made)
        return made

    def anonymous(self):
        made = TestClient(self.address)
        self.clients.append(made)
        return made

    async def create_user(self, name, *rules):
        body = json.dumps({"username": name, "password": SECRETS[name]}).encode()
        assert (await self.admin.call(Code.AUTH_CREATE_USER, {"username": name}, body)).code == 0
        entries = [{"resource": rule, "actions": ["All"], "decision": "Allow"} for rule in rules]
        subject = f"User:{name}"
        policies = [{"policyType": "Custom", "entries": entries}]
        body = json.dumps({"subject": subject, "policies": policies}).encode()
        assert (await self.admin.call(Code.AUTH_CREATE_ACL, {"subject": subject}, body)).code == 0

    async def route(self, client, topic):
        return (await client.call(Code.GET_ROUTEINFO_BY_TOPIC, {"topic": topic})).code


def serve(directory, port=0, access="reads"):
    path = directory / "credentials.toml"
    return NameserverServer(NameserverConfig(port=port, credentials=path, access=access))


@contextlib.asynccontextmanager
async def cluster(directory, count=1, access="reads"):
    own = make_credentials("root")
    path = directory / "credentials.toml"
    write_credentials(path, own)
    server = serve(directory, access=access)
    await server.start()
    settings = {
        **QUICK,
        "nameservers": [f"127.0.0.1:{server.port}"],
        "access": {"credentials": str(path)},
    }
    async with broker_group(directory, count, **settings) as brokers:
        made = Cluster(directory, own, server, brokers, await serving_leader(brokers))
        try:
            await until(lambda: made.leader.store.topic("TBW102"), "system topics exist")
            await made.create_user("ann", "Topic:orders*", "Group:shop*")
            await made.create_user("ben", "Topic:bills*", "Group:bills*")
            for topic in ("orders", "orders-hidden", "bills", "%RETRY%shop"):
                await made.admin.create_topic(topic, queues=1)
            for key in ("orders", "bills"):
                value = {"namespace": ORDER_TOPIC_NAMESPACE, "key": key, "value": "broker-a:1"}
                assert (await made.root.call(Code.PUT_KV_CONFIG, value)).code == 0
            value = {"namespace": "n", "key": "k", "value": "hidden"}
            assert (await made.root.call(Code.PUT_KV_CONFIG, value)).code == 0
            await wait_for_route(made, "ben", "bills")
            await until(lambda: is_routed(made, "%RETRY%shop"), "the last topic is known")
            yield made
        finally:
            for client in made.clients:
                await client.close()
            await made.server.stop()


async def is_routed(made, topic):
    return await made.route(made.root, topic) == 0


async def wait_for_route(made, name, topic, code=0):
    """Wait until the user's route request for `topic` returns `code`."""
    client = made.client(name)
    async with asyncio.timeout(60):
        while await made.route(client, topic) != code:
            await asyncio.sleep(0.01)


def names_in(answer):
    return sorted(json.loads(answer.body)["topicList"])


async def test_a_tenant_sees_its_own_topics_and_those_that_clients_need(tmp_path):
    async with cluster(tmp_path) as made:
        ann, ben, anonymous = made.client("ann"), made.client("ben"), made.anonymous()
        for client, own, others in ((ann, "orders", "bills"), (ben, "bills", "orders")):
            assert await made.route(client, own) == 0
            for topic in (others, "nothing"):
                assert await made.route(client, topic) == ResponseCode.NO_PERMISSION
        assert await made.route(ben, "TBW102") == 0
        assert await made.route(ben, "bills-later") == ResponseCode.TOPIC_NOT_EXIST
        lists = (Code.GET_ALL_TOPIC_LIST_FROM_NAMESERVER, Code.GET_TOPICS_BY_CLUSTER)
        for code in lists:
            fields = {"cluster": "DefaultCluster"}
            assert names_in(await ben.call(code, fields)) == ["bills"]
            found = names_in(await ann.call(code, fields))
            assert found == ["%RETRY%shop", "orders", "orders-hidden"]
            assert "bills" in names_in(await made.root.call(code, fields))
            assert (await anonymous.call(code, fields)).code == ResponseCode.NO_PERMISSION
        orders = await ben.call(Code.GET_KVLIST_BY_NAMESPACE, {"namespace": ORDER_TOPIC_NAMESPACE})
        assert json.loads(orders.body)["table"] == {"bills": "broker-a:1"}


async def test_no_request_leaks_or_changes_another_tenants_data(tmp_path):
    """Send every request with foreign, own, unknown and missing resource names."""

    async with cluster(tmp_path) as made:
        wrong = made.client("ben", "another secret")
        for code in sorted(set(REQUIREMENTS) - {Code.AUTHENTICATE}):
            for topic, namespace in (
                ("orders", ORDER_TOPIC_NAMESPACE),
                ("bills", "n"),
                ("nothing", "nothing"),
                ("", ""),
            ):
                fields = {
                    "topic": topic, "namespace": namespace, "key": topic, "value": "v",
                    "cluster": "DefaultCluster", "clusterName": "DefaultCluster",
                    "brokerName": "broker-a", "brokerId": 0, "dlTerm": 1 << 40,
                    "brokerAddr": made.leader.address, "haServerAddr": "127.0.0.1:1",
                }  # fmt: skip
                sent = {name: value for name, value in fields.items() if value != ""}
                before = await state(made)
                clients = (made.client("ben"), wrong, made.anonymous())
                answers = await asyncio.gather(*(each.call(code, sent) for each in clients))
                for client, answer in zip(clients, answers, strict=True):
                    text = f"{answer.ext} {answer.remark} {bytes(answer.body)!r}"
                    assert [w for w in THEIRS if w in text and w != topic] == [], code
                    if client.__class__ is TestClient or client is wrong:
                        assert answer.code != 0, (code, sent)
                if (code, topic) != (Code.DELETE_TOPIC_IN_NAMESRV, "bills"):  # ben owns this topic
                    assert await state(made) == before, (code, sent)


async def state(made):
    found = [await made.root.call(Code.GET_BROKER_CLUSTER_INFO)]
    for topic in ("orders", "orders-hidden"):
        found.append(await made.root.call(Code.GET_ROUTEINFO_BY_TOPIC, {"topic": topic}))
    for namespace in (ORDER_TOPIC_NAMESPACE, "n"):
        found.append(await made.root.call(Code.GET_KVLIST_BY_NAMESPACE, {"namespace": namespace}))
    return [bytes(answer.body).replace(b'"bills":"broker-a:1"', b"") for answer in found]


async def test_our_clients_work_and_a_denial_names_the_resource(tmp_path):
    async with cluster(tmp_path) as made:
        ann = {"access_key": "ann", "secret_key": SECRETS["ann"]}
        async with AsyncProducer("p", nameserver=made.address, **ann) as producer:
            await producer.send(Message("orders", b"1"))
            with pytest.raises(PermissionDeniedError, match="Topic:bills"):
                await producer.send(Message("bills", b"1"))
        async with AsyncPushConsumer(
            "shop", subscriptions={"orders": "*"}, consume_from=ConsumeFrom.EARLIEST,
            nameserver=made.address, **ann,
        ) as consumer:  # fmt: skip
            async with asyncio.timeout(20):
                async for message in consumer:
                    assert message.body == b"1"
                    break


def test_a_pending_request_succeeds_when_its_grant_arrives(tmp_path, monkeypatch):
    """A grant and the next request use different connections and may be reordered."""
    monkeypatch.setattr(handlers, "USER_SYNC_GRACE_S", 2.0)
    own = make_credentials("root")
    write_credentials(tmp_path / "credentials.toml", own)
    sealed = seal(own.seal_key, "ben", SECRETS["ben"])
    topics = encode_register_broker(RegisterBrokerBody(topics={"bills": TopicConfig(name="bills")}))
    place = {"brokerName": "broker-a", "brokerAddr": "127.0.0.1:1"}

    async def run():
        server = serve(tmp_path)
        await server.start()
        address = f"127.0.0.1:{server.port}"
        root = SigningClient(address, "root", own.secret_key)
        ben = SigningClient(address, "ben", SECRETS["ben"])
        about = {**place, "clusterName": "C", "brokerId": 0, "dlHasUsers": "true"}
        answer = await root.call(Code.REGISTER_BROKER, about, topics)
        assert answer.ext["dlKnowsUsers"] == "false"
        code = None
        for rules in ((), (make_rule("Topic:bills", ["Sub"]),)):
            body = encode_users([SharedUser("ben", ((sealed, 0),), rules=rules)])
            assert (await root.call(Code.PUT_USERS, place, body)).code == 0
            if code is None:
                fields = {"topic": "bills"}
                code = asyncio.create_task(ben.call(Code.GET_ROUTEINFO_BY_TOPIC, fields))
                await ben.call(Code.GET_BROKER_CLUSTER_INFO)  # both requests have arrived
        assert (await code).code == 0
        for client in (root, ben):
            await client.close()
        await server.stop()

    asyncio.run(run())


async def test_a_late_user_list_on_an_old_connection_restores_no_permission(tmp_path):
    own = make_credentials("root")
    write_credentials(tmp_path / "credentials.toml", own)
    sealed = seal(own.seal_key, "ben", SECRETS["ben"])
    topics = encode_register_broker(RegisterBrokerBody(topics={"bills": TopicConfig(name="bills")}))
    place = {"brokerName": "broker-a", "brokerAddr": "127.0.0.1:1"}
    about = {**place, "clusterName": "C", "brokerId": 0, "dlHasUsers": "true"}
    allowed, revoked = (
        encode_users([SharedUser("ben", ((sealed, 0),), rules=rules)])
        for rules in ((make_rule("Topic:bills", ["Sub"]),), ())
    )
    server = serve(tmp_path)
    await server.start()
    address = f"127.0.0.1:{server.port}"
    given_up, anew = (SigningClient(address, "root", own.secret_key) for _ in range(2))
    ben = SigningClient(address, "ben", SECRETS["ben"])
    try:
        for connection in (given_up, anew):
            assert (await connection.call(Code.REGISTER_BROKER, about, topics)).code == 0
        assert (await anew.call(Code.PUT_USERS, place, revoked)).code == 0
        await given_up.call(Code.PUT_USERS, place, allowed)
        answer = await ben.call(Code.GET_ROUTEINFO_BY_TOPIC, {"topic": "bills"})
        assert answer.code == ResponseCode.NO_PERMISSION
    finally:
        for client in (given_up, anew, ben):
            await client.close()
        await server.stop()


async def test_a_change_of_users_reaches_open_connections(tmp_path):
    async with cluster(tmp_path) as made:
        own = Credentials(access_key="ben", secret_key=SECRETS["ben"])
        client = RemotingClient(credentials=lambda: own)

        async def code():
            fields = {"topic": "bills"}
            answer = await client.request(made.address, Code.GET_ROUTEINFO_BY_TOPIC, fields)
            return answer.code

        assert await code() == 0
        assert (await made.admin.call(Code.AUTH_DELETE_USER, {"username": "ben"})).code == 0
        async with asyncio.timeout(20):
            while await code() != ResponseCode.NO_PERMISSION:
                await asyncio.sleep(0.01)
        await client.close()


async def test_a_nameserver_gets_users_from_followers_without_a_leader(tmp_path):
    async with cluster(tmp_path, count=3) as made:
        brokers = made.brokers.values()
        await until(lambda: len({b.store.digest() for b in brokers}) == 1, "all know the users")
        await asyncio.gather(
            *(broker.stop() for broker in list(made.brokers.values())[:2])
        )  # no majority is left
        port = made.server.port
        await made.server.stop()
        made.server = serve(tmp_path, port)
        await made.server.start()
        ben = made.client("ben")
        async with asyncio.timeout(20):
            while (found := await made.route(ben, "orders")) != ResponseCode.NO_PERMISSION:
                assert found == ResponseCode.TOPIC_NOT_EXIST
                await asyncio.sleep(0.01)
        assert (await ben.call(Code.GET_BROKER_CLUSTER_INFO)).code == 0
        anonymous = made.anonymous()
        assert await made.route(anonymous, "orders") == ResponseCode.NO_PERMISSION


async def test_stored_keys_are_hidden_from_users_until_a_broker_registers(tmp_path):
    own = make_credentials("root")
    write_credentials(tmp_path / "credentials.toml", own)
    server = serve(tmp_path)
    await server.start()
    address = f"127.0.0.1:{server.port}"
    root = SigningClient(address, "root", own.secret_key)
    ben, anonymous = SigningClient(address, "ben", SECRETS["ben"]), TestClient(address)
    for namespace in (ORDER_TOPIC_NAMESPACE, "n", BROKER_GROUPS_NAMESPACE):
        fields = {"namespace": namespace, "key": "k", "value": "v"}
        assert (await root.call(Code.PUT_KV_CONFIG, fields)).code == 0
        for code in (Code.GET_KV_CONFIG, Code.GET_KVLIST_BY_NAMESPACE):
            refused = await anonymous.call(code, fields)
            assert refused.code == ResponseCode.NO_PERMISSION
            assert "DLEDGER_CREDENTIALS" in refused.remark
            assert (await ben.call(code, fields)).code == ResponseCode.SYSTEM_BUSY
            assert (await root.call(code, fields)).code == 0
    for client in (ben, anonymous):  # not denied: the topic may be registered shortly
        answer = await client.call(Code.GET_ROUTEINFO_BY_TOPIC, {"topic": "k"})
        assert answer.code == ResponseCode.TOPIC_NOT_EXIST
    for client in (root, ben, anonymous):
        await client.close()
    await server.stop()


def test_report_mode_allows_reads_and_logs_would_be_denials(tmp_path, caplog):
    caplog.set_level(logging.INFO, "dledger.audit")

    async def run():
        async with cluster(tmp_path, access="report") as made:
            anonymous, ben = made.anonymous(), made.client("ben")
            assert await made.route(anonymous, "orders") == 0
            assert await made.route(ben, "orders") == 0
            assert "orders" in names_in(await ben.call(Code.GET_ALL_TOPIC_LIST_FROM_NAMESERVER))
            value = {"namespace": "n", "key": "k", "value": "v"}
            assert (await ben.call(Code.PUT_KV_CONFIG, value)).code == ResponseCode.NO_PERMISSION

    asyncio.run(run())
    lines = [record.getMessage() for record in caplog.records if "would be" in record.message]
    assert any("user=(nobody)" in line for line in lines)
    assert any("user=ben" in line and "Topic:orders" in line for line in lines)


async def test_the_audit_log_names_a_changed_key_but_no_arbitrary_value(tmp_path, caplog):
    caplog.set_level(logging.INFO, "dledger.audit")
    async with cluster(tmp_path) as made:
        for namespace, value in ((ORDER_TOPIC_NAMESPACE, "a:1"), ("own", "private")):
            await made.root.call(
                Code.PUT_KV_CONFIG, {"namespace": namespace, "key": "k", "value": value}
            )
    assert "key=k value=a:1 needs=" in caplog.text
    assert "namespace=own key=k needs=" in caplog.text
