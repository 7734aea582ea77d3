"""Faults in the rounds between broker groups, with scenarios that are too rare to be drawn."""

from dataclasses import replace
from random import Random

import pytest

from broker.catalog.late_deletions import LateDeletionHandlers
from broker.catalog.other_holders import OtherHolders
from broker.exchanges.handler import BindingHandlers
from broker.replicated.queue_deletion import end_of
from broker.topics.initial_offsets import delete_topic
from jepsen_tests.sim.application import scenario as steps
from jepsen_tests.sim.application.draft import Draft
from jepsen_tests.sim.application.features import draw_scenario
from jepsen_tests.sim.application.run import run_scenario
from jepsen_tests.sim.regression_controls import patched
from jepsen_tests.sim.scenario import Settings


def scenario_of(draft):
    return replace(
        draw_scenario(0),
        seconds=draft.seconds,
        cluster=steps.Cluster(broker_groups=2),
        topics=(
            steps.Topic(name="orders", policy={"keep_until_consumed": True, "retention_s": 1.0}),
        ),
        groups=tuple(
            steps.Group(name=name, kind="simple", members=(("orders",),))
            for name in ("quick", "late")
        ),
        steps=tuple(sorted(draft.steps, key=lambda step: step.at_s)),
    )


def subscription_in_an_outage():
    """Only the owner knows a consumer group, and is down while the other's messages expire."""
    draft = Draft(Random(0), seconds=45.0)
    draft.add(steps.StartMember, at_s=0.0, group="quick", member=0)
    draft.add(steps.GroupOutage, at_s=2.0, broker_name="broker-b", kind="group-killed", seconds=9.0)
    draft.add(steps.StartMember, at_s=4.0, group="late", member=0)
    draft.add(steps.StopMember, at_s=9.0, group="late", member=0, is_killed=True)
    outage = {"broker_name": "broker-a", "kind": "group-killed", "seconds": 34.0}
    draft.add(steps.GroupOutage, at_s=10.0, **outage)
    for at_s in (6.0, 15.0, 17.0, 19.0):
        draft.add(steps.Send, at_s=at_s, topic="orders", count=2)
    return scenario_of(draft)


def binding_in_an_outage():
    """A queue gets a second rule while one of the exchange's broker groups is down."""
    draft, names = Draft(Random(0), seconds=30.0), {"queue": "mail", "exchange": "news"}
    draft.add(steps.Bind, at_s=0.0, routing_key="eu.*", **names)
    draft.add(steps.ExtendExchange, at_s=2.0, exchange="news", broker_name="broker-b")
    draft.add(steps.GroupOutage, at_s=5.0, broker_name="broker-b", kind="group-killed", seconds=9.0)
    draft.add(steps.Bind, at_s=8.0, routing_key="us.money", **names)
    for at_s in (20.0, 22.0, 24.0):
        task = {"exchange": "news", "routing_key": "us.money", "is_new_process": True}
        draft.add(steps.Publish, at_s=at_s, count=3, **task)
    return scenario_of(draft)


def send_before_a_late_deletion():
    """A broker group misses a topic's deletion, and stores messages before it learns of it."""
    draft, outage = Draft(Random(0), seconds=60.0), {"kind": "group-killed", "seconds": 25.0}
    draft.add(steps.GroupOutage, at_s=2.0, broker_name="broker-b", **outage)
    draft.add(steps.RecreateTopic, at_s=5.0, topic="orders", awaits_handoff=True)
    draft.add(steps.GroupOutage, at_s=24.0, broker_name="broker-a", **outage)
    for at_s in (1.0, 35.0, 37.0):
        draft.add(steps.Send, at_s=at_s, topic="orders", count=2)
    return scenario_of(draft)


async def without_round(self, _topics):
    return set(self.held)


async def delete_unconditionally(self, late):
    store, name = self._context.store, late.deletion.topic
    await delete_topic(self._context, name, if_end=end_of(store, store.topic(name)))
    return ""


FAULTS = {
    "a silent holder is skipped": (
        subscription_in_an_outage,
        (OtherHolders, "_hold", lambda *_: ""),
        "delivered",
    ),
    "an earlier round is used": (
        subscription_in_an_outage,
        (OtherHolders, "confirm", without_round),
        "delivered",
    ),
    "a rule is added despite a silent holder": (
        binding_in_an_outage,
        (BindingHandlers, "_reconciled", lambda _self, _source, _queue, change, _asked: change),
        "routed",
    ),
    "a late deletion takes later messages": (
        send_before_a_late_deletion,
        (LateDeletionHandlers, "_delete", delete_unconditionally),
        "retention",
    ),
}


@pytest.mark.parametrize(
    "make", [subscription_in_an_outage, binding_in_an_outage, send_before_a_late_deletion]
)
def test_nothing_is_lost(make):
    assert run_scenario(make()).violations == []


@pytest.mark.slow
@pytest.mark.parametrize("name", FAULTS)
def test_a_planted_fault_is_detected(name):
    make, patch, rule = FAULTS[name]
    settings = Settings(layer="application", patches=patched(patch))
    assert rule in {found.rule for found in run_scenario(make(), settings).violations}
