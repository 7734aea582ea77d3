"""The drawing of a Celery application: queues, their bindings, their workers and tasks."""

from __future__ import annotations

from typing import Final

from jepsen_tests.sim.application.draft import Draft
from jepsen_tests.sim.application.scenario import (
    EXCHANGES,
    Bind,
    DeleteQueue,
    ExtendExchange,
    GroupOutage,
    Publish,
    StartWorker,
    StopWorker,
    Unbind,
)

_QUEUES: Final = ("celery", "mail", "billing")
_ROUTING_KEYS: Final = {
    "celery": ("celery",),
    "work": ("fast", "slow"),
    "news": ("eu.sport", "eu.sport.live", "us.money"),
    "all": ("", "any"),
}
_BINDING_KEYS: Final = _ROUTING_KEYS | {"news": ("eu.*", "#.live", "us.money", "#"), "all": ("",)}
_SETTLED_S: Final = 1.0  # most first bindings are made by then


def draw(draft: Draft) -> None:
    """Add queues whose bindings change while tasks are published."""
    random = draft.random
    exchanges = random.sample(list(EXCHANGES), random.choice((1, 1, 2)))
    for queue in random.sample(_QUEUES, random.choice((2, 2, 3))):
        _draw_queue(draft, queue, exchanges)
    for exchange in exchanges:
        for _ in range(random.choice((0, 1, 2)) if len(draft.broker_names) > 1 else 0):
            at_s, name = random.uniform(_SETTLED_S, 4.0), random.choice(draft.broker_names)
            draft.add(ExtendExchange, at_s=at_s, exchange=exchange, broker_name=name)
    changes = [step.at_s for step in draft.steps if isinstance(step, Bind | Unbind | DeleteQueue)]
    times = [at_s + random.uniform(-0.1, 0.5) for at_s in changes]
    for at_s in times + [_draw_time(draft) for _ in range(8)]:
        exchange = random.choice(exchanges)
        draft.add(
            Publish,
            at_s=max(0.0, at_s),
            exchange=exchange,
            routing_key=random.choice(_ROUTING_KEYS[exchange]),
            count=random.choice((1, 3)),
            is_new_process=random.random() < 0.25,
        )


def _draw_queue(draft: Draft, queue: str, exchanges: list[str]) -> None:
    random, bound = draft.random, list[dict[str, str]]()
    if random.random() < 0.7:
        draft.add(StartWorker, at_s=random.uniform(0.0, _SETTLED_S), queue=queue)
    first = [random.uniform(0.0, _SETTLED_S) for _ in range(random.choice((0, 1, 1, 2)))]
    for at_s in sorted(first + [_draw_time(draft) for _ in range(random.choice((0, 1, 2, 4)))]):
        actions = (Bind, Bind, Unbind, Unbind, Unbind, DeleteQueue, StopWorker, StartWorker)
        action = random.choice(actions) if bound and at_s > _SETTLED_S else Bind
        binding: dict[str, str] = {}
        if action is Bind:
            exchange = random.choice(exchanges)
            binding = {"exchange": exchange, "routing_key": random.choice(_BINDING_KEYS[exchange])}
            bound.append(binding)
        elif action is Unbind:
            binding = bound.pop(random.randrange(len(bound)))
        elif action is DeleteQueue:
            bound.clear()
        draft.add(action, at_s=at_s, queue=queue, **binding)


def _draw_time(draft: Draft) -> float:
    """Draw a time of the scenario, and often one near or within an outage."""
    random = draft.random
    outages = [step for step in draft.steps if isinstance(step, GroupOutage)]
    if outages and random.random() < 0.6:
        outage = random.choice(outages)
        return max(0.0, outage.at_s + random.uniform(-0.5, min(outage.seconds, 5.0)))
    return random.uniform(_SETTLED_S, draft.seconds)
