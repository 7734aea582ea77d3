"""TCP keepalive: an unreachable peer is detected within seconds on real links."""

from __future__ import annotations

import socket
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from dledger.net.sockets import keep_alive
from jepsen_tests.hosts.namespace_thread import NamespaceThread
from jepsen_tests.hosts.network import CONTROL, NamespaceNetwork
from tests.support.hosts import network_of

SILENT_S = 2.0
TIMEOUT_S = 60.0  # without keepalive, TCP takes 15 minutes or never notices


@pytest.fixture
def network() -> Iterator[NamespaceNetwork]:
    with network_of(["a"]) as network:
        yield network


@pytest.mark.parametrize("sends", [False, True], ids=["idle", "with unconfirmed bytes"])
def test_unreachable_peer_is_detected(network: NamespaceNetwork, sends: bool) -> None:
    inside = NamespaceThread(Path("/run/netns") / network.namespace("a"))
    address = (network.address("a"), 7000)
    listener = inside.call(lambda: socket.create_server(address))
    ours = network.call(lambda: socket.create_connection(address, 10))
    try:
        theirs, _ = inside.call(listener.accept)
        ours.settimeout(TIMEOUT_S)
        keep_alive(ours, SILENT_S)
        network.cut([("a", CONTROL), (CONTROL, "a")])
        began = time.monotonic()
        if sends:
            ours.sendall(b"x")
        with pytest.raises(OSError, match="timed out") as caught:
            ours.recv(1)
        assert caught.value.errno, "the system gave it up, and not this test"
        assert time.monotonic() - began < TIMEOUT_S / 2
        theirs.close()
    finally:
        ours.close()
        listener.close()
        inside.close()
