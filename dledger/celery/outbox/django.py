"""Celery tasks through Django's outbox. It needs the application `dledger.outbox.django`.

app = OutboxCelery("shop")

with transaction.atomic():
    order.save()
    confirm.delay(order.id)
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import partial
from typing import Any

from celery.app.registry import TaskRegistry
from django.db import DEFAULT_DB_ALIAS, connections, transaction

from dledger.celery.outbox.app import BaseOutboxCelery, Writer
from dledger.errors import InvalidParameterError
from dledger.message import Message
from dledger.outbox.django import add


@dataclass(frozen=True)
class _Database:
    """The outbox of one database. Implements `Writer`."""

    alias: str

    def __call__(self, message: Message, *, deliver_at: float | None) -> None:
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

    Outside transactions, tasks are sent at once. With autocommit off, a task outside all blocks is
    refused.
    """

    registry_cls = _Registry

    def outbox(self, using: str = DEFAULT_DB_ALIAS) -> AbstractContextManager[None]:
        """Return a block in which all tasks go through the outbox of the database `using`."""
        return self._writing_with(_Database(using))

    def _default_writer(self) -> Writer | None:
        default = connections[DEFAULT_DB_ALIAS]
        if default.in_atomic_block:
            return _Database(DEFAULT_DB_ALIAS)
        for each in (default, *connections.all(initialized_only=True)):
            if each.in_atomic_block:
                cause = f"in a transaction of database {each.alias!r}, not of the default one"
            elif not (each.autocommit if each.connection else each.settings_dict["AUTOCOMMIT"]):
                # No commit may follow, as when a worker sends the next task of a chain.
                cause = f"while autocommit is off for database {each.alias!r}"
            else:
                continue
            raise InvalidParameterError(
                f"a task is sent {cause}: send it inside app.outbox({each.alias!r}) or "
                "app.without_outbox()"
            )
        return None


def _on_commit(
    task: Any, method: str, later: Callable[..., None], /, *args: Any, **kwargs: Any
) -> None:
    """Make a task depend on the commit of the same database as `delay` would."""
    writer = task.app._known_writer() if isinstance(task.app, OutboxCelery) else None
    send = partial(getattr(task, method), *args, **kwargs)
    if not isinstance(writer, _Database):
        later(*args, **kwargs)
    elif task.app.conf.task_always_eager:
        transaction.on_commit(send, using=writer.alias)
    else:
        send()
