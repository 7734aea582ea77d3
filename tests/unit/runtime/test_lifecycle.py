"""Shielding of background tasks from the cancellation of their waiters."""

import asyncio

import pytest

from dledger.runtime.lifecycle import shielded, start_task


def test_shielded_task_outlives_its_waiter_and_logs_no_error():
    async def main():
        told = []
        asyncio.get_running_loop().set_exception_handler(
            lambda _loop, context: told.append(context)
        )
        gate = asyncio.Event()

        async def fail():
            await gate.wait()
            raise LookupError

        task = start_task(fail())
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await shielded(task)
        assert not task.done()
        patient = asyncio.ensure_future(shielded(task))
        gate.set()
        with pytest.raises(LookupError):
            await patient
        with pytest.raises(LookupError):
            await shielded(task)
        assert not told

    asyncio.run(main())


def test_shielded_returns_the_result_or_is_cancelled_with_the_task():
    async def main():
        assert await shielded(start_task(asyncio.sleep(0, "done"))) == "done"
        task = start_task(asyncio.sleep(60))
        waiting = shielded(task)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting

    asyncio.run(main())
