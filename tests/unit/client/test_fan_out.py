"""Tests for fan-out: a change is tried on every target, and the error names the failures."""

from __future__ import annotations

import asyncio

import pytest

from dledger.client.cluster.fan_out import fan_out
from dledger.errors import ConnectFailedError, PartlyDoneError, RequestTimeoutError


def change(failures: dict[str, Exception]) -> dict[str, str]:
    done: list[str] = []

    async def make(place: str) -> str:
        if place in failures:
            raise failures[place]
        done.append(place)
        return place.upper()

    try:
        return asyncio.run(fan_out(["a", "b", "c"], make))
    finally:
        assert sorted({*done, *failures}) == ["a", "b", "c"], "each was tried"


def test_success_returns_the_result_of_every_target() -> None:
    assert change({}) == {"a": "A", "b": "B", "c": "C"}


def test_partial_failure_raises_partly_done_error() -> None:
    refused = ConnectFailedError("nobody there")
    with pytest.raises(PartlyDoneError, match="done in b, c, but not in a: nobody there") as caught:
        change({"a": refused})
    assert not caught.value.definite, "something has changed"
    assert (caught.value.done, caught.value.failures) == (("b", "c"), {"a": refused})


def test_total_failure_raises_one_of_the_original_errors() -> None:
    refused = {place: ConnectFailedError(place) for place in "abc"}
    with pytest.raises(ConnectFailedError, match="a"):
        change({**refused})
    # An error with an unknown outcome takes precedence over definite errors.
    with pytest.raises(RequestTimeoutError):
        change({**refused, "b": RequestTimeoutError("no answer")})


def test_other_exceptions_are_not_hidden() -> None:
    with pytest.raises(ValueError, match="bug"):
        change({"b": ValueError("bug")})
