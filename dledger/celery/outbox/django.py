"""Celery tasks through Django's outbox. It needs the application `dledger.outbox.django`.

app = OutboxCelery("shop")

with transaction.atomic():
    order.save()
    confirm.delay(order.id)
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import AbstractContextManager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

from asgiref.sync import AsyncToSync, SyncToAsync
from celery.app.registry import TaskRegistry
from django.db import DEFAULT_DB_ALIAS, connections, transaction
from django.db.backends.signals import connection_created

from dledger.celery.outbox.app import BaseOutboxCelery
from dledger.celery.outbox.blocks import Writer
from dledger.django_transactions import atomic_depth, check_default_is_meant, has_autocommit
from dledger.errors import InvalidParameterError
from dledger.message import Message
from dledger.outbox.django import add


class _Opened(NamedTuple):
    """A connection, with the thread that opened it and the event loop that awaited that thread."""

    connection: Any
    thread: int
    loop: object


# The connections that this context has opened, by alias. Django shows a coroutine none of them.
_opened: ContextVar[dict[str, _Opened]] = ContextVar("dledger_django_connections")


@dataclass(frozen=True)
class _Database:
    """The outbox of one database. Implements `Writer`."""

    alias: str

    def __call__(self, message: Message, *, deliver_at: float | None) -> None:
        if not connections[self.alias].in_atomic_block:
            _check_no_caller_has_transaction()
        add(message, deliver_at=deliver_at, using=self.alias)


class _Registry(TaskRegistry):
    """A registry that routes the `…_on_commit` methods of its tasks through the outbox.

    Celery's own methods send after the commit, when a failure loses the task. A base class could
    not replace them in tasks that name their own.
    """

    def __setitem__(self, name: str, task: Any) -> None:
        for method in ("delay", "apply_async"):
            if later := getattr(task, f"{method}_on_commit", None):
                setattr(task, f"{method}_on_commit", partial(_on_commit, task, method, later))
        super().__setitem__(name, task)


class OutboxCelery(BaseOutboxCelery):
    """A Celery application whose tasks are part of the default database's `transaction.atomic`.

    Outside transactions, tasks are sent at once. A task outside all blocks is refused if its
    transaction is unclear: another database has one, autocommit is off, or a coroutine sends it.
    """

    registry_cls = _Registry

    def outbox(self, using: str = DEFAULT_DB_ALIAS) -> AbstractContextManager[None]:
        """Return a block in which all tasks go through the outbox of the database `using`."""
        return self._writing_with(_Database(using))

    def _default_writer(self) -> Writer | None:
        default = connections[DEFAULT_DB_ALIAS]
        check_default_is_meant("dledger_outbox.OutboxMessage", "app.outbox({!r})")
        if default.in_atomic_block:
            return _Database(DEFAULT_DB_ALIAS)
        if not has_autocommit(default):
            # No commit may follow, as when a worker sends the next task of a chain.
            raise InvalidParameterError(
                "a task is sent while autocommit is off: send it inside app.outbox() or "
                "app.without_outbox()"
            )
        _check_no_caller_has_transaction()
        return None


def _awaiting_loop() -> object:
    """Return the event loop for which this thread runs `sync_to_async`, or None."""
    loop = getattr(SyncToAsync.threadlocal, "main_event_loop", None)
    return loop if loop is not None and loop.is_running() else None


def _remember(connection: Any, **_: object) -> None:
    opened = _Opened(connection, threading.get_ident(), _awaiting_loop())
    _opened.set({**_opened.get({}), connection.alias: opened})


connection_created.connect(_remember)


def _check_no_caller_has_transaction() -> None:
    """Refuse a task under an `asyncio.run` or `async_to_sync` that hides a transaction."""
    is_awaited = getattr(AsyncToSync.executors, "current", None) is not None
    for alias, (connection, thread, loop) in _opened.get({}).items():
        if not atomic_depth(connection) or connection is connections[alias]:
            continue
        if is_awaited or thread == threading.get_ident() or _awaiting_loop() not in (None, loop):
            raise InvalidParameterError(
                "a coroutine cannot send a task in its caller's transaction: call the coroutine "
                "with async_to_sync, not asyncio.run, and write await "
                "sync_to_async(task.delay)(...); to send at once, use app.without_outbox()"
            )


def _on_commit(
    task: Any, method: str, later: Callable[..., None], /, *args: Any, **kwargs: Any
) -> None:
    """Make a task depend on the commit of the same database as `delay` would."""
    writer = task.app._writer() if isinstance(task.app, OutboxCelery) else None
    send = partial(getattr(task, method), *args, **kwargs)
    if not isinstance(writer, _Database):
        later(*args, **kwargs)
    elif task.app.conf.task_always_eager:
        transaction.on_commit(send, using=writer.alias)
    else:
        send()
