"""Parsers of unauthenticated input: any bytes cause a known error, a response or a wait.

Remoting frames and HTTP/2 frames are covered in `tests/property/remoting` and
`tests/property/grpc`.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import random
from typing import Any

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from broker.grpc.authorization import user_of
from broker.monitoring.metrics_server import HEAD_BYTES_MAX, MetricsServer
from dledger.access.signing import is_signed, is_signed_date
from dledger.errors import ProtocolError
from dledger.grpc.calls import GrpcError
from dledger.grpc.hpack import TABLE_BYTES, HeaderDecoder
from dledger.grpc.http2_frames import Http2Error
from dledger.grpc.message_framing import MessageDecoder as GrpcMessageDecoder
from dledger.grpc.server_connection import describe_wrong_protocol, parse_metadata, parse_timeout
from dledger.raft.messages import MessageDecoder, decode_message
from dledger.raft.transport import HELLO_BYTES_MAX, Hello, decode_hello
from dledger.remoting.commands import encode_request
from dledger.remoting.server import FirstFrame, FirstFrames
from dledger.tls.acceptor import Acceptor
from dledger.tls.config import TlsSection
from dledger.tls.connection_limits import PendingConnectionLimits, PendingConnections
from dledger.tls.contexts import client_context, server_context
from dledger.tls.proxy_protocol import HEADER_BYTES_MAX, read_header
from dledger.tls.stream import HANDSHAKE_BYTES_MAX, TlsLayer
from tests.support.certificates import Certificates
from tests.support.waiting import DEADLINE_S

# Deterministic, and tolerant of slow machines.
repeatable = settings(derandomize=True, deadline=None, suppress_health_check=[HealthCheck.too_slow])
PIECES = st.lists(st.binary(min_size=1, max_size=200), max_size=8)


class Wire(asyncio.Transport):
    """A transport without a network."""

    def __init__(self) -> None:
        super().__init__({"peername": ("10.0.0.1", 1)})
        self.protocol: Any = None
        self.sent = bytearray()
        self.closed = self.reading = False

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self.protocol = protocol

    def write(self, data: Any) -> None:
        self.sent += data

    def write_eof(self) -> None:
        self.closed = True

    def close(self) -> None:
        self.closed = True

    abort = close

    def is_closing(self) -> bool:
        return self.closed

    def pause_reading(self) -> None:
        self.reading = False

    resume_reading = pause_reading

    def feed(self, pieces: list[bytes]) -> None:
        for piece in pieces:
            if self.closed:
                return
            self.protocol.data_received(piece)


class Sink(asyncio.Protocol):
    """A protocol that records the bytes it receives."""

    def __init__(self) -> None:
        self.data = b""

    def data_received(self, data: bytes) -> None:
        self.data += data


def on_a_loop(work: Any) -> None:
    """Call `work` on an event loop and assert that no background error occurs."""
    problems: list[Any] = []

    async def main() -> None:
        asyncio.get_running_loop().set_exception_handler(
            lambda _, context: problems.append(context)
        )
        work()
        await asyncio.sleep(0)

    asyncio.run(main())
    assert not problems


@pytest.fixture(scope="module")
def certificates(tmp_path_factory):
    return Certificates(tmp_path_factory.mktemp("certificates"))


@repeatable
@given(pieces=PIECES)
def test_non_tls_bytes_reach_the_protocol_unchanged(pieces):
    def work() -> None:
        wire, sink = Wire(), Sink()
        wire.protocol = Acceptor(TlsSection()).protect(lambda: sink, "test")()
        wire.protocol.connection_made(wire)
        wire.feed(pieces)
        whole = b"".join(pieces)
        if not whole.startswith(b"\x16"):
            assert sink.data == whole
        wire.protocol.connection_lost(None)

    on_a_loop(work)


def hello_of_a_client(certificates: Certificates) -> bytes:
    layer = TlsLayer(client_context(certificates.client), Sink, lambda _: None, host="127.0.0.1")
    wire = Wire()
    layer.connection_made(wire)
    layer.connection_lost(None)
    return bytes(wire.sent)


@pytest.mark.parametrize("seed", range(60))
def test_corrupt_handshake_never_reaches_the_protocol(certificates, seed):
    """Send a ClientHello that is mutated, truncated or followed by random bytes."""
    rng = random.Random(seed)

    def work() -> None:
        data = bytearray(hello_of_a_client(certificates))
        for _ in range(rng.randrange(1, 12)):
            data[rng.randrange(1, len(data))] = rng.randrange(256)
        if rng.random() < 0.3:
            del data[rng.randrange(5, len(data)) :]
        data += rng.randbytes(rng.choice((0, 0, 50, 5000)))
        sinks: list[Sink] = []

        def make() -> Sink:
            sinks.append(Sink())
            return sinks[-1]

        errors: list[Any] = []
        layer = TlsLayer(server_context(certificates.file()), make, errors.append)
        wire = Wire()
        wire.protocol = layer
        layer.connection_made(wire)
        cut = rng.randrange(1, len(data))
        wire.feed([bytes(data[:cut]), bytes(data[cut:])])
        layer.connection_lost(None)
        assert sinks == []
        assert len(errors) == 1
        assert len(wire.sent) < 16_384

    on_a_loop(work)


def test_oversized_handshake_is_aborted(certificates):
    def work() -> None:
        errors: list[Any] = []
        layer = TlsLayer(server_context(certificates.file()), Sink, errors.append)
        wire = Wire()
        wire.protocol = layer
        layer.connection_made(wire)
        # Repeat a 16 KiB record that announces a handshake message of 16 MiB.
        record = b"\x16\x03\x01\x40\x00" + b"\x01\xff\xff\xff" + b"\0" * (16_384 - 4)
        wire.feed([record] * (2 * HANDSHAKE_BYTES_MAX // len(record)))
        assert wire.closed
        assert len(errors) == 1
        layer.connection_lost(None)

    on_a_loop(work)


@repeatable
@given(pieces=PIECES, whole=st.booleans())
def test_first_frame_is_buffered_until_complete(pieces, whole):
    def work() -> None:
        pending_connections: PendingConnections[Any] = PendingConnections(PendingConnectionLimits())
        wire, sink = Wire(), Sink()
        wire.protocol = FirstFrame(FirstFrames(pending_connections, 1000), lambda: sink)
        wire.protocol.connection_made(wire)
        data = [encode_request(10, 1), *pieces] if whole else pieces
        wire.feed(data)
        joined = b"".join(data)
        total = int.from_bytes(joined[:4]) if len(joined) >= 4 else 1000
        passes = total > 1000 or len(joined) >= 4 + total
        assert sink.data == (joined if passes else b"")
        assert len(pending_connections) == (0 if passes else 1)
        wire.protocol.connection_lost(None)
        assert len(pending_connections) == 0

    on_a_loop(work)


def nearly_valid_bytes(pieces: list[bytes]) -> st.SearchStrategy[bytes]:
    """Return a strategy that mixes valid fragments with random bytes."""
    return st.lists(st.sampled_from(pieces) | st.binary(max_size=8), max_size=12).map(b"".join)


@repeatable
@given(
    nearly_valid_bytes(
        b"PROXY ,TCP4 ,TCP6 ,UNKNOWN,1.2.3.4 ,::1 ,80, ,\r\n,\r\n\r\n\0\r\nQUIT\n,"
        b"\x21\x11\0\x0c,\x21\x21,\x20,\0\0\0\0\0\0\0\0\0\0\0\0".split(b",")
    )
)
def test_proxy_header_parses_is_incomplete_or_raises_protocol_error(data):
    try:
        header = read_header(data)
    except ProtocolError:
        return
    if header is None:
        assert len(data) < HEADER_BYTES_MAX
        return
    assert read_header(data[: header.size]) == header
    if header.client is not None:
        host, port = header.client
        ipaddress.ip_address(host)
        assert 0 <= port <= 0xFFFF


@repeatable
@given(st.lists(st.binary(max_size=60), max_size=6))
def test_random_header_blocks_decode_or_raise_http2_error(blocks):
    """The connection's dynamic table stays within its size limit."""
    decoder = HeaderDecoder()
    with contextlib.suppress(Http2Error):
        for block in blocks:
            fields = decoder.decode(block)
            assert len(fields) <= len(block)
            assert 0 <= decoder._size <= TABLE_BYTES
            with contextlib.suppress(ValueError):
                parse_metadata(fields)


@repeatable
@given(PIECES, st.integers(0, 100))
def test_random_bytes_decode_as_grpc_messages_or_raise_grpc_error(pieces, size_max):
    decoder = GrpcMessageDecoder(size_max)
    with contextlib.suppress(GrpcError):
        for piece in pieces:
            assert all(len(message) <= size_max for message in decoder.receive(piece))
            assert decoder.held_bytes <= size_max


@repeatable
@given(st.text(max_size=60), st.binary(max_size=40))
def test_timeout_user_and_protocol_parsers_handle_any_input(text, data):
    with contextlib.suppress(ValueError):
        assert parse_timeout(text) >= 0
    user_of({"authorization": text})
    assert describe_wrong_protocol(data, 10911)


@repeatable
@given(
    nearly_valid_bytes(
        [
            *b"GET,HEAD,POST, ,/metrics,/live,/ready,?a,\r\n\r\n, HTTP/1.1\r\n,Host: a\r\n".split(
                b","
            ),
            b"x" * HEAD_BYTES_MAX,
        ]
    )
)
def test_metrics_port_responds_or_closes_on_any_bytes(data):
    async def main() -> None:
        problems: list[Any] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, what: problems.append(what))
        server = MetricsServer(lambda: [b"one 1\n"])
        await server.start("127.0.0.1", 0, Acceptor(TlsSection(mode="disabled")))
        reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
        writer.write(data)
        writer.write_eof()
        answer = b""
        with contextlib.suppress(ConnectionError):
            answer = await asyncio.wait_for(reader.read(), DEADLINE_S)
        writer.close()
        await server.stop()
        assert answer == b"" or answer.startswith(b"HTTP/1.1 ")
        end = data.find(b"\r\n\r\n")
        assert 0 <= end <= HEAD_BYTES_MAX or not answer
        assert not problems

    asyncio.run(main())


@repeatable
@given(st.binary(max_size=HELLO_BYTES_MAX))
def test_random_bytes_decode_as_a_hello_or_raise_protocol_error(payload):
    with contextlib.suppress(ProtocolError):
        decode_hello(payload)


@pytest.mark.parametrize("seed", range(20))
def test_hello_with_invalid_fields_raises_only_protocol_error(seed):
    rng = random.Random(seed)
    names = [field.encode_name for field in msgspec.structs.fields(Hello)]
    for _ in range(100):
        fields = {
            name: rng.choice((None, 0, -1, 2**63, "", "c", "x" * 100, [1], {"a": 1}, b"\xff", 2))
            for name in names
            if rng.random() < 0.9
        }
        with contextlib.suppress(ProtocolError):
            decode_hello(msgspec.msgpack.encode(fields)).check("c", "g", "r")


@repeatable
@given(PIECES)
def test_random_bytes_decode_as_raft_messages_or_raise_protocol_error(pieces):
    decoder = MessageDecoder()
    with contextlib.suppress(ProtocolError):
        for piece in pieces:
            for header, payload in decoder.receive_data(piece):
                decode_message(header, payload)


@repeatable
@given(
    st.dictionaries(st.text(max_size=8), st.text(max_size=8), max_size=4),
    st.binary(max_size=20),
    st.text(max_size=30),
)
def test_random_signature_is_rejected(fields, body, signature):
    assert not is_signed("a secret", {**fields, "Signature": signature}, body)
    assert not is_signed_date("a secret", "20260102T030405Z", signature)
