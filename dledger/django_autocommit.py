"""Autocommit for the Django commands of the outbox and the inbox."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from django.db import connections


@contextmanager
def autocommit(using: str) -> Iterator[None]:
    """Override a database's `AUTOCOMMIT: False`, with which `transaction.atomic` commits nothing.

    A pending transaction is committed first. Inside `transaction.atomic`, this does nothing.
    """
    database = connections[using]
    if database.settings_dict["AUTOCOMMIT"] or database.in_atomic_block:
        yield
        return
    if database.connection is not None:
        database.commit()
        database.set_autocommit(True)
    settings = database.settings_dict  # other threads share it
    database.settings_dict = {**settings, "AUTOCOMMIT": True}  # for a new connection
    try:
        yield
    finally:
        database.settings_dict = settings
        if database.connection is not None:
            database.set_autocommit(False)
