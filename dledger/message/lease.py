"""What has happened to one delivery of a simple or lite consumer. No I/O."""

from __future__ import annotations

import uuid
from collections.abc import Callable
from typing import Any
from weakref import WeakValueDictionary

import msgspec


class Lease(msgspec.Struct, weakref=True):
    """The state that all copies of a message share within a process, even pickled ones.

    Attributes:
        id: Identifies the delivery. Empty until the message is first pickled.
        give_backs: The number of calls that asked for another delivery or for a dead letter.
        is_dead_letter: `reject` has succeeded.
        is_rolled_back: An inbox has undone the handler's work without raising an error.
        received_s: The time of the delivery, on the clock of the consumer's event loop.
    """

    id: str = ""
    give_backs: int = 0
    is_dead_letter: bool = False
    is_rolled_back: bool = False
    received_s: float = 0.0

    def __deepcopy__(self, memo: object) -> Lease:
        return self

    def __reduce__(self) -> tuple[Callable[..., Lease], tuple[Any, ...]]:
        self.id = self.id or uuid.uuid4().hex
        _pickled[self.id] = self
        return _unpickle, msgspec.structs.astuple(self)


_pickled: WeakValueDictionary[str, Lease] = WeakValueDictionary()


def _unpickle(*fields: Any) -> Lease:
    """Return this process's lease, with what another process has done to the copy."""
    copy = Lease(*fields)
    lease = _pickled.setdefault(copy.id, copy)
    lease.is_rolled_back |= copy.is_rolled_back
    return lease
