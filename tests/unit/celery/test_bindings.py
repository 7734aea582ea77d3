"""Tests for the spreading of bindings to the broker groups that an exchange's topic reaches."""

from unittest.mock import AsyncMock, Mock

import pytest

from dledger.celery.bindings import ExchangeBindings


@pytest.mark.parametrize("is_routed_elsewhere", [False, True])
async def test_a_new_broker_group_takes_over_if_another_routes_already(is_routed_elsewhere):
    bindings = ExchangeBindings(Mock(), "mail", "shop%exchange")
    bindings._broker_names = AsyncMock(return_value=["a", "b"])
    known = {"a": ["rule"]} if is_routed_elsewhere else {}
    bindings._request = AsyncMock(side_effect=lambda name, _: known.get(name))
    await bindings.repair(["rule"])
    name, change = bindings._request.call_args.args
    assert (name, change.add, change.takes_over) == ("b", ["rule"], is_routed_elsewhere)
