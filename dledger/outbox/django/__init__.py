"""The outbox for Django. Add `"dledger.outbox.django"` to `INSTALLED_APPS`, and migrate.

    with transaction.atomic():
        order.save()
        outbox.add(Message("orders", body), shard_key=customer)

`manage.py dledger_relay` sends the rows.
"""

from __future__ import annotations

import datetime
from collections.abc import Sequence

from dledger.client.hooks import SendHook
from dledger.message import Message
from dledger.model import MessageQueue
from dledger.outbox.rows import new_dedup_id, new_row

__all__ = ["add"]


def add(
    message: Message,
    *,
    queue: MessageQueue | int | None = None,
    shard_key: str | None = None,
    delay: float | datetime.timedelta | None = None,
    deliver_at: float | datetime.datetime | None = None,
    priority: int | None = None,
    dedup_id: str | None = None,
    hooks: Sequence[SendHook] = (),
    using: str | None = None,
) -> None:
    """Add a message to the outbox, in the current transaction of the database `using`.

    The other arguments are those of `AsyncProducer.send`, and `delay` counts from this call. The
    global send hooks run in this call, followed by `hooks`.

    Raises:
        InvalidParameterError, MessageRejectedError: The message or an argument is invalid. Or
            `using` is omitted, which means "default", but another database has a transaction or is
            chosen by a router.
    """
    from django.conf import settings

    from dledger.django_transactions import check_default_is_meant
    from dledger.outbox.django.models import OutboxMessage  # not before the apps are loaded

    if using is None:
        check_default_is_meant("dledger_outbox.OutboxMessage", "add(message, using={!r})")
        using = "default"
    columns = new_row(
        message,
        queue=queue,
        shard_key=shard_key,
        delay=delay,
        deliver_at=deliver_at,
        priority=priority,
        dedup_id=dedup_id,
        hooks=hooks,
        config=getattr(settings, "DLEDGER_RELAY", {}).get("config"),
    )
    OutboxMessage.objects.using(using).create(**{"dedup_id": new_dedup_id(), **columns})
