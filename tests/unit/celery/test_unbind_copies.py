"""An unbind while another client copies the rule between broker groups."""

from unittest.mock import AsyncMock

from dledger.celery.bindings import ExchangeBindings
from dledger.message.binding_rules import BindingRule

RULE = BindingRule("direct", "fast")


async def test_a_copy_that_is_made_during_the_second_look_is_removed():
    rules = {name: [RULE] for name in "abc"}
    copies = [("c", "a"), ("a", "c")]  # after a removal in the first, the second gets a copy

    async def request(name, change):
        if change.remove:
            rules[name] = []
            if copies and copies[0][0] == name:
                rules[copies.pop(0)[1]] = [RULE]
        return rules[name]

    binding = ExchangeBindings(AsyncMock(), "queue", "work%exchange")
    binding._request, binding._broker_names = request, AsyncMock(return_value=[*rules])
    await binding.remove([RULE])
    assert (rules, copies) == ({name: [] for name in "abc"}, [])
