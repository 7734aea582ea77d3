"""Bodies of the requests of pop consumers: batches, assignments, request modes and bindings."""

from __future__ import annotations

import base64
import binascii
from collections.abc import Sequence
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct, field

from dledger.errors import MalformedBodyError, RemoteProtocolError
from dledger.jobs import Ending
from dledger.message.binding_rules import BindingRule
from dledger.model import MessageQueue
from dledger.remoting.bodies.codec import decode_json

ACKS_MAX = 4096
_BITS_TEXT_MAX = 4096
BINDINGS_MAX: Final = 1024  # of one queue to one exchange
CHANGES_MAX: Final = 256
CARRIED_MAX: Final = 64
# The results of a lease change, other than its new pop time.
CHANGE_REFUSED: Final = 0
CHANGE_UNKNOWN: Final = -1

_Unsigned = Annotated[int, msgspec.Meta(ge=0)]
_Bitmap = Annotated[str, Meta(pattern=r"^[1-9a-f][0-9a-f]{0,255}\Z")]


class BatchAckEntry(Struct, kw_only=True):
    """Acknowledgement of messages of one queue that were popped together.

    Bit n of `bits` acknowledges the message at queue offset `start` + n.
    """

    group: str = field(name="c")
    topic: str = field(name="t")
    retry_mark: str = field(name="r", default="0")
    start: int = field(name="so")
    queue_id: int = field(name="q")
    revive_queue: int = field(name="rq", default=0)
    pop_ms: int = field(name="pt")
    invisible_ms: int = field(name="it", default=0)
    bits: str = field(name="b")

    def bitmap(self) -> bytes:
        """Return the decoded bitmap, least significant bit first.

        Raises:
            MalformedBodyError: `bits` is too long or is not base64.
        """
        if len(self.bits) > _BITS_TEXT_MAX:
            raise MalformedBodyError(
                f"bit set of {len(self.bits)} characters exceeds the limit of {_BITS_TEXT_MAX}"
            )
        try:
            return base64.b64decode(self.bits, validate=True)
        except (ValueError, binascii.Error) as exc:
            raise MalformedBodyError(f"bit set {self.bits[:64]!r} is not base64") from exc


class BatchAck(Struct, kw_only=True):
    """Body of a BATCH_ACK_MESSAGE request."""

    broker_name: str = field(name="brokerName", default="")
    acks: list[BatchAckEntry] = []


class Outcome(Struct, frozen=True, array_like=True):
    """What a consumer states about an attempt when it changes the lease (dledger extension).

    Attributes:
        ending, reason, traceback: How and why the attempt has ended.
        is_isolated: If not None, the message is running: alone in its process, or not.
        is_renewed: The consumer renews its leases, so one that has expired was no timeout.
    """

    ending: Ending = Ending.UNKNOWN
    reason: str = ""
    traceback: str = ""
    is_isolated: bool | None = None
    is_renewed: bool = False


class LeaseChange(Struct, frozen=True, array_like=True):
    """One item of CHANGE_LEASES (dledger extension).

    Attributes:
        queue_id, start, pop_ms, offset: From the message's receipt handle.
        invisible_ms: The new lease duration.
        is_release: Also undo the count of the delivery, as RELEASE_POPPED does.
        outcome: Brokers before version 0.4 ignore it.
    """

    queue_id: _Unsigned
    start: _Unsigned
    pop_ms: _Unsigned
    offset: _Unsigned
    invisible_ms: int
    is_release: bool
    outcome: Outcome | None = None


class CarriedAcks(Struct, frozen=True, array_like=True):
    """The field EXT_ACKS of a pop (dledger extension).

    Attributes:
        id: Identifies them in ACKS_CONFIRMED.
        runs: The queue ID, start and pop time of receipt handles, each with a hexadecimal bitmap.
    """

    id: _Unsigned
    runs: Annotated[
        list[tuple[_Unsigned, _Unsigned, _Unsigned, _Bitmap]],
        Meta(min_length=1, max_length=CARRIED_MAX),
    ]


class QueryAssignment(Struct, kw_only=True):
    """QUERY_ASSIGNMENT: a consumer requests its queue assignment."""

    topic: str
    group: str = field(name="consumerGroup")
    client_id: str = field(name="clientId")
    strategy: str = field(name="strategyName", default="AVG")
    message_model: str = field(name="messageModel", default="CLUSTERING")


class QueueJson(Struct, kw_only=True, frozen=True):
    """JSON form of a message queue."""

    topic: str
    broker_name: str = field(name="brokerName")
    queue_id: int = field(name="queueId")


class Assignment(Struct, kw_only=True, frozen=True):
    """An assigned queue and its mode, PULL or POP. Queue id -1 means all queues of the broker."""

    mode: str
    queue: QueueJson = field(name="messageQueue")


class Assignments(Struct, kw_only=True):
    """Response to QUERY_ASSIGNMENT. With `None`, the consumer keeps its current assignment."""

    assignments: list[Assignment] | None = field(name="messageQueueAssignments", default=None)


class RequestMode(Struct, kw_only=True):
    """Body of SET_MESSAGE_REQUEST_MODE, which switches a consumer group to PULL or POP mode."""

    topic: str
    group: str = field(name="consumerGroup")
    mode: str
    share_queue_count: int = field(name="popShareQueueNum", default=0)


def decode_batch_ack(data: bytes) -> BatchAck:
    """Decode a batch of acknowledgements.

    Raises:
        MalformedBodyError: It is malformed, or has more than 4,096 entries.
    """
    body = decode_json(data, BatchAck)
    if len(body.acks) > ACKS_MAX:
        raise MalformedBodyError(
            f"the batch has {len(body.acks)} acknowledgements; the limit is {ACKS_MAX}"
        )
    return body


def encode_batch_ack(broker_name: str, acks: Sequence[BatchAckEntry]) -> bytes:
    """Encode the body of BATCH_ACK_MESSAGE."""
    return msgspec.json.encode(BatchAck(broker_name=broker_name, acks=list(acks)))


def encode_lease_changes(changes: Sequence[LeaseChange]) -> bytes:
    """Encode the request body of CHANGE_LEASES."""
    return msgspec.json.encode(changes)


def decode_lease_changes(data: bytes) -> list[LeaseChange]:
    """Decode the request body of CHANGE_LEASES, or raise `MalformedBodyError`."""
    try:
        changes = msgspec.json.decode(data, type=list[LeaseChange])
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise MalformedBodyError(f"invalid lease changes: {error}") from error
    if not 1 <= len(changes) <= CHANGES_MAX:
        raise MalformedBodyError(f"{len(changes)} lease changes: expected 1 to {CHANGES_MAX}")
    return changes


def decode_outcome(text: str) -> Outcome | None:
    """Decode the field EXT_ATTEMPT, or raise `MalformedBodyError`."""
    try:
        return msgspec.json.decode(text, type=Outcome) if text else None
    except (msgspec.DecodeError, UnicodeError) as error:
        raise MalformedBodyError(f"invalid outcome of an attempt: {error}") from error


def encode_change_results(results: Sequence[int]) -> bytes:
    """Encode the response body of CHANGE_LEASES, which has a result for each change."""
    return msgspec.json.encode(results)


def decode_change_results(data: bytes, count: int) -> list[int]:
    """Decode the results of `count` lease changes, or raise `RemoteProtocolError`."""
    try:
        results = msgspec.json.decode(data, type=list[int])
    except (msgspec.DecodeError, UnicodeError) as error:
        raise RemoteProtocolError(f"invalid results of lease changes: {error}") from error
    if len(results) != count:
        raise RemoteProtocolError(f"{len(results)} results of lease changes: expected {count}")
    return results


def decode_query_assignment(data: bytes) -> QueryAssignment:
    """Decode the body of QUERY_ASSIGNMENT."""
    return decode_json(data, QueryAssignment)


def encode_assignments(queues: Sequence[MessageQueue] | None, mode: str) -> bytes:
    """Encode the QUERY_ASSIGNMENT response. `None` means that no assignment is available yet."""
    if queues is None:
        return b"{}"
    entries = [
        Assignment(
            mode=mode,
            queue=QueueJson(
                topic=queue.topic, broker_name=queue.broker_name, queue_id=queue.queue_id
            ),
        )
        for queue in queues
    ]
    return msgspec.json.encode(Assignments(assignments=entries))


def decode_request_mode(data: bytes) -> RequestMode:
    """Decode SET_MESSAGE_REQUEST_MODE."""
    return decode_json(data, RequestMode)


def encode_request_mode(mode: RequestMode) -> bytes:
    """Encode the body of SET_MESSAGE_REQUEST_MODE."""
    return msgspec.json.encode(mode)


class BindingChange(Struct, frozen=True, kw_only=True, rename="camel", omit_defaults=True):
    """The request body of CHANGE_BINDINGS (dledger extension). An empty change only reads.

    Attributes:
        add, remove: The rules to add and to remove.
        takes_over: Start routing even if the queue's workers read the exchange's topic themselves.
            `add` must then be complete, because messages that match no rule are skipped.
        from_start: The rules are copied from other broker groups. If routing starts, begin at the
            oldest message instead of the next one.
        since: To undo a removal, the `offsets` of its response. `add` then applies from there on.
    """

    add: list[BindingRule] = []
    remove: list[BindingRule] = []
    takes_over: bool = False
    from_start: bool = False
    since: list[Annotated[int, Meta(ge=0)]] = []


class BindingState(Struct, frozen=True, kw_only=True, rename="camel"):
    """The response body of CHANGE_BINDINGS.

    Attributes:
        rules: None unless the broker routes.
        topic_id: Changes when the exchange's topic is created again. 0 from earlier releases.
        offsets: How far each queue of the exchange's topic was routed before the request.
    """

    rules: list[BindingRule] | None = None
    topic_id: int = 0
    offsets: list[int] = []


def decode_binding_change(data: bytes) -> BindingChange:
    """Decode the request body of CHANGE_BINDINGS.

    Raises:
        MalformedBodyError: The body is invalid.
    """
    try:
        return msgspec.json.decode(data or b"{}", type=BindingChange)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise MalformedBodyError(f"invalid change of bindings: {error}") from error


_decode_carried = msgspec.json.Decoder(CarriedAcks).decode


def decode_carried_acks(text: str) -> CarriedAcks:
    """Decode the field EXT_ACKS of a pop, or raise `MalformedBodyError`."""
    try:
        return _decode_carried(text)
    except (msgspec.DecodeError, UnicodeError) as error:
        raise MalformedBodyError(f"malformed acknowledgements in a pop: {error}") from error
