"""A leader records its retention once per term, and retries until it has."""

import asyncio
from types import SimpleNamespace
from unittest import mock

from broker.admin import settings
from broker.replicated.feature_levels import Level
from broker.replicated.live_settings import PutSettings
from broker.task_health import TaskHealth
from dledger.errors import StoreError


async def run_ready_tasks() -> None:
    for _ in range(10):
        await asyncio.sleep(0)


async def test_the_retention_is_recorded_once_per_term(monkeypatch):
    monkeypatch.setattr(settings, "_RECORD_RETRY_S", 0)
    listeners, submit = [], mock.AsyncMock(side_effect=[StoreError("disk full"), None, None])
    raft = SimpleNamespace(is_serving=False, add_listener=listeners.append, submit=submit)
    store = SimpleNamespace(level=Level.DATA_IN_LOG - 1)
    context = SimpleNamespace(raft=raft, store=store, tasks=SimpleNamespace(health=TaskHealth()))
    live = SimpleNamespace(retention_to_record=lambda: PutSettings([("name", "value")]))
    task = asyncio.create_task(settings.record_retention(context, live))
    await run_ready_tasks()
    [listener] = listeners
    raft.is_serving = True
    listener.on_serving(1)
    await run_ready_tasks()
    assert submit.await_count == 0
    store.level = Level.DATA_IN_LOG
    await run_ready_tasks()
    assert submit.await_count == 2
    listener.on_serving(2)
    await run_ready_tasks()
    assert submit.await_count == 3
    task.cancel()


async def test_the_retention_is_recorded_after_a_failed_leadership_transfer(monkeypatch):
    monkeypatch.setattr(settings, "_RECORD_RETRY_S", 0)
    raft = SimpleNamespace(is_serving=True, add_listener=mock.Mock(), submit=mock.AsyncMock())
    store = SimpleNamespace(level=Level.DATA_IN_LOG - 1)
    context = SimpleNamespace(raft=raft, store=store, tasks=SimpleNamespace(health=TaskHealth()))
    live = SimpleNamespace(retention_to_record=lambda: PutSettings([("name", "value")]))
    task = asyncio.create_task(settings.record_retention(context, live))
    await run_ready_tasks()
    raft.is_serving, store.level = False, Level.DATA_IN_LOG
    await run_ready_tasks()
    assert raft.submit.await_count == 0
    raft.is_serving = True  # no listener is told
    await run_ready_tasks()
    assert raft.submit.await_count == 1
    task.cancel()
