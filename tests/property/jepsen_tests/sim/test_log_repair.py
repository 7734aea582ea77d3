"""Simulated brokers repair flipped bits in their logs, amid crashes and partitions."""

from __future__ import annotations

import pytest

from jepsen_tests.sim.plan import Plan
from jepsen_tests.sim.scenario import Settings, run_plan


@pytest.mark.parametrize("seed", range(4))
def test_flipped_bits_are_repaired(seed: int) -> None:
    weights = {"bit-flip": 3.0, "isolate": 1.0, "power-all": 1.0}
    plan = Plan(seed=seed, replicas=3, seconds=5.0, weights=weights, gap_s=0.5, rate=20.0)
    result = run_plan(plan, Settings(layer="broker"))
    assert result.is_valid, result.violations
