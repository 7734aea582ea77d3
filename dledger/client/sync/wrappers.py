"""Methods of a synchronous client that do what those of its asynchronous twin do, and wait.

    class PullConsumer(SyncFront[AsyncPullConsumer]):
        queues = blocking(AsyncPullConsumer.queues)

Arguments, types and documentation are those of the twin, for type checkers, editors and `help`.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Coroutine
from typing import Any, Concatenate, ParamSpec, Protocol, TypeVar

from dledger.client.sync.background_loop import BackgroundLoop

A = TypeVar("A")
A_co = TypeVar("A_co", covariant=True)
P = ParamSpec("P")
T = TypeVar("T")


class Front(Protocol[A_co]):
    """What has a twin, and a loop on which it lives."""

    _loop: BackgroundLoop

    @property
    def _inner(self) -> A_co: ...


def blocking(
    method: Callable[Concatenate[A, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Front[A], P], T]:
    """Returns a method that has the twin do the same, and returns when it is done."""

    @functools.wraps(method)
    def call(self: Front[A], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._loop.run(method(self._inner, *args, **kwargs))

    return _renamed(call)


def direct(
    method: Callable[Concatenate[A, P], T],
) -> Callable[Concatenate[Front[A], P], T]:
    """Returns a method that calls the twin's where it is: one that any thread may call."""

    @functools.wraps(method)
    def call(self: Front[A], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return method(self._inner, *args, **kwargs)

    return _renamed(call)


def arguments_of(
    twin: Callable[P, object],
) -> Callable[[Callable[..., None]], Callable[Concatenate[Any, P], None]]:
    """Gives an `__init__` the arguments and the documentation of the twin's."""

    def change(init: Callable[..., None]) -> Callable[Concatenate[Any, P], None]:
        original = twin.__init__  # type: ignore[misc]  # that of this very class
        return functools.update_wrapper(init, original, assigned=("__doc__", "__annotations__"))

    return change


def _renamed(function: T) -> T:
    """Takes `Async` from the name by which errors call a method."""
    name: str = function.__qualname__  # type: ignore[attr-defined]
    function.__qualname__ = name.removeprefix("Async")  # type: ignore[attr-defined]
    return function
