"""Random HTTP/2 frames neither crash the gRPC server nor leak its resources."""

from __future__ import annotations

import asyncio
import random
import struct

import pytest

from dledger.grpc.http2_frames import PREFACE, encode_frame
from dledger.grpc.server_connection import ServerConnection
from tests.support.grpc_peers import EchoService, Wire, header_block, new_server, request_fields

COUNT = 100


def frame(chance: random.Random, newest: int) -> tuple[int, bytes]:
    """Return the newest stream id and a random frame that is usually valid."""
    kind = chance.choice([0, 0, 0, 1, 1, 1, 2, 3, 4, 6, 8, 10])
    stream, flags, content = newest, 0, bytes(8)
    if kind == 0:
        message = chance.randbytes(chance.choice([0, 5, 3000]))
        size = len(message) + chance.choice([0, 0, 0, 0, 0, 7, 1 << 30])
        flags, content = chance.choice([0, 1, 1]), struct.pack(">BL", 0, size) + message
        stream = max(1, newest - chance.choice([0, 0, 2]))
    elif kind == 1:
        newest = stream = newest + 2
        timeout = chance.choice(["1S", "1H", "0m"])
        content = header_block(request_fields(chance.choice(["Say", "Chat"]), grpc_timeout=timeout))
        flags = chance.choice([4, 4, 4, 4, 5])
    elif kind == 2:
        content = bytes(5)
    elif kind == 3:
        content = struct.pack(">L", 8)
    elif kind == 4:
        content = struct.pack(">HL", chance.choice([1, 3, 4]), chance.choice([0, 1, 100, 1 << 20]))
        stream = 0
    elif kind == 6:
        stream = 0
    elif kind == 8:
        content, stream = struct.pack(">L", chance.choice([1, 70_000])), chance.choice([0, newest])
    match chance.randrange(100):
        case 0:
            content = chance.randbytes(chance.randrange(40))
        case 1:
            flags = chance.randrange(256)
        case 2:
            kind = chance.randrange(12)
        case 3:
            stream = chance.randrange(9)
    return newest, encode_frame(kind, flags, max(0, stream), content)


@pytest.mark.parametrize("seed", range(20))
def test_random_frames_cause_no_crash_or_leak(seed):
    chance = random.Random(seed)

    def answer(call, message):
        match chance.randrange(5):
            case 0:
                call.reply(message)
            case 1:
                call.write(message * 30)
                call.end()
            case 2:
                raise KeyError("the service fails")
            case 3:
                later.append(call)
            case _:
                call.end(14, "no")

    later = []

    async def main():
        reached = 0
        for _ in range(COUNT):
            server = new_server(EchoService(answer))
            server.service = await server._load()
            connection = ServerConnection(server)
            connection.connection_made(Wire())
            connection.data_received(PREFACE)
            newest = -1
            for _ in range(chance.randrange(40)):
                newest, data = frame(chance, newest)
                cut = chance.randrange(len(data))
                connection.data_received(data[:cut])
                connection.data_received(data[cut:])
                if chance.random() < 0.3:
                    await asyncio.sleep(0)
                if later and chance.random() < 0.5:
                    later.pop().reply(b"late")
                if chance.random() < 0.05:
                    connection.check_timeouts(
                        asyncio.get_running_loop().time() + chance.randrange(3), 180
                    )
            reached += len(server.service.calls)
            connection.connection_lost(None)
            for call in later:
                call.write(b"too late")
                call.end()
            later.clear()
            assert not connection.streams, f"seed {seed}"
            assert (server.inflight_bytes, connection.waiting_bytes) == (0, 0), f"seed {seed}"
            assert not server.connections
            server._sweep.cancel()
        assert reached > COUNT / 3, "most of it never came to the service"

    asyncio.run(main())
