"""What the application has done with one delivery of a message. No I/O."""

from __future__ import annotations

import datetime
import enum
import itertools
import os
import uuid
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, Protocol
from weakref import WeakValueDictionary, ref

import msgspec

from dledger.arguments import checked
from dledger.errors import InvalidParameterError
from dledger.jobs import Ending

if TYPE_CHECKING:
    from dledger.message.records import ReceivedMessage

_SET_ONCE: Final = (
    "rejection",
    "give_backs",
    "is_dead_letter",
    "is_uncounted",
    "receipt_change",
)

next_delivery_number: Final = itertools.count(1).__next__


class Phase(enum.Enum):
    """How far a delivery has got with regard to its `with` block."""

    DELIVERED = "delivered"  # to a handler, a loop or `poll`
    RECEIVED = "received"  # the application manages its lease
    RELEASED = "released"  # given back, because the application had not read it
    IN_BLOCK = "in block"
    BLOCK_SUCCEEDED = "block succeeded"
    BLOCK_FAILED = "block failed"  # its exception has been logged
    BLOCK_INTERRUPTED = "block interrupted"

    @property
    def is_after_block(self) -> bool:
        """Whether the block has ended."""
        return self in (Phase.BLOCK_SUCCEEDED, Phase.BLOCK_FAILED, Phase.BLOCK_INTERRUPTED)


class OutputPhase(enum.Enum):
    """How far `ack_and_send` has got with a received message."""

    INTERRUPTED = "interrupted"  # not started, cancelled, or failed with a transient error
    REJECTED = "rejected"  # failed, and would fail again with the same outputs
    RUNNING = "running"
    DONE = "done"


class RecordState(enum.Enum):
    """The state of an inbox record that is not committed."""

    PENDING = "pending"  # its transaction is open
    ROLLED_BACK = "rolled back"
    ABANDONED = "abandoned"  # left pending by a handler, or undone without the application's doing


class OutputState(msgspec.Struct, frozen=True):
    """The latest call of `ack_and_send` for a received message, with its outputs once done.

    Attributes:
        call_count: The number of calls so far, which tells two failures apart.
        outputs: The `Message` objects that were stored.
        refusal: The error, if the call had no effect and can be expected to succeed later.
    """

    phase: OutputPhase
    call_count: int
    outputs: tuple[Any, ...] = ()
    refusal: str = ""


class Rejection(msgspec.Struct, frozen=True, kw_only=True):
    """A consumer's instructions for a message that it failed to process. See `nack`."""

    delay_ms: int | None = None
    reason: str = ""
    dead_letter: bool = False
    ending: Ending = Ending.FAILED
    traceback: str = ""

    @classmethod
    @checked
    def of(
        cls, delay: float | datetime.timedelta | None, reason: object, dead_letter: bool
    ) -> Rejection:
        """Convert the arguments of `nack`, or raise `InvalidParameterError`."""
        seconds = delay.total_seconds() if isinstance(delay, datetime.timedelta) else delay
        if seconds is not None and not 0 <= seconds < 2**31:
            raise InvalidParameterError(f"a delay of {seconds} s is out of range")
        delay_ms = None if seconds is None else round(seconds * 1000)
        return cls(delay_ms=delay_ms, reason=str(reason or ""), dead_letter=dead_letter)


UNDONE: Final = Rejection(reason="its inbox record was not committed")


class DeliveryState(msgspec.Struct, weakref=True, eq=False):
    """The state that all copies of a delivered message share within a process, even pickled ones.

    Attributes:
        number: Orders the deliveries by their arrival in this process; 0 for a rebuilt message.
        group: The consumer group; empty for a rebuilt message.
        id: Identifies the delivery. Empty until the message is pickled or the process forks.
        rejection: The instructions given to `nack`, or None if it was not called.
        outputs: The state of `ack_and_send`, or None if it was not called.
        give_backs: The number of calls that ended a lease to get another delivery or a dead letter.
        is_dead_letter: `reject` has succeeded.
        records: The inbox records of the message that are not committed, by row id. It is replaced,
            never changed, because other threads read it.
        is_uncounted: The broker no longer counts this delivery toward the retry limit.
        receipt_change: The receipt handles before and after the delivery was uncounted.
        was_given_back: The broker has stated that the previous delivery did not end in a crash.
        crash_count: The attempts in a row whose leases have expired; -1 if there may be some.
        last_attempts: After a crash: 1 at the last attempt that the limit allows, more beyond it.
        is_give_back_requested: A method that gives it back was called, but may not have run.
        ignores_nack: Its leasing consumer has acknowledged it, or has left it to the application.
        settler_id: Identifies the consumer within this process; see `settler_of`. Pass it to the
            constructor only for a delivery that `list_for_forks` covers.
        phase: The progress of its `with` block.
        is_acked_implicitly: A handler or loop has acknowledged it by moving on.
        has_moved_on: Its handler has returned, or its loop has requested another message.
        has_failed: An exception has ended its handler, loop or block.
        reading_thread: The thread that first accessed a message from a loop or `poll`, or 0.
    """

    number: int = 0
    group: str = ""
    id: str = ""
    rejection: Rejection | None = None
    outputs: OutputState | None = None
    give_backs: int = 0
    is_dead_letter: bool = False
    records: dict[str, RecordState] | None = None
    is_uncounted: bool = False
    receipt_change: tuple[str, str] | None = None
    was_given_back: bool = False
    crash_count: int = 0
    last_attempts: int = 0
    is_give_back_requested: bool = False
    ignores_nack: bool = False
    settler_id: int = 0
    phase: Phase = Phase.DELIVERED
    is_acked_implicitly: bool = False
    has_moved_on: bool = False
    has_failed: bool = False
    reading_thread: int = 0

    def __post_init__(self) -> None:
        if not self.settler_id:
            _states.add(_IdentityRef(self, _states.discard))

    @property
    def awaits_outputs(self) -> bool:
        """Whether `ack_and_send` was called and has not succeeded."""
        return self.outputs is not None and self.outputs.phase is not OutputPhase.DONE

    @property
    def is_sending(self) -> bool:
        """Whether `ack_and_send` is running."""
        return self.outputs is not None and self.outputs.phase is OutputPhase.RUNNING

    @property
    def is_in_handler(self) -> bool:
        """Whether a handler got the message, which has had a block, and has not returned."""
        return not (self.reading_thread or self.has_moved_on)

    @property
    def is_acked_by_client(self) -> bool:
        """Whether the message's block, loop or handler has ended in success."""
        has_block_ended = self.phase is Phase.BLOCK_SUCCEEDED and not self.is_in_handler
        return self.is_acked_implicitly or has_block_ended

    def has_record(self, record: RecordState) -> bool:
        """Return whether an inbox record of the message is in the given state."""
        return record in (self.records or {}).values()

    def abandon_records(self) -> None:
        """Note that the handler has returned without committing its pending inbox records."""
        self.records = {
            identity: RecordState.ABANDONED if record is RecordState.PENDING else record
            for identity, record in (self.records or {}).items()
        }

    def merge(self, other: DeliveryState) -> None:
        """Add what another process has done with its copy of the message.

        Only newer values are written, so a stale copy cannot undo a concurrent update.
        """
        if _precedence(other.outputs) > _precedence(self.outputs):
            self.outputs = other.outputs
        if other.has_record(RecordState.ABANDONED) and not self.records:
            self.records = other.records
        for name in _SET_ONCE:
            if getattr(other, name) and not getattr(self, name):
                setattr(self, name, getattr(other, name))

    def __eq__(self, other: object) -> bool:
        """Take no part in the comparison of messages."""
        return other is None or isinstance(other, DeliveryState)

    __hash__ = None  # type: ignore[assignment]

    def __deepcopy__(self, memo: object) -> DeliveryState:
        return self

    def __reduce__(self) -> tuple[Callable[..., DeliveryState], tuple[Any, ...]]:
        _share(self)
        return _unpickle, msgspec.structs.astuple(self)


class Settler(Protocol):
    """The part of a consumer to which its messages report."""

    def enter(self, message: ReceivedMessage, state: DeliveryState) -> None:
        """Begin a `with` block."""

    def exit(
        self, message: ReceivedMessage, state: DeliveryState, error: BaseException | None
    ) -> None:
        """End a `with` block."""

    def on_nack(self, message: ReceivedMessage, state: DeliveryState) -> None:
        """Handle a call of `nack`."""

    def on_late_read(self, message: ReceivedMessage, state: DeliveryState) -> None:
        """Handle an access to a watched message that already has an outcome."""


# Messages refer to these by number, so that they stay plain data and keep no consumer alive.
_settlers: WeakValueDictionary[int, Settler] = WeakValueDictionary()


def register_settler(settler: Settler) -> int:
    """Return the `settler_id` for a consumer's messages."""
    _settlers[settler_id := next_delivery_number()] = settler
    return settler_id


def settler_of(state: DeliveryState) -> Settler | None:
    """Return the consumer of a delivery, or `None` if it is gone or in another process."""
    return _settlers.get(state.settler_id)


class _IdentityRef(ref[DeliveryState]):
    __slots__ = ()
    __hash__ = object.__hash__
    __eq__ = object.__eq__


_states: set[_IdentityRef] = set()  # all that are not listed; cheaper than `_shared`
_shared: WeakValueDictionary[str, DeliveryState] = WeakValueDictionary()  # by ID
_listed: WeakValueDictionary[int, set[Any]] = WeakValueDictionary()


def list_for_forks(deliveries: set[Any]) -> None:
    """Let a fork find the states of the deliveries that a set has then, by their `message`.

    That is cheaper than a weak reference to each. A delivery may leave once it has an outcome.
    """
    _listed[next_delivery_number()] = deliveries


def _share(state: DeliveryState) -> None:
    """Let a copy that returns from another process find a state."""
    state.id = state.id or uuid.uuid4().hex
    _shared.setdefault(state.id, state)


def _share_all() -> None:
    """Prepare a fork, which copies messages without pickling them."""
    states = [reference() for reference in _states.copy()]
    for listed in _listed.valuerefs():
        messages = [each.message for each in list(listed() or ())]  # `list` is atomic
        states += [object.__getattribute__(each, "delivery_state") for each in messages]  # no read
    for state in states:
        if state is not None and not state.id:
            _share(state)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_share_all, after_in_child=_settlers.clear)


def _unpickle(*fields: Any) -> DeliveryState:
    """Return this process's state, with what another process has done to the copy."""
    copy = DeliveryState(*fields)
    copy.number = copy.number and next_delivery_number()
    copy.settler_id = 0
    state = _shared.setdefault(copy.id, copy)
    state.merge(copy)
    return state


def _precedence(outputs: OutputState | None) -> tuple[bool, int]:
    """Rank a success above any other call, and a later call above an earlier one."""
    if outputs is None:
        return False, 0
    return outputs.phase is OutputPhase.DONE, outputs.call_count
