"""Tests for the spreading of bindings to the broker groups that an exchange's topic reaches."""

from unittest.mock import AsyncMock

import pytest

from dledger.celery.bindings import ExchangeBindings
from dledger.remoting.bodies.pop import BindingState


class Brokers:
    """Broker groups that store rules, and record the changes that add some."""

    def __init__(self, monkeypatch, **rules):
        self.rules, self.topic_id, self.added = rules, 1, []
        self.client = AsyncMock(is_gone=AsyncMock(return_value=False))
        self.client.session.generation_changes = 0
        self.bindings = ExchangeBindings(self.client, "mail", "shop%exchange")
        self.bindings._broker_names = AsyncMock(side_effect=lambda **_: sorted(self.rules))
        monkeypatch.setattr("dledger.celery.bindings.change_bindings", self._change)

    async def _change(self, _session, name, _topic, _queue, change):
        if change.add:
            self.added.append((name, change))
            self.rules[name] = list(dict.fromkeys([*(self.rules[name] or ()), *change.add]))
        return BindingState(rules=self.rules[name], topic_id=self.topic_id)


@pytest.mark.parametrize("is_routed_elsewhere", [False, True])
async def test_a_new_broker_group_takes_over_if_another_routes_already(
    monkeypatch, is_routed_elsewhere
):
    brokers = Brokers(monkeypatch, a=["rule"] if is_routed_elsewhere else None, b=None)
    await brokers.bindings.repair(lambda: ["rule"])
    name, change = brokers.added[-1]
    assert (name, change.add, change.takes_over) == ("b", ["rule"], is_routed_elsewhere)
    brokers.client.extend_topic.assert_awaited_with("mail", "b")


async def test_a_broker_group_gets_the_rules_that_it_missed_but_none_that_was_removed(monkeypatch):
    brokers, rules = Brokers(monkeypatch, a=None, b=None), ["old", "missed", "removed"]
    await brokers.bindings.add(rules, is_complete=True)
    brokers.rules = {"a": ["old", "missed"], "b": ["old"]}
    await brokers.bindings.repair(rules.copy, was_routed=True)
    assert brokers.rules == {"a": ["old", "missed"], "b": ["old", "missed"]}


async def test_a_worker_declares_its_rules_once_after_a_forced_switch(monkeypatch):
    brokers, rules = Brokers(monkeypatch, a=None), ["kept", "lost"]
    await brokers.bindings.add(rules, is_complete=True)
    brokers.client.session.generation_changes = 1
    for expected in (rules, ["kept"]):
        brokers.rules = {"a": ["kept"]}
        await brokers.bindings.repair(rules.copy, was_routed=True)
        assert brokers.rules == {"a": expected}


async def test_a_worker_that_relies_on_routing_restores_it_where_none_is_left(monkeypatch):
    brokers = Brokers(monkeypatch, a=None)
    await brokers.bindings.repair(lambda: ["rule"], was_routed=True)
    assert brokers.added[0][1].takes_over


@pytest.mark.parametrize(("name", "topic_id"), [("a", 2), ("b", 1)], ids=["deleted", "forgotten"])
async def test_a_worker_declares_its_rules_once_in_a_new_exchange(monkeypatch, name, topic_id):
    brokers, rules = Brokers(monkeypatch, a=None), ["sender's", "worker's"]
    await brokers.bindings.add(rules, is_complete=True)
    brokers.topic_id = topic_id
    for expected in (rules, ["sender's"]):
        brokers.rules = {name: ["sender's"]}
        await brokers.bindings.repair(rules.copy, was_routed=True)
        assert brokers.rules == {name: expected}


async def test_a_rule_that_is_removed_while_a_repair_waits_is_not_declared_again(monkeypatch):
    def route_after_an_unbind(**_):
        rules[:] = brokers.rules["a"] = ["kept"]
        return ["a"]

    brokers, rules = Brokers(monkeypatch, a=None), ["kept", "removed"]
    await brokers.bindings.add(rules, is_complete=True)
    brokers.client.session.generation_changes = 1
    brokers.bindings._broker_names.side_effect = route_after_an_unbind
    await brokers.bindings.repair(rules.copy, was_routed=True)
    assert brokers.rules == {"a": ["kept"]}
