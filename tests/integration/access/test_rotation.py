"""Test of rotating certificates, the CA and a secret while clients send and receive."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from cli.cluster import LocalCluster
from cli.cluster.layout import ClusterSpec
from dledger import Admin
from dledger.access.credentials import (
    Credentials,
    make_credentials,
    read_credentials,
    write_credentials,
)
from dledger.client.admin.client import AsyncAdmin
from dledger.client.admin.users import UserRule
from tests.support.certificates import Certificates
from tests.support.ports import free_port_base

ROOT = Path(__file__).resolve().parents[3]
# The client program: a long-lived producer, a series of short-lived ones, and a consumer.
PROGRAM = """
import json, sys, threading, time
from dledger import ConsumeFrom, Message, Producer, PushConsumer
from dledger.client.config import ProducerConfig
from dledger.errors import DLedgerError

nameserver = sys.argv[1]
config = ProducerConfig(send_timeout_s=30)
sent, got, failures, over = [], set(), [], threading.Event()

def send(producer):
    text = str(len(sent))
    try:
        producer.send(Message("orders", text.encode()))
        sent.append(text)
    except DLedgerError as error:
        failures.append(repr(error))

def receive(message):
    got.add(message.body.decode())

def end():
    sys.stdin.read()
    over.set()

threading.Thread(target=end, daemon=True).start()
consumer = PushConsumer("shop", subscriptions={"orders": "*"},
                        consume_from=ConsumeFrom.EARLIEST, nameserver=nameserver)
with consumer, Producer("stays", nameserver=nameserver, config=config) as stays:
    receiving = threading.Thread(target=consumer.run, args=(receive,))
    receiving.start()
    send(stays)
    print("ready", flush=True)
    while not over.is_set():
        for _ in range(20):
            send(stays)
        with Producer("comes", nameserver=nameserver, config=config) as comes:
            send(comes)
    deadline = time.monotonic() + 60
    while not got >= set(sent) and time.monotonic() < deadline:
        time.sleep(0.02)
    consumer.stop()
    receiving.join()
print(json.dumps({"sent": len(sent), "missing": len(set(sent) - got), "failures": failures}))
"""


class Shop:
    """The certificate and credentials files of a cluster with TLS and users."""

    def __init__(self, directory: Path) -> None:
        self.old = Certificates(directory / "old", "old")
        self.new = Certificates(directory / "new", "new")
        self.ca, self.certificate = directory / "ca.pem", directory / "server.pem"
        self.own, self.user = directory / "own.toml", directory / "shop.toml"
        self.ca.write_bytes(self.old.ca.read_bytes())
        self.certificate.write_bytes(self.old.file().read_bytes())
        write_credentials(self.own, make_credentials())
        first = Credentials(access_key="shop", secret_key="the first secret")
        write_credentials(self.user, first)

    async def open(self, nameserver: str) -> None:
        """Create the topic and the user."""
        async with AsyncAdmin(nameserver=nameserver) as admin:
            await admin.create_topic("orders", queue_count=2)
            users, user = admin.users(), read_credentials(self.user)
            await users.create(user.access_key, user.secret_key)
            rules = [
                UserRule(resource="Topic:orders", actions=("Pub", "Sub")),
                UserRule(resource="Group:*", actions=("Sub",)),
            ]
            await users.grant("shop", rules)

    def environment(self, credentials: Path) -> dict[str, str]:
        """Return the environment for a client process."""
        named = {"DLEDGER_CREDENTIALS": str(credentials), "DLEDGER_TLS_CA": str(self.ca)}
        return {**os.environ, **named, "PYTHONPATH": str(ROOT)}


@pytest.fixture
def shop(tmp_path, monkeypatch):
    made = Shop(tmp_path)
    tls = {"mode": "enforcing", "certificate": str(made.certificate), "ca": str(made.ca)}
    for name, value in tls.items():
        monkeypatch.setenv(f"DLEDGER_NAMESERVER__TLS__{name.upper()}", value)
    monkeypatch.setenv("DLEDGER_NAMESERVER__CREDENTIALS", str(made.own))
    # The harness acts as the cluster user.
    monkeypatch.setenv("DLEDGER_CREDENTIALS", str(made.own))
    monkeypatch.setenv("DLEDGER_TLS_CA", str(made.ca))
    return made


def test_rotating_certificates_ca_and_secret_fails_no_send(shop, tmp_path):
    """Follow docs/security/. Each step restarts a replica to force new connections."""
    settings = {
        "tls": {"mode": "enforcing", "certificate": str(shop.certificate), "ca": str(shop.ca)},
        "access": {"credentials": str(shop.own)},
    }
    spec = ClusterSpec(port_base=free_port_base(), settings=settings)
    with LocalCluster(tmp_path / "data", spec) as cluster:
        asyncio.run(shop.open(cluster.nameserver))

        def restart(number: int) -> None:
            replica = cluster.layout.groups[0].replicas[number]
            cluster.stop_one(replica.id)
            cluster.start_one(replica.id)
            cluster.wait(
                lambda status: status.is_serving and status.groups[0].replica(replica.id).answers
            )

        with subprocess.Popen(
            [sys.executable, "-P", "-c", PROGRAM, cluster.nameserver],
            env=shop.environment(shop.user),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        ) as program:
            assert program.stdout.readline() == "ready\n"
            rotated = tmp_path / "rotated.toml"
            options = ["--grace", "1h", "--out", rotated, "--nameserver", cluster.nameserver]
            subprocess.run(
                [sys.executable, "-P", "-m", "cli", "user", "rotate", "shop", *options],
                env=shop.environment(shop.own),
                check=True,
                timeout=60,
            )
            rotated.replace(shop.user)
            shop.ca.write_bytes(shop.old.ca.read_bytes() + shop.new.ca.read_bytes())
            restart(0)
            pem = shop.new.file().read_bytes()
            # a server may read this partial file
            shop.certificate.write_bytes(pem[: len(pem) // 2])
            shop.certificate.write_bytes(pem)
            restart(1)
            shop.ca.write_bytes(shop.new.ca.read_bytes())
            restart(2)
            result, _ = program.communicate(timeout=180)
        outcome = json.loads(result)
        assert outcome["failures"] == []
        assert outcome["missing"] == 0
        assert outcome["sent"] > 50
        with Admin(nameserver=cluster.nameserver) as admin:
            assert "orders" in admin.topics()
