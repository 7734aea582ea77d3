"""A fixed sample of the application layer's seeds.

To run many more: `dledger jepsen sim --layer application --first 1000 --seeds 3000 --jobs 2`.
"""

import pytest

from jepsen_tests.sim.explorer import Job, run_seed

CHUNK = 10


@pytest.mark.parametrize("first", range(0, 40, CHUNK))
def test_seeds_of_the_application_layer(first):
    results = [run_seed(Job(layer="application"), seed) for seed in range(first, first + CHUNK)]
    for result in results:
        again = Job(layer="application").replay_command(result.seed)
        assert not result.violations, again
    assert sum(result.acknowledged for result in results) > 200
    assert len(set().union(*(result.pairs for result in results))) > 100
