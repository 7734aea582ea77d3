"""Tests for the registry that maps request codes to handlers."""

from broker.handler_registry import HandledBy, handles, routes_of
from dledger.codes import RequestCode


def test_an_override_inherits_the_handler_registration():
    class First:
        @handles(RequestCode.GET_MAX_OFFSET, at=HandledBy.LEADER, requires=[])
        def answer(self, connection, command):
            return "first"

    class Second(First):
        def answer(self, connection, command):
            return "second"

    route = routes_of([Second()], background=None)[RequestCode.GET_MAX_OFFSET]
    assert (route.handled_by, route.handle(None, None)) == (HandledBy.LEADER, "second")
