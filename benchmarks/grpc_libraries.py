"""Server CPU time per unary gRPC call: dledger's server, grpcio and grpclib.

    pip install grpcio grpclib uvloop
    python benchmarks/grpc_libraries.py

Each server runs in its own process and echoes 1 KiB without decoding it. Rounds are interleaved, so
that machine noise affects all alike. The client is grpcio, with the headers of RocketMQ's Java
client.
"""

from __future__ import annotations

import asyncio
import statistics
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Any

ROUNDS, ROUND_S = 9, 2.0
SERVICE = "apache.rocketmq.v2.MessagingService"
PATH = f"/{SERVICE}/SendMessage"
METADATA = (
    ("x-mq-language", "JAVA"),
    ("x-mq-protocol", "v2"),
    ("x-mq-client-version", "5.2.0"),
    ("x-mq-namespace", ""),
    ("x-mq-client-id", "machine@1234@0@2j3l4k5"),
)


async def serve_ours() -> int:
    from dledger.grpc.server import GrpcServer

    class Echo:
        streams: frozenset[str] = frozenset()

        def unary(self, call: Any, message: bytes) -> None:
            call.reply(message)

        def connection_lost(self, connection: object) -> None:
            pass

    async def load() -> Any:
        return Echo()

    server = GrpcServer(SERVICE, load)
    await server.start("127.0.0.1", 0)
    KEPT.append(server)
    return server.port


async def serve_grpcio() -> int:
    import grpc

    async def echo(request: bytes, context: Any) -> bytes:
        return request

    handler = grpc.method_handlers_generic_handler(
        SERVICE, {"SendMessage": grpc.unary_unary_rpc_method_handler(echo)}
    )
    server = grpc.aio.server()
    server.add_generic_rpc_handlers((handler,))
    port: int = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    KEPT.append(server)
    return port


async def serve_grpclib() -> int:
    from grpclib.const import Cardinality, Handler
    from grpclib.encoding.base import CodecBase
    from grpclib.server import Server

    class Bytes(CodecBase):
        __content_subtype__ = "proto"

        def encode(self, message: Any, message_type: Any) -> bytes:
            return bytes(message)

        def decode(self, data: bytes, message_type: Any) -> bytes:
            return data

    class Echo:
        async def send(self, stream: Any) -> None:
            await stream.send_message(await stream.recv_message())

        def __mapping__(self) -> dict[str, Any]:
            return {PATH: Handler(self.send, Cardinality.UNARY_UNARY, bytes, bytes)}

    server = Server([Echo()], codec=Bytes())
    await server.start("127.0.0.1", 0)
    KEPT.append(server)
    port: int = server._server.sockets[0].getsockname()[1]
    return port


SERVERS: dict[str, Callable[[], Awaitable[int]]] = {
    "ours": serve_ours,
    "grpcio": serve_grpcio,
    "grpclib": serve_grpclib,
}
KEPT: list[Any] = []


async def serve(name: str) -> None:
    """Print the server's port, then its CPU time for each line read from stdin."""
    print(await SERVERS[name](), flush=True)
    loop = asyncio.get_running_loop()
    while await loop.run_in_executor(None, sys.stdin.readline):
        print(time.process_time(), flush=True)


class Server:
    def __init__(self, name: str) -> None:
        self.process = subprocess.Popen(
            [sys.executable, __file__, name],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.port = int(self._line())

    def _line(self) -> str:
        assert self.process.stdout is not None
        return self.process.stdout.readline()

    def cpu_s(self) -> float:
        assert self.process.stdin is not None
        self.process.stdin.write("\n")
        self.process.stdin.flush()
        return float(self._line())


async def load(port: int, inflight: int) -> int:
    """Make calls for one round and return their number."""
    import grpc

    count = 0
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        call = channel.unary_unary(PATH)
        until = time.monotonic() + ROUND_S

        async def caller() -> None:
            nonlocal count
            while time.monotonic() < until:
                date = time.strftime("%Y%m%dT%H%M%SZ")
                fields = (*METADATA, ("x-mq-date-time", date), ("x-mq-request-id", f"{count:036}"))
                await call(bytes(1024), timeout=3, metadata=fields)
                count += 1

        await asyncio.gather(*(caller() for _ in range(inflight)))
    return count


def main() -> None:
    servers = {name: Server(name) for name in SERVERS}
    print("server     calls in flight   processor µs a call: lowest, median   best calls/s")
    for inflight in (1, 64):
        costs: dict[str, list[float]] = {name: [] for name in servers}
        best = dict.fromkeys(servers, 0)
        for _ in range(ROUNDS):
            for name, server in servers.items():
                before = server.cpu_s()
                count = asyncio.run(load(server.port, inflight))
                costs[name].append((server.cpu_s() - before) / count * 1e6)
                best[name] = max(best[name], int(count / ROUND_S))
        for name, each in costs.items():
            low, middle = min(each), statistics.median(each)
            print(f"{name:10} {inflight:15}   {low:26.0f}, {middle:.0f} {best[name]:18,}")
    for server in servers.values():
        server.process.terminate()
        server.process.wait()


if __name__ == "__main__":
    if len(sys.argv) > 1:
        import uvloop

        uvloop.run(serve(sys.argv[1]))
    else:
        main()
