"""Celery tasks through SQLAlchemy's outbox.

app = OutboxCelery("shop")

with Session.begin() as session, app.outbox(outbox, session):
    session.add(order)
    confirm.delay(order.id)
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any

import sqlalchemy as sa
from sqlalchemy.orm import Session, scoped_session

from dledger.celery.outbox.app import BaseOutboxCelery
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

        return self._writing_with(write)

    async def apply_in_outbox(
        self,
        outbox: Outbox,
        transaction: AsyncConnection | AsyncSession,
        signature: Any,
        **options: Any,
    ) -> Any:
        """Return `signature.apply_async(**options)`, in a transaction of the asyncio classes.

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

        with self._writing_with(collect):
            result = signature.apply_async(**options)
        for insert in inserts:
            await transaction.execute(insert)
        return result
