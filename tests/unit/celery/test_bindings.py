"""Tests for the spreading of bindings to the broker groups that an exchange's topic reaches."""

from unittest.mock import AsyncMock

import pytest

from dledger.celery.bindings import ExchangeBindings


@pytest.mark.parametrize("is_routed_elsewhere", [False, True])
async def test_a_new_broker_group_takes_over_if_another_routes_already(is_routed_elsewhere):
    bindings = ExchangeBindings(client := AsyncMock(), "mail", "shop%exchange")
    bindings._broker_names = AsyncMock(return_value=["a", "b"])
    known = {"a": ["rule"]} if is_routed_elsewhere else {}
    bindings._request = AsyncMock(side_effect=lambda name, _: known.get(name))
    await bindings.repair(["rule"])
    name, change = bindings._request.call_args.args
    assert (name, change.add, change.takes_over) == ("b", ["rule"], is_routed_elsewhere)
    client.extend_topic.assert_awaited_with("mail", "b")


async def test_a_broker_group_gets_the_rules_that_it_missed_but_none_that_was_removed():
    bindings = ExchangeBindings(AsyncMock(), "mail", "shop%exchange")
    bindings._broker_names = AsyncMock(return_value=["a", "b"])
    known = {"a": ["old", "missed"], "b": ["old"]}
    bindings._request = AsyncMock(side_effect=lambda name, _: known[name])
    await bindings.repair(["old", "missed", "removed"])
    added = [(call.args[0], call.args[1].add) for call in bindings._request.call_args_list]
    assert [each for each in added if each[1]] == [("b", ["missed"])]


async def test_a_worker_that_relies_on_routing_restores_it_where_none_is_left():
    bindings = ExchangeBindings(AsyncMock(), "mail", "shop%exchange")
    bindings._broker_names = AsyncMock(return_value=["a"])
    bindings._request = AsyncMock(return_value=None)
    await bindings.repair(["rule"], was_routed=True)
    assert bindings._request.call_args.args[1].takes_over
