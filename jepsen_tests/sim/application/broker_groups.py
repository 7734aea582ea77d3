"""The drawing of three to five broker groups, and of topics that only some of them have."""

from __future__ import annotations

from dataclasses import replace

from jepsen_tests.sim.application.draft import SECONDS, Draft
from jepsen_tests.sim.application.scenario import (
    BROKER_NAMES,
    AddBrokerGroup,
    ExtendTopic,
    LoseOwner,
    MoveCatalog,
    RetireBrokerGroup,
)


def draw(draft: Draft) -> None:
    """Enlarge the cluster. This replaces the additions and retirements of other features."""
    random = draft.random
    names = BROKER_NAMES[: random.choice((3, 3, 4, 5))]
    kinds = set(map(type, draft.steps))
    added_count = max(random.choice((0, 0, 1, 2)), AddBrokerGroup in kinds)
    retired_count = max(random.choice((0, 0, 1, 2)), RetireBrokerGroup in kinds)
    draft.steps = [
        step for step in draft.steps if not isinstance(step, AddBrokerGroup | RetireBrokerGroup)
    ]
    first = names[: len(names) - added_count]
    draft.change_cluster(broker_groups=(len(first),))
    for name in names[len(first) :]:
        draft.add(AddBrokerGroup, at_s=random.uniform(0.0, SECONDS * 0.7), broker_name=name)
    _place_topics(draft, first)
    parents = {topic.broker_names[0] for topic in draft.topics if topic.kind == "lite"}
    for name in random.sample([each for each in names if each not in parents], retired_count):
        is_contested = random.random() < 0.3
        draft.add(
            RetireBrokerGroup, at_s=draft.late_s(), broker_name=name, is_contested=is_contested
        )
    for _ in range(random.choice((0, 1, 2, 4))):
        draft.add(MoveCatalog, broker_names=tuple(random.sample(names, random.choice((1, 2)))))


def draw_lost_owner(draft: Draft) -> None:
    """Lose an owner of the catalog, unless all names of broker groups are in use."""
    random = draft.random
    if unused := [name for name in BROKER_NAMES[1:] if name not in draft.broker_names]:
        periods = {"owning_s": random.choice((0.0, 0.5, 3.0)), "down_s": random.choice((0.0, 12.0))}
        draft.add(LoseOwner, broker_name=unused[0], **periods)


def _place_topics(draft: Draft, names: tuple[str, ...]) -> None:
    random = draft.random
    for at, topic in enumerate(draft.topics):
        count = 1 if topic.kind == "lite" else random.randint(1, len(names))
        chosen = tuple(sorted(random.sample(names, count)))
        draft.topics[at] = replace(topic, broker_names=chosen)
        others = [name for name in names if name not in chosen]
        if others and topic.kind != "lite" and random.random() < 0.4:
            draft.add(ExtendTopic, topic=topic.name, broker_name=random.choice(others))
