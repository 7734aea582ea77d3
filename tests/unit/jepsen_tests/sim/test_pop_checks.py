"""Tests for the simulation's checks of pop receipt handles."""

from __future__ import annotations

from jepsen_tests.sim.pops import PopOracle

PLACE = (0, 7)


def judge_with(found: list[str]) -> PopOracle:
    return PopOracle(violated=lambda rule, _text: found.append(rule), in_order=False)


def test_a_stale_handle_must_not_ack_the_next_delivery() -> None:
    found: list[str] = []
    judge = judge_with(found)
    judge.record_delivery(PLACE, 1.0, 1.1, 1.0)
    judge.record_handle(PLACE, 1_000)
    assert not judge.is_stale(PLACE, 1_000)
    judge.record_delivery(PLACE, 2.5, 2.6, 1.0)
    judge.record_handle(PLACE, 2_500)
    assert judge.is_stale(PLACE, 1_000)
    judge.check_stale_ack(PLACE, 2.7, 2.8)
    assert found == ["P5"]


def test_a_stale_handle_may_succeed_if_the_message_is_already_acked() -> None:
    found: list[str] = []
    judge = judge_with(found)
    judge.record_delivery(PLACE, 1.0, 1.1, 1.0)
    judge.record_ack_sent(PLACE)  # a concurrent ack is in flight
    judge.check_stale_ack(PLACE, 1.2, 1.3)
    judge.acknowledged(PLACE, 1.4)
    judge.check_stale_ack(PLACE, 1.5, 1.6)
    assert found == []


def test_a_stale_handle_is_not_checked_if_the_message_may_be_visible() -> None:
    found: list[str] = []
    judge = judge_with(found)
    judge.record_delivery(PLACE, 1.0, 1.1, 1.0)
    judge.check_stale_ack(PLACE, 1.9, 2.1)
    assert found == []


def test_two_deliveries_must_not_share_a_handle() -> None:
    found: list[str] = []
    judge = judge_with(found)
    judge.record_handle(PLACE, 1_000)
    judge.record_handle((1, 7), 1_000)
    assert found == []
    judge.record_handle(PLACE, 1_000)
    assert found == ["P5"]
