"""Reduction of a failing scenario to the few steps that break the same rule."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import MISSING, replace
from typing import Any, Final

from jepsen_tests.sim.application.scenario import Fault, GroupOutage, Scenario, Step, non_defaults
from jepsen_tests.sim.scenario import Result

RUNS_MAX: Final = 300
_IDENTIFYING: Final = ("name", "kind", "member", "broker_name")


def shrink(
    scenario: Scenario,
    run: Callable[[Scenario], Result],
    on_smaller: Callable[[Scenario], None] = lambda _scenario: None,
) -> Scenario:
    """Return the smallest scenario found within `RUNS_MAX` runs. A valid one stays as it is."""
    violations = run(scenario).violations
    tried = {repr(scenario)}

    def still_fails(candidate: Scenario) -> bool:
        if repr(candidate) in tried or len(tried) >= RUNS_MAX:
            return False
        tried.add(repr(candidate))
        return any(each.rule == violations[0].rule for each in run(candidate).violations[:1])

    before = None
    while violations and scenario != before:
        before = scenario
        for reductions in (_without_parts, _without_steps, _with_defaults):
            # After a success, continue at the same place instead of trying the earlier ones again.
            at = 0
            while at < len(candidates := list(reductions(scenario))):
                if still_fails(candidates[at]):
                    scenario = candidates[at]
                    on_smaller(scenario)
                else:
                    at += 1
    return scenario


def _without_parts(scenario: Scenario) -> Iterator[Scenario]:
    """Yield the scenario without one kind of step, one consumer group or one unused topic."""
    for kind in dict.fromkeys(map(type, scenario.steps)):
        yield _keeping(scenario, lambda step, kind=kind: type(step) is not kind)  # type: ignore[misc]
    for group in scenario.groups:
        others = tuple(each for each in scenario.groups if each is not group)
        yield replace(_without_references(scenario, "group", group.name), groups=others)
    for topic in scenario.topics:
        if not any(topic.name in (*group.topics, group.output) for group in scenario.groups):
            rest = tuple(each for each in scenario.topics if each is not topic)
            yield replace(_without_references(scenario, "topic", topic.name), topics=rest)


def _without_references(scenario: Scenario, field: str, name: str) -> Scenario:
    return _keeping(scenario, lambda step: getattr(step, field, None) != name)


def _keeping(scenario: Scenario, keeps: Callable[[Step], bool]) -> Scenario:
    return replace(scenario, steps=tuple(filter(keeps, scenario.steps)))


def _without_steps(scenario: Scenario) -> Iterator[Scenario]:
    """Yield the scenario without runs of steps, the longest first."""
    steps = scenario.steps
    for size in (16, 4, 1):
        for at in range(0, len(steps) if size < len(steps) else 0, size):
            yield replace(scenario, steps=steps[:at] + steps[at + size :])


def _with_defaults(scenario: Scenario) -> Iterator[Scenario]:
    """Yield the scenario with the default for one field of one part or step."""
    needs_peers = any(
        isinstance(step, Fault) and not isinstance(step, GroupOutage) for step in scenario.steps
    )
    for cluster in _simpler(scenario.cluster):
        if cluster.replicas > 1 or not needs_peers:
            yield replace(scenario, cluster=cluster)
    for field in ("topics", "groups", "steps"):
        parts = getattr(scenario, field)
        for at, part in enumerate(parts):
            for simpler in _simpler(part):
                changes: dict[str, Any] = {field: (*parts[:at], simpler, *parts[at + 1 :])}
                yield replace(scenario, **changes)


def _simpler(part: Any) -> Iterator[Any]:
    for name, default in non_defaults(part).items():
        if name == "policy":
            for key in part.policy:
                policy = {each: value for each, value in part.policy.items() if each != key}
                yield replace(part, policy=policy)
        elif default is not MISSING and name not in _IDENTIFYING:
            yield replace(part, **{name: default})
