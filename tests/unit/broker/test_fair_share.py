"""The rule that keeps one user from taking all of a shared resource."""

import pytest

from broker.messages.fair_share import Holdings


def fill(holdings, *topics, limit=1000, is_output=False):
    """Let the topics take turns until all are refused, and return how much they got."""
    before, last = holdings.total, None
    while last != holdings.total:
        last = holdings.total
        for topic in topics:
            if not holdings.shortage(topic, 1, holdings.total, limit, is_output=is_output):
                holdings.add(topic, 1)
    return holdings.total - before


def test_each_further_topic_leaves_half_of_the_rest():
    holdings = Holdings()
    assert [fill(holdings, topic) for topic in "abcd"] == [800, 100, 50, 25]


def test_outputs_go_further_than_the_sends_that_cause_them():
    holdings = Holdings()
    assert (fill(holdings, "a"), fill(holdings, "a", is_output=True)) == (800, 150)


def test_many_small_topics_use_nearly_all():
    assert fill(Holdings(), *(f"t{number}" for number in range(100))) >= 990


@pytest.mark.parametrize("limit", [20, 1000])
@pytest.mark.parametrize("is_at_once", [False, True])
@pytest.mark.parametrize(("team", "other"), [("red-", "blue-a"), ("prod_red_", "prod_blue_a")])
def test_a_team_with_many_topics_leaves_room_for_others(team, other, is_at_once, limit):
    holdings, topics = Holdings(), [f"{team}{number}" for number in range(100)]
    for some in [topics] if is_at_once else zip(topics):
        fill(holdings, *some, limit=limit)
    assert holdings.shortage(f"{team}new", 1, holdings.total, limit).holder == f"{team}*"
    assert fill(holdings, other, limit=limit)


def test_one_large_request_cannot_take_the_reserve():
    assert Holdings().shortage("a", 1000, 0, 1000)
    assert not Holdings().shortage("a", 800, 0, 1000)


def test_the_limit_itself_names_the_largest_holder():
    holdings = Holdings()
    for topic, amount, largest in [("a", 2, "a"), ("b", 3, "b"), ("b", -3, "a")]:
        holdings.add(topic, amount)
        assert holdings.largest() == largest
    assert holdings.by_topic == {"a": 2}
    reason = holdings.shortage("c", 1, 2, 2).describe("x = 2", "ids")
    assert reason == "x = 2 is reached"


def test_producers_leave_room_for_outputs_under_a_common_first_word():
    holdings = Holdings()
    assert sum(fill(holdings, f"prod-{each}") for each in "abcd") == 950
    assert fill(holdings, "prod-tasks", is_output=True) == 25
