"""Tests of access control and secret rotation across broker and nameserver processes."""

from __future__ import annotations

import json
import threading
from pathlib import Path

import pytest

from cli.cluster import LocalCluster
from cli.cluster.layout import ClusterSpec
from dledger import Admin, Message, Producer, PullConsumer
from dledger.access.credentials import Credentials, make_credentials, write_credentials
from dledger.client.config import ProducerConfig, SessionConfig
from dledger.codes import RequestCode as Code
from dledger.codes import ResponseCode
from dledger.errors import DLedgerError
from dledger.remoting.client import RemotingClient
from tests.support.ports import free_port_base
from tests.support.process_cluster import address_of, followers, wait_leader
from tests.support.remoting_peers import run

OLD, NEW = "the first secret", "the second secret"


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch):
    own = tmp_path / "credentials.toml"
    write_credentials(own, make_credentials())
    monkeypatch.setenv("DLEDGER_NAMESERVER__CREDENTIALS", str(own))
    monkeypatch.setenv("DLEDGER_CREDENTIALS", str(own))  # the harness acts as the cluster user
    spec = ClusterSpec(port_base=free_port_base(), settings={"access": {"credentials": str(own)}})
    with LocalCluster(tmp_path / "data", spec) as made:
        with Admin(nameserver=made.nameserver) as admin:
            admin.create_topic("t", queue_count=2)
        yield made


def ask(address: str, code: Code, body: object = None, **fields: str):
    """Send a request with the credentials from the environment and assert success."""
    from dledger.client.credentials import client_credentials

    async def main():
        client = RemotingClient(credentials=client_credentials())
        data = b"" if body is None else json.dumps(body).encode()
        answer = await client.request(address, code, fields, data)
        await client.close()
        return answer

    answer = run(main)
    assert answer.code == 0, answer.remark
    return answer


def test_a_secret_changes_under_load_and_no_send_fails(cluster):
    """The requests pass through the nameserver, a forwarding follower and the leader."""
    leader = wait_leader(cluster)
    address = address_of(cluster, followers(cluster, leader)[0])
    ask(address, Code.AUTH_CREATE_USER, {"password": OLD}, username="ann")
    rules = [
        {"resource": "Topic:t", "actions": ["Pub", "Sub"]},
        {"resource": "Group:*", "actions": ["Sub"]},
    ]
    acl = {"policies": [{"entries": rules}]}
    ask(address, Code.AUTH_CREATE_ACL, acl, subject="User:ann")
    secret, failures, sent, over = [OLD], [], [], threading.Event()

    def load(*, stays: bool) -> None:
        while not over.is_set():
            with Producer(
                "ann",
                nameserver=cluster.nameserver,
                access_key="ann",
                secret_key=secret[0],
                config=ProducerConfig(send_timeout_s=30),
            ) as producer:
                while not over.is_set():
                    try:
                        producer.send(Message("t", b"x"))
                        sent.append(stays)
                    except DLedgerError as error:
                        failures.append(error)
                    if not stays:
                        break

    threads = [threading.Thread(target=load, kwargs={"stays": stays}) for stays in (True, False)]
    for thread in threads:
        thread.start()
    try:
        change = {"password": NEW}
        ask(address, Code.AUTH_UPDATE_USER, change, username="ann", graceMs="600000")
        secret[0] = NEW
        before = len(sent)
        cluster.wait(lambda _: len(sent) > before + 20 and len(set(sent[before:])) == 2, 60)
    finally:
        over.set()
        for thread in threads:
            thread.join()
    assert not failures, failures[:3]
    with PullConsumer(
        "g", nameserver=cluster.nameserver, access_key="ann", secret_key=NEW
    ) as consumer:
        assert sum(map(consumer.offset_max, consumer.queues("t"))) >= len(sent)


def test_a_running_client_reloads_its_secret_from_the_file(cluster, tmp_path, monkeypatch):
    """The file is replaced first, so the new secret is briefly rejected."""
    address = address_of(cluster, wait_leader(cluster))
    ask(address, Code.AUTH_CREATE_USER, {"password": OLD}, username="ann")
    rules = [{"resource": "Topic:t", "actions": ["Pub"]}]
    ask(address, Code.AUTH_CREATE_ACL, {"policies": [{"entries": rules}]}, subject="User:ann")
    file = tmp_path / "ann.toml"
    write_credentials(file, Credentials(access_key="ann", secret_key=OLD))
    with monkeypatch.context() as environment:
        environment.setenv("DLEDGER_CREDENTIALS", str(file))
        config = ProducerConfig(session=SessionConfig(heartbeat_s=0.1))
        producer = Producer("ann", nameserver=cluster.nameserver, config=config)

    def sends(user: Producer) -> bool:
        try:
            user.send(Message("t", b"x"))
        except DLedgerError:
            return False
        return True

    def is_old_refused(_) -> bool:
        with Producer(
            "ann", nameserver=cluster.nameserver, access_key="ann", secret_key=OLD
        ) as other:
            return not sends(other)

    with producer:
        assert sends(producer)
        write_credentials(file, Credentials(access_key="ann", secret_key=NEW))
        ask(address, Code.AUTH_UPDATE_USER, {"password": NEW}, username="ann", graceMs="1000")
        cluster.wait(is_old_refused, 60)
        cluster.wait(lambda _: sends(producer), 60)


def test_a_nameserver_accepts_changes_only_from_the_cluster_user(cluster):
    [place] = cluster.layout.nameservers

    async def main():
        anonymous = RemotingClient()
        fields = {"namespace": "n", "key": "k", "value": "v"}
        refused = await anonymous.request(place.address, Code.PUT_KV_CONFIG, fields)
        assert refused.code == ResponseCode.NO_PERMISSION
        route = await anonymous.request(place.address, Code.GET_ROUTEINFO_BY_TOPIC, {"topic": "t"})
        assert route.code == 0
        await anonymous.close()

    run(main)
    ask(place.address, Code.PUT_KV_CONFIG, namespace="n", key="k", value="v")


def test_a_super_user_unknown_to_nameservers_can_delete_topics(cluster):
    address = address_of(cluster, wait_leader(cluster))
    ask(address, Code.AUTH_CREATE_USER, {"password": OLD, "userType": "Super"}, username="boss")
    with Admin(nameserver=cluster.nameserver, access_key="boss", secret_key=OLD) as admin:
        admin.create_topic("gone")
        assert "gone" in admin.topics()
        admin.delete_topic("gone")
        cluster.wait(lambda _: "gone" not in admin.topics(), 60)
