"""A small fixed sample of simulation seeds, regressions and controls.

To run many more seeds: `dledger jepsen sim --seeds 20000 --jobs 2`.
"""

from __future__ import annotations

from typing import Any

import pytest

from jepsen_tests.sim.control_table import recorded_costs
from jepsen_tests.sim.controls import CONTROLS
from jepsen_tests.sim.explorer import Job, run_seed
from jepsen_tests.sim.plan import Plan, aim, make_plan
from jepsen_tests.sim.regressions import Regression, load_regressions
from jepsen_tests.sim.scenario import Layer, Result, Settings, run_plan
from tests.support.slow_tests import first_is_quick

CHUNK = 10


def story(result: Result) -> str:
    lines = [f"{found.rule} at {found.at_s} s: {found.text}" for found in result.violations]
    again = f"dledger jepsen sim --layer {result.layer} --first {result.seed} --trace"
    return "\n".join([f"seed {result.seed} ({again})", *lines])


def run_chunk(layer: Layer, first: int) -> list[Result]:
    results = [run_seed(Job(layer=layer), seed) for seed in range(first, first + CHUNK)]
    for result in results:
        assert result.is_valid, story(result)
    return results


@pytest.mark.parametrize("first", first_is_quick(range(0, 100, CHUNK)))
def test_seeds_of_the_raft_layer(first: int) -> None:
    results = run_chunk("raft", first)
    assert sum(result.acknowledged for result in results) > 200
    assert sum(result.elections for result in results) > CHUNK, "no fault changed a leader"


@pytest.mark.parametrize("first", first_is_quick(range(0, 40, CHUNK)))
def test_seeds_of_the_broker_layer(first: int) -> None:
    results = run_chunk("broker", first)
    assert sum(result.acknowledged for result in results) > 200
    assert sum(result.held_back for result in results) > 0, "no cut held anything back"
    assert sum(result.dropped for result in results) > 0, "retention dropped nothing"


def test_lagging_replicas_install_snapshots() -> None:
    plan = Plan(
        seed=1,
        replicas=3,
        seconds=7.0,
        weights={"absence": 1.0},
        gap_s=0.3,
        rate=20.0,
        body_bytes=3_000,
        retention_s=0.5,
    )
    result = run_plan(plan, Settings(layer="broker"))
    assert result.is_valid, story(result)
    assert result.installations > 0
    assert result.dropped > 100


@pytest.mark.parametrize("regression", load_regressions(), ids=lambda found: found.name)
def test_saved_regression_passes(regression: Regression) -> None:
    result = run_plan(regression.plan, Settings(layer=regression.layer))
    assert result.is_valid, f"{regression.why}\n{story(result)}"


# `make check-controls` runs all controls, starting from seed 0.
QUICK_S, QUICK_SEEDS = 20.0, 25
QUICK_APPLICATION_S = 10.0  # most of that layer's seeds are skipped, so their number is no cost
ALWAYS = {  # quick only from the recorded seed
    *("full-disk-refuses-deliveries", "wall-clock-ages"),
    *("former-voters-campaign", "base-not-raised", "restore-not-renumbered"),
    *("former-commit-accepted", "only-former-owner-asked"),
    *("second-set-stored", "lite-purge-incomplete", "second-outputs-in-other-group"),
}
MORE_SEEDS = {"raft": 100, "broker": 100, "application": 3000}  # code changes alter a seed


def quick_controls() -> list[str]:
    return [
        name
        for name, (seeds, cpu_s) in recorded_costs().items()
        if name in ALWAYS
        or (cpu_s <= QUICK_S and seeds <= QUICK_SEEDS)
        or (cpu_s <= QUICK_APPLICATION_S and CONTROLS[name].layer == "application")
    ]


def test_the_table_has_every_control() -> None:
    assert set(recorded_costs()) == set(CONTROLS)
    assert len(quick_controls()) > len(CONTROLS) // 2


@pytest.mark.parametrize("name", CONTROLS)
def test_the_code_that_a_control_replaces_exists(name: str) -> None:
    settings = Settings(layer=CONTROLS[name].layer)
    CONTROLS[name].plant(settings)
    with settings.patches():
        pass


@pytest.mark.parametrize("name", quick_controls())
@pytest.mark.slow
def test_a_planted_fault_is_detected(name: str) -> None:
    seeds, _ = recorded_costs()[name]
    layer = CONTROLS[name].layer
    for seed in range(seeds - 1, seeds + MORE_SEEDS[layer]):
        if not run_seed(Job(layer=layer, control=name), seed).is_valid:
            healthy = run_seed(Job(layer=layer, control=name, is_planted=False), seed)
            assert healthy.is_valid, story(healthy)
            return
    pytest.fail(f"{name} ({CONTROLS[name].text}) survived seeds {seeds - 1} to {seed}")


def test_adding_a_targeted_fault_keeps_the_other_faults_of_a_plan() -> None:
    plans = [make_plan(seed) for seed in range(400)]
    aimed = [aim(plan) for plan in plans]
    hit = [(one, two) for one, two in zip(plans, aimed, strict=True) if one != two]
    assert 60 < len(hit) < 140
    for plan, other in hit:
        assert other.weights == {**plan.weights, "doubt": sum(plan.weights.values())}
        assert other.append_bytes_max <= 20_000
    assert all(not plan.weights for plan in aimed if not make_plan(plan.seed).weights), "no fault"


def test_plans_vary_their_fault_mix_and_replica_count() -> None:
    plans = [make_plan(seed) for seed in range(200)]
    mixes: Any = {tuple(sorted(plan.weights)) for plan in plans}
    assert len(mixes) > 150
    assert any(not plan.weights for plan in plans)
    assert {plan.replicas for plan in plans} == {3, 5}
