"""The outbox for Django. Add `"dledger.outbox.django"` to `INSTALLED_APPS`, and migrate.

    with transaction.atomic():
        order.save()
        outbox.add(Message("orders", body), shard_key=customer)

`manage.py dledger_relay` sends the rows.
"""

from __future__ import annotations

import datetime

from dledger.message import Message
from dledger.outbox.rows import new_dedup_id, new_row

__all__ = ["add"]


def add(
    message: Message,
    *,
    shard_key: str | None = None,
    delay: float | datetime.timedelta | None = None,
    deliver_at: float | datetime.datetime | None = None,
    priority: int | None = None,
    using: str = "default",
) -> None:
    """Add a message to the outbox, in the current transaction of the database `using`.

    The other arguments are those of `AsyncProducer.send`; `delay` counts from this call.

    Raises:
        InvalidParameterError, MessageRejectedError: The message or an argument is invalid.
    """
    from dledger.outbox.django.models import OutboxMessage  # not before the apps are loaded

    columns = new_row(
        message, shard_key=shard_key, delay=delay, deliver_at=deliver_at, priority=priority
    )
    OutboxMessage.objects.using(using).create(**{"dedup_id": new_dedup_id(), **columns})
