"""Wing-Gong-Lowe linearizability search over the operations on one small object.

The cost is exponential in the concurrency: keep an object below about 200 operations, 10 of them
concurrent. A search that exceeds its limits is inconclusive.
"""

from __future__ import annotations

import time
from collections.abc import Hashable, Iterable, Sequence
from typing import Any, NamedTuple, Protocol

from jepsen_tests.checkers.log_store import NEVER


class Operation(NamedTuple):
    """One operation. An `optional` operation is indeterminate and may have had no effect."""

    inv: int
    ret: int  # `NEVER` if indeterminate
    f: str
    args: tuple[Any, ...]
    result: Any
    optional: bool
    number: int = -1  # record number in the history


class Model(Protocol):
    """The sequential behaviour of an object."""

    initial: Hashable

    def step(self, state: Any, operation: Operation) -> Iterable[Hashable]:
        """Yield the states that can follow `operation`; none if its result is impossible.

        An optional operation has an unknown result, so every possible result must be allowed.
        """
        ...


class SearchResult(NamedTuple):
    """The result of a search. `legal` is None if a limit was exceeded.

    For a violation, `stuck` holds the operations that could not extend the longest order found.
    """

    legal: bool | None
    stuck: tuple[Operation, ...] = ()
    states: int = 0


def precedence(operations: Sequence[Operation]) -> list[int]:
    """Return, for each operation, the bit set of operations completed before its invocation."""
    return [
        sum(
            1 << other
            for other, earlier in enumerate(operations)
            if earlier.ret < operation.inv and earlier.ret != NEVER
        )
        for operation in operations
    ]


def search(
    operations: Sequence[Operation],
    model: Model,
    *,
    before: Sequence[int] | None = None,
    seconds_max: float = 10.0,
    states_max: int = 2_000_000,
) -> SearchResult:
    """Search for a linearization of `operations` under `model`.

    Args:
        operations: The operations on one object, excluding failed operations.
        model: The object's sequential specification.
        before: The bit set of predecessors of each operation. Default: `precedence`.
        seconds_max: Time limit, in real time.
        states_max: Limit on the number of visited (done, state) pairs.
    """
    predecessors = list(before) if before is not None else precedence(operations)
    required = sum(1 << i for i, operation in enumerate(operations) if not operation.optional)
    deadline = time.monotonic() + seconds_max
    seen: set[tuple[int, Hashable]] = {(0, model.initial)}
    stack: list[tuple[int, Hashable]] = [(0, model.initial)]
    best, best_done = -1, 0
    steps = 0
    while stack:
        done, state = stack.pop()
        if done & required == required:
            return SearchResult(True, (), len(seen))
        size = (done & required).bit_count()
        if size > best:
            best, best_done = size, done
        for position, operation in enumerate(operations):
            bit = 1 << position
            if done & bit or predecessors[position] & ~done:
                continue
            for after in model.step(state, operation):
                pair = (done | bit, after)
                if pair not in seen:
                    seen.add(pair)
                    stack.append(pair)
        steps += 1
        if len(seen) > states_max or (steps & 255 == 0 and time.monotonic() > deadline):
            return SearchResult(None, (), len(seen))
    stuck = tuple(
        operation
        for position, operation in enumerate(operations)
        if not (best_done >> position & 1 or predecessors[position] & ~best_done)
        and not operation.optional
    )
    return SearchResult(False, stuck, len(seen))
