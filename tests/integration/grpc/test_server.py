"""The gRPC server over real sockets: calls, bad input, limits, timeouts and shutdown."""

from __future__ import annotations

import asyncio
import logging
import struct

import pytest

from dledger.errors import (
    ConfigError,
    ConnectFailedError,
    ConnectionLostError,
    FlowControlError,
    RequestTimeoutError,
)
from dledger.grpc import server_connection
from dledger.grpc.calls import GrpcError, GrpcStatus
from dledger.grpc.http2_frames import PREFACE, ErrorCode, FrameType, encode_frame
from dledger.grpc.server import FRAMES_PER_ITERATION
from tests.support.grpc_peers import (
    SERVICE,
    EchoService,
    connect,
    header_block,
    new_server,
    raw_http2,
    request_fields,
    serving_grpc,
)
from tests.support.ports import free_port
from tests.support.remoting_peers import run
from tests.support.waiting import until

pytestmark = pytest.mark.steady_time

SAY, CHAT = f"/{SERVICE}/Say", f"/{SERVICE}/Chat"
HEADERS, DATA = FrameType.HEADERS, FrameType.DATA


@pytest.fixture(params=[False, True], ids=["asyncio", "uvloop"])
def fast_loop(request):
    return request.param


def warnings_of(caplog):
    return [record for record in caplog.records if record.levelno >= logging.WARNING]


# --- calls --------------------------------------------------------------------------------------


def test_concurrent_calls_of_every_size(fast_loop):
    async def main():
        service = EchoService()
        async with serving_grpc(service) as server:
            client = await connect("127.0.0.1", server.port)
            sizes = [0, 1, 16_379, 16_380, 70_000, 3_000_000, *range(100)]
            messages = [bytes([size % 251]) * size for size in sizes]
            answers = await asyncio.gather(
                *(client.call(SAY, message, {"x-mq-client-id": "me"}, 60) for message in messages)
            )
            assert answers == [[message] for message in messages]
            call, _ = service.calls[0]
            assert (call.method, call.metadata["x-mq-client-id"]) == ("Say", "me")
            assert call.connection is service.calls[-1][0].connection
            assert 0 < call.deadline - asyncio.get_running_loop().time() <= 60
            assert server.inflight_bytes == 0
            client.close()
            await until(lambda: service.lost == [call.connection])
            assert service.closed == []

    run(main, fast_loop=fast_loop)


def test_calls_per_loop_iteration_are_limited(fast_loop, monkeypatch):
    """Thousands of concurrent calls block neither the event loop nor another client."""

    async def main():
        service = EchoService()
        async with serving_grpc(service) as server:
            crowd, other = [await connect("127.0.0.1", server.port) for _ in range(2)]
            turns, served, loop = [], 0, asyncio.get_running_loop()

            def tick():
                nonlocal served
                turns.append(len(service.calls) - served)
                served = len(service.calls)
                if served < 4001:
                    loop.call_soon(tick)

            loop.call_soon(tick)
            many = asyncio.gather(*(crowd.call(SAY, b"%d" % n, timeout_s=60) for n in range(4000)))
            assert await other.call(SAY, b"me too", timeout_s=60) == [b"me too"]
            assert await many == [[b"%d" % n] for n in range(4000)]
            assert max(turns) <= FRAMES_PER_ITERATION
            for client in (crowd, other):
                client.close()

    run(main, fast_loop=fast_loop)


def test_deferred_streaming_response(fast_loop):
    def answer(call, message):
        def later():
            for number in range(int(message)):
                call.write(b"%d" % number * 1000)
            call.end()

        asyncio.get_running_loop().call_later(0.01, later)

    async def main():
        async with serving_grpc(EchoService(answer)) as server:
            client = await connect("127.0.0.1", server.port)
            for count in (0, 1, 2000):
                got = await client.call(SAY, b"%d" % count, timeout_s=60)
                assert got == [b"%d" % number * 1000 for number in range(count)]
            client.close()

    run(main, fast_loop=fast_loop)


def test_bidirectional_stream():
    async def main():
        async with serving_grpc(EchoService()) as server:
            client = await connect("127.0.0.1", server.port)
            call = client.begin(CHAT)
            for message in (b"one", b"", b"x" * 100_000):
                call.write(message)
                assert await anext(call) == message
            call.half_close()
            assert [message async for message in call] == []
            client.close()

    run(main)


def test_an_error_has_its_status_and_text():
    def answer(call, message):
        if message == b"raise":
            raise GrpcError(GrpcStatus.NOT_FOUND, "Grüße: 100 %")
        if message == b"fail":
            raise KeyError("oops")
        call.write(b"part")
        call.end(GrpcStatus.UNAVAILABLE, "later")

    async def main():
        async with serving_grpc(EchoService(answer)) as server:
            client = await connect("127.0.0.1", server.port)
            seen = {}
            for message in (b"raise", b"fail", b"end"):
                with pytest.raises(GrpcError) as caught:
                    await client.call(SAY, message)
                seen[message] = (caught.value.status, caught.value.text)
            assert seen == {
                b"raise": (5, "Grüße: 100 %"),
                b"fail": (13, "internal server error; see the server's log"),
                b"end": (14, "later"),
            }
            with pytest.raises(GrpcError, match="there is no /other"):
                await client.call("/other.Service/Say", b"")
            client.close()

    run(main)


def test_cancelled_expired_and_disconnected_calls_are_closed():
    async def main():
        service = EchoService(lambda call, message: None)
        async with serving_grpc(service) as server:
            client = await connect("127.0.0.1", server.port)
            with pytest.raises(RequestTimeoutError):  # the client resets the stream
                await client.call(SAY, b"1", timeout_s=0.05)
            await until(lambda: len(service.closed) == 1)
            silent = client.begin(SAY, timeout_s=0.05)  # the server enforces the deadline
            silent.write(b"2")
            silent.half_close()
            with pytest.raises(GrpcError, match="DEADLINE_EXCEEDED"):
                await anext(silent)
            await until(lambda: len(service.closed) == 2)
            call = client.begin(SAY)
            call.write(b"3")
            call.half_close()
            await until(lambda: len(service.calls) == 3)
            client.abort()
            with pytest.raises(ConnectionLostError):
                await anext(call)
            await until(lambda: len(service.closed) == 3 and len(service.lost) == 1)
            for call, message in service.calls:  # late responses are dropped
                call.write(message)
                call.reply(message)
            assert server.inflight_bytes == 0

    run(main)


def test_service_is_notified_of_a_reset_after_the_response():
    """A message that the client did not receive must be redelivered soon."""

    async def main():
        service = EchoService(lambda call, message: (call.write(message), call.end()))
        async with serving_grpc(service) as server, raw_http2(server) as peer:
            peer.call(1, b"taken")
            assert await peer.status(1) == ("0", "")
            await until(lambda: not server.connections[0].streams)
            assert service.closed == []
            peer.call(3, b"not taken")
            assert await peer.status(3) == ("0", "")
            peer.send(FrameType.RST_STREAM, 0, 3, struct.pack(">L", ErrorCode.CANCEL))
            await until(lambda: service.closed == [service.calls[1][0]])

    run(main)


# --- bad input ----------------------------------------------------------------------------------

BROKEN = {
    "frame too large": (b"\x00\x40\x01\x00\x00\x00\x00\x00\x01", ErrorCode.FRAME_SIZE_ERROR),
    "data on no stream": (encode_frame(DATA, 0, 5, b"x"), ErrorCode.PROTOCOL_ERROR),
    "data on stream 0": (encode_frame(DATA, 0, 0, b"x"), ErrorCode.PROTOCOL_ERROR),
    "even stream": (
        encode_frame(HEADERS, 4, 2, header_block(request_fields())),
        ErrorCode.PROTOCOL_ERROR,
    ),
    "headers on stream 0": (
        encode_frame(HEADERS, 4, 0, header_block(request_fields())),
        ErrorCode.PROTOCOL_ERROR,
    ),
    "bad header block": (encode_frame(HEADERS, 4, 1, b"\x80"), ErrorCode.COMPRESSION_ERROR),
    "interrupted header block": (
        encode_frame(HEADERS, 0, 1, b"\x83") + encode_frame(FrameType.PING, 0, 0, bytes(8)),
        ErrorCode.PROTOCOL_ERROR,
    ),
    "continuation of nothing": (
        encode_frame(FrameType.CONTINUATION, 4, 1),
        ErrorCode.PROTOCOL_ERROR,
    ),
    "endless header block": (
        encode_frame(HEADERS, 0, 1)
        + encode_frame(FrameType.CONTINUATION, 0, 1, bytes(16_384)) * 17,
        ErrorCode.ENHANCE_YOUR_CALM,
    ),
    "empty continuations": (
        encode_frame(HEADERS, 0, 1) + encode_frame(FrameType.CONTINUATION, 0, 1) * 100,
        ErrorCode.ENHANCE_YOUR_CALM,
    ),
    "pings without end": (
        encode_frame(FrameType.PING, 0, 0, bytes(8)) * 30_000,
        ErrorCode.ENHANCE_YOUR_CALM,
    ),
    "resets without end": (
        b"".join(
            encode_frame(HEADERS, 5, number, header_block(request_fields()))
            + encode_frame(FrameType.RST_STREAM, 0, number, bytes(4))
            for number in range(1, 50_000, 2)
        ),
        ErrorCode.ENHANCE_YOUR_CALM,
    ),
    "short ping": (encode_frame(FrameType.PING, 0, 0, b"1"), ErrorCode.FRAME_SIZE_ERROR),
    "torn settings": (encode_frame(FrameType.SETTINGS, 0, 0, b"1"), ErrorCode.FRAME_SIZE_ERROR),
    "window of settings": (
        encode_frame(FrameType.SETTINGS, 0, 0, b"\0\x04\xff\xff\xff\xff"),
        ErrorCode.FLOW_CONTROL_ERROR,
    ),
    "window beyond the limit": (
        encode_frame(FrameType.WINDOW_UPDATE, 0, 0, b"\x7f\xff\xff\xff"),
        ErrorCode.FLOW_CONTROL_ERROR,
    ),
    "push": (encode_frame(FrameType.PUSH_PROMISE, 4, 1, bytes(4)), ErrorCode.PROTOCOL_ERROR),
    "padding only": (
        encode_frame(HEADERS, 12, 1, b"\xff" + header_block(request_fields())[:100]),
        ErrorCode.PROTOCOL_ERROR,
    ),
}


@pytest.mark.parametrize("name", BROKEN)
def test_protocol_error_sends_goaway_to_that_connection_only(name, caplog, monkeypatch):
    data, code = BROKEN[name]
    monkeypatch.setattr(
        "dledger.grpc.server._CHECK_INTERVAL_S", 60
    )  # count all frames in one rate window

    async def main():
        async with serving_grpc(EchoService()) as server:
            good = await connect("127.0.0.1", server.port)
            async with raw_http2(server) as bad:
                bad.writer.write(data)
                assert (await bad.goaway())[0] == code
            assert await good.call(SAY, b"still here") == [b"still here"]
            good.close()

    run(main)
    assert len(warnings_of(caplog)) == 1


MALFORMED_REQUESTS = {
    "no message": (b"", "3"),
    "half a message": (b"\0\0\0\0\x05ab", "3"),
    "two messages": (b"\0\0\0\0\x01a" * 2, "3"),
    "compressed": (b"\x01\0\0\0\x01a", "12"),
    "too large": (b"\0\x7f\0\0\0", "8"),
}


@pytest.mark.parametrize("name", MALFORMED_REQUESTS)
def test_a_malformed_request_ends_its_call_only(name):
    data, status = MALFORMED_REQUESTS[name]

    async def main():
        async with serving_grpc(EchoService()) as server, raw_http2(server) as peer:
            peer.send(HEADERS, 4, 1, header_block(request_fields()))
            peer.send(DATA, 1, 1, data)
            assert (await peer.status(1))[0] == status
            peer.call(3, b"next")
            assert await peer.status(3) == ("0", "")
            assert server.inflight_bytes == 0

    run(main)


def test_oversized_metadata_fails_only_its_call():
    async def main():
        async with serving_grpc(EchoService()) as server, raw_http2(server) as peer:
            block = header_block([*request_fields(), ("x-long", "x" * 40_000)])
            pieces = [block[at : at + 16_000] for at in range(0, len(block), 16_000)]
            peer.send(HEADERS, 0, 1, pieces[0])
            for number, piece in enumerate(pieces[1:], 2):
                peer.send(FrameType.CONTINUATION, 4 * (number == len(pieces)), 1, piece)
            status, text = await peer.status(1)
            assert (status, "exceed the limit of 32768" in text) == ("8", True)
            peer.call(3, b"next")
            assert await peer.status(3) == ("0", "")

    run(main)


def test_non_grpc_http2_request_gets_an_http_status():
    async def main():
        async with serving_grpc(EchoService()) as server, raw_http2(server) as peer:
            fields = [field for field in request_fields() if field[0] != "content-type"]
            peer.send(HEADERS, 5, 1, header_block(fields))
            assert await peer.status(1) == ("415", "")
            peer.send(HEADERS, 5, 3, header_block(fields[1:]))  # no :method
            frame = await peer.next(FrameType.RST_STREAM)
            assert frame[2:] == (3, struct.pack(">L", ErrorCode.PROTOCOL_ERROR))

    run(main)


@pytest.mark.parametrize(
    ("data", "said"),
    [
        (struct.pack(">II", 6, 2) + b"{}", "the remoting port is 10911"),
        (b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", "HTTP/1"),
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc", "TLS"),
    ],
)
def test_other_protocol_is_identified_in_one_warning(data, said, caplog):
    async def main():
        async with serving_grpc(EchoService()) as server, raw_http2(server, greet=False) as peer:
            peer.writer.write(data)
            assert await peer.receive() is None

    run(main)
    [record] = warnings_of(caplog)
    assert said in record.getMessage()


def test_preface_may_arrive_in_pieces():
    async def main():
        async with serving_grpc(EchoService()) as server, raw_http2(server, greet=False) as peer:
            for byte in PREFACE + encode_frame(FrameType.SETTINGS, 0, 0):
                peer.writer.write(bytes([byte]))
                await peer.writer.drain()
                await asyncio.sleep(0)
            peer.call(1, b"hello")
            assert await peer.status(1) == ("0", "")

    run(main)


# --- limits -------------------------------------------------------------------------------------


def test_thousands_of_idle_calls_do_not_block_other_clients():
    async def main():
        waiting = []
        service = EchoService(lambda call, message: waiting.append(call))
        async with serving_grpc(service, calls_per_connection_max=4500) as server:
            client = await connect("127.0.0.1", server.port)
            client.begin(SAY).cancel()
            await until(lambda: client._calls_max == 4500)
            polls = [client.begin(SAY) for _ in range(2000)]
            for poll in polls:
                poll.write(b"?")
                poll.half_close()
            silent = [client.begin(SAY) for _ in range(2000)]
            await until(lambda: len(waiting) == 2000)
            other = await connect("127.0.0.1", server.port)
            service.answer = lambda call, message: call.reply(message)
            assert await other.call(SAY, b"quick") == [b"quick"]
            for call in waiting:
                call.reply(b"!")
            for poll in polls:
                assert await anext(poll) == b"!"
            for call in silent:
                call.cancel()
            await until(lambda: not any(each.streams for each in server.connections))
            client.close()
            other.close()

    run(main)


def test_call_over_the_limit_gets_refused_stream_and_is_not_run():
    async def main():
        service = EchoService(lambda call, message: None)
        async with (
            serving_grpc(service, calls_per_connection_max=2) as server,
            raw_http2(server) as peer,
        ):
            for number in (1, 3, 5):
                peer.call(number, b"x")
            frame = await peer.next(FrameType.RST_STREAM)
            assert frame[2:] == (5, struct.pack(">L", ErrorCode.REFUSED_STREAM))
            assert len(service.calls) == 2

    run(main)


def test_in_flight_request_bytes_are_limited():
    async def main():
        service = EchoService(lambda call, message: None)
        async with serving_grpc(service, inflight_bytes_max=1_000_000) as server:
            client = await connect("127.0.0.1", server.port)
            first = client.begin(SAY)
            first.write(bytes(900_000))
            first.half_close()
            await until(lambda: service.calls)
            for size in (200_000, 10_000_000):
                with pytest.raises(GrpcError, match="bytes of requests are in flight"):
                    await client.call(SAY, bytes(size))
            service.calls[0][0].reply(b"")
            service.answer = lambda call, message: call.reply(b"")
            assert await client.call(SAY, bytes(200_000)) == [b""]
            assert server.inflight_bytes == 0
            client.close()

    run(main)


def test_responses_for_a_slow_client_are_buffered_up_to_a_limit():
    async def main():
        service = EchoService(lambda call, message: (call.write(bytes(int(message))), call.end()))
        async with (
            serving_grpc(service, unread_bytes_max=1_000_000) as server,
            raw_http2(server) as peer,
        ):
            peer.call(1, b"900000")
            await until(lambda: service.calls)
            call = service.calls[0][0]
            await until(lambda: call.unwritten_bytes == 900_005 - 65_535)  # the peer's window
            peer.call(3, b"900000")
            frame = await peer.next(FrameType.RST_STREAM)
            assert frame[2:] == (3, struct.pack(">L", ErrorCode.ENHANCE_YOUR_CALM))
            assert service.closed == [service.calls[1][0]]
            for stream in (0, 1):
                peer.send(FrameType.WINDOW_UPDATE, 0, stream, struct.pack(">L", 2_000_000))
            assert await peer.status(1) == ("0", "")
            assert server.connections[0].waiting_bytes == 0

    run(main)


def test_connection_over_the_limit_is_rejected_with_the_reason():
    async def main():
        async with serving_grpc(EchoService(), connections_max=1) as server:
            client = await connect("127.0.0.1", server.port)
            assert await client.call(SAY, b"1") == [b"1"]
            other = await connect("127.0.0.1", server.port)
            with pytest.raises((ConnectFailedError, ConnectionLostError), match="connections_max"):
                await other.call(SAY, b"2")
            client.close()
            await until(lambda: not server.connections)
            third = await connect("127.0.0.1", server.port)
            assert await third.call(SAY, b"3") == [b"3"]
            third.close()

    run(main)


def test_idle_timeout_closes_only_connections_that_ignore_pings(monkeypatch):
    monkeypatch.setattr("dledger.grpc.server._CHECK_INTERVAL_S", 0.01)
    monkeypatch.setattr(server_connection, "GREETING_TIMEOUT_S", 30)

    async def main():
        async with serving_grpc(EchoService(), idle_timeout_s=60) as server:
            alive = await connect("127.0.0.1", server.port)
            call = alive.begin(CHAT)
            call.write(b"there?")
            assert await anext(call) == b"there?"
            async with raw_http2(server) as silent, raw_http2(server, greet=False) as mute:
                assert await silent.goaway() == (0, "nothing received for 60 s")
                assert await mute.receive() is None
            call.write(b"still there")  # still open because the client responds to pings
            assert await anext(call) == b"still there"
            alive.close()

    run(main)


# --- lifecycle ----------------------------------------------------------------------


def test_graceful_stop_lets_unary_calls_finish():
    async def main():
        waiting = []
        service = EchoService(lambda call, message: waiting.append(call))
        server = new_server(service)
        port = free_port()  # not reused by others after the close
        await server.start("127.0.0.1", port)
        client = await connect("127.0.0.1", port)
        answer = asyncio.ensure_future(client.call(SAY, b"?"))
        chat = client.begin(CHAT)
        await until(lambda: waiting and len(service.calls) == 2)
        stopping = asyncio.ensure_future(server.stop(60))  # waits for the unary call only
        await until(lambda: not client.is_usable)
        waiting[0].reply(b"!")
        assert await answer == [b"!"]
        with pytest.raises(GrpcError, match="the server is stopping"):
            await anext(chat)
        await stopping
        await client.wait_closed()
        assert not server.connections
        with pytest.raises(ConnectFailedError):
            await connect("127.0.0.1", port)

    run(main)


def test_failed_service_load_is_retried(caplog):
    async def main():
        service, failures = EchoService(), [ImportError("no protobuf")]

        async def load():
            if failures:
                raise failures.pop()
            return service

        server = new_server(service)
        server._load = load
        await server.start("127.0.0.1", 0)
        first = await connect("127.0.0.1", server.port)
        with pytest.raises((ConnectFailedError, ConnectionLostError), match="cannot load"):
            await first.call(SAY, b"1")
        second = await connect("127.0.0.1", server.port)
        assert await second.call(SAY, b"2") == [b"2"]
        second.close()
        await server.stop()

    run(main)
    assert "no protobuf" in caplog.text


def test_port_in_use_names_the_setting():
    async def main():
        async with serving_grpc(EchoService()) as server:
            other = new_server(EchoService())
            with pytest.raises(ConfigError, match="grpc_port"):
                await other.start("127.0.0.1", server.port)

    run(main)


def test_client_enforces_the_servers_call_limit():
    async def main():
        service = EchoService(lambda call, message: None)
        async with serving_grpc(service, calls_per_connection_max=1) as server:
            client = await connect("127.0.0.1", server.port)
            client.begin(SAY)
            await until(lambda: client._calls_max == 1)
            with pytest.raises(FlowControlError):
                client.begin(SAY)
            client.close()

    run(main)


def test_long_timeout_is_accepted_and_malformed_one_resets_the_stream():
    async def main():
        async with serving_grpc(EchoService()) as server, raw_http2(server) as peer:
            peer.call(1, b"x", grpc_timeout="99999999H")
            assert await peer.status(1) == ("0", "")
            peer.send(HEADERS, 4, 3, header_block([*request_fields(), ("grpc-timeout", "soon")]))
            assert (await peer.next(FrameType.RST_STREAM))[2] == 3

    run(main)


@pytest.mark.parametrize(
    ("flags", "before", "behind"),
    [(0x20, b"\0\0\0\0\x0f", b""), (0x28, b"\x03\0\0\0\0\x0f", bytes(3)), (0x08, b"\0", b"")],
    ids=["priority", "priority and padding", "padding"],
)
def test_priority_and_padding_in_headers_are_ignored(flags, before, behind):
    async def main():
        async with serving_grpc(EchoService()) as server, raw_http2(server) as peer:
            block = before + header_block(request_fields()) + behind
            peer.send(HEADERS, 4 | flags, 1, block)
            peer.send(DATA, 1, 1, b"\0\0\0\0\x01a")
            assert await peer.status(1) == ("0", "")

    run(main)


def test_header_table_size_zero_is_acknowledged_once():
    """Some decoders require a table size update even if the table is unused."""

    async def main():
        async with serving_grpc(EchoService()) as server, raw_http2(server, greet=False) as peer:
            peer.greet((1, 0))
            peer.call(1, b"x")
            block = (await peer.next(HEADERS))[3]
            assert block.startswith(b"\x20\x88")
            peer.call(3, b"x")
            while (frame := await peer.next(HEADERS))[2] != 3:
                pass
            assert frame[3].startswith(b"\x88")

    run(main)
