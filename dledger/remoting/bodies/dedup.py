"""Bodies of the requests with deduplication ids (dledger extensions).

SEND_DEDUPLICATED has the header of SEND_MESSAGE_V2. Its body is the size of the ids (u32), the ids
separated by 0x02, and then the body of that request. The other bodies are MessagePack.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum
from typing import Annotated, Final

from msgspec import DecodeError, Meta, Raw, Struct, json

from dledger.errors import MalformedBodyError

OUTPUTS_MAX: Final = 256
SHARED_CALLS_MAX: Final = 128
_SIZE_BYTES: Final = 4

_Int32 = Annotated[int, Meta(ge=-(1 << 31), lt=1 << 31)]
_QueueId = Annotated[int, Meta(ge=0, lt=1 << 31)]
_Offset = Annotated[int, Meta(ge=0, lt=1 << 62)]
_Time = Annotated[int, Meta(ge=0, lt=1 << 56)]
_BrokerName = Annotated[str, Meta(min_length=1, max_length=127)]


def join_ids(ids: Iterable[str], body: bytes) -> bytes:
    """Return the body of SEND_DEDUPLICATED."""
    joined = "\x02".join(ids).encode()
    return b"".join((len(joined).to_bytes(_SIZE_BYTES), joined, body))


def split_ids(data: bytes) -> tuple[list[bytes], bytes]:
    """Split the body of SEND_DEDUPLICATED into the ids and the messages.

    Raises:
        MalformedBodyError: The body is truncated.
    """
    stop = _SIZE_BYTES + int.from_bytes(data[:_SIZE_BYTES])
    if stop > len(data):
        raise MalformedBodyError("malformed SEND_DEDUPLICATED body: the ids are truncated")
    return data[_SIZE_BYTES:stop].split(b"\x02"), data[stop:]


class StoredSend(Struct, frozen=True, array_like=True, gc=False):
    """The location of the message that was stored under a deduplication id.

    If SEND_DEDUPLICATED finds a duplicate, the body of its response lists one for each message.
    """

    unique_key: str
    offset_message_id: str
    broker_name: str
    queue_id: int
    queue_offset: int
    recall_handle: str
    is_duplicate: bool


class Output(Struct, frozen=True, array_like=True):
    """A message that ACK_AND_SEND stores.

    Attributes:
        broker_name: The broker group that stores it, unless that is the input's. Such outputs need
            ACK_AND_FORWARD, because a broker that does not know this field would ignore it.
    """

    topic: str
    queue_id: _QueueId
    dedup_id: str
    flag: _Int32
    sys_flag: _Int32
    properties: str
    body: bytes
    broker_name: Annotated[str, Meta(max_length=127, pattern=r"^[^\x00]*$")] = ""

    @property
    def size_bytes(self) -> int:
        """The approximate size."""
        return len(self.body) + len(self.properties)


class AckAndSend(Struct, frozen=True, kw_only=True):
    """Request of ACK_AND_SEND and ACK_AND_FORWARD.

    The header names the consumer group and the input's topic.

    Attributes:
        queue_id, queue_offset: The position of the input.
        input_id: Identifies the input within the consumer group, also in its retries.
        input_topic: The topic under which a retry was delivered. Older clients omit it.
        outputs: The messages to store.
        is_complete: Whether an empty `outputs` means that the input has none. Otherwise the broker
            only checks the ownership.
        receipt: The receipt handle of a popped input; empty for a push consumer.
        client_id: The push consumer, or the name under which it has locked the queue.
        is_ordered: Whether the push consumer must hold the queue's lock.
        commit_offset: The offset that the push consumer commits with the outputs, or 0.
        offset_epoch: The epoch in which it read the queue's offset. After a later reset,
            `commit_offset` is ignored.
    """

    queue_id: _QueueId
    queue_offset: _Offset
    input_id: str
    input_topic: str = ""
    born_timestamp_ms: _Offset = 0
    outputs: Annotated[list[Output], Meta(max_length=OUTPUTS_MAX)] = []
    is_complete: bool = False
    receipt: str = ""
    client_id: str = ""
    is_ordered: bool = False
    commit_offset: _Offset = 0
    offset_epoch: _Offset | None = None


class AckAndSendResult(Struct, frozen=True):
    """Response of ACK_AND_SEND and ACK_AND_FORWARD.

    Attributes:
        outputs: The location of each output. None if an earlier request completed the input without
            this output.
        is_acknowledged: Whether this request acknowledged the input. If not, it stored nothing, and
            the client acknowledges in the usual way.
    """

    outputs: list[StoredSend | None]
    is_acknowledged: bool


class SharedCalls(Struct, frozen=True):
    """Request of BATCH_ACK_AND_SEND: bodies of ACK_AND_SEND requests that have the same header."""

    calls: Annotated[list[Raw], Meta(min_length=1, max_length=SHARED_CALLS_MAX)]


class CallResponse(Struct, frozen=True, array_like=True):
    """The response that a call would have got to an ACK_AND_SEND of its own."""

    code: int
    body: bytes = b""
    ext: dict[str, str] = {}
    remark: str = ""


class SharedResponses(Struct, frozen=True):
    """Response of BATCH_ACK_AND_SEND. None declines a call: it had no effect, and is sent alone."""

    responses: list[CallResponse | None]


class OutputSet(Struct, frozen=True, array_like=True):
    """Outputs of one input.

    Attributes:
        mark: The digest that marks the input as completed.
        input_topic: The topic of the input; for a retry, its original topic.
    """

    group: str
    mark: bytes
    born_timestamp_ms: _Offset
    outputs: list[Output]
    input_topic: str = ""


class Action(Enum):
    """What the receiver of FORWARD_OUTPUTS does with the outputs."""

    CHECK = "check"  # report whether it would accept them
    STORE = "store"
    FIND = "find"  # report where they were stored earlier


class ForwardOutputs(Struct, frozen=True):
    """Request of FORWARD_OUTPUTS, from the broker group of the inputs to that of their outputs."""

    action: Action
    sets: list[OutputSet]


class ForwardResult(Struct, frozen=True):
    """Response of FORWARD_OUTPUTS.

    Attributes:
        outputs: The location of each output, or None if it is not stored.
        code, reason: The response code and the text of a refusal, for the consumer.
    """

    outputs: list[StoredSend | None] = []
    code: int = 0
    reason: str = ""


class BlockedOutputs(Struct, frozen=True, kw_only=True):
    """The oldest pending outputs for a topic of another broker group, which it has not accepted.

    The response of GET_BLOCKED_OUTPUTS is a list of these. They are the outputs of one input.

    Attributes:
        number: Identifies them in DROP_BLOCKED_OUTPUTS, whose request is this number, and whose
            response says whether they were still blocked.
        group: The consumer group of the input.
        unique_keys: The message id of each output that is not known to be stored.
        reason: The latest error.
    """

    number: int
    broker_name: str
    topic: str
    group: str
    unique_keys: list[str]
    reason: str


class JoinTopic(Struct, frozen=True):
    """Request of JOIN_DEDUP_PEERS. The response says whether the receiver stores such ids too."""

    topic: str
    broker_name: _BrokerName
    generation: _Offset = 0  # the base of its offsets


class TopicIds(Struct, frozen=True, array_like=True):
    """The next `count` digests of a lookup.

    Attributes:
        view: The digest of the sender's view of the topic.
        expires_ms: A time on the sender's clock by which the ids expire, if it stores them.
    """

    topic: str
    view: str
    expires_ms: _Time
    count: _QueueId


class IdQuery(Struct, frozen=True, array_like=True):
    """The sender, its clock and the topics of FIND_DEDUP_IDS. Older versions ignore this field."""

    broker_name: _BrokerName
    clock_ms: _Time
    topics: list[TopicIds]

    def __post_init__(self) -> None:
        if any(each.expires_ms <= self.clock_ms for each in self.topics):
            raise ValueError("the ids have expired")


def decode_query(text: str) -> IdQuery:
    """Decode `EXT_ID_QUERY`, or raise `MalformedBodyError`."""
    try:
        return json.decode(text, type=IdQuery)
    except (DecodeError, UnicodeError) as error:
        raise MalformedBodyError(f"malformed query for deduplication ids: {error}") from error


class FoundIds(Struct, frozen=True):
    """Response of FIND_DEDUP_IDS, whose request is a list of digests of ids.

    Attributes:
        stored: The messages that the broker group has stored under these ids, by digest.
        is_contested: Whether it is about to store a message under one of the ids.
        pointers: The broker groups that may have stored ids whose home it is.
        uncovered: By topic, those that may have stored any. A topic is absent if all may have.
    """

    stored: dict[bytes, StoredSend]
    is_contested: bool
    pointers: dict[bytes, list[str]] = {}
    uncovered: dict[str, list[str]] = {}


class HomeStep(Enum):
    """What the receiver of PREPARE_DEDUP_HOMES does before it reads its clock."""

    READ = "read"  # nothing
    JOIN = "join"  # become a peer
    COVER = "cover"  # read the clocks of its peers


class PrepareHomes(Struct, frozen=True):
    """Request of PREPARE_DEDUP_HOMES."""

    topic: str
    step: HomeStep


class CopyIds(Struct, frozen=True, kw_only=True):
    """Request of COPY_DEDUP_IDS, which copies one batch of ids to other broker groups.

    Attributes:
        target, topic_targets: As in `MoveMessages`.
        after: The `position` of the previous response, or 0.
        marks_only: Copy only the ids that mark inputs of ack-and-send as completed.
    """

    target: str
    topic_targets: dict[str, str] = {}
    after: Annotated[int, Meta(ge=0, lt=1 << 39)] = 0
    marks_only: bool = False


class CopiedIds(Struct, frozen=True):
    """Response of COPY_DEDUP_IDS. `position` is 0 if no ids are left."""

    position: int
    count: int
