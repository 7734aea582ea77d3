"""A change in several places is made wherever it can be, and the error says where it was not."""

from __future__ import annotations

import asyncio

import pytest

from dledger.client.cluster.fan_out import everywhere
from dledger.errors import ConnectFailedError, PartlyDoneError, RequestTimeoutError


def change(failures: dict[str, Exception]) -> dict[str, str]:
    done: list[str] = []

    async def make(place: str) -> str:
        if place in failures:
            raise failures[place]
        done.append(place)
        return place.upper()

    try:
        return asyncio.run(everywhere(["a", "b", "c"], make))
    finally:
        assert sorted({*done, *failures}) == ["a", "b", "c"], "each was tried"


def test_all_make_it() -> None:
    assert change({}) == {"a": "A", "b": "B", "c": "C"}


def test_some_do_not() -> None:
    refused = ConnectFailedError("nobody there")
    with pytest.raises(PartlyDoneError, match="done in b, c, but not in a: nobody there") as caught:
        change({"a": refused})
    assert not caught.value.definite, "something has changed"
    assert (caught.value.done, caught.value.failures) == (("b", "c"), {"a": refused})


def test_none_does() -> None:
    refused = {place: ConnectFailedError(place) for place in "abc"}
    with pytest.raises(ConnectFailedError, match="a"):
        change({**refused})
    # One that may have made it outweighs those that certainly have not.
    with pytest.raises(RequestTimeoutError):
        change({**refused, "b": RequestTimeoutError("no answer")})


def test_other_exceptions_are_not_hidden() -> None:
    with pytest.raises(ValueError, match="bug"):
        change({"b": ValueError("bug")})
