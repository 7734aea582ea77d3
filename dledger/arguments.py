"""Checks of the public API's arguments against their annotations.

The rules are looser than those of a type checker, so that they refuse only what cannot work. Any
real number is a float, a whole float is an integer, any iterable but a string is a sequence, an
object with a struct's fields is that struct, and None selects an empty default. Callables,
protocols and the content of mappings are not checked.
"""

from __future__ import annotations

import functools
import inspect
import math
import re
import typing
from annotationlib import Format
from collections.abc import Buffer, Callable, Collection, Iterable, Mapping
from decimal import Decimal
from enum import Enum
from numbers import Integral, Real
from typing import Any, Final

from dledger.errors import ArgumentTypeError

_EXAMPLES: Final = {"subscriptions": ", such as {'orders': '*'}"}
_POSITION_NONE: Final = 1 << 16  # that of a keyword-only parameter
_ROUNDED_MIN: Final = 10  # such a float is a computed limit or time, whose fraction does not matter
_TRUE_TEXTS: Final = ("1", "true", "yes", "on")
_hints: Callable[[Any], dict[str, Any]] = functools.cache(
    functools.partial(typing.get_type_hints, format=Format.FORWARDREF)
)


def checked[F: Callable[..., Any]](function: F) -> F:
    """Make a function raise `ArgumentTypeError` for an argument of the wrong type."""
    parameters: list[tuple[int, str, set[Any], Any, object]] = []  # resolved by the first call

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        if not parameters:
            parameters[:] = _parameters(function)
        for at, name, exact, kind, default in parameters:
            value = args[at] if at < len(args) else kwargs.get(name, default)
            if value is not default and type(value) not in exact:
                value = _converted(name, kind, value, default)
                if at < len(args):
                    args = (*args[:at], value, *args[at + 1 :])
                else:
                    kwargs[name] = value
        return function(*args, **kwargs)

    is_async = inspect.iscoroutinefunction(function)
    return typing.cast("F", inspect.markcoroutinefunction(call) if is_async else call)


def checked_methods[C: type](cls: C) -> C:
    """Apply `checked` to a class's constructor and to its public methods that take arguments.

    A method that has a decorator is left out, because the order of the two may matter.
    """
    for name, method in list(vars(cls).items()):
        is_public = name == "__init__" or not name.startswith("_")
        if is_public and inspect.isfunction(method) and not vars(method):
            code = method.__code__
            if code.co_argcount + code.co_kwonlyargcount > 1:
                setattr(cls, name, checked(method))
    return cls


def check_fields(settings: Any) -> None:
    """Check the fields of a frozen dataclass, as `checked` does."""
    for name, kind in _hints(type(settings)).items():
        value, default = getattr(settings, name), getattr(type(settings), name, ...)
        if value is not default:
            object.__setattr__(settings, name, _converted(name, kind, value, default))


def check_types(**arguments: tuple[object, Any]) -> None:
    """Check values, each of which is given with its annotation."""
    for name, (value, kind) in arguments.items():
        if not _matches(kind, value):
            raise _error(name, kind, value)


def _parameters(function: Callable[..., Any]) -> Iterable[tuple[int, str, set[Any], Any, object]]:
    """Yield each parameter's position, name, types that need no check, annotation and default."""
    hints = _hints(function)
    for at, (name, each) in enumerate(inspect.signature(function).parameters.items()):
        if name in hints and each.kind in (each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY):
            options = _options(hints[name])
            exact = {it for it in options if isinstance(it, type)}
            exact |= {int} if float in options else set()
            position = _POSITION_NONE if each.kind is each.KEYWORD_ONLY else at
            yield position, name, exact, hints[name], each.default


def _options(kind: Any) -> tuple[Any, ...]:
    return typing.get_args(kind) if isinstance(kind, typing.Union) else (kind,)  # type: ignore[arg-type]


def _converted(name: str, kind: Any, value: Any, default: object) -> Any:
    """Return the value to use for an argument, or raise `ArgumentTypeError`."""
    if _matches(kind, value):
        return value
    if value is None and not default:
        return default
    if isinstance(value, float | Decimal):
        number, options = float(value), _options(kind)
        if float in options or (int in options and number == math.inf):
            return number
        if int in options and (number.is_integer() or number >= _ROUNDED_MIN):
            return int(number)
    raise _error(name, kind, value)


def _error(name: str, kind: Any, value: object) -> ArgumentTypeError:
    given = "None" if value is None else type(value).__name__
    if isinstance(value, list | tuple | set) and value:
        given += f" of {' and '.join(sorted({type(item).__name__ for item in value}))}"
    expected = kind.__name__ if isinstance(kind, type) else re.sub(r"\w+\.", "", str(kind))
    expected = re.sub(r"Callable\[.*\](?=\]$)", "Callable", expected)
    return ArgumentTypeError(name, value, f"pass {expected}{_EXAMPLES.get(name, '')}, not {given}")


def _matches(kind: Any, value: object) -> bool:
    if isinstance(kind, typing.Union):  # type: ignore[arg-type]
        return any(_matches(option, value) for option in _options(kind))
    origin = typing.get_origin(kind) or kind
    if not isinstance(origin, type) or origin in (Any, Callable) or typing.is_protocol(origin):
        return True
    if origin is bool:
        if isinstance(value, str):  # as from the environment; "false" would count as true
            return not value or value.lower() in _TRUE_TEXTS
        return value is None or hasattr(value, "__float__")
    if origin in (int, float):
        return isinstance(value, Integral if origin is int else Real)
    if origin is bytes or issubclass(origin, Mapping):
        return isinstance(value, Buffer if origin is bytes else Mapping)
    if fields := getattr(kind, "__struct_fields__", None):
        return isinstance(value, kind) or all(hasattr(value, name) for name in fields)
    if origin is kind:
        return isinstance(value, (kind, str) if issubclass(kind, Enum) else kind)
    if not issubclass(origin, Iterable):
        return isinstance(value, origin)
    if isinstance(value, str | bytes) or not isinstance(value, Iterable):
        return False
    if origin is tuple or not isinstance(value, Collection):  # reading would use up an iterator
        return True
    samples = dict(zip(map(type, value), value, strict=True)).values()  # one of each type
    return all(_matches(typing.get_args(kind)[0], item) for item in samples)
