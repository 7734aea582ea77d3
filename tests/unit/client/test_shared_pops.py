"""Tests of the release of messages that were leased for a cancelled receive."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from dledger.client.leasing.shared_pops import Demand, SharedPops
from tests.support.virtual_loop import run_virtual


async def test_closing_waits_for_the_release_by_a_receive_that_was_just_cancelled():
    popper, leased = AsyncMock(), asyncio.Event()

    async def lease(*_arguments):
        leased.set()
        return ["message"]

    pops = SharedPops(popper, lease, 32)
    receiving = asyncio.create_task(pops.pop(Demand(1, 60, None, 0, 0)))
    await leased.wait()
    receiving.cancel()
    pops.stop()
    await pops.close(60)
    popper.release_unused.assert_awaited_once_with(["message"])


@pytest.mark.parametrize("change", [None, "lease", "subscriptions", "slow"])
def test_a_later_receive_takes_the_messages_of_a_cancelled_one(change):
    popper, messages = AsyncMock(), iter("ab")

    async def lease(*_arguments):
        await asyncio.sleep(30 if change == "slow" else 3)
        return [next(messages)]

    async def main():
        pops = SharedPops(popper, lease, 32)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(pops.pop(Demand(1, 60, None, 0, 0)), 2)
        if change == "subscriptions":
            pops.subscriptions_changed()
        found = await pops.pop(Demand(1, 90 if change == "lease" else 60, None, 0, 0))
        await pops.close(60)
        released = [each for call in popper.release_unused.await_args_list for each in call.args[0]]
        assert (found, released) == ((["b"], ["a"]) if change else (["a"], ["b"]))

    run_virtual(main())
