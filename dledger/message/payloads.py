"""The JSON form of typed message bodies: dataclasses, `msgspec.Struct`s and pydantic models.

A body is plain UTF-8 JSON without a type name, so programs in any language can read and write it.
pydantic is optional. It is looked up among the imported modules, where any model has put it.
"""

from __future__ import annotations

import codecs
import dataclasses
import functools
import sys
import typing
from collections.abc import Callable, Iterator
from typing import Any, ClassVar, Final, Protocol

import msgspec
import msgspec.inspect

from dledger.errors import MessageDecodeError, MessageRejectedError

_MASK: Final = b'"**********"'  # pydantic's replacement for a secret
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
        MessageRejectedError: The body has another type than `Body`, or cannot be written as JSON.
    """
    if isinstance(body, bytes | bytearray | memoryview):
        return bytes(body)
    name = type(body).__name__
    if not is_payload_class(type(body)):
        raise MessageRejectedError(
            f"a message body must be bytes, not {name}: encode it, or pass a dataclass, a "
            "msgspec.Struct or a pydantic model to send it as JSON"
        )
    try:
        return _pydantic_json(body) if _is_pydantic(type(body)) else _ENCODER.encode(body)
    except (TypeError, ValueError, RecursionError, msgspec.EncodeError) as error:
        raise MessageRejectedError(f"cannot encode a {name} as JSON: {error}") from error


def body_decoder(annotation: Any) -> Callable[[bytes], object]:
    """Return a function that decodes and validates a body, or raises `MessageDecodeError`.

    Raises:
        TypeError, NameError: Values of this type cannot be decoded from JSON.
    """
    name = annotation.__name__ if isinstance(annotation, type) else str(annotation)
    decode: Callable[[bytes], object]
    if any(map(_is_pydantic, classes_in(annotation))):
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


def _is_pydantic(kind: object) -> bool:
    """Return whether `kind` is a pydantic model or a pydantic dataclass."""
    return isinstance(kind, type) and hasattr(kind, "__pydantic_validator__")


@functools.lru_cache(maxsize=1024)
def _adapter(kind: type) -> Any:
    return sys.modules["pydantic"].TypeAdapter(kind)


def _pydantic_json(value: object) -> bytes:
    kind: type = type(value)
    adapter = _adapter(kind)
    text: bytes = adapter.dump_json(value, by_alias=True, round_trip=True)
    if _MASK in text and _has_secret(adapter.dump_python(value, round_trip=True)):
        raise ValueError("a secret would be sent as asterisks: give its field a serializer")
    return text


def _has_secret(value: object) -> bool:
    if isinstance(value, dict | list | tuple | set | frozenset):
        return any(map(_has_secret, value.values() if isinstance(value, dict) else value))
    return hasattr(value, "get_secret_value")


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
