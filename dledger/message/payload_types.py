"""The classes of typed message bodies, and the annotations that JSON can be decoded into."""

from __future__ import annotations

import dataclasses
import typing
from collections.abc import Iterator
from itertools import combinations
from typing import Any, ClassVar, Protocol

import msgspec
import msgspec.inspect


class _Dataclass(Protocol):
    __dataclass_fields__: ClassVar[dict[str, Any]]


class _PydanticModel(Protocol):
    model_dump_json: Any


type Payload = _Dataclass | msgspec.Struct | _PydanticModel
type Body = bytes | bytearray | memoryview | Payload


def is_payload_class(kind: object) -> bool:
    """Return whether `kind` is a class whose instances are sent as JSON."""
    return isinstance(kind, type) and (
        dataclasses.is_dataclass(kind) or issubclass(kind, msgspec.Struct) or is_pydantic(kind)
    )


def is_pydantic(kind: object) -> bool:
    """Return whether `kind` is a pydantic model or a pydantic dataclass."""
    return isinstance(kind, type) and hasattr(kind, "__pydantic_validator__")


def field_names(value: Any) -> list[str]:
    """Return the attributes that hold the content of a payload."""
    if isinstance(value, msgspec.Struct):
        return [*value.__struct_fields__]
    if dataclasses.is_dataclass(value):
        return [each.name for each in dataclasses.fields(value)]
    return [*type(value).model_fields, "model_extra"]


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


def check_models(annotation: Any) -> None:
    """Raise `TypeError` if pydantic would skip validation, or choose a model by its best fit."""
    found = [*classes_in(annotation)]
    models: list[Any] = [*filter(is_pydantic, dict.fromkeys(found))]
    if any(getattr(model, "model_config", {}).get("table") for model in models):
        raise TypeError("SQLModel does not validate a table's rows: use a model without table=True")
    marks = getattr(getattr(annotation, "__value__", annotation), "__metadata__", ())
    if typing.Union in found and not any(getattr(it, "discriminator", None) for it in marks):
        for one, other in combinations(map(_literals, models), 2):
            if not any(one[name].isdisjoint(other[name]) for name in one.keys() & other):
                raise TypeError("give its models a Literal field with a different value in each")


def _literals(model: Any) -> dict[str, set[object]]:
    kinds = {name: field.annotation for name, field in model.__pydantic_fields__.items()}
    names = [name for name, kind in kinds.items() if typing.get_origin(kind) is typing.Literal]
    return {name: set(typing.get_args(kinds[name])) for name in names}


def check_fields(annotation: Any) -> None:
    """Raise `TypeError` for a field that msgspec would reject in every message."""
    waiting: list[Any] = [msgspec.inspect.type_info(annotation)]
    seen: set[int] = set()
    while waiting:
        if isinstance(info := waiting.pop(), msgspec.inspect.CustomType):
            if info.cls is not object and not is_pydantic(info.cls):
                raise TypeError(f"a field has the unsupported type {info.cls.__name__}")
            check_models(info.cls)
        elif isinstance(info, tuple):
            waiting += info
        elif isinstance(info, msgspec.Struct) and id(info) not in seen:
            seen.add(id(info))
            waiting += msgspec.structs.astuple(info)
