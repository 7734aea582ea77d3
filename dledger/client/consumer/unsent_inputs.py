"""The messages whose `ack_and_send` has not succeeded. No I/O."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from typing import Final, NamedTuple

from dledger.client.consumer.ack_and_send import input_id
from dledger.message import ReceivedMessage
from dledger.message.delivery_state import DeliveryState, next_delivery_number

COUNT_MAX: Final = 100_000

# A rebuilt message shares at least its position in the log with the input, and a retry its ID.
_Key = tuple[str, int, int, int] | str
_Keys = tuple[_Key, _Key]


class _Call(NamedTuple):
    state: DeliveryState
    called_at: int  # above the numbers of all deliveries that had arrived by then


class _Calls:
    """The latest call for each of the last `COUNT_MAX` pairs of a group and an input.

    Threads need no lock, which a fork could inherit in the locked state: each key is independent.
    """

    def __init__(self) -> None:
        self._calls: OrderedDict[tuple[str, _Key], _Call] = OrderedDict()

    def __bool__(self) -> bool:
        return bool(self._calls)

    def get(self, group: str, keys: _Keys) -> _Call | None:
        found = filter(None, (self._calls.get((group, key)) for key in keys))
        return max(found, key=lambda call: call.called_at, default=None)

    def put(self, group: str, keys: _Keys, call: _Call) -> None:
        for key in keys:
            self._calls[group, key] = call
        while len(self._calls) > len(keys) * COUNT_MAX:
            self._calls.popitem(last=False)

    def remove(self, group: str, keys: _Keys) -> None:
        for key in keys:
            self._calls.pop((group, key), None)


# The calls of all consumers, also under the empty group name. Only a success removes one, because
# an inbox may still be working on a message that has been delivered again.
_latest: Final = _Calls()


def latest_call(message: ReceivedMessage) -> DeliveryState | None:
    """Return the state of the group's latest call, even with a rebuilt copy or another delivery."""
    own = message.delivery_state
    call = _latest.get(own.group if own else "", _keys(message)) if _latest else None
    return call and call.state


class UnsentInputs:
    """One consumer's calls, by input. Thread-safe.

    This finds a call that was made with another object than the delivered one: a message that the
    application has rebuilt from its fields, or has kept from an earlier delivery. A message that
    goes to another consumer is never discarded, so the oldest entries give way.

    Attributes:
        is_used: Whether a call was ever added. If not, a consumer's hot path skips this table.
    """

    def __init__(self, group: str) -> None:
        self.is_used = False
        self._group = group
        self._calls = _Calls()

    def state_of(self, message: ReceivedMessage) -> DeliveryState | None:
        """Return the state that records a message's call, or its own if there was no call."""
        own = message.delivery_state
        if not self._calls or (own is not None and own.outputs is not None):
            return own
        found = self._calls.get(self._group, _keys(message))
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
        keys, call = _keys(message), _Call(state, next_delivery_number())
        self._calls.put(self._group, keys, call)
        for group in (self._group, ""):
            _latest.put(group, keys, call)

    def record_success(self, message: ReceivedMessage, state: DeliveryState) -> None:
        """Forget the calls for an input whose outputs the call with `state` has stored."""
        keys = _keys(message)
        self._calls.remove(self._group, keys)
        for group in (self._group, ""):
            if (call := _latest.get(group, keys)) and call.state is state:
                _latest.remove(group, keys)

    def discard(self, messages: Iterable[ReceivedMessage]) -> None:
        """Forget the calls for messages that have been delivered again."""
        for message in messages if self._calls else ():
            self._calls.remove(self._group, _keys(message))


def _keys(message: ReceivedMessage) -> _Keys:
    position = message.broker_name, message.physical_offset, message.queue_id, message.queue_offset
    return position, input_id(message)
