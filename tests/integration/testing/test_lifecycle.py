"""Tests for the embedded cluster's lifecycle: forks and cancelled or failed starts."""

import asyncio
import os
import socket
import threading

import pytest

from dledger.errors import DiskFailureError, LocalProtocolError
from dledger.remoting.commands import encode_frame
from dledger.testing import AsyncLocalCluster, LocalCluster
from dledger.testing.server_threads import NameserverHost, ReplicaHost
from tests.support.programs import run_alone


def ours():
    return [t.name for t in threading.enumerate() if t.name.startswith("dledger-test")]


def test_a_forked_child_does_not_shut_down_the_parents_cluster():
    output = run_alone(
        """
with LocalCluster(replicas=3) as cluster:
    with Producer("p", nameserver=cluster.nameserver) as producer:
        producer.send(Message("t", b"1"))
    if not (pid := os.fork()):
        with Producer("p", nameserver=cluster.nameserver) as producer:
            producer.send(Message("t", b"from the child"))
        try:
            cluster.leader()
        except errors.LocalProtocolError as error:
            tell(str(error))
        sys.exit(0)
    wait([pid])
    ended, may_end = os.pipe()
    if not (pid := os.fork()):  # lives on, and holds neither connections nor locks
        os.read(ended, 1)
        sys.exit(0)
    cluster.restart(cluster.kill_leader())
    cluster.wait_until_serving()
    with Producer("p", nameserver=cluster.nameserver) as producer:
        producer.send(Message("t", b"2"))
    os.write(may_end, b".")
    wait([pid])
"""
    )
    assert output == [["the cluster runs in the process that this one was forked from"]]


async def test_a_cancelled_start_cleans_up(tmp_path):
    for pause_s in (0.0, 0.05, 0.1, 0.2):
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(pause_s):
                async with AsyncLocalCluster(directory=tmp_path):
                    await asyncio.sleep(10)
        assert ours() == []
        assert os.listdir(tmp_path) == []


@pytest.mark.parametrize("part", [NameserverHost, ReplicaHost])
def test_a_failed_start_cleans_up_and_raises_the_cause(tmp_path, monkeypatch, part):
    def fail(host):
        raise LocalProtocolError("the cause")

    monkeypatch.setattr(part, "start", fail)
    with pytest.raises(LocalProtocolError, match="the cause"):
        LocalCluster(directory=tmp_path).start()
    assert ours() == []
    assert os.listdir(tmp_path) == []


def test_crashing_a_replica_that_is_stopping_after_a_failure_closes_its_connections():
    with LocalCluster(replicas=1) as cluster:
        host = cluster._host(cluster.leader())
        broker = host._broker

        async def fail_and_crash():
            broker._on_fatal(DiskFailureError("planted"))
            while not broker._server._stopping:
                await asyncio.sleep(0)
            await host._stop(orderly=False)
            return broker._server.connections

        # This peer ignores the end of the stream, so the server waits for it.
        with socket.create_connection(("127.0.0.1", host.config.port)) as peer:
            peer.sendall(encode_frame(b'{"code": 28, "opaque": 1}'))
            assert peer.recv(1)
            assert not host._loop.run(fail_and_crash())
