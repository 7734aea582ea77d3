"""Which method answers which request code, and where: said beside the method itself."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Awaitable, Callable, Iterable, Sequence
from enum import Enum
from typing import Any, NamedTuple, TypeVar

from broker.access.permissions import Touch
from dledger.codes import RequestCode
from dledger.errors import DLedgerError, NotLeaderError, invariant
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection

Handle = Callable[[Connection, Command], None]
HandleAsync = Callable[[Connection, Command], Awaitable[None]]
Method = TypeVar("Method", bound=Callable[..., Awaitable[None] | None])

_MARK = "_answers"


class Place(Enum):
    """Where a request is answered."""

    HERE = "any replica"
    LEADER = "the serving leader only"
    HERE_THEN_LEADER = "any replica; what it does not find, the leader may have"


class Route(NamedTuple):
    """How requests of one code are handled."""

    place: Place
    handle: Handle
    needs: Sequence[Touch]


class Answering(NamedTuple):
    """What a method says of itself.

    Attributes:
        name: Of the method.
        codes, place, needs: As given to `answers`.
        is_coroutine: Whether it is one.
        about: Its docstring.
    """

    name: str
    codes: tuple[RequestCode, ...]
    place: Place
    needs: tuple[Touch, ...]
    is_coroutine: bool
    about: str


def settle(
    connection: Connection,
    command: Command,
    error: DLedgerError | None,
    redirect: Callable[[Connection, Command], None],
) -> None:
    """Answers a request without a body, whatever became of it.

    Args:
        connection, command: The request.
        error: Why it failed, None if it did not.
        redirect: Takes a request that had no effect because this replica no longer leads.
    """
    if error is None:
        connection.reply(command)
    elif isinstance(error, NotLeaderError):
        redirect(connection, command)
    else:
        connection.reply_error(command, error)


def answers(*codes: RequestCode, at: Place, needs: Sequence[Touch]) -> Callable[[Method], Method]:
    """Marks a processor's method as the one that answers requests of these codes.

    `needs` says what such a request touches, and who may do that.

    The method takes the connection and the command. It answers at once through
    `connection.reply`, or later from a callback, or is a coroutine function. It raises a
    `DLedgerError` to refuse, which the dispatcher turns into the answer.
    """

    def mark(method: Method) -> Method:
        setattr(method, _MARK, (codes, at, tuple(needs)))
        return method

    return mark


def routes_of(
    processors: Iterable[object], background: Callable[[HandleAsync, Place], Handle]
) -> dict[int, Route]:
    """Returns the handler of every request code that the processors answer.

    Args:
        processors: Objects with methods marked by `answers`.
        background: Makes a handler out of a coroutine function.
    """
    routes: dict[int, Route] = {}
    for processor in processors:
        kind: Any = type(processor)
        for method in answering(kind):
            for code in method.codes:
                invariant(code not in routes, "two methods answer one code", code=int(code))
                handle = getattr(processor, method.name)
                if method.is_coroutine:
                    handle = background(handle, method.place)
                routes[int(code)] = Route(method.place, handle, method.needs)
    return routes


@functools.cache  # looking for them takes longer than the rest of a broker's start
def answering(type_: type) -> list[Answering]:
    """Returns a processor's answering methods; one that overrides such a method is one, too."""
    found = []
    for name, method in inspect.getmembers_static(type_, inspect.isfunction):
        marks = (getattr(vars(base).get(name), _MARK, None) for base in type_.__mro__)
        if (mark := next(filter(None, marks), None)) is not None:
            codes, place, needs = mark
            is_coroutine = inspect.iscoroutinefunction(method)
            found.append(Answering(name, codes, place, needs, is_coroutine, method.__doc__ or ""))
    return found
