"""How much of the disk the data may take that is never deleted early."""

import pytest

from broker.append.kept_share import KeptShare
from broker.messages.fair_share import Holdings


@pytest.mark.parametrize(
    ("total", "own", "takes_sends", "takes_outputs"),
    [
        (800, 800, True, True),
        (801, 801, False, True),
        (1000, 1000, False, True),
        (1001, 1001, False, False),
        (1001, 51, False, False),
        (1001, 50, True, True),
    ],
)
def test_what_a_topic_accepts(total, own, takes_sends, takes_outputs):
    kept = KeptShare(1200, total, {"own": own, "other": total - own})
    assert kept.accepts("own") == takes_sends
    assert kept.accepts("own", is_output=True) == takes_outputs


def test_without_usable_space_an_empty_topic_takes_only_outputs_and_copies():
    kept = KeptShare(-5, 10, {"full": 10})
    assert not kept.accepts("new")
    assert kept.accepts("new", is_output=True)
    assert kept.accepts_copies(["new"], 0)
    assert not kept.accepts("full", is_output=True)
    assert KeptShare(-5).accepts("new")


@pytest.mark.parametrize("count", [6, 40])
def test_producers_of_many_topics_leave_room_for_outputs(count):
    topics, holders = Holdings(), {f"t{number}": 0 for number in range(count)}
    for name in holders:
        while (kept := KeptShare(12_000, topics.total, holders)).accepts_send(name, name, topics):
            topics.add(name, 1)
            holders[name] += 1
    assert kept.accepts("t0", is_output=True)
