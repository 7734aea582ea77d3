"""The hook for the end of an event loop, as a forked child finds it."""

import asyncio
import gc
from unittest import mock

from dledger.runtime.lifecycle import LoopEnd


def test_a_hook_that_a_child_has_removed_leaves_nothing_to_its_loop():
    loop, work = asyncio.new_event_loop(), mock.AsyncMock()
    hook = LoopEnd(work)
    loop.run_until_complete(hook.watch())
    with mock.patch.object(loop, "call_soon_threadsafe") as schedule:
        hook.forked()
        del hook
        gc.collect()
    loop.close()
    schedule.assert_not_called()
    work.assert_not_called()
