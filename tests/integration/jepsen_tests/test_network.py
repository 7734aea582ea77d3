"""Tests for partitions and link faults between network namespaces, using real packets."""

from __future__ import annotations

import socket
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from jepsen_tests.hosts.link_shape import LinkShape
from jepsen_tests.hosts.namespace_thread import NamespaceThread
from jepsen_tests.hosts.network import CONTROL, NamespaceNetwork
from tests.support.hosts import network_of
from tests.support.preconditions import require

PORT = 7000


@pytest.fixture
def network() -> Iterator[NamespaceNetwork]:
    with network_of(["a"]) as network:
        yield network


class Echo:
    """UDP sender on the control host and receiver on host `a`."""

    def __init__(self, network: NamespaceNetwork) -> None:
        self._network = network
        self._inside = NamespaceThread(_path(network.namespace("a")))
        self._far = self._inside.call(lambda: _bound(network.address("a")))
        self._near = network.call(lambda: _bound(network.address(CONTROL)))

    def send(self, count: int, expected: Callable[[], int]) -> list[tuple[int, float]]:
        """Send datagrams to `a` and return (number, elapsed seconds) for each arrival.

        Wait for at least one second, and until the expected number has arrived.
        """
        begin = time.monotonic()
        for number in range(count):
            self._near.sendto(number.to_bytes(4, "big") * 50, (self._network.address("a"), PORT))
        arrived = []
        while True:
            try:
                data = self._far.recv(2048)
            except TimeoutError:
                passed_s = time.monotonic() - begin
                if passed_s > 60 or (passed_s > 1.0 and len(arrived) >= expected()):
                    return arrived
                continue
            arrived.append((int.from_bytes(data[:4], "big"), time.monotonic() - begin))

    def close(self) -> None:
        self._far.close()
        self._near.close()
        self._inside.close()


def _path(space: str) -> Path:
    return Path("/run/netns") / space


def _bound(address: str) -> socket.socket:
    found = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    # Fit a whole burst: the default buffer holds only 166 of these datagrams.
    found.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 20)
    found.bind((address, PORT))
    found.settimeout(0.5)
    return found


@pytest.fixture
def echo(network: NamespaceNetwork) -> Iterator[Echo]:
    echo = Echo(network)
    yield echo
    echo.close()


def test_a_faulty_link_delays_reorders_and_drops_until_healed(
    network: NamespaceNetwork, echo: Echo
) -> None:
    require("packet")
    assert [number for number, _ in echo.send(50, lambda: 50)] == list(range(50))

    network.set_links({(CONTROL, "a"): LinkShape(delay_ms=100)}, "seed")
    late = echo.send(50, lambda: 50)
    assert [number for number, _ in late] == list(range(50))
    assert min(at for _, at in late) >= 0.099
    assert network.link_counts()["delayed"] >= 50

    shape = LinkShape(delay_ms=5, loss=0.2, duplicate=0.2, reorder=0.2)
    network.set_links({(CONTROL, "a"): shape}, "seed")
    before = network.link_counts()

    def changed() -> Counter[str]:
        counts = network.link_counts()
        counts.subtract(before)
        return counts

    def passed() -> int:
        counts = changed()
        return 200 - counts["lost"] + counts["duplicated"]

    confused = [number for number, _ in echo.send(200, passed)]
    counts = changed()
    assert counts["seen"] == 200
    assert counts["lost"] > 0 and counts["duplicated"] > 0 and counts["overtook"] > 0
    assert len(confused) == counts["seen"] - counts["lost"] + counts["duplicated"]
    assert confused != sorted(confused)

    network.set_links({}, "")
    assert [number for number, _ in echo.send(50, lambda: 50)] == list(range(50))


def test_a_partition_also_applies_to_hosts_behind_the_switch(
    network: NamespaceNetwork, echo: Echo
) -> None:
    require("packet")
    network.set_links({("a", CONTROL): LinkShape(delay_ms=1)}, "seed")
    assert len(echo.send(20, lambda: 20)) == 20
    network.cut([(CONTROL, "a")])
    assert echo.send(20, lambda: 0) == []
    assert network.dropped() == 20
    network.reset()
    assert len(echo.send(20, lambda: 20)) == 20


def test_packet_loss_matches_the_configured_rate(network: NamespaceNetwork, echo: Echo) -> None:
    network.set_loss([CONTROL], 30)
    arrived = echo.send(200, lambda: 200 - network.lost())
    assert 100 <= len(arrived) < 190
    assert network.lost() == 200 - len(arrived)
