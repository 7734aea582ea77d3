"""Tests for batching single-message sends to many queues into one log entry."""

import asyncio
import json

import pytest

from broker.replicated.applied_effects import MessagesApplied
from broker.replicated.messages_command import (
    EncodedMessage,
    MessagesBuilder,
    Part,
    SingleMessages,
    decode_messages,
)
from dledger.errors import InvariantError
from dledger.remoting.commands import encode_frame
from store.state import keys
from tests.support.send_path import Side, Transport, make_encoder
from tests.support.wire import decode_frames

NOW = 1_700_000_000_000


def message(name: bytes, **more) -> EncodedMessage:
    return EncodedMessage(name * 100, unique_key=b"K" + name, **more)


def encode(*groups: SingleMessages | tuple[int, int, Part]) -> bytes:
    builder, next_offsets = MessagesBuilder(), {}

    def take(topic_id: int, queue_id: int, count: int) -> int:
        first = next_offsets.get((topic_id, queue_id), 10 * queue_id)
        next_offsets[topic_id, queue_id] = first + count
        return first

    for group in groups:
        if isinstance(group, SingleMessages):
            builder.add_singles(group)
        else:
            builder.add(*group)
    body = builder.encode(5000, NOW, take)
    assert len(body) == builder.size_bytes
    return bytes(body)


def test_single_messages_are_encoded_like_parts_of_one_message():
    places = [(1, 0), (1, 3), (2, 0), (1, 0), (1, 3)]
    messages = [
        message(b"a", tag_hash=7),
        message(b"b", keys=(b"x", b"y", b"x")),
        message(b"c"),
        message(b"d"),
        EncodedMessage(b"e" * 95),
    ]
    before, after = Part(1, [message(b"f")]), Part(1, [message(b"g")])
    singles = SingleMessages(places, messages)
    mixed = encode((1, 3, before), singles, (1, 3, after))
    parts = [(*place, Part(place[0], [each])) for place, each in zip(places, messages, strict=True)]
    apart = encode((1, 3, Part(1, before.messages)), *parts, (1, 3, Part(1, after.messages)))
    assert mixed == apart
    assert singles.queue_offsets == [0, 31, 0, 1, 32]
    assert singles.physical_offsets == [part.physical_offsets[0] for *_, part in parts]
    assert before.first_queue_offset == 30 and after.first_queue_offset == 33
    runs = decode_messages(mixed).runs
    assert [(run[0], run[1], len(run.units) // keys.UNIT_BYTES) for run in runs] == [
        (1, 3, 4),
        (1, 0, 2),
        (2, 0, 1),
    ]


def test_a_malformed_single_message_raises_invariant_error():
    with pytest.raises(InvariantError):
        SingleMessages([(1, 0)], [EncodedMessage(b"x")])


def request(opaque: int, topic: str = "t", queue_id: int = 0) -> bytes:
    fields = {"a": "g", "b": topic, "e": queue_id, "g": 5, "i": f"UNIQ_KEY\x01K{opaque}\x02"}
    header = {"code": 310, "extFields": fields, "opaque": opaque, "language": "GO"}
    return encode_frame(json.dumps(header, separators=(",", ":")).encode(), b"body")


def responses(transport: Transport) -> list[tuple[int, int, str, str]]:
    headers = [json.loads(frame.header) for frame in decode_frames(transport.written)]
    return [
        (
            each["opaque"],
            each["code"],
            each["extFields"].get("queueId", ""),
            each["extFields"].get("queueOffset", ""),
        )
        for each in headers
    ]


async def feed(side: Side, *reads: tuple[object, bytes]) -> None:
    for connection, data in reads:
        connection.data_received(data)
    for _ in range(3):
        await asyncio.sleep(0)


async def test_connections_share_an_entry_and_each_gets_its_own_responses():
    side = Side(make_encoder(), short=True, inflight_max=4096)
    other, transport = side.server._new_connection(), Transport()
    other.connection_made(transport)
    await feed(
        side,
        (side.connection, request(1) + request(2, queue_id=1)),
        (other, request(1, queue_id=1) + request(2)),
        (side.connection, request(3)),
    )
    assert (len(side.raft.entries), side.taken, side.server.inflight) == (1, 5, 5)
    (callback,) = side.raft.callbacks
    callback(MessagesApplied(), None)
    await asyncio.sleep(0)
    assert responses(side.transport) == [(1, 0, "0", "7"), (2, 0, "1", "7"), (3, 0, "0", "9")]
    assert responses(transport) == [(1, 0, "1", "8"), (2, 0, "0", "8")]
    assert (side.server.inflight, side.server.inflight_bytes) == (0, 0)


async def test_only_sends_to_a_deleted_topic_are_rejected():
    side = Side(make_encoder(), short=True, inflight_max=4096)
    long = "a topic of 128 or more bytes".ljust(130, "x")
    await feed(side, (side.connection, request(1) + request(2, long) + request(3)))
    (callback,) = side.raft.callbacks
    callback(MessagesApplied((2,)), None)
    await asyncio.sleep(0)
    assert sorted(responses(side.transport)) == [
        (1, 0, "0", "7"),
        (2, 17, "", ""),
        (3, 0, "0", "8"),
    ]
    assert (side.server.inflight, side.server.inflight_bytes) == (0, 0)
    assert side.statistics.put.total(0) == 2


async def test_a_general_path_send_keeps_its_order_among_fast_path_sends():
    side = Side(make_encoder(), short=True, inflight_max=4096)
    (frame,) = decode_frames(request(2))
    # Clients write no space here, so this request misses the fast path.
    general = encode_frame(frame.header.replace(b'"code":', b'"code": '), frame.body)
    await feed(side, (side.connection, request(1) + general + request(3)))
    assert side.taken == 2
    side.raft.callbacks[0](MessagesApplied(), None)
    await asyncio.sleep(0)
    assert sorted(responses(side.transport)) == [
        (1, 0, "0", "7"),
        (2, 0, "0", "8"),
        (3, 0, "0", "9"),
    ]


async def test_a_pending_send_is_not_proposed_after_leadership_ends():
    side = Side(make_encoder(), short=True, inflight_max=4096)
    side.connection.data_received(request(1))
    side.appender.on_stopped_serving()
    for _ in range(3):
        await asyncio.sleep(0)
    ((opaque, code, *_),) = responses(side.transport)
    assert opaque == 1 and code != 0 and not side.raft.entries
    assert (side.server.inflight, side.server.inflight_bytes) == (0, 0)
