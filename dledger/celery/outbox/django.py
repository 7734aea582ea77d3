"""Celery tasks through Django's outbox. It needs the application `dledger.outbox.django`.

app = OutboxCelery("shop")

with transaction.atomic():
    order.save()
    confirm.delay(order.id)
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from functools import partial

from django.db import DEFAULT_DB_ALIAS, connections

from dledger.celery.outbox.app import BaseOutboxCelery, Writer
from dledger.errors import InvalidParameterError
from dledger.outbox.django import add


class OutboxCelery(BaseOutboxCelery):
    """A Celery application whose tasks are part of the default database's `transaction.atomic`.

    Outside transactions, tasks are sent at once.
    """

    def outbox(self, using: str = DEFAULT_DB_ALIAS) -> AbstractContextManager[None]:
        """Return a block in which all tasks go through the outbox of the database `using`."""
        return self._writing_with(partial(add, using=using))

    def _default_writer(self) -> Writer | None:
        opened = connections.all(initialized_only=True)
        aliases = [each.alias for each in opened if each.in_atomic_block]
        if DEFAULT_DB_ALIAS in aliases:
            return add
        if aliases:
            raise InvalidParameterError(
                f"a task is sent in a transaction of database {aliases[0]!r}, not of the default "
                f"one: send it inside app.outbox({aliases[0]!r}) or app.without_outbox()"
            )
        return None
