"""Tests of the release of messages that were leased for a cancelled receive."""

import asyncio
from unittest.mock import AsyncMock

from dledger.client.leasing.shared_pops import Demand, SharedPops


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
