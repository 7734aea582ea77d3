"""Names of hosts: answers that come late, change, or never come."""

from __future__ import annotations

import asyncio
import queue
import socket
import subprocess
import sys
import threading

import pytest

from dledger.clock import ManualClock
from dledger.errors import ConnectFailedError
from dledger.net import dns as lookup
from dledger.net.dns import FRESH_S, NAMES_MAX, THREADS_MAX, Lookups, connect_to
from dledger.remoting.client import ClientConfig, RemotingClient
from dledger.tls.connector import Dialer

DEADLINE_S = 60


class Dns:
    """A resolver that answers what the test hands it, when the test does."""

    def __init__(self):
        self.asked = queue.SimpleQueue()
        self._answers = queue.SimpleQueue()

    def __call__(self, host):
        self.asked.put(host)
        answer = self._answers.get(timeout=DEADLINE_S)
        if isinstance(answer, Exception):
            raise answer
        return answer

    def answer(self, *answers):
        for answer in answers:
            self._answers.put(answer)


def failure(number):
    return socket.gaierror(number, "as the test wants it")


async def answered(names, host):
    """Waits until no look-up is under way, and then lets its answer get old."""
    async with asyncio.timeout(DEADLINE_S):
        while host in names._under_way:
            await asyncio.sleep(0.001)


@pytest.fixture(autouse=True)
def _patience(monkeypatch):
    """New answers come, however slow the machine is; tests of late ones say so."""
    monkeypatch.setattr(lookup, "PATIENCE_S", DEADLINE_S)


@pytest.fixture
def dns():
    return Dns()


@pytest.fixture
def clock():
    return ManualClock()


@pytest.fixture
def names(dns, clock):
    return Lookups(dns, clock)


@pytest.mark.parametrize("host", ["127.0.0.1", "::1", "[::1]", "fe80::1%eth0"])
def test_an_address_needs_no_thread_no_clock_and_no_turn_of_the_loop(host):
    def never(*_args):
        raise AssertionError

    names = Lookups(never)
    names._clock = None
    finding = names.find(host)
    with pytest.raises(StopIteration) as done:
        finding.send(None)
    assert done.value.value == [host.strip("[]")] == names.find_blocking(host)


def test_a_look_up_outlives_the_attempt_that_began_it(names, dns):
    async def main():
        for _ in range(3):  # a silent server: attempts end sooner than the resolver
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.01):
                    await names.find("far")
            assert names.is_awaited("far")
        dns.answer(["10.0.0.1"])
        assert await names.find("far") == ["10.0.0.1"]
        assert not names.is_awaited("far")

    asyncio.run(main())
    assert dns.asked.qsize() == 1


async def test_a_name_that_points_elsewhere_is_noticed(names, dns, clock):
    dns.answer(["10.0.0.1"], ["10.0.0.2"])
    assert await names.find("moves") == ["10.0.0.1"]
    clock.advance(FRESH_S * 0.9)
    assert await names.find("moves") == ["10.0.0.1"]
    clock.advance(FRESH_S * 0.2)
    assert await names.find("moves") == ["10.0.0.2"]


def test_an_old_answer_does_where_the_new_one_is_late(names, dns, clock, monkeypatch):
    monkeypatch.setattr(lookup, "PATIENCE_S", 0.02)

    async def main():
        dns.answer(["10.0.0.1"])
        await names.find("moves")
        clock.advance(3600)
        assert await names.find("moves") == ["10.0.0.1"]
        assert names.find_blocking("moves") == ["10.0.0.1"]
        assert not names.is_awaited("moves")
        dns.answer(["10.0.0.2"])
        await answered(names, "moves")
        assert await names.find("moves") == ["10.0.0.2"]

    asyncio.run(main())


async def test_servers_in_trouble_take_no_answer_away_but_a_name_that_is_gone_is_gone(
    names, dns, clock
):
    dns.answer(["10.0.0.1"], failure(socket.EAI_AGAIN), failure(socket.EAI_NONAME))
    await names.find("moves")
    clock.advance(60)
    assert await names.find("moves") == ["10.0.0.1"]
    clock.advance(60)
    with pytest.raises(socket.gaierror):
        await names.find("moves")
    dns.answer(failure(socket.EAI_AGAIN))
    with pytest.raises(socket.gaierror):
        await names.find("moves")


async def test_names_wait_for_threads_not_for_each_other(names, dns):
    before = set(threading.enumerate())  # of other tests
    finding = [asyncio.create_task(names.find(f"h{n}")) for n in range(THREADS_MAX + 10)]
    async with asyncio.timeout(DEADLINE_S):
        while dns.asked.qsize() < THREADS_MAX:
            await asyncio.sleep(0.001)
    began = set(threading.enumerate()) - before
    assert sum(thread.name == "look-up" for thread in began) <= THREADS_MAX
    dns.answer(*[["10.0.0.1"]] * len(finding))
    assert await asyncio.gather(*finding) == [["10.0.0.1"]] * len(finding)
    dns.answer(["10.0.0.2"])  # the threads have ended, another one takes up the work
    assert await names.find("last") == ["10.0.0.2"]


def test_names_are_met_once_and_not_for_ever(names, dns, monkeypatch):
    monkeypatch.setattr(lookup, "MEET_S", 0.02)

    async def main():
        await names.meet(["10.0.0.1:1", "[::1]:1", "none"])
        assert dns.asked.empty()
        await names.meet(["silent:1"])
        dns.answer(["10.0.0.1"], failure(socket.EAI_NONAME))
        await answered(names, "silent")
        await names.meet(["silent:1", "silent:2", "gone:1"])
        assert [dns.asked.get(), dns.asked.get()] == ["silent", "gone"]
        assert dns.asked.empty()

    asyncio.run(main())


def test_what_is_kept_is_bounded():
    names = Lookups(lambda _host: ["10.0.0.1"])
    for number in range(NAMES_MAX + 10):
        names.find_blocking(f"h{number}")
    assert len(names._answers) == NAMES_MAX


def test_names_that_are_none_have_no_address():
    for host in ("a..b", "x" * 300, "nowhere.invalid"):
        with pytest.raises(OSError):
            Lookups().find_blocking(host)


def test_neither_the_end_of_a_process_nor_a_fork_waits_for_a_silent_server():
    program = """
import asyncio, os, threading
from dledger.net.dns import Lookups

parent, silent = os.getpid(), threading.Event()

def resolve(host):
    if os.getpid() == parent:
        silent.wait()
    return ["10.0.0.1"]

names = Lookups(resolve)

async def main():
    try:
        await asyncio.wait_for(names.find("far"), 0.01)
    except TimeoutError:
        pass

asyncio.run(main())
if not (child := os.fork()):
    assert names.find_blocking("far") == ["10.0.0.1"]
else:
    assert os.waitpid(child, 0)[1] == 0
    print("ends")
"""
    # Python 3.12 and later warn of every fork beside threads, which is what this is about.
    command = [sys.executable, "-W", "ignore:This process:DeprecationWarning", "-c", program]
    done = subprocess.run(command, timeout=DEADLINE_S, capture_output=True)
    assert (done.stdout, done.stderr) == (b"ends\n", b"")


@pytest.fixture
def listener():
    with socket.create_server(("127.0.0.1", 0)) as listening:
        yield listening


@pytest.mark.parametrize("first", ["127.0.0.2", "192.0.2.1"])
def test_the_next_address_is_tried_where_the_first_is_refused_or_silent(
    listener, monkeypatch, first
):
    port = listener.getsockname()[1]
    monkeypatch.setattr(lookup, "PATIENCE_S", 0.05)
    monkeypatch.setattr(lookup, "NAMES", Lookups(lambda _host: [first, "127.0.0.1"]))

    async def main():
        loop = asyncio.get_running_loop()
        plain = loop.create_connection

        async def connect(make, host, port, **more):
            if host == "192.0.2.1":  # nothing leaves this machine
                await asyncio.Event().wait()
            return await plain(make, host, port, **more)

        loop.create_connection = connect
        transport, _ = await connect_to(asyncio.Protocol, "two", port)
        assert transport.get_extra_info("peername") == ("127.0.0.1", port)
        transport.abort()

    asyncio.run(main())


def test_a_dialer_finds_a_host_that_has_moved(listener, monkeypatch, dns, clock):
    port = listener.getsockname()[1]
    monkeypatch.setattr(lookup, "NAMES", Lookups(dns, clock))
    dns.answer(["127.0.0.2"], ["127.0.0.1"])

    async def main():
        with pytest.raises(OSError):
            await Dialer().connect(asyncio.Protocol, "moves", port)
        clock.advance(FRESH_S)
        transport, _ = await Dialer().connect(asyncio.Protocol, "moves", port)
        transport.abort()

    asyncio.run(main())


def test_who_waits_for_a_name_is_told_so(monkeypatch, dns):
    monkeypatch.setattr(lookup, "NAMES", Lookups(dns))

    async def main():
        client = RemotingClient(ClientConfig(connect_timeout_s=0.05))
        with pytest.raises(ConnectFailedError, match="no DNS server has said yet where far is"):
            await client.request("far:1", 10)
        await client.close()
        dns.answer(["127.0.0.1"])

    asyncio.run(main())
