"""The leased messages whose `ack_and_send` has not succeeded. No I/O."""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Iterable
from typing import Final

from dledger.message import ReceivedMessage

COUNT_MAX: Final = 100_000

_Position = tuple[str, int, int, int]


class UnsentInputs:
    """A set that recognizes a message in any copy of its object. Thread-safe.

    A message that goes to another consumer is never discarded, so the oldest entries give way.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._positions: OrderedDict[_Position, None] = OrderedDict()

    def __contains__(self, message: ReceivedMessage) -> bool:
        return bool(self._positions) and _position(message) in self._positions

    def add(self, message: ReceivedMessage) -> None:
        """Record a call."""
        with self._lock:
            self._positions[_position(message)] = None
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
