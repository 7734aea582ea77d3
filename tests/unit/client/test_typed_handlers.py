"""Tests for the choice of a handler's arguments by its annotations."""

import dataclasses
import functools
import json
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import pytest

from dledger import Message, ReceivedMessage
from dledger.client.typed_handlers import with_decoding, with_list_decoding, with_strict_decoding
from dledger.errors import LocalProtocolError

if TYPE_CHECKING:
    import dledger
    from dledger import Sql as Unknown

MESSAGE = ReceivedMessage(topic="t", body=b'{"id": 7}')


@dataclasses.dataclass
class Order:
    id: int


def handler_for(annotation):
    def handle(value):
        return value

    handle.__annotations__ = {"value": annotation}
    return handle


def passing_on(function):
    @functools.wraps(function)
    def wrapper(*arguments, **options):
        return function(*arguments, **options)

    return wrapper


class Service:
    def __call__(self, order: Order):
        return order

    @passing_on
    def method(self, order: Order):
        return order


def with_context(_context, order: Order, retries=3):
    return order


def quoted_item(orders: list[Order]):
    return orders


def lazily_undefined(order: Unknown):
    return order


def lazily_qualified(message: dledger.ReceivedMessage):
    return message


@pytest.mark.parametrize("adapt", [with_decoding, with_strict_decoding])
@pytest.mark.parametrize(
    "handler",
    [
        handler_for(Order),
        handler_for("Order"),
        handler_for("Order | None"),
        passing_on(handler_for(Order)),
        Service(),
        Service().method,
        functools.partial(with_context, None),
    ],
)
def test_an_annotated_handler_gets_the_value(adapt, handler):
    assert adapt(handler)(MESSAGE) == Order(7)


@pytest.mark.parametrize("adapt", [with_decoding, with_strict_decoding])
@pytest.mark.parametrize(
    "handler",
    [
        *map(handler_for, [ReceivedMessage, Message, Any, object, "dledger.ReceivedMessage"]),
        lazily_qualified,
        lambda message: message,
        print,
        [].append,
    ],
)
def test_other_handlers_are_left_unchanged(adapt, handler, caplog):
    assert adapt(handler) is handler
    assert not caplog.records


def test_a_second_parameter_gets_the_message():
    def required(order: Order, message):
        return order, message

    def optional(order: Order, message: ReceivedMessage | None = None):
        return order, message

    for handler in (required, optional):
        assert with_decoding(handler, is_manual=True)(MESSAGE) == (Order(7), MESSAGE)
    with pytest.raises(LocalProtocolError, match="manual_ack"):
        with_decoding(handler_for(Order), is_manual=True)


def test_a_wrapper_that_decodes_the_message_itself_still_gets_it(caplog):
    @functools.wraps(handle := handler_for(Order))
    def wrapper(message):
        return handle(Order(**json.loads(message.body)))

    assert with_decoding(wrapper)(MESSAGE) == Order(7)
    assert "decorator gets ReceivedMessage" in caplog.text


def test_a_decorator_can_supply_an_argument():
    def supplying(*first, **others):
        def decorate(function):
            return functools.wraps(function)(lambda *given: function(*first, *given, **others))

        return decorate

    @supplying(Order(0))
    def before(settings: Order, message: ReceivedMessage):
        return message

    @supplying(session=None)
    def after(order: Order, session: Service):
        return order

    assert with_decoding(before)(MESSAGE) is MESSAGE
    assert with_decoding(after)(MESSAGE) == with_strict_decoding(after)(MESSAGE) == Order(7)
    with pytest.raises(LocalProtocolError, match="session"):
        with_strict_decoding(after.__wrapped__)


@pytest.mark.parametrize("handler", [handler_for("Unknown"), lazily_undefined])
def test_an_undefined_type_is_reported(handler, caplog):
    assert with_decoding(handler) is handler
    assert "name=Unknown" in caplog.text
    with pytest.raises(LocalProtocolError, match="Unknown is undefined"):
        with_strict_decoding(handler)


@pytest.mark.parametrize(
    "handler", [*map(handler_for, [bytes, dict[str, Any]]), lambda: None, lambda _a, _b: None]
)
def test_the_decorator_refuses_a_handler_that_would_always_fail(handler):
    with pytest.raises(LocalProtocolError, match="cannot"):
        with_strict_decoding(handler)


@pytest.mark.parametrize(
    "handler", [handler_for(list[Order]), handler_for("Sequence[Order]"), quoted_item]
)
def test_a_batch_handler_gets_a_list_of_values(handler):
    assert with_list_decoding(handler)([MESSAGE] * 2) == [Order(7)] * 2


def test_a_batch_handler_must_take_a_list():
    unchanged = handler_for(Sequence[ReceivedMessage])
    assert with_list_decoding(unchanged) is unchanged
    with pytest.raises(LocalProtocolError, match="takes a list"):
        with_list_decoding(handler_for(Order))
