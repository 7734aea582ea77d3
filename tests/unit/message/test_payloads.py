"""Tests for the JSON form of typed message bodies."""

import dataclasses
import datetime
import decimal
import enum
import json
import math
import pathlib
import threading
import uuid
from collections.abc import Sequence
from typing import Annotated, Any, Literal
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
from pydantic.alias_generators import to_camel

from dledger.errors import MessageDecodeError, MessageRejectedError
from dledger.message.payloads import body_decoder, encode_body


@dataclasses.dataclass
class Plain:
    id: uuid.UUID
    price: decimal.Decimal
    at: datetime.datetime
    note: str = "ü"


class Created(msgspec.Struct, tag=True):
    id: int


class Cancelled(msgspec.Struct, tag=True):
    id: int


class Camel(pydantic.BaseModel, alias_generator=to_camel, extra="forbid"):
    order_id: pydantic.PositiveInt
    kind: Literal["camel"] = "camel"

    @pydantic.computed_field
    def twice(self) -> int:
        return 2 * self.order_id


class Login(pydantic.BaseModel):
    password: str | pydantic.SecretStr
    kind: Literal["login"] = "login"


@pydantic.dataclasses.dataclass
class Validated:
    count: pydantic.PositiveInt


@dataclasses.dataclass
class Nested:
    orders: list[Camel]
    child: Nested | None = None


class Envelope[T](msgspec.Struct):
    content: T


class Renamed(pydantic.BaseModel):
    cents: int = pydantic.Field(0, serialization_alias="amount")


class Twin(pydantic.BaseModel):
    cents: int


class Either(pydantic.BaseModel):
    value: Renamed | Twin


@dataclasses.dataclass(eq=False)
class Limit:
    cents: float | None
    names: Sequence[str] = ("a", "b")
    tags: frozenset[str] = frozenset("abcdef")
    at: datetime.datetime = datetime.datetime(2027, 10, 31, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"))


class Page(pydantic.BaseModel):
    url: pydantic.HttpUrl
    path: pathlib.Path
    sizes: dict[int, float]


class Row(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(table=True)  # as SQLModel marks it
    cents: int


class Role(enum.Enum):
    READ, WRITE = "r", "w"


class Everyday(pydantic.BaseModel):
    roles: set[Role]
    keys: dict[bool, str]
    discount: decimal.Decimal = 0
    details: dict[Any, Any] = {}

    @pydantic.field_validator("roles", mode="before")
    @classmethod
    def copied(cls, roles):
        return roles.copy()


type Event = Created | Cancelled
NOON = datetime.datetime(2027, 1, 1, 12, tzinfo=datetime.UTC)


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Plain, Plain(uuid.UUID(int=7), decimal.Decimal("1.10"), NOON)),
        (Event, Cancelled(1)),
        (Camel, Camel(orderId=1)),
        (Annotated[Camel | Login, pydantic.Field(discriminator="kind")], Camel(orderId=1)),
        (Camel | Login, Login(password="x")),
        (Page, Page(url="https://example.com", path="/a", sizes={1: 2})),
        (Envelope[Camel], Envelope(Camel(orderId=1))),
        (Validated, Validated(3)),
        (Nested, Nested([Camel(orderId=1)], Nested([]))),
        (Envelope[Created], Envelope(Created(1))),
        (Envelope[str], Envelope("*" * 10)),
        (Login, Login(password="*" * 10)),
    ],
)
def test_a_value_survives_its_encoding(annotation, value):
    assert body_decoder(annotation)(encode_body(value)) == value


def test_an_equivalent_value_is_not_refused():
    assert json.loads(encode_body(Limit(1)))["names"] == ["a", "b"]
    details = {
        7: NOON,
        "price": decimal.Decimal("1.50"),
        "ids": {uuid.UUID(int=1)},
        "in": Twin(cents=1),
    }
    value = Everyday(roles={*Role}, keys={True: "a"}, details=details)
    assert json.loads(encode_body(value))["details"]["7"] == "2027-01-01T12:00:00Z"


def test_a_body_is_plain_json():
    assert json.loads(encode_body(Camel(orderId=1))) == {"orderId": 1, "kind": "camel"}
    assert encode_body(bytearray(b"\xff")) == b"\xff"


@pytest.mark.parametrize("annotation", [Created, Validated])
def test_a_byte_order_mark_spacing_and_unknown_fields_are_ignored(annotation):
    body = b'\xef\xbb\xbf {"id": 1,\r\n "count": 1, "new": []}\r\n'
    assert body_decoder(annotation)(body) == annotation(1)


@pytest.mark.parametrize(
    ("annotation", "body", "reason"),
    [
        (Created, b"", "not a valid Created"),
        (Created, b'{"id": "7"}', r"Expected `int`, got `str` - at `\$.id`"),
        (Plain, b'{"note": "\xff"}', "not a valid Plain"),
        (Nested, b'{"child":' * 100_000, "not a valid Nested"),
        (Nested, b'{"orders": [{"orderId": -4711}]}', r"greater than 0.*\$.orders\[0\]"),
        (Camel, b"two apples 4711", "Invalid JSON"),
        (Validated, b'{"count": -4711}', r"greater than 0 - at `\$.count`"),
        (Everyday, b'{"roles": 4711}', "no attribute 'copy'"),
    ],
    ids=range(8),
)
def test_an_invalid_body_has_a_reason_without_its_values(annotation, body, reason):
    with pytest.raises(MessageDecodeError, match=reason) as caught:
        body_decoder(annotation)(body)
    assert "4711" not in str(caught.value)


@pytest.mark.parametrize(
    ("body", "reason"),
    [
        ("text", "must be bytes, not str"),
        ({"id": 1}, "must be bytes, not dict"),
        (Created, "must be bytes"),
        (Envelope(threading.Lock()), "unsupported type lock"),
        (Login(password=pydantic.SecretStr("x")), r"another `\$.password`"),
        (Renamed(cents=500), r"another `\$.cents`"),
        (Nested([Camel.model_construct(order_id=0)]), "greater than 0"),
        (Limit(math.inf), r"another `\$.cents`"),
        (Created("7"), "Expected `int`, got `str`"),
        (Either(value=Twin(cents=0)), r"another `\$.value`"),
        (Envelope([Login(password=pydantic.SecretStr("x"))]), r"`\$.content\[0\].password`"),
        (Envelope(Renamed(cents=500)), r"`\$.content.cents`"),
        (Row(cents=1), "without table=True"),
    ],
)
def test_a_body_that_would_not_arrive_intact_is_refused(body, reason):
    with pytest.raises(MessageRejectedError, match=reason):
        encode_body(body)


@pytest.mark.parametrize(
    "annotation",
    [
        Envelope[list[pathlib.Path]],
        Plain | Nested,
        Plain | Camel,
        Renamed | Twin,
        Annotated[list[Camel | Twin], "text"],
        Envelope[Row],
    ],
)
def test_a_type_that_no_body_could_have_is_refused(annotation):
    with pytest.raises(TypeError):
        body_decoder(annotation)
