"""The drawing of a second site, and of the switches between the sites."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Final, get_args

from jepsen_tests.sim.application import own_offsets
from jepsen_tests.sim.application.draft import Draft
from jepsen_tests.sim.application.scenario import ForceSwitch, Outage, SupersedeSwitch, SwitchSite

_STRETCH: Final = 2  # an outage, a forced switch and a return take longer than other scenarios
_FORCED_AFTER_S: Final = 3.0  # the time without a leader that a forced switch needs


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
