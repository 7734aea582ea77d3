"""The broker's gRPC listener: binding, advertised address, lazy loading and TLS."""

from __future__ import annotations

import ssl
import subprocess
import sys
from dataclasses import replace

import pytest

from broker.server import Broker
from cli.cluster import LocalCluster
from cli.cluster.layout import ClusterSpec, plan
from cli.cluster.local_files import save_layout
from dledger.errors import ConfigError, ConnectFailedError, ConnectionLostError
from dledger.grpc import definitions_pb2 as pb
from dledger.grpc.codes import ClientType, Code
from tests.support.brokers import TestClient, config_for, replica_entries, single_broker
from tests.support.grpc_peers import connect
from tests.support.ports import free_port_base, free_ports
from tests.support.remoting_peers import run

pytestmark = pytest.mark.steady_time

HEARTBEAT = "/apache.rocketmq.v2.MessagingService/Heartbeat"


def test_broker_serves_grpc_clients_until_it_stops(tmp_path, caplog):
    async def main():
        async with single_broker(tmp_path, grpc_port=0) as (broker, _):
            port = broker.grpc_port
            assert broker._services.context.grpc_address == f"127.0.0.1:{port}"
            client = await connect("127.0.0.1", port)
            request = pb.HeartbeatRequest(client_type=ClientType.PRODUCER)
            [answer] = await client.call(HEARTBEAT, request.SerializeToString())
            assert pb.HeartbeatResponse.FromString(answer).status.code == Code.OK
            stray = TestClient(f"127.0.0.1:{port}")
            with pytest.raises(ConnectionLostError):
                await stray.call(105, {"topic": "t"})
            await stray.close()
            assert f"the remoting port is {broker.port}" in caplog.text
        await client.wait_closed()

    run(main)


def test_advertised_address_overrides_the_listen_address(tmp_path):
    async def main():
        settings = {"grpc_port": 0, "grpc_advertised_address": "queue.example:8081"}
        async with single_broker(tmp_path, **settings) as (broker, _):
            assert broker._services.context.grpc_address == "queue.example:8081"

    run(main)


def test_port_in_use_fails_startup_and_names_the_setting(tmp_path):
    async def main():
        [entry], [port] = replica_entries(1), free_ports(1)
        async with single_broker(tmp_path / "first", grpc_port=port):
            other = Broker(config_for(tmp_path, entry["id"], [entry], grpc_port=port))
            with pytest.raises(ConfigError, match=f"grpc_port = '127.0.0.1:{port}'"):
                await other.start()

    run(main)


def test_importing_the_broker_does_not_import_protobuf():
    """Protobuf costs 5 MB, which only brokers with gRPC clients should pay."""
    program = "import sys, broker.server; sys.exit('google.protobuf' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True)


def test_cluster_from_an_earlier_version_gets_grpc_ports(tmp_path):
    layout = plan(ClusterSpec(replicas=1, port_base=free_port_base()))
    [group] = layout.groups
    [replica] = group.replicas
    groups = (replace(group, replicas=(replace(replica, grpc_port=None),)),)
    save_layout(tmp_path, replace(layout, groups=groups))
    with LocalCluster(tmp_path) as cluster:
        [found] = cluster.status().groups[0].replicas
        assert found.address == replica.address
        assert found.grpc_address == cluster.grpc
        host, _, port = cluster.grpc.partition(":")

        async def main():
            client = await connect(host, int(port))
            client.close()
            await client.wait_closed()

        run(main)


def test_one_port_serves_tls_and_plaintext_by_default(tmp_path):
    async def main():
        async with single_broker(tmp_path, grpc_port=0) as (broker, _):
            context = ssl.create_default_context()
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            request = pb.HeartbeatRequest(client_type=ClientType.PRODUCER)
            for tls in (context, None):
                client = await connect("127.0.0.1", broker.grpc_port, context=tls)
                [answer] = await client.call(HEARTBEAT, request.SerializeToString())
                assert pb.HeartbeatResponse.FromString(answer).status.code == Code.OK
                client.close()
                await client.wait_closed()

    run(main)


def test_plaintext_client_gets_an_error_when_tls_is_enforced(tmp_path):
    async def main():
        settings = {"grpc_port": 0, "tls": {"mode": "enforcing"}}
        async with single_broker(tmp_path, **settings) as (broker, _):
            client = await connect("127.0.0.1", broker.grpc_port)
            with pytest.raises(ConnectFailedError, match="this server requires TLS"):
                await client.call(HEARTBEAT, b"")

    run(main)
