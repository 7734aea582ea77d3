"""The JSON form of typed message bodies: dataclasses, `msgspec.Struct`s and pydantic models.

A body is plain UTF-8 JSON without a type name, so programs in any language can read and write it.
A value is sent only if it arrives unchanged. pydantic is optional. It is looked up among
the imported modules, where any model has put it.
"""

from __future__ import annotations

import codecs
import dataclasses
import functools
import sys
import typing
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from itertools import combinations, zip_longest
from typing import Any, ClassVar, Final, Protocol

import msgspec
import msgspec.inspect

from dledger.errors import MessageDecodeError, MessageRejectedError

_CLASS_KEY: Final = "__class__"
_REMEDY: Final = "correct the value or its class, or encode it yourself and send bytes"
_ERRORS_MAX: Final = 3


class _Dataclass(Protocol):
    __dataclass_fields__: ClassVar[dict[str, Any]]


class _PydanticModel(Protocol):
    model_dump_json: Any


type Payload = _Dataclass | msgspec.Struct | _PydanticModel
type Body = bytes | bytearray | memoryview | Payload


def is_payload_class(kind: object) -> bool:
    """Return whether `kind` is a class whose instances are sent as JSON."""
    return isinstance(kind, type) and (
        dataclasses.is_dataclass(kind) or issubclass(kind, msgspec.Struct) or _is_pydantic(kind)
    )


def classes_in(annotation: object, seen: tuple[object, ...] = ()) -> Iterator[object]:
    """Yield the parts of an annotation, looking into unions, aliases and type arguments."""
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is typing.Annotated:
        parts: tuple[object, ...] = arguments[:1]
    elif origin is not None:
        parts = origin, *arguments
    elif isinstance(annotation, typing.TypeAliasType):
        parts = () if annotation in seen else (annotation.__value__,)
    else:
        parts = ()
        yield annotation
    for part in parts:
        yield from classes_in(part, (*seen, annotation))


def encode_body(body: object) -> bytes:
    """Return the bytes to store for a message's body.

    Raises:
        MessageRejectedError: The body has another type than `Body`, or JSON would change it.
    """
    if isinstance(body, bytes | bytearray | memoryview):
        return bytes(body)
    kind: type = type(body)
    name = kind.__name__
    if not is_payload_class(kind):
        raise MessageRejectedError(
            f"a message body must be bytes, not {name}: encode it, or pass a dataclass, a "
            "msgspec.Struct or a pydantic model to send it as JSON"
        )
    try:
        text = _pydantic_json(body) if _is_pydantic(kind) else _ENCODER.encode(body)
        changed = _first_change(_content(body), _content(_own_decoder(kind)(text)), "$")
    except (TypeError, NameError, ValueError, RecursionError, MessageDecodeError) as error:
        raise MessageRejectedError(f"cannot send a {name} as JSON: {error}; {_REMEDY}") from error
    if changed:
        raise MessageRejectedError(f"{name} would arrive with another `{changed}`; {_REMEDY}")
    return text


def body_decoder(annotation: Any) -> Callable[[bytes], object]:
    """Return a function that decodes and validates a body, or raises `MessageDecodeError`.

    Raises:
        TypeError, NameError: Values of this type cannot be decoded from JSON.
    """
    name = annotation.__name__ if isinstance(annotation, type) else str(annotation)
    decode: Callable[[bytes], object]
    if all(map(_is_pydantic, filter(is_payload_class, classes_in(annotation)))):
        _check_union(annotation)
        adapter = sys.modules["pydantic"].TypeAdapter(annotation)
        adapter.rebuild()  # raises if a field's type is undefined
        decode = functools.partial(adapter.validate_json, by_name=True)
    else:
        _check_fields(msgspec.inspect.type_info(annotation))
        decode = msgspec.json.Decoder(annotation, dec_hook=_decode_field).decode

    def decode_body(body: bytes) -> object:
        try:
            return decode(body.removeprefix(codecs.BOM_UTF8))
        except (ValueError, RecursionError, msgspec.DecodeError) as error:
            raise MessageDecodeError(f"the body is not a valid {name}: {_reason(error)}") from None

    return decode_body


_own_decoder: Final = functools.lru_cache(maxsize=1024)(body_decoder)


def _content(value: object) -> object:
    """Return a value as built-in types, without the losses of JSON or of its serializers."""
    return msgspec.to_builtins(value, str_keys=True, order="deterministic", enc_hook=_other_content)


def _other_content(value: Any) -> object:
    if _is_pydantic(kind := type(value)):
        return {**dict(value), _CLASS_KEY: kind.__qualname__.partition("[")[0]}
    if hasattr(value, "get_secret_value"):
        return value.get_secret_value()
    if isinstance(value, Collection):
        return dict(value) if isinstance(value, Mapping) else list(value)
    has_text = any("__repr__" in vars(base) for base in kind.__mro__[:-1])
    return str(value) if has_text else None


def _first_change(sent: Any, decoded: Any, path: str) -> str:
    """Return the path of the first difference between two results of `_content`, if any."""
    if sent == decoded:
        return ""
    pairs: Iterable[tuple[str, object, object]]
    if isinstance(sent, dict) and isinstance(decoded, dict):
        if _CLASS_KEY in sent and _CLASS_KEY not in decoded:
            return ""  # a model in a field of any type; the handler's annotation decides
        pairs = ((f".{key}", sent.get(key), decoded.get(key)) for key in {**sent, **decoded})
    elif isinstance(sent, list | tuple) and isinstance(decoded, list | tuple):
        pairs = ((f"[{at}]", *pair) for at, pair in enumerate(zip_longest(sent, decoded)))
    else:
        return path
    return next(filter(None, (_first_change(one, two, path + at) for at, one, two in pairs)), "")


def _check_union(annotation: Any) -> None:
    """Raise `TypeError` for a union in which pydantic would choose a model by its best fit."""
    annotation = getattr(annotation, "__value__", annotation)
    is_union = typing.get_origin(annotation) is typing.Union
    models = [*filter(_is_pydantic, typing.get_args(annotation))] if is_union else []
    for one, other in combinations(map(_literals, models), 2):
        if not any(
            name in other and values.isdisjoint(other[name]) for name, values in one.items()
        ):
            raise TypeError("give its models a Literal field with a different value in each")


def _literals(model: Any) -> dict[str, set[object]]:
    kinds = {name: field.annotation for name, field in model.__pydantic_fields__.items()}
    is_literal = {name for name, kind in kinds.items() if typing.get_origin(kind) is typing.Literal}
    return {name: set(typing.get_args(kinds[name])) for name in is_literal}


def _is_pydantic(kind: object) -> bool:
    """Return whether `kind` is a pydantic model or a pydantic dataclass."""
    return isinstance(kind, type) and hasattr(kind, "__pydantic_validator__")


@functools.lru_cache(maxsize=1024)
def _adapter(kind: type) -> Any:
    return sys.modules["pydantic"].TypeAdapter(kind)


def _pydantic_json(value: object) -> bytes:
    kind: type = type(value)
    text: bytes = _adapter(kind).dump_json(value, by_alias=True, round_trip=True)
    return text


def _encode_field(value: object) -> msgspec.Raw:
    if not _is_pydantic(type(value)):
        raise TypeError(f"a field has the unsupported type {type(value).__name__}")
    return msgspec.Raw(_pydantic_json(value))


def _decode_field(kind: type, value: object) -> object:
    try:
        return _adapter(kind).validate_json(msgspec.json.encode(value), by_name=True)
    except ValueError as error:
        raise ValueError(_reason(error)) from None


def _check_fields(info: object, seen: tuple[object, ...] = ()) -> None:
    """Raise `TypeError` for a field that msgspec would reject in every message."""
    if isinstance(info, msgspec.inspect.CustomType):
        if info.cls is not object and not _is_pydantic(info.cls):
            raise TypeError(f"a field has the unsupported type {info.cls.__name__}")
    elif isinstance(info, msgspec.inspect.Type | msgspec.inspect.Field | tuple) and not any(
        info is each for each in seen
    ):
        for part in info if isinstance(info, tuple) else msgspec.structs.astuple(info):
            _check_fields(part, (*seen, info))


def _reason(error: Exception) -> str:
    """Describe a decoding error without the body's values, which may be confidential."""
    if not hasattr(error, "error_count"):
        return str(error)
    found = error.errors()[:_ERRORS_MAX]  # type: ignore[attr-defined]
    return "; ".join(f"{it['msg']} - at `{'.'.join(map(str, ['$', *it['loc']]))}`" for it in found)


_ENCODER: Final = msgspec.json.Encoder(enc_hook=_encode_field)
