"""A fixed sample of the application layer's seeds.

To run many more: `dledger jepsen sim --layer application --first 1000 --seeds 3000 --jobs 2`.
"""

import itertools
import json
import os
import subprocess
import sys

import pytest

from jepsen_tests.sim.application.features import (
    chosen_features,
    draw_scenario,
    first_seed,
    is_focused,
)
from jepsen_tests.sim.application.pairs import all_pairs
from jepsen_tests.sim.application.scenario import ForceSwitch, SupersedeSwitch
from jepsen_tests.sim.explorer import Job, run_seed
from tests.support.slow_tests import first_is_quick

CHUNK = 10


@pytest.mark.parametrize("first", first_is_quick(range(0, 40, CHUNK)))
def test_seeds_of_the_application_layer(first):
    results = [run_seed(Job(layer="application"), seed) for seed in range(first, first + CHUNK)]
    for result in results:
        again = Job(layer="application").replay_command(result.seed)
        assert not result.violations, again
    assert sum(result.acknowledged for result in results) > 200
    assert len(set().union(*(result.pairs for result in results))) > 100


@pytest.mark.parametrize("feature", ["planned-switch", "forced-switch"])
def test_seeds_with_switches_between_sites(feature):
    seeds = (seed for seed in itertools.count(40) if is_focused(seed, {feature}))
    results = [run_seed(Job(layer="application"), seed) for seed in itertools.islice(seeds, 3)]
    for result in results:
        assert not result.violations, Job(layer="application").replay_command(result.seed)
        assert result.faults[feature] > 0
    assert any("crash-switching" in result.faults for result in results)


@pytest.mark.parametrize(
    "pair",
    first_is_quick(
        [
            "many-broker-groups exchanges",
            "group-outage exchanges",
            "two-broker-groups upgrade-from-3",
            "many-broker-groups id-homes",
        ]
    ),
)
def test_seeds_of_large_clusters(pair):
    needs = {*pair.split()}
    seeds = (seed for seed in itertools.count(first_seed(needs)) if is_focused(seed, needs))
    result = run_seed(Job(layer="application"), next(seeds))
    assert not result.violations, Job(layer="application").replay_command(result.seed)
    assert needs in map(set, result.pairs)


def test_seeds_with_a_forced_switch_from_a_serving_leader():
    seeds = (
        seed
        for seed in itertools.count()
        if is_focused(seed, {"forced-switch"})
        and any(isinstance(step, SupersedeSwitch) for step in draw_scenario(seed).steps)
    )
    for seed in itertools.islice(seeds, 2):
        result = run_seed(Job(layer="application"), seed)
        assert not result.violations, Job(layer="application").replay_command(seed)
        assert result.faults["superseding-switch"] > 0


@pytest.mark.parametrize("has_clock_faults", [False, True])
@pytest.mark.slow
def test_seeds_that_lose_both_sites_in_turn(has_clock_faults):
    seeds = (
        seed
        for seed in itertools.count()
        if "forced-switch" in chosen_features(seed)
        and ("clock-jump" in (scenario := draw_scenario(seed)).faults) == has_clock_faults
        and any(isinstance(step, ForceSwitch) and step.is_overruled for step in scenario.steps)
    )
    for seed in itertools.islice(seeds, 2):
        result = run_seed(Job(layer="application"), seed)
        assert not result.violations, Job(layer="application").replay_command(seed)
        assert ("overruled-switch" in result.faults) != has_clock_faults


@pytest.mark.slow
def test_seeds_with_damage_and_a_forced_switch():
    seeds = (seed for seed in itertools.count() if is_focused(seed, {"forced-switch", "damage"}))
    results = [run_seed(Job(layer="application"), seed) for seed in itertools.islice(seeds, 3)]
    for result in results:
        assert not result.violations, Job(layer="application").replay_command(result.seed)
    assert any({"bit-flip", "bit-rot"} & result.faults.keys() for result in results)


def test_a_kill_does_not_reach_the_crash_point_of_a_switch():
    assert not run_seed(Job(layer="application"), 900_531).violations


def digests(seeds, hash_seed):
    program = (
        "import sys; from jepsen_tests.sim.explorer import Job, run_seed; "
        "print(*sorted(run_seed(Job(layer='application'), int(s)).digest for s in sys.argv[1:]))"
    )
    return subprocess.check_output(
        [sys.executable, "-c", program, *map(str, seeds)],
        env={**os.environ, "PYTHONHASHSEED": hash_seed},
        text=True,
        timeout=200,
    ).split()


@pytest.mark.slow
def test_a_seed_fully_determines_the_run():
    def first_with(*features):
        seeds = itertools.count(first_seed({*features}))
        return next(seed for seed in seeds if chosen_features(seed) >= {*features})

    seeds = [first_with("restore", "outbox"), first_with("retire-broker-group", "ack-and-send")]
    seeds += first_with("forced-switch"), first_with("exchanges", "upgrade-from-4")
    assert digests(seeds, "0") == digests(seeds[::-1], "4711")


def sim(*words):
    command = [sys.executable, "-m", "cli", "jepsen", "sim", "--layer", "application", *words]
    return subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)


def test_the_summary_lists_the_pairs_that_were_not_exercised():
    summary = json.loads(sim("--seeds", "1", "--json").stdout)
    assert summary["exercisedPairs"] + len(summary["missingPairs"]) == len(all_pairs())
    assert summary["exercisedPairs"] > 0


@pytest.mark.slow
def test_a_failing_seed_shrinks_to_a_readable_scenario():
    def cost(seed):
        scenario = draw_scenario(seed)
        return scenario.cluster.replicas * scenario.cluster.broker_groups, len(scenario.steps)

    def shows_lag(seed):  # retention can delete the messages that make up the false lag
        chosen = chosen_features(seed)
        return "broadcasting" in chosen and chosen.isdisjoint(
            {"short-retention", "topic-retention"}
        )

    seed = min(filter(shows_lag, range(200)), key=cost)
    ended = sim("--control", "why-broadcast-false-lag", "--first", str(seed), "--shrink")
    assert ended.returncode == 4, ended.stderr
    parts = [line.split()[0] for line in ended.stdout.splitlines() if line[0].isupper()]
    assert parts == ["Cluster", "Topic", "Group"]
    assert "kind=broadcasting" in ended.stdout
    assert ended.stdout.count(" s  #") <= 1
