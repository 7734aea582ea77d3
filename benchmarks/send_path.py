"""CPU time of the broker's send path per single-message request, without sockets.

    python benchmarks/send_path.py [--access login|signed] [--profile]

One in-process replica handles frames as an official client sends them: framing, header parsing,
validation, encoding, log append, fdatasync, LMDB and response. There are no followers. Other load
hardly affects the result, so versions can be compared on a busy machine.

With `--access`, the replica has users and the sender may write only to this topic. `login`
authenticates the connection, as dledger's client does. `signed` signs each request, as the official
clients do.
"""

from __future__ import annotations

import argparse
import asyncio
import cProfile
import gc
import json
import pstats
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import uvloop

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from broker.__main__ import GC_THRESHOLD, SWITCH_INTERVAL_S
from broker.config import BrokerConfig
from broker.server import Broker
from cli.cluster import free_port_base
from dledger.access.credentials import Credentials, make_credentials, write_credentials
from dledger.access.signing import sign, sign_login
from dledger.codes import RequestCode
from dledger.config import build_config
from dledger.model import TopicConfig
from dledger.remoting.commands import Command, FrameDecoder, decode_command, encode_request
from dledger.remoting.server import Connection

READ_BYTES = 256 * 1024  # size of one socket read by the event loop
USER, SECRET = "shop", "what only the shop knows"


class Transport(asyncio.Transport):
    """A fake transport that counts successful responses."""

    def __init__(self, progress: asyncio.Event) -> None:
        super().__init__()
        self.response_count = 0
        self.last = b""
        self._progress = progress

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.last = bytes(data)
        self.response_count += self.last.count(b'{"code":0,')
        self._progress.set()

    def writelines(self, list_of_data: object) -> None:
        self.write(b"".join(list_of_data))  # type: ignore[arg-type,call-overload]

    def get_write_buffer_size(self) -> int:
        return 0

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None: ...


def signed(name: str, secret: str, fields: dict[str, Any], body: bytes = b"") -> dict[str, str]:
    """Return the request fields with an access key and a signature added."""
    texts = {key: str(value) for key, value in fields.items()} | {"AccessKey": name}
    return texts | {"Signature": sign(secret, texts, body)}


def frames(count: int, size: int, *, are_signed: bool) -> list[bytes]:
    """Return send requests to four queues, encoded as by the Java client."""
    body = bytes(size)
    key = "UNIQ_KEY\x017F000001000118B4AAC2"

    def fields(number: int) -> dict[str, Any]:
        made = {
            "a": "group",
            "b": "bench",
            "c": "TBW102",
            "d": 4,
            "e": number % 4,
            "f": 0,
            "g": 1_700_000_000_000 + number,
            "h": 0,
            "i": f"{key}{number:012X}\x02WAIT\x01true\x02TAGS\x01a\x02",
            "j": 0,
            "k": "false",
            "m": "false",
        }
        return signed(USER, SECRET, made, body) if are_signed else made

    code = RequestCode.SEND_MESSAGE_V2
    return [
        encode_request(code, number, fields(number), body, language="JAVA")
        for number in range(count)
    ]


def reads(sent: list[bytes]) -> list[bytes]:
    """Split the frames into chunks of the size of a socket read."""
    data = b"".join(sent)
    return [data[at : at + READ_BYTES] for at in range(0, len(data), READ_BYTES)]


async def window(
    broker: Broker, sent: list[list[bytes]], transports: list[Transport], progress: asyncio.Event
) -> None:
    """Send one window over each connection and wait for all responses."""
    wanted = sum(len(each) for each in sent) + sum(each.response_count for each in transports)
    connections = broker._server.connections
    for connection, each in zip(connections, sent, strict=True):
        for data in reads(each):
            connection.data_received(data)
    while sum(each.response_count for each in transports) < wanted:
        progress.clear()
        await asyncio.wait_for(progress.wait(), 10)
        if broker.failure is not None:
            raise broker.failure


async def send_request(
    connection: Connection, code: int, fields: dict[str, Any], body: Any = None
) -> Command:
    """Send one request over a connection and return its response."""
    transport: Any = connection._transport
    transport.last = b""
    data = b"" if body is None else json.dumps(body).encode()
    connection.data_received(encode_request(code, 1, fields, data))
    while not transport.last:  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    decoder = FrameDecoder()
    decoder.receive_data(transport.last)
    [response] = map(decode_command, iter(decoder.next_frame, None))
    if response.code:
        raise RuntimeError(response.remark)
    return response


async def make_user(connection: Connection, root: Credentials) -> None:
    """Create a user who may only send to the benchmark topic."""
    user = {"username": USER, "password": SECRET}
    rule = {"resource": "Topic:bench", "actions": ["Pub"], "decision": "Allow"}
    rules = {"subject": f"User:{USER}", "policies": [{"policyType": "Custom", "entries": [rule]}]}
    for code, names, body in (
        (RequestCode.AUTH_CREATE_USER, {"username": USER}, user),
        (RequestCode.AUTH_CREATE_ACL, {"subject": f"User:{USER}"}, rules),
    ):
        fields = signed(root.access_key, root.secret_key, names, json.dumps(body).encode())
        await send_request(connection, code, fields, body)


async def log_in(connection: Connection) -> None:
    """Authenticate a connection as the benchmark user."""
    response = await send_request(connection, RequestCode.AUTHENTICATE, {})
    proof = sign_login(SECRET, response.ext["nonce"])
    await send_request(
        connection, RequestCode.AUTHENTICATE, {"AccessKey": USER, "Signature": proof}
    )


async def run(options: argparse.Namespace, directory: str) -> list[float]:
    """Return the CPU microseconds per request for each window."""
    port = free_port_base(2)
    replica = {
        "id": "r",
        "address": f"127.0.0.1:{port}",
        "raft_address": f"127.0.0.1:{port + 1}",
    }
    values: dict[str, Any] = {"replica_id": "r", "replicas": [replica], "data_directory": directory}
    root = make_credentials()
    if options.access:
        write_credentials(Path(directory, "credentials.toml"), root)
        values["access"] = {"credentials": str(Path(directory, "credentials.toml"))}
    broker = Broker(build_config(BrokerConfig, values | {"listen_port": 0}))
    await broker.start()
    try:
        while not broker.raft.is_serving or not broker.store.topic("TBW102"):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        topic = TopicConfig(name="bench", read_queue_count=4, write_queue_count=4)
        created = asyncio.get_running_loop().create_future()
        broker._require().creator.ensure_topic(topic, lambda *_: created.set_result(None))
        await created
        progress = asyncio.Event()
        transports = [Transport(progress) for _ in range(options.connections)]
        for transport in transports:
            broker._server._new_connection().connection_made(transport)
        connections = broker._server.connections
        if options.access:
            await make_user(connections[0], root)
        if options.access == "login":
            for connection in connections:
                await log_in(connection)
        per_connection = max(1, options.window // options.connections)
        count = per_connection * options.connections
        requests = frames(count, options.size, are_signed=options.access == "signed")
        sent = [requests[n :: options.connections] for n in range(options.connections)]
        await window(broker, sent, transports, progress)
        sys.setswitchinterval(SWITCH_INTERVAL_S)  # as `python -m broker` does
        gc.collect()
        gc.freeze()
        gc.set_threshold(GC_THRESHOLD, 20, 20)
        profile = cProfile.Profile() if options.profile else None
        if profile is not None:
            profile.enable()
        spent: list[float] = []
        while len(spent) * len(requests) < options.requests:
            began = time.process_time()
            await window(broker, sent, transports, progress)
            spent.append((time.process_time() - began) / len(requests) * 1e6)
        if profile is not None:
            profile.disable()
            pstats.Stats(profile).sort_stats("tottime").print_stats(40)
        return spent
    finally:
        for connection in broker._server.connections:
            connection.connection_lost(None)
        await broker.stop()


def main() -> None:
    """Run the benchmark and print the result."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--requests", type=int, default=100_000)
    parser.add_argument("--connections", type=int, default=1)
    parser.add_argument("--window", type=int, default=1000)
    parser.add_argument("--size", type=int, default=1024)
    parser.add_argument("--access", choices=("login", "signed"))
    parser.add_argument("--profile", action="store_true")
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="dledger-bench-") as directory,
        asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner,
    ):
        spent = runner.run(run(options, directory))
    print(f"median {statistics.median(spent):.2f}, best window {min(spent):.2f} µs a request")


if __name__ == "__main__":
    main()
