"""Limits on a remoting connection before its first complete request."""

from __future__ import annotations

import asyncio

import pytest

from dledger.remoting.commands import encode_request
from dledger.remoting.server import LARGE_MAX, SMALL_BYTES, RemotingServer
from dledger.tls.acceptor import Acceptor
from dledger.tls.config import TlsSection
from dledger.tls.connection_limits import PendingConnectionLimits
from tests.support.remoting_peers import ScriptedHandler, echo, raw_peer, run
from tests.support.waiting import until

pytestmark = pytest.mark.steady_time


@pytest.mark.parametrize("fast_loop", [False, True], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("mode", ["disabled", "permissive"])
def test_large_first_requests_from_one_address_queue_and_succeed(mode, fast_loop):
    """All peers start a request before any finishes, so those over the limit wait."""
    data = encode_request(10, 1, None, b"x" * (4 * 1024 * 1024))
    count = LARGE_MAX + 4

    async def main():
        acceptor = Acceptor(TlsSection(mode=mode))
        server = RemotingServer(ScriptedHandler(echo), acceptor=acceptor)
        await server.start("127.0.0.1", 0)
        address = f"127.0.0.1:{server.port}"

        async def send(number: int) -> int:
            async with raw_peer(address) as peer:
                peer.send(data[: 2 * SMALL_BYTES])
                begun.append(number)
                await until(lambda: len(begun) == count)
                peer.send(data[2 * SMALL_BYTES :])
                answer = await peer.receive()
                return len(answer.body)

        begun: list[int] = []
        assert await asyncio.gather(*map(send, range(count))) == [4 * 1024 * 1024] * count
        assert len(acceptor.pending_connections) == 0
        await server.stop(0.2)

    run(main, fast_loop=fast_loop)


def test_incomplete_frames_time_out_without_blocking_others():
    limits = PendingConnectionLimits(silent_s=0.5)

    async def main():
        handler = ScriptedHandler(echo)
        acceptor = Acceptor(TlsSection(), limits=limits)
        server = RemotingServer(handler, acceptor=acceptor)
        await server.start("127.0.0.1", 0)
        address = f"127.0.0.1:{server.port}"
        begun = encode_request(10, 1, None, b"x" * (1024 * 1024))[: 4 * SMALL_BYTES]
        peers = []
        for _ in range(LARGE_MAX + 2):
            peer = raw_peer(address)
            peers.append((peer, await peer.__aenter__()))
            peers[-1][1].send(begun)
        async with raw_peer(address) as small:
            small.request(10, 7)
            assert (await small.receive()).opaque == 7
        for _, peer in peers:
            assert await peer.receive() is None
        assert len(handler.requests) == 1
        assert len(acceptor.pending_connections) == 0
        for context, _ in peers:
            await context.__aexit__(None, None, None)
        await server.stop(0.2)

    run(main)


@pytest.mark.parametrize("cut", [1, 3, 4, 5, 8, 20])
def test_a_first_request_may_come_in_pieces(cut):
    async def main():
        server = RemotingServer(ScriptedHandler(echo), acceptor=Acceptor(TlsSection()))
        await server.start("127.0.0.1", 0)
        data = encode_request(10, 1, {"a": "b"}, b"body")
        async with raw_peer(f"127.0.0.1:{server.port}") as peer:
            for piece in (data[:cut], data[cut:] + data):
                peer.send(piece)
                await peer.writer.drain()
                await asyncio.sleep(0.01)
            assert [(await peer.receive()).body for _ in range(2)] == [b"body", b"body"]
        await server.stop(0.2)

    run(main)
