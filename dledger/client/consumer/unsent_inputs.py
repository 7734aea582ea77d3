"""The messages whose `ack_and_send` has not succeeded. No I/O."""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Iterable
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

from dledger.message import ReceivedMessage
from dledger.message.delivery_state import DeliveryState, next_delivery_number

COUNT_MAX: Final = 100_000

_Position = tuple[str, int, int, int]


class _Entry(NamedTuple):
    state: DeliveryState
    called_at: int  # above the numbers of all deliveries that had arrived by then


# The latest calls of all consumers by group, and of any group under the empty name.
_latest: WeakValueDictionary[tuple[str, _Position], DeliveryState] = WeakValueDictionary()


def latest_call(message: ReceivedMessage) -> DeliveryState | None:
    """Return the state of the group's latest call, even with a rebuilt copy or another delivery."""
    own = message.delivery_state
    return _latest.get((own.group if own else "", _position(message)))


class UnsentInputs:
    """The calls by their input's position in the log. Thread-safe.

    This finds a call for a message that the application has rebuilt from its fields, and that
    therefore does not share the delivery's state. A message that goes to another consumer is never
    discarded, so the oldest entries give way.

    Attributes:
        is_used: Whether a call was ever added. If not, a consumer's hot path skips this table.
    """

    def __init__(self, group: str) -> None:
        self.is_used = False
        self._group = group
        self._lock = threading.Lock()
        self._positions: OrderedDict[_Position, _Entry] = OrderedDict()

    def state_of(self, message: ReceivedMessage) -> DeliveryState | None:
        """Return the state that records a message's call, or its own if there was no call."""
        own = message.delivery_state
        if not self._positions or (own is not None and own.outputs is not None):
            return own
        found = self._positions.get(_position(message))
        if found is None:
            return own
        # A consumer that works for another one sees no `receive`, which would discard the call.
        is_later = own is not None and found.state.number != own.number > found.called_at
        return own if is_later else found.state

    def awaits_outputs(self, message: ReceivedMessage) -> bool:
        """Return whether a call for a message, or for any copy, has not succeeded."""
        state = self.state_of(message)
        return state is not None and state.awaits_outputs

    def add(self, message: ReceivedMessage, state: DeliveryState) -> None:
        """Record a call, unless an earlier one for this delivery has succeeded."""
        if not state.awaits_outputs:
            return
        self.is_used = True
        position = _position(message)
        with self._lock:
            _latest[self._group, position] = _latest["", position] = state
            self._positions[position] = _Entry(state, next_delivery_number())
            if len(self._positions) > COUNT_MAX:
                self._positions.popitem(last=False)

    def discard(self, messages: Iterable[ReceivedMessage]) -> None:
        """Forget messages that are acknowledged, or have been delivered again."""
        if self._positions:
            with self._lock:
                for message in messages:
                    self._positions.pop(_position(message), None)


def _position(message: ReceivedMessage) -> _Position:
    return message.broker_name, message.physical_offset, message.queue_id, message.queue_offset
