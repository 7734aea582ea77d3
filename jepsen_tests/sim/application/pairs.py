"""The pairs of features that have acted on one topic in one run."""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Collection

from jepsen_tests.sim.application.features import FEATURES, REFUSED_PAIRS
from jepsen_tests.sim.application.ledger.journal import Journal

Pair = tuple[str, str]


def all_pairs() -> list[Pair]:
    """Return the pairs of features that a seed can have, and the product allows on one topic."""
    names = [feature.name for feature in FEATURES if feature.evidence is not None]
    excluded = [{feature.name, name} for feature in FEATURES for name in feature.excludes]
    pairs = itertools.combinations(names, 2)
    return [pair for pair in pairs if pair not in REFUSED_PAIRS and {*pair} not in excluded]


def exercised_pairs(journal: Journal) -> frozenset[Pair]:
    """Return the pairs that a run has exercised."""
    by_topic = defaultdict(list)
    for feature in FEATURES:
        for topic in set(feature.evidence(journal)) if feature.evidence is not None else ():
            by_topic[topic].append(feature.name)
    return frozenset(
        pair for names in by_topic.values() for pair in itertools.combinations(names, 2)
    )


def missing_pairs(exercised: Collection[Pair]) -> list[Pair]:
    """Return the allowed pairs that were not exercised."""
    return [pair for pair in all_pairs() if pair not in exercised]
