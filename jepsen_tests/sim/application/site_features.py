"""The drawing of a second site, of the switches between the sites, and of a lost majority."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Final, get_args

from jepsen_tests.sim.application import own_offsets
from jepsen_tests.sim.application.draft import Draft
from jepsen_tests.sim.application.scenario import (
    ForceSwitch,
    LoseMajority,
    Outage,
    RecoverMessages,
    Restore,
    Send,
    SupersedeSwitch,
    SwitchSite,
)

_STRETCH: Final = 2  # an outage, a forced switch and a return take longer than other scenarios
_FORCED_AFTER_S: Final = 3.0  # the time without a leader that a forced switch needs
_DELAYS_S: Final = (6.0, 14.0)  # due before a recovery, or after it
_SMALL_BYTES: Final = 10_000


def draw_planned(draft: Draft) -> None:
    """Add planned switches, usually there and back, with sends during each."""
    _add_site(draft)
    for _ in range(draft.random.choice((1, 2, 2, 3))):
        at_s = draft.random.uniform(0.0, draft.seconds - 1.0)
        draft.add(SwitchSite, at_s=at_s, **_troubles(draft))
        _send_between(draft, at_s, at_s + 1.0, 5)


def draw_forced(draft: Draft) -> None:
    """Add forced switches, with sends that they lose and sends that take their places."""
    random = draft.random
    _add_site(draft)
    draft.seconds *= _STRETCH
    draft.steps = [replace(step, at_s=step.at_s * _STRETCH) for step in draft.steps]
    at_s = random.uniform(0.5, 5.0)
    for _ in range(random.choice((1, 1, 1, 2))):
        lag_s, away_s = random.choice((0.0, 0.5, 2.0)), random.choice((0.0, 1.0, 4.0))
        draft.add(
            ForceSwitch,
            at_s=at_s,
            lag_s=lag_s,
            outage=random.choice(get_args(Outage)),
            elections=random.choice((0, 0, 20)),
            away_s=away_s,
            link_s=random.choice((0.0, 5.0)),
            **_troubles(draft),
        )
        forced_s = at_s + max(lag_s, _FORCED_AFTER_S)
        _send_between(draft, at_s, at_s + lag_s, 4 if lag_s else 0)
        _send_between(draft, forced_s, forced_s + away_s + 3.0, 8)
        at_s = forced_s + away_s + 3.0
    if random.random() < 0.3:
        at_s = random.uniform(0.0, draft.seconds - 3.0)
        draft.add(SupersedeSwitch, at_s=at_s, **_troubles(draft))
        _send_between(draft, at_s, at_s + 3.0, 8)
    for at, step in enumerate(draft.steps):
        if isinstance(step, ForceSwitch) and step.outage != "with-nameserver":  # that would tell it
            draft.steps[at] = replace(step, is_overruled=random.random() < 0.25)
    own_offsets.draw(draft)
    _add_recoveries(draft)


def draw_lost_majority(draft: Draft) -> None:
    """At times, restore from a survivor instead, with sends before and after the loss."""
    random = draft.random
    if random.random() >= 0.3:
        return
    [at] = (at for at, step in enumerate(draft.steps) if isinstance(step, Restore))
    number, at_s = draft.steps[at].number, random.uniform(1.0, draft.seconds / 2)
    loss_s, away_s = random.choice((0.5, 2.5)), random.choice((0.0, 1.0))
    draft.steps[at] = LoseMajority(at_s=round(at_s, 2), number=number, loss_s=loss_s, away_s=away_s)
    draft.change_cluster(replicas=(3,))
    _send_between(draft, at_s, at_s + loss_s, 6)
    _send_between(draft, at_s + loss_s + away_s, at_s + loss_s + away_s + 3.0, 8)


def _add_recoveries(draft: Draft) -> None:
    """Usually recover after each forced switch, and let it lose sends of more kinds."""
    random = draft.random
    sends = [it for it in draft.steps if isinstance(it, Send) and it.size_bytes < _SMALL_BYTES]
    topics = [each for each in draft.topics if each.name != "logs"]
    for step in [it for it in draft.steps if isinstance(it, ForceSwitch)]:
        if step.lag_s or step.outage == "with-nameserver":
            at_s = step.at_s + step.lag_s * 0.6 + 0.1
            draft.send(random.choice(topics), at_s=at_s, kind="dedup-id")
            draft.send(random.choice(topics), at_s=at_s, delay_s=random.choice(_DELAYS_S))
            for model in random.sample(sends, 3):
                draft.steps.append(replace(model, at_s=round(at_s, 2), number=len(draft.steps) + 1))
        if random.random() < 0.8:
            draft.add(
                RecoverMessages,
                at_s=step.at_s + random.choice((0.1, 0.1, draft.seconds)),
                discards=random.random() < 0.2,
                is_interrupted=random.random() < 0.5,
            )


def _add_site(draft: Draft) -> None:
    if not draft.cluster.standbys:
        draft.change_cluster(replicas=(draft.cluster.replicas, 3), standbys=(1, 3))


def _troubles(draft: Draft) -> dict[str, Any]:
    random = draft.random
    return {"crashes": random.choice((0, 0, 1, 2)), "is_interrupted": random.random() < 0.3}


def _send_between(draft: Draft, begin_s: float, end_s: float, count: int) -> None:
    for _ in range(count):
        topic = draft.random.choice([each for each in draft.topics if each.name != "logs"])
        draft.send(topic, at_s=draft.random.uniform(begin_s, end_s), size_bytes=0)
