"""Tests that the result of `send` works as a future and as a coroutine for a task."""

import asyncio

import pytest

from dledger.client.producer.producer import CoroutineSendFuture


def soon(value=5):
    loop = asyncio.get_running_loop()
    future = CoroutineSendFuture(loop=loop)
    if isinstance(value, Exception):
        loop.call_soon(future.set_exception, value)
    else:
        loop.call_soon(future.set_result, value)
    return future


async def grouped():
    async with asyncio.TaskGroup() as group:
        task = group.create_task(soon())
    return task.result()


async def waited(pending):
    done, _ = await asyncio.wait(pending)
    return next(iter(done)).result()


async def completed():
    return await next(iter(asyncio.as_completed([soon()])))


WAYS = [
    lambda: soon(),
    lambda: asyncio.create_task(soon()),
    lambda: asyncio.ensure_future(soon()),
    lambda: asyncio.shield(soon()),
    lambda: asyncio.wait_for(soon(), 60),
    lambda: waited([soon()]),
    lambda: waited({asyncio.create_task(soon())}),
    grouped,
    completed,
]


@pytest.mark.parametrize("way", WAYS)
def test_the_send_future_works_with_every_asyncio_wait_function(way):
    async def main():
        return await way()

    assert asyncio.run(main()) == 5


async def test_a_task_of_the_send_future_propagates_errors_and_cancellation():
    with pytest.raises(ValueError, match="no"):
        await asyncio.create_task(soon(ValueError("no")))
    assert await asyncio.gather(soon(1), asyncio.create_task(soon(2)), soon(3)) == [1, 2, 3]
    under_way = CoroutineSendFuture(loop=asyncio.get_running_loop())
    task = asyncio.create_task(under_way)
    await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert under_way.cancelled()
    early = asyncio.create_task(CoroutineSendFuture(loop=asyncio.get_running_loop()))
    early.cancel()
    with pytest.raises(asyncio.CancelledError):
        await early
