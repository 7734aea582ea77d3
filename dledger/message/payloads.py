"""The JSON form of typed message bodies: dataclasses, `msgspec.Struct`s and pydantic models.

A body is plain UTF-8 JSON without a type name, so programs in any language can read and write it.
Before a value is sent, it is decoded again and compared: aliases, secrets, infinities and wrong
types would otherwise change it silently. pydantic is optional; whoever has a model has imported it.
"""

from __future__ import annotations

import codecs
import functools
import sys
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from datetime import datetime
from typing import Any, Final

import msgspec

from dledger.errors import MessageDecodeError, MessageRejectedError
from dledger.message.payload_types import (
    check_fields,
    check_models,
    classes_in,
    field_names,
    is_payload_class,
    is_pydantic,
)

_REMEDY: Final = "correct the value or its class, or encode it yourself and send bytes"
_ERRORS_MAX: Final = 3
# What a validator raises for bad data. Other errors, as of a database, may pass.
_INVALID: Final = (
    ValueError,
    TypeError,
    AttributeError,
    LookupError,
    ArithmeticError,
    RecursionError,
)


def encode_body(body: object) -> bytes:
    """Return the bytes to store for a message's body.

    Raises:
        MessageRejectedError: The body has another type than `Body`, or JSON would change it.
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
        text, decoded = _round_trip(body)
        changed = _first_change(body, decoded, "$")
    except Exception as error:  # also from the application's validators and serializers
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
    if all(map(is_pydantic, filter(is_payload_class, classes_in(annotation)))):
        check_models(annotation)
        adapter = sys.modules["pydantic"].TypeAdapter(annotation)
        adapter.rebuild()  # raises if a field's type is undefined
        decode = functools.partial(adapter.validate_json, by_name=True)
    else:
        check_fields(annotation)
        decode = msgspec.json.Decoder(annotation, dec_hook=_decode_field).decode

    def decode_body(body: bytes) -> object:
        try:
            return decode(body.removeprefix(codecs.BOM_UTF8))
        except (*_INVALID, msgspec.DecodeError) as error:
            raise MessageDecodeError(f"the body is not a valid {name}: {_reason(error)}") from None

    return decode_body


_own_decoder: Final = functools.lru_cache(maxsize=1024)(body_decoder)


@functools.lru_cache(maxsize=1024)
def _adapter(kind: type) -> Any:
    return sys.modules["pydantic"].TypeAdapter(kind)


def _encode(value: object) -> bytes:
    kind: type = type(value)
    if not is_pydantic(kind):
        return _ENCODER.encode(value)
    text: bytes = _adapter(kind).dump_json(value, by_alias=True, round_trip=True, warnings=False)
    return text


def _encode_field(value: object) -> msgspec.Raw:
    if not is_pydantic(type(value)):
        raise TypeError(f"a field has the unsupported type {type(value).__name__}")
    return msgspec.Raw(_encode(value))


def _decode_field(kind: type, value: object) -> object:
    try:
        return _adapter(kind).validate_json(msgspec.json.encode(value), by_name=True)
    except ValueError as error:
        raise ValueError(_reason(error)) from None


def _round_trip(value: object) -> tuple[bytes, object]:
    kind: type = type(value)
    decode, text = _own_decoder(kind), _encode(value)
    return text, decode(text)


def _first_change(sent: Any, decoded: Any, path: str) -> str:
    """Return the path of the first difference between a value and its decoded copy, if any."""
    if sent == decoded:
        return ""
    pairs: Iterable[tuple[str, object, object]]
    if is_payload_class(type(sent)):
        if not is_payload_class(type(decoded)):  # in a generic field, which the handler types
            decoded = _round_trip(sent)[1]
        if not (isinstance(sent, type(decoded)) or isinstance(decoded, type(sent))):
            return path
        names = field_names(sent)
        pairs = ((f".{it}", getattr(sent, it), getattr(decoded, it, ...)) for it in names)
    elif isinstance(sent, Mapping) and isinstance(decoded, Mapping) and len(sent) == len(decoded):
        items = zip(sent.items(), decoded.values(), strict=True)
        pairs = ((f".{key}", value, other) for (key, value), other in items)
    elif _is_array(sent) and isinstance(decoded, list | tuple) and len(sent) == len(decoded):
        pairs = ((f"[{at}]", *pair) for at, pair in enumerate(zip(sent, decoded, strict=True)))
    else:
        return "" if _is_equivalent(sent, decoded) else path
    return next(filter(None, (_first_change(one, two, path + at) for at, one, two in pairs)), "")


def _is_array(value: object) -> bool:
    return isinstance(value, list | tuple | set | frozenset)


def _is_equivalent(sent: object, decoded: object) -> bool:
    """Accept a value's usual JSON form, which is what a field of type `Any` holds."""
    if isinstance(sent, datetime) and isinstance(decoded, datetime):
        return sent.isoformat() == decoded.isoformat()  # `==` fails in a repeated hour
    with suppress(TypeError):
        return bool(msgspec.to_builtins(sent) == decoded)
    return False


def _reason(error: Exception) -> str:
    """Describe a decoding error without the body's values, which may be confidential."""
    if not hasattr(error, "error_count"):
        return str(error)
    found = error.errors()[:_ERRORS_MAX]  # type: ignore[attr-defined]
    return "; ".join(f"{it['msg']} - at `{'.'.join(map(str, ['$', *it['loc']]))}`" for it in found)


_ENCODER: Final = msgspec.json.Encoder(enc_hook=_encode_field)
