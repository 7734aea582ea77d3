"""Written scenarios for combinations that few seeds of the application layer draw."""

import pytest

from jepsen_tests.sim.application import scenario as steps
from jepsen_tests.sim.application.run import run_scenario
from jepsen_tests.sim.application.scenario import Cluster, Group, Scenario, Topic


def violations(*timed, seed=0, cluster=(), topic=(), **group):
    """Run steps with the topic `t` and one member of `g`. Each is a time, a class and fields."""
    scenario = Scenario(
        seed=seed,
        seconds=timed[-1][0] + 1.0,
        cluster=Cluster(**dict(cluster)),
        topics=(Topic(name="t", **dict(topic)),),
        groups=(Group(name="g", members=(("t",),), **group),),
        steps=tuple(
            step_class(at_s=at_s, number=number, **values)
            for number, (at_s, step_class, values) in enumerate(timed)
        ),
    )
    return run_scenario(scenario).violations


START = 0.0, steps.StartMember, {"group": "g"}
BEHIND, AHEAD = 0, 6  # the seeds with which the tests' fault "wrong-days" draws these errors


def test_a_clock_that_jumps_while_it_is_days_behind_is_corrected():
    assert not violations(
        START,
        (0.5, steps.Send, {"topic": "t"}),
        (0.7, steps.Fault, {"kind": "wrong-days"}),
        (0.9, steps.Fault, {"kind": "clock-jump"}),
        seed=BEHIND,
        kind="push",
        fails=1.0,
    )


@pytest.mark.parametrize("delay_s", [0.0, steps.DAY_S])
def test_the_drain_waits_for_the_timers_of_a_leader_whose_clock_was_days_ahead(delay_s):
    assert not violations(
        START,
        (0.5, steps.Fault, {"kind": "wrong-days"}),
        (2.0, steps.Send, {"topic": "t", "delay_s": delay_s}),
        seed=AHEAD,
        kind="push",
        fails=1.0,
    )


@pytest.mark.parametrize("discards", [False, True])
def test_an_interrupted_recovery_settles_every_kind_of_lost_message(discards):
    kinds = ["single", "batch", "transaction", "dedup-id", "outbox"]
    assert not violations(
        START,
        (0.5, steps.ForceSwitch, {"lag_s": 2.0}),
        *((1.5, steps.Send, {"topic": "t", "kind": kind, "count": 2}) for kind in kinds),
        (1.5, steps.Send, {"topic": "t", "delay_s": 14.0}),
        (2.0, steps.RecoverMessages, {"discards": discards, "is_interrupted": True}),
        cluster={"standbys": 1},
        kind="push",
        fails=0.3,
    )


def test_a_consumer_keeps_its_offsets_through_the_restore_of_a_survivor():
    assert not violations(
        START,
        (0.5, steps.Send, {"topic": "t", "count": 4}),
        (1.0, steps.LoseMajority, {"loss_s": 3.0}),
        (3.0, steps.Send, {"topic": "t", "count": 4}),
        (7.0, steps.Send, {"topic": "t", "count": 8}),
        cluster={"replicas": 3},
        kind="pull",
        keeps_offsets=True,
        commit_delay_s=6.0,
    )


def test_the_operator_raises_a_quota_that_dead_letters_have_used_up():
    assert not violations(
        (0.0, steps.Send, {"topic": "t", "size_bytes": 21_000}),
        (2.0, steps.StartMember, {"group": "g"}),
        (6.0, steps.ReplayDeadLetters, {"group": "g"}),
        cluster={"team_quota": "stored_bytes"},
        topic={"policy": {"retention_s": 3.0, "ttl_s": 1.0, "dead_letter_expired": True}},
        kind="pull",
    )
