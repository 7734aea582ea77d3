"""Tests for the soak benchmark's delivery checks and resource leak detection."""

from __future__ import annotations

import pytest

from benchmarks.soak_support.leak_detection import ProcessHistory, Sample, verdict
from benchmarks.soak_support.ledger import Stream


def test_every_group_must_receive_each_acknowledged_message() -> None:
    stream = Stream("t", ("a", "b"))
    first, second, third = (stream.new_message() for _ in range(3))
    assert stream.deliver("a", first)  # delivered before the producer gets the ack
    stream.acknowledge(first)
    stream.acknowledge(second)
    assert stream.missing == 3
    stream.deliver("b", first)
    stream.deliver("a", third)  # unknown outcome: delivery is allowed
    assert stream.verdict() == [
        "t: a never got 1 messages: 1, …",
        "t: b never got 1 messages: 1, …",
    ]
    for group in stream.groups:
        stream.deliver(group, second)
    assert not stream.deliver("a", second)
    assert (stream.verdict(), stream.missing, stream.repeated) == ([], 0, 1)


def test_forbidden_and_unsent_messages_are_reported_in_any_order() -> None:
    stream = Stream("t", ("a",))
    early, late = stream.new_message(), stream.new_message()
    stream.deliver("a", early)
    stream.forbid(early)
    stream.forbid(late)
    stream.deliver("a", late)
    stream.deliver("a", 99)
    assert [text.split(", ")[1] for text in stream.verdict()] == [
        "which was never to be seen",
        "which was never to be seen",
        "which nobody has sent",
    ]


def process_samples(memory_per_s: float = 0.0, descriptors_per_s: float = 0.0) -> ProcessHistory:
    """Return 30 minutes of samples of a process whose caches fill in the first two."""
    samples = [
        Sample(
            at,
            int(min(at, 120) * 2**19 + memory_per_s * at) + (at % 7 << 18),
            int(100 + descriptors_per_s * at) + at % 3,
            5,
        )
        for at in range(0, 1800, 2)
    ]
    return ProcessHistory("p", 1, samples)


@pytest.mark.parametrize(
    ("grows", "name"),
    [
        (process_samples(), None),
        (process_samples(memory_per_s=2000), None),
        (process_samples(memory_per_s=20_000), "memory_bytes"),
        (process_samples(descriptors_per_s=0.02), "descriptors"),
    ],
)
def test_a_growing_resource_is_reported(grows: ProcessHistory, name: str | None) -> None:
    found = verdict([grows])
    assert [text.split()[3] for text in found] == ([] if name is None else [name])
