"""Handlers that take a decoded body instead of a `ReceivedMessage`. No I/O.

The annotation of a handler's first parameter selects the type. A second parameter, if it has
no annotation or that of `ReceivedMessage`, gets the message. A batch handler takes lists of both.

A decorator hides which arguments reach the function. Applications assume that it passes them on.
Consumers do not if it may supply or decode one, as in programs that are older than typed handlers.
"""

from __future__ import annotations

import inspect
import logging
import re
import typing
from annotationlib import Format, ForwardRef
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any, Final, NamedTuple

from dledger.client.handler_validation import unwrapped
from dledger.errors import LocalProtocolError
from dledger.message import Message, ReceivedMessage
from dledger.message.payload_types import Payload, classes_in, is_payload_class
from dledger.message.payloads import body_decoder

logger = logging.getLogger(__name__)

type MessageHandler[P: Payload, R] = (
    Callable[[ReceivedMessage], R] | Callable[[P], R] | Callable[[P, ReceivedMessage], R]
)
type ListHandler[P: Payload, R] = (
    Callable[[list[ReceivedMessage]], R]
    | Callable[[list[P]], R]
    | Callable[[list[P], list[ReceivedMessage]], R]
)

_MESSAGE_NAME: Final = re.compile(r"\b(ReceivedMessage|Message|Any)\b")
_DATA_TYPES: Final = (bytes, str, int, float, dict, list)
_POSITIONAL: Final = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
_UNDEFINED: Final = "define or import it at the top of the handler's module"


class _Parameters(NamedTuple):
    """The annotation of a handler's first parameter, and whether it also takes the message."""

    annotation: Any
    takes_message: bool

    @property
    def is_payload(self) -> bool:
        found = list(classes_in(self.annotation))
        is_message = ReceivedMessage in found or Message in found
        return not is_message and any(map(is_payload_class, found))

    @property
    def undefined(self) -> str:
        """The first undefined name, unless the annotation stands for a message."""
        found = [it for it in classes_in(self.annotation) if isinstance(it, ForwardRef)]
        names = [it.__forward_arg__ for it in found]
        return "" if not names or any(map(_MESSAGE_NAME.search, names)) else names[0]


def with_decoding(handler: Any, *, is_manual: bool = False) -> Callable[[ReceivedMessage], Any]:
    """Return a function that passes a message to a handler in the form that the handler takes.

    It raises `MessageDecodeError` instead of calling the handler with an invalid body.

    Args:
        is_manual: The consumer has `manual_ack`.

    Raises:
        LocalProtocolError: The handler's type cannot be decoded, or it needs the message too.
    """
    return _adapted(handler, _parameters_or_warn(handler), is_manual=is_manual)


def with_list_decoding(
    handler: Any, *, is_manual: bool = False
) -> Callable[[list[ReceivedMessage]], Any]:
    """Do the same as `with_decoding` for a batch handler."""
    parameters = _parameters_or_warn(handler)
    if not parameters.is_payload:
        return handler  # type: ignore[no-any-return]
    if typing.get_origin(parameters.annotation) not in (list, Sequence):
        raise LocalProtocolError(f"a batch handler takes a list, not {parameters.annotation}")
    [item] = typing.get_args(parameters.annotation)
    decode = _decoder(parameters._replace(annotation=item), is_manual=is_manual)
    if parameters.takes_message:
        return lambda messages: handler([decode(each.body) for each in messages], messages)
    return lambda messages: handler([decode(each.body) for each in messages])


def with_strict_decoding(handler: Any) -> Callable[[ReceivedMessage], Any]:
    """Like `with_decoding`, but refuse a handler that would fail for every message."""
    parameters = _parameters(handler)
    kind = typing.get_origin(parameters.annotation) or parameters.annotation
    if name := parameters.undefined:
        raise LocalProtocolError(f"the handler's annotation {name} is undefined: {_UNDEFINED}")
    if not parameters.is_payload and (kind in _DATA_TYPES or typing.is_typeddict(kind)):
        raise LocalProtocolError(
            f"a handler cannot take a {kind.__name__}: annotate its parameter with a dataclass, a "
            "msgspec.Struct or a pydantic model, or with ReceivedMessage and read its body"
        )
    try:
        arguments = [None] * (1 + (parameters.is_payload and parameters.takes_message))
        outer = inspect.signature(
            handler, follow_wrapped=False, annotation_format=Format.FORWARDREF
        )
        outer.bind(*arguments)
    except TypeError as error:
        raise LocalProtocolError(f"the handler cannot be called with a message: {error}") from None
    except ValueError:
        pass  # a built-in function without a signature
    return _adapted(handler, parameters, is_manual=False)


def _adapted(
    handler: Callable[..., Any], parameters: _Parameters, *, is_manual: bool
) -> Callable[[ReceivedMessage], Any]:
    if not parameters.is_payload:
        return handler
    decode = _decoder(parameters, is_manual=is_manual)
    if parameters.takes_message:
        return lambda message: handler(decode(message.body), message)
    return lambda message: handler(decode(message.body))


def _decoder(parameters: _Parameters, *, is_manual: bool) -> Callable[[bytes], object]:
    if is_manual and not parameters.takes_message:
        raise LocalProtocolError(
            "with manual_ack, the handler needs the message: add a ReceivedMessage parameter"
        )
    try:
        return body_decoder(parameters.annotation)
    except (TypeError, NameError) as error:
        text = f"the handler's type {parameters.annotation} cannot be decoded from JSON: {error}"
        raise LocalProtocolError(text) from error


def _parameters_or_warn(handler: Any) -> _Parameters:
    parameters, function = _parameters(handler), unwrapped(handler)
    if name := parameters.undefined:
        text = "a handler gets ReceivedMessage, because its annotation is undefined; %s: name=%s"
        logger.warning(text, _UNDEFINED, name)
    elif parameters.is_payload and hasattr(function, "__wrapped__"):
        may_decode = hasattr(inspect.unwrap(function, stop=_names_parameter), "__wrapped__")
        if may_decode or parameters.takes_message:
            logger.warning(
                "a handler's decorator gets ReceivedMessage; if it should get the decoded value, "
                "call it from a plain function, or use Application.handler: type=%s",
                parameters.annotation,
            )
            return _Parameters(None, False)
    return parameters


def _names_parameter(wrapper: Callable[..., object]) -> bool:
    code = getattr(wrapper, "__code__", None)
    return code is not None and not code.co_flags & inspect.CO_VARARGS


def _parameters(handler: Any) -> _Parameters:
    try:
        signature = inspect.signature(handler, annotation_format=Format.FORWARDREF)
    except TypeError, ValueError:  # a built-in function
        return _Parameters(None, False)
    names = getattr(inspect.unwrap(unwrapped(handler)), "__globals__", {})
    found = [each for each in signature.parameters.values() if each.kind in _POSITIONAL][:2]
    kinds = [_evaluated(each.annotation, names) for each in found]
    takes_message = len(found) == 2 and (
        found[1].default is found[1].annotation is inspect.Parameter.empty
        or "ReceivedMessage" in str(kinds[1])
    )
    return _Parameters(kinds[0] if kinds else None, takes_message)


def _evaluated(annotation: object, names: dict[str, Any]) -> object:
    """Evaluate the strings in an annotation. Undefined names become `ForwardRef`s."""
    holder = SimpleNamespace(__annotations__={"value": annotation})
    try:
        hints = typing.get_type_hints(holder, names, include_extras=True, format=Format.FORWARDREF)
    except SyntaxError, TypeError, AttributeError:  # it is not a type
        return None
    return hints["value"]
