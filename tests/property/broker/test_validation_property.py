"""Property test: a batch is encoded like its single messages, with any cache state."""

from dataclasses import dataclass

from hypothesis import example, given
from hypothesis import strategies as st

from broker.append.validation import MessageEncoder
from broker.messages.delays import is_delayed
from broker.replicated.messages_command import EncodedMessage, MessagesBuilder, Part
from broker.replicated.uniform_messages import UniformMessages
from dledger.errors import MessageRejectedError
from dledger.message import encode_batch_element, pack_host

# Fragments that a naive search of a properties string would misinterpret.
_PIECES = (
    b"UNIQ_KEY\x01",
    b"MYUNIQ_KEY\x01v\x02",
    b"UNIQ_KEY\x01K7\x02",
    b"UNIQ_KEY\x01\x02",
    b"UNIQ_KEY\x01CLUSTER\x01x\x02",
    b"TAGS\x01a\x02",
    b"TAGS\x01a",
    b"KEYS\x01k l\x02",
    b"CLUSTER\x01c\x02",
    b"DELAY\x010\x02",
    b"DELAY\x013\x02",
    b"other\x01value\x02",
    b"\x02",
    b"Z",
)
_RAW = st.lists(st.sampled_from(_PIECES), max_size=4).map(b"".join)
_ELEMENTS = st.lists(st.tuples(st.integers(-5, 5), st.binary(max_size=9), _RAW), min_size=1)


@dataclass
class _Header:
    sys_flag: int = 0
    born_timestamp_ms: int = 5
    flag: int = 0
    properties: str = ""
    reconsume_times: int = 1
    batch: bool = False


def _intake() -> MessageEncoder:
    return MessageEncoder(
        cluster_name="C", store_host=pack_host("10.0.0.1", 1), new_unique_key=lambda: "NEW"
    )


def _encode(
    intake: MessageEncoder, header: _Header, body: bytes, *, is_batch: bool
) -> list[EncodedMessage] | None:
    """Return the encoded messages, or None if the request is rejected."""
    try:
        return intake.encode(
            header, body, topic="t", queue_id=2, born_host=bytes(8), is_batch=is_batch
        ).messages
    except MessageRejectedError:
        return None


# In the second example, the second tag is `aUNIQ_KEY…`. With the key removed, the properties of
# both messages look equal.
def _written(messages: list[EncodedMessage] | UniformMessages) -> bytes:
    """Return the log bytes. Uniform batches are encoded by column, others by message."""
    builder = MessagesBuilder()
    builder.add(1, 2, Part(1, messages))
    return bytes(builder.encode(1000, 1_700_000_000_000, lambda *_: 2**40))


@example(batches=[[(0, b"", b"UNIQ_KEY\x01K7\x02")]] * 2)
@example(
    batches=[
        [
            (0, b"", b"TAGS\x01a\x02UNIQ_KEY\x01K7\x02"),
            (0, b"", b"TAGS\x01aUNIQ_KEY\x01K7\x02\x02"),
        ]
    ]
)
@given(batches=st.lists(_ELEMENTS, min_size=1, max_size=4))
def test_a_batch_is_stored_like_its_messages_sent_individually(
    batches: list[list[tuple[int, bytes, bytes]]],
) -> None:
    shared = _intake()
    for elements in batches:
        body = b"".join(encode_batch_element(body, raw, flag) for flag, body, raw in elements)
        alone = [
            _encode(_intake(), _Header(flag=flag, properties=raw.decode()), piece, is_batch=False)
            for flag, piece, raw in elements
        ]
        together = _encode(shared, _Header(), body, is_batch=True)
        if None in alone or any(is_delayed(raw) for _, _, raw in elements):
            assert together is None  # the whole batch is rejected
        else:
            one_by_one = [message for messages in alone for message in messages or ()]
            assert _written(together) == _written(one_by_one)
