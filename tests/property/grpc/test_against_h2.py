"""HTTP/2 interoperability with `h2` and `hpack`: random calls, splits and windows."""

from __future__ import annotations

import asyncio
import random
from typing import Any

import pytest
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import DataReceived, ResponseReceived, StreamEnded, StreamReset, TrailersReceived
from h2.settings import SettingCodes
from hpack import Decoder, Encoder
from hypothesis import given
from hypothesis import strategies as st

from dledger.grpc.hpack import HeaderDecoder, encode_field
from dledger.grpc.huffman import decode_huffman
from dledger.grpc.message_framing import MessageDecoder, encode_message
from dledger.grpc.server_connection import ServerConnection
from tests.support.grpc_peers import EchoService, Wire, new_server, request_fields

names = st.text("abcdefghijklmnopqrstuvwxyz-0123456789", min_size=1, max_size=20)
values = st.binary(max_size=60).map(lambda data: data.decode("latin-1"))
blocks = st.lists(
    st.tuples(
        st.lists(st.tuples(names, values), max_size=10), st.sampled_from([None, 0, 70, 4096])
    ),
    max_size=8,
)


@given(blocks, st.booleans())
def test_header_blocks_interoperate_with_hpack(blocks, huffman):
    encoder, decoder = Encoder(), HeaderDecoder()
    for fields, table_bytes in blocks:
        if table_bytes is not None:
            encoder.header_table_size = table_bytes
        raw = [(name.encode(), value.encode("latin-1")) for name, value in fields]
        assert decoder.decode(encoder.encode(raw, huffman=huffman)) == fields
        ours = b"".join(encode_field(name, value) for name, value in fields)
        assert [(bytes(n), bytes(v)) for n, v in Decoder().decode(ours, raw=True)] == raw


@given(st.binary(max_size=300))
def test_huffman_decoder_reads_hpack_output(data):
    from hpack.huffman import HuffmanEncoder
    from hpack.huffman_constants import REQUEST_CODES, REQUEST_CODES_LENGTH

    encoded = HuffmanEncoder(REQUEST_CODES, REQUEST_CODES_LENGTH).encode(data)
    assert decode_huffman(encoded) == data.decode("latin-1")


class Client:
    """An `h2` client that makes random calls within its flow-control windows."""

    def __init__(self, chance: random.Random) -> None:
        self.chance = chance
        self.h2 = H2Connection(H2Configuration(client_side=True, header_encoding="utf-8"))
        self.h2.initiate_connection()
        # Tiny messages through a window of one byte, or larger ones through larger windows.
        window, *self.sizes = chance.choice(
            [(1, 0, 1, 50), (700, 0, 100, 20_000), (65_535, 100, 20_000, 200_000)]
        )
        self.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: window})
        self.unsent: dict[int, bytes] = {}
        self.expected: dict[int, bytes] = {}
        self.answers: dict[int, MessageDecoder] = {}
        self.got: dict[int, list[bytes]] = {}
        self.ended: dict[int, str] = {}

    def step(self) -> None:
        """Possibly start a call, then send more data on the open calls."""
        if self.chance.random() < 0.3 and len(self.expected) < 30:
            number = self.h2.get_next_available_stream_id()
            message = self.chance.randbytes(self.chance.choice(self.sizes))
            self.h2.send_headers(number, request_fields(self.chance.choice(["Say", "Chat"])))
            self.expected[number] = message
            self.unsent[number] = encode_message(message)
            self.answers[number] = MessageDecoder(1 << 20)
            self.got[number] = []
        for number, data in list(self.unsent.items()):
            room = min(self.h2.local_flow_control_window(number), 16_384 - 256, len(data))
            size = self.chance.randint(0, room)
            is_last = size == len(data) and self.chance.random() < 0.5
            padding = self.chance.choice([None, None, 9]) if size + 10 <= room else None
            if size or is_last:
                self.h2.send_data(number, data[:size], end_stream=is_last, pad_length=padding)
            self.unsent[number] = data[size:]
            if not is_last and not self.unsent[number] and self.chance.random() < 0.5:
                self.h2.end_stream(number)
                is_last = True
            if is_last:
                del self.unsent[number]

    def receive(self, data: bytes) -> None:
        for event in self.h2.receive_data(data):
            if isinstance(event, ResponseReceived):
                assert dict(event.headers)[":status"] == "200"
            elif isinstance(event, DataReceived):
                self.got[event.stream_id] += self.answers[event.stream_id].receive(event.data)
                size = event.flow_controlled_length
                self.h2.acknowledge_received_data(size, event.stream_id)
            elif isinstance(event, TrailersReceived):
                self.ended[event.stream_id] = dict(event.headers)["grpc-status"]
            elif isinstance(event, StreamReset):
                raise AssertionError(f"{event} of a good call")
            elif isinstance(event, StreamEnded):
                assert event.stream_id in self.ended


@pytest.mark.parametrize("seed", range(12))
def test_every_call_gets_its_response(seed):
    chance = random.Random(seed)
    loop_turns = 0

    def answer(call, message):
        delay = chance.choice([0, 0, 3])
        say = chance.choice([call.reply, lambda text: (call.write(text), call.end())])
        (later.append((delay, say, message)) if delay else say(message))

    later: list[Any] = []

    async def main():
        nonlocal loop_turns
        server = new_server(EchoService(answer))
        server.service = await server._load()
        connection = ServerConnection(server)
        wire, client = Wire(), Client(chance)
        connection.connection_made(wire)
        # `h2` miscounts the windows of open streams when it shrinks them, so exchange the settings
        # first.
        connection.data_received(client.h2.data_to_send())
        await asyncio.sleep(0)
        client.receive(bytes(wire.written))
        wire.written.clear()
        while len(client.ended) < 30:
            loop_turns += 1
            assert loop_turns < 100_000, f"seed {seed}: {client.expected.keys() - client.ended}"
            client.step()
            data = client.h2.data_to_send()
            while data:
                size = chance.choice([9, 100, 65_536])
                connection.data_received(data[:size])
                data = data[size:]
            await asyncio.sleep(0)
            if later and chance.random() < 0.5:
                _, say, message = later.pop(chance.randrange(len(later)))
                say(message)
            if wire.written and chance.random() < 0.7:
                size = chance.randint(1, len(wire.written))
                client.receive(bytes(wire.written[:size]))
                del wire.written[:size]
        assert {number: [message] for number, message in client.expected.items()} == client.got
        assert set(client.ended.values()) == {"0"}
        assert server.inflight_bytes == 0
        assert connection.waiting_bytes == 0
        connection.connection_lost(None)
        server._sweep.cancel()

    asyncio.run(main())
