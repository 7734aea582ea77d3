"""Celery tasks through SQLAlchemy's outbox.

app = OutboxCelery("shop")

with Session.begin() as session, app.outbox(outbox, session):
    session.add(order)
    confirm.delay(order.id)
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import TYPE_CHECKING, Any

import sqlalchemy as sa
from sqlalchemy.orm import Session, scoped_session

from dledger.celery.outbox.app import BaseOutboxCelery, PostponingWriter
from dledger.errors import InvalidParameterError
from dledger.message import Message
from dledger.outbox.sqlalchemy import Outbox

if TYPE_CHECKING:  # these need greenlet
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession

logger = logging.getLogger(__name__)


class OutboxCelery(BaseOutboxCelery):
    """A Celery application whose tasks can be part of a SQLAlchemy transaction."""

    def outbox(
        self, outbox: Outbox, transaction: sa.Connection | Session | scoped_session[Any]
    ) -> AbstractContextManager[None]:
        """Return a block in which each task is inserted into `outbox`, by `transaction`.

        Open it in the function that sends the tasks. It does not apply to other threads, nor from
        a plain `def` dependency of FastAPI to the endpoint.

        Raises:
            InvalidParameterError: `transaction` is not a connection or a session, or the block did
                not apply to its body.
        """
        if not isinstance(transaction, sa.Connection | Session | scoped_session):
            raise InvalidParameterError(
                f"cannot write tasks with a {type(transaction).__name__}: pass a Connection or a "
                "Session, or use apply_in_outbox"
            )
        return self._block_of(outbox, transaction)

    async def apply_in_outbox(
        self,
        outbox: Outbox,
        transaction: AsyncConnection | AsyncSession,
        signature: Any,
        **options: Any,
    ) -> Any:
        """Return `signature.apply_async(**options)`, in a transaction of the asyncio classes.

        Queues are declared in a thread, because that waits for the cluster. Celery's calls to a
        result backend still run on the event loop.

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

        with self._writing_with(writer := PostponingWriter(collect)):
            result = signature.apply_async(**options)  # Celery's app and backend are thread-local
        await asyncio.to_thread(self._declare_postponed, writer)
        for insert in inserts:
            await transaction.execute(insert)
        return result

    @contextmanager
    def _block_of(
        self, outbox: Outbox, transaction: sa.Connection | Session | scoped_session[Any]
    ) -> Iterator[None]:
        source = transaction() if isinstance(transaction, scoped_session) else transaction
        has_committed, late = False, None  # the transaction of a task that followed a commit

        def write(message: Message, *, deliver_at: float | None) -> None:
            nonlocal late
            transaction.execute(outbox.insert(message, deliver_at=deliver_at))
            late = source.get_transaction() if has_committed else None

        def note_commit(*_: object) -> None:
            nonlocal has_committed  # a session also reports the release of a savepoint
            has_committed |= isinstance(source, sa.Connection) or not source.in_nested_transaction()

        def note_use(*_: object) -> None:
            self._blocks.note_use(block)

        if isinstance(source, Session):
            events = {
                "after_commit": note_commit,
                "do_orm_execute": note_use,
                "before_attach": note_use,
            }
        else:
            events = {"commit": note_commit, "after_cursor_execute": note_use}
        with self._blocks.open(write) as block, ExitStack() as stack:
            for event in events.items():
                sa.event.listen(source, *event)
                stack.callback(sa.event.remove, source, *event)
            yield
        if late is not None and late is source.get_transaction():
            logger.warning(
                "a task was written to the outbox after the block's last commit, and is discarded "
                "unless another commit follows: send it before the commit"
            )

    def _default_writer(self) -> None:
        self._blocks.check_outside()
