"""The `@handles` decorator and the routing table built from it."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from enum import Enum
from typing import Any, NamedTuple

from broker.access.permissions import Requirement
from broker.tasks import Steps
from dledger.codes import RequestCode
from dledger.errors import DLedgerError, NotLeaderError, invariant
from dledger.remoting.commands import Command
from dledger.remoting.server import Connection

Handle = Callable[[Connection, Command], Steps[None] | None]
HandleAsync = Callable[[Connection, Command], Coroutine[Any, Any, None]]

_MARK = "_handles"


class HandledBy(Enum):
    """The replicas that may handle a request."""

    HERE = "any replica"
    LEADER = "the serving leader only"
    HERE_THEN_LEADER = "any replica; a follower forwards the request if it fails there"


class Route(NamedTuple):
    """The routing policy, handler and required permissions of a request code."""

    handled_by: HandledBy
    handle: Handle
    requires: Sequence[Requirement]


class HandlerInfo(NamedTuple):
    """Description of a method decorated with `handles`.

    Attributes:
        name: The method's name.
        codes, handled_by, requires: The arguments given to `handles`.
        is_coroutine: Whether the method is a coroutine function.
        about: The method's docstring.
    """

    name: str
    codes: tuple[RequestCode, ...]
    handled_by: HandledBy
    requires: tuple[Requirement, ...]
    is_coroutine: bool
    about: str


def respond(
    connection: Connection,
    command: Command,
    error: DLedgerError | None,
    redirect: Callable[[Connection, Command], None],
) -> None:
    """Send an empty success response, or an error response if `error` is set.

    After a `NotLeaderError`, the request had no effect and is passed to `redirect` instead.
    """
    if error is None:
        connection.reply(command)
    elif isinstance(error, NotLeaderError):
        redirect(connection, command)
    else:
        connection.reply_error(command, error)


def handles[Method: Callable[..., Awaitable[None] | Steps[None] | None]](
    *codes: RequestCode, at: HandledBy, requires: Sequence[Requirement]
) -> Callable[[Method], Method]:
    """Mark a method as the handler of the given request codes.

    `at` selects the replicas that may handle the request, and `requires` declares the required
    permissions.

    The method takes the connection and the command. It responds through `connection.reply`, either
    immediately, from a later callback, or as a coroutine. To refuse the request, it raises a
    `DLedgerError`, which the dispatcher turns into an error response.

    Work that grows with the request or the state must be divided. A coroutine awaits
    `asyncio.sleep(0)`, as `paced` does. If later requests of the connection must not pass it, the
    method returns `Steps` instead.
    """

    def mark(method: Method) -> Method:
        setattr(method, _MARK, (codes, at, tuple(requires)))
        return method

    return mark


def routes_of(
    owners: Iterable[object], background: Callable[[HandleAsync, HandledBy], Handle]
) -> dict[int, Route]:
    """Build the routing table, keyed by request code.

    Args:
        owners: Objects with methods decorated with `handles`.
        background: Wraps a coroutine function in a synchronous handler.
    """
    routes: dict[int, Route] = {}
    for owner in owners:
        kind: Any = type(owner)
        for method in handlers_of(kind):
            for code in method.codes:
                invariant(code not in routes, "two handlers for one request code", code=int(code))
                handle = getattr(owner, method.name)
                if method.is_coroutine:
                    handle = background(handle, method.handled_by)
                routes[int(code)] = Route(method.handled_by, handle, method.requires)
    return routes


@functools.cache  # the inspection takes longer than the rest of a broker's startup
def handlers_of(type_: type) -> list[HandlerInfo]:
    """Return the handler methods of a class, including undecorated overrides of handlers."""
    found = []
    for name, method in inspect.getmembers_static(type_, inspect.isfunction):
        marks = (getattr(vars(base).get(name), _MARK, None) for base in type_.__mro__)
        if (mark := next(filter(None, marks), None)) is not None:
            codes, handled_by, requires = mark
            is_coroutine = inspect.iscoroutinefunction(method)
            found.append(
                HandlerInfo(name, codes, handled_by, requires, is_coroutine, method.__doc__ or "")
            )
    return found
