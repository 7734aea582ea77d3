"""Tests for the producer's response pacing, which spreads calls over loop iterations."""

from __future__ import annotations

import asyncio
import functools
import itertools

from dledger.client.producer.sender import PACING_ITERATIONS, ResponsePacer


def test_calls_run_in_order_several_loop_iterations_apart() -> None:
    async def main() -> list[tuple[str, int]]:
        turns, turn = ResponsePacer(), 0
        called: list[tuple[str, int]] = []

        def note(name: str) -> None:
            called.append((name, turn))

        for name in "abc":
            turns.call(functools.partial(note, name))
        assert called == [("a", 0)]  # the first call runs immediately
        while len(called) < 3:
            turn += 1
            await asyncio.sleep(0)
        for _ in range(PACING_ITERATIONS):
            turn += 1
            await asyncio.sleep(0)
        turns.call(functools.partial(note, "d"))
        assert called[-1] == ("d", turn)
        return called

    called = asyncio.run(main())
    assert [name for name, _ in called] == ["a", "b", "c", "d"]
    times = [turn for _, turn in called]
    assert all(second - first >= PACING_ITERATIONS for first, second in itertools.pairwise(times))
