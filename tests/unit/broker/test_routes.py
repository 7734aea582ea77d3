"""How a broker finds the method that answers a request code."""

from broker.handler_registry import Place, answers, routes_of
from dledger.codes import RequestCode


def test_a_method_that_overrides_an_answering_one_answers_in_its_place():
    class First:
        @answers(RequestCode.GET_MAX_OFFSET, at=Place.LEADER, needs=[])
        def answer(self, connection, command):
            return "first"

    class Second(First):
        def answer(self, connection, command):
            return "second"

    route = routes_of([Second()], background=None)[RequestCode.GET_MAX_OFFSET]
    assert (route.place, route.handle(None, None)) == (Place.LEADER, "second")
