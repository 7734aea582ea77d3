"""The exception hierarchy, rooted at `DLedgerError`.

Every error states whether the failed operation may still take effect (`definite`) and whether a
retry may succeed (`retryable`). The client's retry policy, the CLI's exit code and the consistency
checkers all rely on `definite`.

Errors expose their details as attributes. Where there is a remedy, the message ends with it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import Enum
from typing import ClassVar, Final, Self

from dledger.codes import Refusal, ResponseCode


class DLedgerError(Exception):
    """Base class of all dledger errors.

    Attributes:
        definite: True if the operation certainly did not and will not take effect. False if the
            outcome is unknown.
        retryable: True if the same request may succeed later or on another server.
        response_code: The code with which a server reports this error.
        refusal: Why a server refused the request, if the code alone does not tell. Otherwise None.
        advised_count: The batch size that the server advises, or 0.
    """

    definite: ClassVar[bool] = False
    retryable: ClassVar[bool] = False
    response_code: ClassVar[ResponseCode] = ResponseCode.SYSTEM_ERROR
    refusal: Refusal | None = None
    advised_count: int = 0

    def because(self, refusal: Refusal | None, advised_count: int = 0) -> Self:
        """Set the reason for the refusal, and return the error."""
        self.refusal, self.advised_count = refusal, advised_count
        return self

    def __reduce__(self) -> tuple[object, ...]:
        """Pickle the text and attributes, since subclasses have constructors of their own."""
        return _unpickle, (type(self), self.args), vars(self)


def _unpickle(kind: type[DLedgerError], arguments: tuple[object, ...]) -> DLedgerError:
    error = kind.__new__(kind)
    error.args = arguments
    return error


class ConfigError(DLedgerError):
    """A setting is missing, unknown or invalid.

    Attributes:
        field: The setting's name.
        value: The refused value.
        rule: The rule that the value violates.
    """

    definite = True

    def __init__(self, field: str, value: object, rule: str) -> None:
        super().__init__(f"{field} = {value!r}: {rule}")
        self.field = field
        self.value = value
        self.rule = rule


# --- protocol -----------------------------------------------------------------------------------


class ProtocolError(DLedgerError):
    """A violation of the remoting or Raft protocol."""


class LocalProtocolError(ProtocolError):
    """A bug or misuse of the API would have violated the protocol. Nothing was sent.

    Examples are an `async` handler for a blocking consumer, or a blocking call on the client's own
    thread.
    """

    definite = True


class RemoteProtocolError(ProtocolError):
    """The peer violated the protocol, and its connection is closed."""


class FrameTooLargeError(RemoteProtocolError):
    """A frame's declared size exceeds the limit. No memory was allocated for the frame."""

    def __init__(self, size_bytes: int, limit_bytes: int) -> None:
        super().__init__(f"frame of {size_bytes} bytes exceeds the limit of {limit_bytes}")
        self.size_bytes = size_bytes
        self.limit_bytes = limit_bytes


class MalformedBodyError(RemoteProtocolError):
    """A complete frame has a body that is invalid for its request or response.

    The request had no effect, and the connection stays open.
    """

    definite = True
    response_code = ResponseCode.INVALID_PARAMETER


# --- store --------------------------------------------------------------------------------------


class StoreError(DLedgerError):
    """Base class of errors of the local disk and the data on it."""


class OffsetOutOfRangeError(StoreError):
    """A read requested an offset outside the stored range. Seek to an offset within it.

    Attributes:
        requested: The requested offset.
        offset_min: The offset of the oldest retained message.
        offset_max: The offset that the next message will get.
    """

    definite = True
    response_code = ResponseCode.PULL_OFFSET_MOVED

    def __init__(self, requested: int, offset_min: int, offset_max: int) -> None:
        super().__init__(
            f"offset {requested} is outside the stored range [{offset_min}, {offset_max})"
        )
        self.requested = requested
        self.offset_min = offset_min
        self.offset_max = offset_max


class Corruption(Enum):
    """The kind of damage found in a stored record."""

    TRUNCATED_HEADER = "truncated header"
    TRUNCATED_BODY = "truncated body"
    BAD_MAGIC = "bad magic"
    BAD_LENGTH = "bad length"
    BAD_CHECKSUM = "bad checksum"
    BAD_SEQUENCE = "log index or term out of sequence"
    MISSING_SEGMENT = "missing segment"


class CorruptRecordError(StoreError):
    """A stored record is damaged, and the damage is not a torn write at the end of the log.

    It could not be repaired, so the replica refuses to serve and must be rebuilt from its peers.
    """

    def __init__(self, path: str, physical_offset: int, reason: Corruption) -> None:
        super().__init__(
            f"corrupt record in {path} at physical offset {physical_offset}: {reason.value}; "
            "this replica must be rebuilt from its peers"
        )
        self.path = path
        self.physical_offset = physical_offset
        self.reason = reason


class RepairPendingError(StoreError):
    """A read found damage that the replica is repairing."""

    retryable = True


class StoreClosedError(StoreError):
    """The store is closed. Nothing was written."""

    definite = True


class DataDirectoryLockedError(StoreError):
    """Another process is using the data directory."""

    definite = True


class DiskFullError(StoreError):
    """The disk is full. Nothing was written. Reads continue; writes resume once there is space."""

    definite = True
    retryable = True
    response_code = ResponseCode.SERVICE_NOT_AVAILABLE


class DiskFailureError(StoreError):
    """A write or sync failed. The state of the disk is unknown, so the replica stops."""


# --- replication --------------------------------------------------------------------------------


class ReplicationError(DLedgerError):
    """Base class of Raft errors, such as a proposal that was not confirmed as committed."""

    response_code = ResponseCode.SERVICE_NOT_AVAILABLE


class NotLeaderError(ReplicationError):
    """This replica is not the leader, or is a new leader not yet ready. Nothing was proposed."""

    definite = True
    retryable = True

    def __init__(self, leader_id: str | None = None, term: int = 0) -> None:
        super().__init__(f"not the leader of term {term}; leader: {leader_id or 'unknown'}")
        self.leader_id = leader_id
        self.term = term


class ProposalRejectedError(ReplicationError):
    """The proposal was refused, or another entry was committed at its log index."""

    definite = True
    retryable = True
    response_code = ResponseCode.SYSTEM_BUSY


class TransferFailedError(ReplicationError):
    """Leadership was not transferred because no follower was ready. The leader is unchanged."""

    definite = True
    retryable = True
    response_code = ResponseCode.SYSTEM_BUSY


class ChangeRefusedError(ReplicationError):
    """A membership change was refused. The message gives the reason."""

    definite = True
    response_code = ResponseCode.NO_PERMISSION


class PeerRefusedError(ReplicationError):
    """Another replica refused this replica's connection, possibly only temporarily."""

    definite = True
    retryable = True


class ReplicaRemovedError(ReplicationError):
    """This replica was removed from its broker group and has stopped participating."""

    definite = True


class ReplicaReplacedError(ReplicationError):
    """This replica's data directory was replaced. The replica must be rebuilt from its peers."""

    definite = True


class ForeignReplicaError(ReplicationError):
    """This replica's data belongs to another restore or installation of its broker group."""

    definite = True


class ReplicaSupersededError(ReplicationError):
    """A forced switch has continued the broker group without a part of this replica's log.

    At its next start, the replica exports the messages in that part and rejoins the broker group.
    """

    definite = True


class LeadershipLostError(ReplicationError):
    """Leadership was lost while the proposal was in flight. It may still be committed."""

    retryable = True
    response_code = ResponseCode.SYSTEM_ERROR


class CommitTimeoutError(ReplicationError):
    """No majority confirmed the proposal in time. It may still be committed."""

    retryable = True
    response_code = ResponseCode.SYSTEM_ERROR


# --- refused requests --------------------------------------------------------------------------


class RequestError(DLedgerError):
    """Base class of errors with which a broker or nameserver refuses a request without effect."""

    definite = True


class TopicNotFoundError(RequestError):
    """The topic does not exist and cannot be created automatically."""

    response_code = ResponseCode.TOPIC_NOT_EXIST


class GroupNotFoundError(RequestError):
    """The consumer group does not exist."""

    response_code = ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST


class PermissionDeniedError(RequestError):
    """The operation is not permitted on the topic or consumer group."""

    response_code = ResponseCode.NO_PERMISSION


class MessageRejectedError(RequestError):
    """A message is too large, has an invalid name or is malformed."""

    response_code = ResponseCode.MESSAGE_ILLEGAL


class StaleSequenceError(RequestError):
    """A send's sequence number is lower than that of a send already stored from its producer.

    Nothing was stored.
    """

    response_code = ResponseCode.MESSAGE_ILLEGAL


class InvalidParameterError(RequestError):
    """A field of the request is missing or out of range."""

    response_code = ResponseCode.INVALID_PARAMETER


class ArgumentTypeError(InvalidParameterError, ConfigError, TypeError):
    """An argument or a setting has the wrong type."""

    def __init__(self, field: str, value: object, rule: str) -> None:
        super().__init__(field, value, rule)
        self.args = (f"invalid {field}: {rule}",)  # without the value, which may be a secret


class NotFoundError(RequestError):
    """The requested item does not exist."""

    response_code = ResponseCode.QUERY_NOT_FOUND


class FlowControlError(RequestError):
    """A server or a producer reached the limit named in the message. Slow down and try again."""

    retryable = True
    response_code = ResponseCode.SYSTEM_BUSY


# --- client -------------------------------------------------------------------------------------


class ClientError(DLedgerError):
    """Base class of errors raised by producers, consumers and admin clients."""


class ClientClosedError(ClientError):
    """The client is closed, was never started, or was started before a fork.

    `definite` is set per instance. It is False if the client was closed with a request in flight,
    which may still take effect. Otherwise nothing was sent.
    """

    definite = True

    def __init__(self, text: str = "", *, definite: bool = True) -> None:
        super().__init__(text)
        self.definite = definite  # type: ignore[misc]


class RouteNotFoundError(ClientError):
    """No nameserver knows a broker or a writable queue for the topic. Nothing was sent."""

    definite = True
    retryable = True


class ConnectFailedError(ClientError):
    """No server could be reached, or a broker group has no leader. Nothing was sent."""

    definite = True
    retryable = True


class NotAdmittedError(ConnectFailedError):
    """Authentication failed: the credentials, or the client's or server's certificate, are invalid.

    Also raised if the client uses TLS and the server does not. Nothing was sent, and retrying does
    not help.
    """

    retryable = False


class ConnectionLostError(ClientError):
    """The connection was lost after the request was written. The request may have taken effect."""

    retryable = True


class RequestTimeoutError(ClientError):
    """No response arrived before the deadline. The request may have taken effect."""

    retryable = True


class HandlerTimeoutError(ClientError):
    """A handler has run for longer than `handler_timeout_s`. Its message is retried."""

    def __init__(self, limit_s: float) -> None:
        super().__init__(f"the handler has reached its time limit of {limit_s:g} s")


class MessageDecodeError(ClientError):
    """A message's body is not a value of its handler's type. It becomes a dead letter at once."""

    definite = True


class BrokerResponseError(ClientError):
    """A server responded with an error code.

    Attributes:
        code: The response code.
        remark: The server's explanation.
        address: The server's address, or empty if unknown.
        definite: True if the server refused the request before it had any effect.
    """

    def __init__(self, code: int, remark: str, *, address: str = "", definite: bool = True) -> None:
        try:
            name = ResponseCode(code).name
        except ValueError:
            name = "code"
        super().__init__(f"{name} ({code}) from {address or 'server'}: {remark or 'no reason'}")
        self.code = code
        self.remark = remark
        self.address = address
        self.definite = definite  # type: ignore[misc]


class NotPermittedError(BrokerResponseError, PermissionDeniedError):
    """The user lacks a permission, or the topic or consumer group forbids the operation."""


class TooLateToRecallError(BrokerResponseError, NotFoundError):
    """A delayed message cannot be recalled because it was already delivered or recalled."""


RECORDED: Final = "; the change is recorded, and is sent to it when it returns"


class PartlyDoneError(ClientError):
    """A change succeeded in some broker groups or queues and failed in others. Retrying is safe.

    Attributes:
        done: Names of the targets in which the change succeeded.
        failures: The error of each remaining target, by name.
        recorded: Those of them that will get a deletion when they return.
    """

    def __init__(
        self,
        done: Sequence[str],
        failures: Mapping[str, DLedgerError],
        recorded: Sequence[str] = (),
    ) -> None:
        reasons = "; ".join(
            f"not in {target}: {error}{RECORDED if target in recorded else ''}"
            for target, error in failures.items()
        )
        super().__init__(f"done in {', '.join(done)}, but {reasons}")
        self.done = tuple(done)
        self.failures = dict(failures)
        self.recorded = tuple(recorded)


class ReceiptHandleError(ClientError):
    """The receipt handle, with which a received message is acknowledged, is no longer valid.

    The message was delivered again, or its lease was changed through another copy of the message.
    `definite` is set per instance. It is False if an earlier attempt of the same operation may have
    taken effect and thereby invalidated the handle.
    """

    definite = True


class QueueLostError(ClientError):
    """A push consumer no longer owns the queue of a message, so it cannot acknowledge the message.

    `definite` is set per instance. It is False if an earlier attempt may have taken effect.
    """

    definite = True


class SendFailedError(ClientError):
    """A send failed after one or more attempts. `__cause__` is the last attempt's error.

    Attributes:
        attempts: Total number of attempts.
        outcome_unknown_attempts: Number of attempts that may have stored the message.
        definite: True if every attempt was refused or never sent, so the message is not stored and
            never will be. False if an attempt may still take effect.
    """

    retryable = True

    def __init__(self, reason: str, *, attempts: int, outcome_unknown_attempts: int) -> None:
        fate = "it may be stored" if outcome_unknown_attempts else "it was not stored"
        super().__init__(f"send gave up after {attempts} attempts, {fate}: {reason}")
        self.attempts = attempts
        self.outcome_unknown_attempts = outcome_unknown_attempts
        self.definite = outcome_unknown_attempts == 0  # type: ignore[misc]


class DeadLetteredError(DLedgerError):
    """The result of a Celery or Taskiq task that became a dead letter. A replay replaces it."""


class InvariantError(DLedgerError):
    """An internal invariant was violated: a bug in dledger. Never caught; it ends the process."""


def invariant(condition: object, text: str, **values: object) -> None:
    """Raise `InvariantError` unless the condition holds. Unlike `assert`, this ignores `-O`.

    Use it only to detect bugs, never to validate input from the network or the disk.
    """
    if not condition:
        facts = " ".join(f"{name}={value!r}" for name, value in values.items())
        raise InvariantError(f"{text} {facts}".rstrip())
