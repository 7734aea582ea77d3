"""Celery tasks through SQLAlchemy's outbox.

app = OutboxCelery("shop")

with Session.begin() as session, app.outbox(outbox, session):
    session.add(order)
    confirm.delay(order.id)
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import TYPE_CHECKING, Any

import sqlalchemy as sa
from sqlalchemy.orm import Session, scoped_session

from dledger.celery.outbox.app import BaseOutboxCelery
from dledger.celery.outbox.blocks import Writer
from dledger.errors import InvalidParameterError
from dledger.message import Message
from dledger.outbox.sqlalchemy import Outbox

if TYPE_CHECKING:  # these need greenlet
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession


class OutboxCelery(BaseOutboxCelery):
    """A Celery application whose tasks can be part of a SQLAlchemy transaction."""

    def outbox(
        self, outbox: Outbox, transaction: sa.Connection | Session | scoped_session[Any]
    ) -> AbstractContextManager[None]:
        """Return a block in which each task is inserted into `outbox`, by `transaction`.

        Open it in the function that sends the tasks. It does not apply to other threads, nor from
        a plain `def` dependency of FastAPI to the endpoint.

        Raises:
            InvalidParameterError: `transaction` is not a connection or a session.
        """
        if not isinstance(transaction, sa.Connection | Session | scoped_session):
            raise InvalidParameterError(
                f"cannot write tasks with a {type(transaction).__name__}: pass a Connection or a "
                "Session, or use apply_in_outbox"
            )

        def write(message: Message, *, deliver_at: float | None) -> None:
            transaction.execute(outbox.insert(message, deliver_at=deliver_at))

        return self._block_of(transaction, write)

    async def apply_in_outbox(
        self,
        outbox: Outbox,
        transaction: AsyncConnection | AsyncSession,
        signature: Any,
        **options: Any,
    ) -> Any:
        """Return `signature.apply_async(**options)`, in a transaction of the asyncio classes.

        Celery runs in a thread, because it may wait for the cluster or the result backend.

        Raises:
            InvalidParameterError: The signature belongs to another application, or `transaction`
                is not of an asyncio class.
        """
        if not hasattr(transaction, "run_sync"):
            raise InvalidParameterError(
                f"cannot await a {type(transaction).__name__}: pass an AsyncConnection or an "
                "AsyncSession, or use app.outbox"
            )
        if signature.app is not self:
            raise InvalidParameterError(
                f"task {signature.name} belongs to another application: define it on this one"
            )

        inserts: list[sa.Insert] = []

        def collect(message: Message, *, deliver_at: float | None) -> None:
            inserts.append(outbox.insert(message, deliver_at=deliver_at))

        def apply() -> Any:
            with self._writing_with(collect):
                return signature.apply_async(**options)

        if running := self.current_worker_task:  # Celery knows it only in this thread
            parent = running.request
            options = {"parent_id": parent.id, "root_id": parent.root_id or parent.id, **options}
            if self.conf.task_inherit_parent_priority and "priority" not in signature.options:
                options.setdefault("priority", (parent.delivery_info or {}).get("priority"))
        result = await asyncio.to_thread(apply)
        for insert in inserts:
            await transaction.execute(insert)
        return result

    @contextmanager
    def _block_of(self, transaction: object, writer: Writer) -> Iterator[None]:
        events: tuple[str, ...] = ()  # a scoped session is another one in each thread
        if isinstance(transaction, Session):
            events = ("do_orm_execute", "before_attach")
        elif isinstance(transaction, sa.Connection):
            events = ("after_cursor_execute",)

        def note_use(*_: object) -> None:
            self._blocks.note_use(block)

        with self._blocks.open(writer) as block:
            for name in events:
                sa.event.listen(transaction, name, note_use)
            try:
                yield
            finally:
                for name in events:
                    sa.event.remove(transaction, name, note_use)

    def _default_writer(self) -> None:
        self._blocks.check_outside()
