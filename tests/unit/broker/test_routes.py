"""Tests for the registry that maps request codes to handlers."""

from broker.handler_registry import Place, answers, routes_of
from dledger.codes import RequestCode


def test_an_override_inherits_the_handler_registration():
    class First:
        @answers(RequestCode.GET_MAX_OFFSET, at=Place.LEADER, needs=[])
        def answer(self, connection, command):
            return "first"

    class Second(First):
        def answer(self, connection, command):
            return "second"

    route = routes_of([Second()], background=None)[RequestCode.GET_MAX_OFFSET]
    assert (route.place, route.handle(None, None)) == (Place.LEADER, "second")
