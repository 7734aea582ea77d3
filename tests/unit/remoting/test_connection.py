"""Write coalescing, backpressure and fairness of a remoting connection."""

from __future__ import annotations

import asyncio
from itertools import pairwise

import pytest

from dledger.errors import InvariantError
from dledger.remoting.client import ClientConnection, RemotingClient
from dledger.remoting.commands import Command, encode_request
from dledger.remoting.server import Connection, RemotingServer, ServerConfig
from tests.support.remoting_peers import ScriptedHandler, echo, run
from tests.support.wire import decode_frames


class RecordingTransport(asyncio.Transport):
    """A transport that records each write."""

    def __init__(self) -> None:
        super().__init__()
        self.writes: list[bytes] = []
        self.reading = True

    def write(self, data) -> None:
        self.writes.append(bytes(data))

    def writelines(self, list_of_data) -> None:
        self.writes.append(b"".join(list_of_data))

    def get_write_buffer_size(self) -> int:
        return 0

    def set_write_buffer_limits(self, high=None, low=None) -> None:
        pass

    def pause_reading(self) -> None:
        self.reading = False

    def resume_reading(self) -> None:
        self.reading = True


def connected(handler: ScriptedHandler, **config) -> tuple[Connection, RecordingTransport]:
    server = RemotingServer(handler, ServerConfig(**config))
    connection = server._new_connection()
    transport = RecordingTransport()
    connection.connection_made(transport)
    return connection, transport


def requests(count: int, size: int = 10) -> bytes:
    return b"".join(encode_request(10, n, {"n": n}, bytes(size)) for n in range(count))


async def run_loop_iterations(count: int = 3) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


@pytest.mark.parametrize(("count", "size"), [(1, 0), (50, 10), (50, 10_000)])
def test_responses_of_one_loop_iteration_share_one_write(count, size):
    async def main():
        connection, transport = connected(ScriptedHandler(echo), write_high_water_bytes=10_000_000)
        connection.data_received(requests(count, size))
        assert transport.writes == []
        await run_loop_iterations()
        [written] = transport.writes
        assert len(list(decode_frames(written))) == count
        connection.data_received(requests(1))
        connection.send_oneway(40)
        await run_loop_iterations()
        assert len(transport.writes) == 2

    run(main)


def test_write_batch_size_is_limited():
    async def main():
        connection, transport = connected(ScriptedHandler(echo), write_high_water_bytes=10_000)
        connection.data_received(requests(50, 1000))
        assert 4 <= len(transport.writes) <= 6
        await run_loop_iterations()
        assert len(list(decode_frames(b"".join(transport.writes)))) == 50

    run(main)


def test_reading_pauses_until_the_write_buffer_drains():
    async def main():
        handler = ScriptedHandler(echo)
        connection, transport = connected(handler)
        connection.pause_writing()
        assert not transport.reading
        connection.data_received(requests(3))  # received before the pause took effect
        assert handler.requests == []
        connection.resume_writing()
        assert transport.reading
        await run_loop_iterations()
        assert len(handler.requests) == 3

    run(main)


def test_requests_per_loop_iteration_are_limited():
    """One read can contain a thousand requests, which must not delay Raft heartbeats."""

    async def main():
        handler = ScriptedHandler(echo)
        connection, transport = connected(handler)
        connection.data_received(requests(1000))
        served = []
        while len(handler.requests) < 1000:
            served.append(len(handler.requests))
            assert not transport.reading
            connection.pause_writing()  # backpressure must not lift the limit
            connection.resume_writing()
            await run_loop_iterations(1)
        assert len(served) > 5
        assert max(b - a for a, b in pairwise(served)) <= 128
        assert [command.opaque for _, command in handler.requests] == list(range(1000))
        await run_loop_iterations()
        assert transport.reading

    run(main)


def test_buffered_responses_are_delivered_after_connection_loss():
    async def main():
        client = RemotingClient()
        asking, transport = ClientConnection(client, "", client._limits), RecordingTransport()
        asking.connection_made(transport)
        asked = [asyncio.ensure_future(asking.request(10, {"n": n})) for n in range(1000)]
        await run_loop_iterations()
        answering, wire = connected(ScriptedHandler(echo))
        answering.data_received(b"".join(transport.writes))
        while sum(1 for _ in decode_frames(b"".join(wire.writes))) < 1000:
            await run_loop_iterations()
        asking.data_received(b"".join(wire.writes))
        asking.connection_lost(ConnectionResetError())
        answers = await asyncio.gather(*asked)
        assert [answer.ext["n"] for answer in answers] == [str(n) for n in range(1000)]

    run(main)


def test_invariant_errors_propagate_instead_of_becoming_responses():
    def broken(connection: Connection, command: Command) -> None:
        raise InvariantError("must end the process")

    async def main():
        connection, _ = connected(ScriptedHandler(broken))
        with pytest.raises(InvariantError):
            connection.data_received(requests(1))

    run(main)


def test_attributes_are_few_enough_to_be_read_fast():
    """CPython shares the keys of instances with at most 30 attributes."""

    async def main():
        connection, _ = connected(ScriptedHandler())
        client = RemotingClient()
        assert len(vars(connection)) <= 30
        assert len(vars(ClientConnection(client, "", client._limits))) <= 30

    run(main)


def test_only_one_way_requests_are_dispatched_after_connection_loss():
    async def main():
        handler = ScriptedHandler(echo)
        connection, _ = connected(handler)
        connection.data_received(requests(1000) + encode_request(15, 1000, {"n": 0}, oneway=True))
        connection.connection_lost(None)
        assert [command.opaque for _, command in handler.requests] == [*range(128), 1000]

    run(main)
