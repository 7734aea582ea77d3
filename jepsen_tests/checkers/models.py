"""Sequential models for the linearizability search.

Each docstring lists the model's operations as `f` [args] -> result, after the fields of `Call`. An
object starts in the state `initial`. In an `ok` call, a result of None is a real value; only
indeterminate calls have unknown results.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Sequence
from types import MappingProxyType
from typing import Any, Final

from jepsen_tests.checkers.log_store import NEVER
from jepsen_tests.checkers.search import Model, Operation


def _fits(operation: Operation, result: Any) -> bool:
    return operation.optional or operation.result == result


def _frozen(value: Any) -> Hashable:
    """Return a hashable copy of a decoded JSON value."""
    if isinstance(value, list | tuple):
        return tuple(_frozen(item) for item in value)
    if isinstance(value, dict):
        return tuple(sorted((key, _frozen(item)) for key, item in value.items()))
    return value  # type: ignore[no-any-return]


class Register:
    """A register: `read` -> value, `write` [new], `cas` [old, new] -> success."""

    initial: Hashable = None

    def step(self, state: Any, operation: Operation) -> Iterable[Hashable]:
        """Yield the states that can follow `operation`."""
        args = [_frozen(arg) for arg in operation.args]
        match operation.f:
            case "read" if operation.optional or _frozen(operation.result) == state:
                yield state
            case "write":
                yield args[0]
            case "cas":
                did = state == args[0]
                if _fits(operation, did):
                    yield args[1] if did else state


class Lock:
    """A lock with increasing fencing tokens. The state is (owner or None, newest token).

    Operations: `acquire` [owner] -> token or None, `release` [owner, token] -> success, `expire`,
    `holder` -> owner, and `guarded` [token] -> accepted, a write that requires the newest token.
    """

    initial: Hashable = (None, 0)

    def step(self, state: Any, operation: Operation) -> Iterable[Hashable]:
        """Yield the states that can follow `operation`."""
        owner, token = state
        match operation.f:
            case "acquire":
                yield from self._acquire(state, operation)
            case "release":
                held = owner == operation.args[0] and token == operation.args[1]
                if _fits(operation, held):
                    yield (None, token) if held else state
            case "expire":
                yield (None, token)
            case "guarded" if _fits(operation, operation.args[0] == token):
                yield state
            case "holder" if _fits(operation, owner):
                yield state

    def _acquire(self, state: Any, operation: Operation) -> Iterable[Hashable]:
        owner, token = state
        wanted = operation.args[0]
        if operation.optional:
            yield state
            if owner is None:
                yield (wanted, token + 1)
        elif operation.result is None:
            if owner is not None and owner != wanted:
                yield state
        elif owner == wanted and operation.result == token:
            yield state  # the owner renews the lock
        elif owner is None and operation.result > token:
            yield (wanted, operation.result)


class QueueLock:
    """A queue lock: `lock` [owner] -> success, `unlock` [owner].

    The state is the owner or None. Expiry is not modelled, because the workload holds each lock for
    less than its lifetime.
    """

    initial: Hashable = None

    def step(self, state: Any, operation: Operation) -> Iterable[Hashable]:
        """Yield the states that can follow `operation`."""
        wanted = operation.args[0]
        match operation.f:
            case "lock":
                did = state is None or state == wanted
                if _fits(operation, did):
                    yield wanted if did else state
            case "unlock":
                yield None if state == wanted else state


class Config(Register):
    """A register that starts at 0, like the settings of a new topic."""

    initial: Hashable = 0


def resolve_indeterminate_writes(operations: Sequence[Operation]) -> list[Operation]:
    """Simplify the indeterminate operations on a `Config` to shrink the search.

    Each write has a unique value, shared only with its retries. An indeterminate write that was
    never read is dropped. A write that was read took effect before that read completed, so it
    becomes definite; only its retries stay indeterminate. This does not change whether the history
    is linearizable.
    """
    seen: dict[Any, int] = {}
    for operation in operations:
        if operation.f == "read" and not operation.optional:
            value = _frozen(operation.result)
            seen[value] = min(seen.get(value, NEVER), operation.ret)
    settled: list[Operation] = []
    written: set[Any] = set()
    for operation in operations:
        if not operation.optional:
            settled.append(operation)
        elif operation.f == "write" and (value := _frozen(operation.args[0])) in seen:
            first = operation._replace(ret=seen[value], optional=False)
            settled.append(operation if value in written else first)
            written.add(value)
    return settled


class Transaction:
    """A transaction: `prepare`, `commit` -> success, `rollback` -> success, `state` -> state.

    The states are "none", "prepared", "committed" and "rolled_back". Repeating a decision succeeds;
    the opposite decision is rejected.
    """

    initial: Hashable = "none"

    def step(self, state: Any, operation: Operation) -> Iterable[Hashable]:
        """Yield the states that can follow `operation`."""
        match operation.f:
            case "prepare" if state == "none":
                yield "prepared"
            case "state" if _fits(operation, state):
                yield state
            case "commit" | "rollback":
                wanted = "committed" if operation.f == "commit" else "rolled_back"
                did = state in ("prepared", wanted)
                if _fits(operation, did):
                    yield wanted if did else state


class SequenceNumbers:
    """An idempotent producer: `send` [sequence] -> offset.

    The first send of a sequence number gets a new offset, and duplicates get the same offset. The
    state is ((sequence, offset), ...).
    """

    initial: Hashable = ()

    def step(self, state: Any, operation: Operation) -> Iterable[Hashable]:
        """Yield the states that can follow `operation`."""
        if operation.f != "send":
            return
        sequence = operation.args[0]
        known = dict(state)
        if sequence in known:
            # None is the offset of an indeterminate send. This duplicate reveals it.
            if known[sequence] is None and not operation.optional:
                if operation.result not in known.values():
                    yield tuple(sorted({**known, sequence: operation.result}.items()))
            elif _fits(operation, known[sequence]):
                yield state
        elif operation.optional:
            yield tuple(sorted({**known, sequence: None}.items()))
        elif operation.result not in known.values():
            yield tuple(sorted({**known, sequence: operation.result}.items()))


class Versioned:
    """A versioned value. The state is (value, version), initially (None, 0).

    Operations: `put` [value, expected version or None] -> new version or None, and `get` -> [value,
    version].
    """

    initial: Hashable = (None, 0)

    def step(self, state: Any, operation: Operation) -> Iterable[Hashable]:
        """Yield the states that can follow `operation`."""
        value, version = state
        match operation.f:
            case "get" if operation.optional or _frozen(operation.result) == state:
                yield state
            case "put":
                new, expected = _frozen(operation.args[0]), operation.args[1]
                did = expected is None or expected == version
                if _fits(operation, version + 1 if did else None):
                    yield (new, version + 1) if did else (value, version)


class ResettableOffset:
    """A committed offset with resets: `commit` [x], `reset` [x], `fetch` -> x or None."""

    initial: Hashable = None

    def step(self, state: Any, operation: Operation) -> Iterable[Hashable]:
        """Yield the states that can follow `operation`."""
        match operation.f:
            case "commit":
                yield operation.args[0] if state is None else max(state, operation.args[0])
            case "reset":
                yield operation.args[0]
            case "fetch" if _fits(operation, state):
                yield state


class Membership:
    """A set: `add` [member] -> changed, `remove` [member] -> changed, `list` -> sorted members."""

    initial: Hashable = ()

    def step(self, state: Any, operation: Operation) -> Iterable[Hashable]:
        """Yield the states that can follow `operation`."""
        match operation.f:
            case "list" if operation.optional or _frozen(operation.result) == state:
                yield state
            case "add" | "remove":
                member = operation.args[0]
                did = (member in state) != (operation.f == "add")
                if _fits(operation, did):
                    if not did:
                        yield state
                    elif operation.f == "add":
                        yield tuple(sorted({*state, member}))
                    else:
                        yield tuple(other for other in state if other != member)


MODELS: Final[MappingProxyType[str, Model]] = MappingProxyType(
    {
        "register": Register(),
        "lock": Lock(),
        "queue_lock": QueueLock(),
        "config": Config(),
        "transaction": Transaction(),
        "sequence": SequenceNumbers(),
        "versioned": Versioned(),
        "resettable_offset": ResettableOffset(),
        "membership": Membership(),
    }
)
