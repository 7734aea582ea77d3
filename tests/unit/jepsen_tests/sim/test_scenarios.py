"""Scenarios are drawn with few features each, and shrink to the steps that matter."""

from collections import Counter

from jepsen_tests.sim.application import features
from jepsen_tests.sim.application.features import (
    FEATURES,
    ID_HOMES,
    LARGE_CLUSTERS,
    LOST_OWNERS,
    REFUSED_PAIRS,
    Feature,
    chosen_features,
    draw_scenario,
)
from jepsen_tests.sim.application.pairs import all_pairs, missing_pairs
from jepsen_tests.sim.application.scenario import ResetOffsets, Send
from jepsen_tests.sim.application.shrink import shrink
from jepsen_tests.sim.controls import CONTROLS
from jepsen_tests.sim.oracle import Violation
from jepsen_tests.sim.scenario import Result

OPTIONAL = {feature.name for feature in FEATURES if feature.evidence is not None}


def test_each_seed_switches_most_features_off_and_all_features_occur():
    seeds = [*range(LARGE_CLUSTERS, LARGE_CLUSTERS + 540), *range(ID_HOMES, ID_HOMES + 60)]
    seeds += range(LOST_OWNERS, LOST_OWNERS + 100)
    chosen = [*map(chosen_features, seeds)]
    assert max(map(len, chosen)) < len(OPTIONAL) / 2
    counts = Counter(name for names in chosen for name in names)
    assert counts.keys() == OPTIONAL
    assert min(counts.values()) >= 10


def test_a_new_feature_changes_only_the_seeds_that_choose_it(monkeypatch):
    before = [draw_scenario(seed) for seed in range(100)]
    new = Feature("new", lambda draft: draft.random.random(), lambda _journal: ())
    monkeypatch.setattr(features, "FEATURES", (new, *FEATURES))
    others = [seed for seed in range(100) if "new" not in chosen_features(seed)]
    assert len(others) > 70
    assert all(draw_scenario(seed) == before[seed] for seed in others)


def test_a_new_feature_changes_no_seed_below_its_first(monkeypatch):
    before = [draw_scenario(seed) for seed in range(100)]
    new = Feature("new", lambda draft: draft.topics.clear(), lambda _journal: (), 1000.0, 100)
    monkeypatch.setattr(features, "FEATURES", (new, *FEATURES))
    assert [draw_scenario(seed) for seed in range(100)] == before
    assert "new" in chosen_features(100)


def test_controls_and_refused_pairs_name_features_that_exist():
    assert {name for control in CONTROLS.values() for name in control.needs} <= OPTIONAL
    impossible = len(REFUSED_PAIRS) + sum(len(feature.excludes) for feature in FEATURES)
    assert len(all_pairs()) == len(OPTIONAL) * (len(OPTIONAL) - 1) // 2 - impossible


def test_the_report_lists_the_pairs_that_were_not_exercised():
    first, *others = all_pairs()
    assert missing_pairs(set(others)) == [first]


def test_a_failing_scenario_shrinks_to_the_steps_and_settings_that_matter():
    def run(scenario):
        has_reset = any(isinstance(step, ResetOffsets) for step in scenario.steps)
        has_batch = any(isinstance(step, Send) and step.kind == "batch" for step in scenario.steps)
        rule = "planted" if has_reset and has_batch else "another"
        return Result(seed=0, layer="application", violations=[Violation(rule, 0.0, "")])

    scenarios = map(draw_scenario, range(1000))
    whole = next(each for each in scenarios if run(each).violations[0].rule == "planted")
    small = shrink(whole, run)
    assert len(whole.steps) > 10
    assert sorted(type(step).__name__ for step in small.steps) == ["ResetOffsets", "Send"]
    assert small.describe()[0] == "Cluster"
    assert len(small.groups) == 1
