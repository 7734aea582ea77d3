"""A scenario under construction, with the random choices that features share."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from random import Random
from typing import Any, Final

from jepsen_tests.sim.application.scenario import (
    BROKER_NAMES,
    KEYS,
    AddBrokerGroup,
    Cluster,
    ConsumerKind,
    Group,
    Send,
    Step,
    Topic,
)

SECONDS: Final = 8.0
PRIORITIES: Final = 3


@dataclass
class Draft:
    """A scenario under construction."""

    random: Random
    seconds: float = SECONDS
    cluster: Cluster = field(default_factory=Cluster)
    topics: list[Topic] = field(default_factory=list)
    groups: list[Group] = field(default_factory=list)
    steps: list[Step] = field(default_factory=list)

    @property
    def broker_names(self) -> tuple[str, ...]:
        """The broker groups that run from the start, or are added."""
        added = (step.broker_name for step in self.steps if isinstance(step, AddBrokerGroup))
        return *BROKER_NAMES[: self.cluster.broker_groups], *added

    def add(self, step_class: type[Step], *, at_s: float | None = None, **values: Any) -> Step:
        """Add a step, by default at a random time."""
        at_s = self.random.uniform(0.0, SECONDS) if at_s is None else min(at_s, self.seconds)
        number = max((step.number for step in self.steps), default=0) + 1
        step = step_class(at_s=round(at_s, 2), number=number, **values)
        self.steps.append(step)
        return step

    def late_s(self) -> float:
        """Draw a time at which messages have been sent."""
        return self.random.uniform(SECONDS / 4, SECONDS)

    def some(self, count: int) -> list[int]:
        """Draw most of the indexes below `count`, and at least one if there is any."""
        chosen = [at for at in range(count) if self.random.random() < 0.7]
        return chosen or self.random.sample(range(count), min(1, count))

    def groups_of(self, *kinds: ConsumerKind) -> list[Group]:
        """Return the consumer groups of some kinds."""
        return [group for group in self.groups if group.kind in kinds]

    def change_groups(self, kinds: Sequence[ConsumerKind], **values: Sequence[Any]) -> None:
        """Give most consumer groups of some kinds one of the values for each field."""
        groups = self.groups_of(*kinds)
        for at in self.some(len(groups)):
            drawn = {name: self.random.choice(choices) for name, choices in values.items()}
            self.groups[self.groups.index(groups[at])] = replace(groups[at], **drawn)

    def change_cluster(self, **values: Sequence[Any]) -> None:
        """Give the cluster one of the values for each field."""
        drawn = {name: self.random.choice(choices) for name, choices in values.items()}
        self.cluster = replace(self.cluster, **drawn)

    def send(self, topic: Topic, **values: Any) -> None:
        """Add a send with random details."""
        random = self.random
        drawn: dict[str, Any] = {
            "count": random.choice((1, 1, 2, 4)),
            "size_bytes": random.choice((0, 0, 300, 3_000, 9_000)),
        }
        if topic.kind == "priority":
            drawn["priority"] = random.randrange(PRIORITIES)
        elif topic.kind == "lite":
            drawn["key"] = random.choice(KEYS)
        elif random.random() < 0.5:
            drawn["key"] = random.choice(KEYS[:2])
        drawn["is_task"] = topic.has_tasks and random.random() < 0.5
        if any(group.tag != "*" or group.old_version_s for group in self.groups):
            drawn["tag"] = random.choice(("red", "blue"))
        drawn |= values
        if drawn.get("kind") == "outbox" and "message_bytes_max" in topic.policy:
            drawn["size_bytes"] = 0  # a refused row waits for an operator
        self.add(Send, topic=topic.name, **drawn)
