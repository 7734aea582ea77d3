"""Tests for checking histories of a re-created topic, whose offsets have gaps."""

from __future__ import annotations

from jepsen_tests.history import Record
from tests.support.histories import commit, deliver, done, group, judged, meta, rules, send


def two_generations(*, lasting_topics: bool, consumed: tuple[int, ...]) -> list[Record]:
    """Return two topic generations with one message each; the second starts at offset 32."""
    records = [meta(lasting_topics=lasting_topics), send(10, 0, 0), send(11, 4, 0), group()]
    for at, value in enumerate(consumed):
        offset = 32 * (value - 10)
        records += [
            deliver(value, offset, 20 + 4 * at),
            done(value, offset, 21 + 4 * at),
            commit(offset + 1, 22 + 4 * at, 23 + 4 * at),
        ]
    return records


def test_an_offset_gap_between_generations_is_not_a_loss() -> None:
    assert judged(*two_generations(lasting_topics=False, consumed=(10, 11))).outcome == "valid"
    assert judged(*two_generations(lasting_topics=True, consumed=(10, 11))).outcome == "violated"


def test_acknowledged_messages_must_still_be_delivered() -> None:
    verdict = judged(*two_generations(lasting_topics=False, consumed=(10,)))
    assert ("D1", "lost message") in rules(verdict)
