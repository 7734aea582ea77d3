"""The check that a call without a database alias can only mean Django's default database."""

from __future__ import annotations

import threading
from typing import Any

from django.apps import apps
from django.core.signals import request_finished, request_started
from django.db import DEFAULT_DB_ALIAS, connections, router

from dledger.errors import InvalidParameterError

_thread = threading.local()  # also under ASGI, these signals run in the thread of a sync view


def _note_request(signal: object, **_: object) -> None:
    _thread.is_in_request = signal is request_started


request_started.connect(_note_request)
request_finished.connect(_note_request)


def atomic_depth(database: Any) -> int:
    """Return the number of open `atomic` blocks, without those of a `TestCase`."""
    return sum(not getattr(block, "_from_testcase", False) for block in database.atomic_blocks)


def has_autocommit(database: Any) -> bool:
    """Return whether autocommit is on, without connecting."""
    return bool(
        database.autocommit if database.connection else database.settings_dict["AUTOCOMMIT"]
    )


def check_default_is_meant(model: str, remedy: str) -> None:
    """Refuse to write a row to the default database if the caller's changes may go to another.

    Following a router instead would move the rows away from a running relay or from older records.

    Args:
        model: The label of the row's model.
        remedy: How to name a database, with `{!r}` for its alias.

    Raises:
        InvalidParameterError: Another database has a transaction, or a router chooses it.
    """
    is_atomic = connections[DEFAULT_DB_ALIAS].in_atomic_block
    for other in connections.all(initialized_only=True):
        if other.alias == DEFAULT_DB_ALIAS:
            continue
        if is_atomic:  # the blocks of ATOMIC_REQUESTS all end with the view
            is_in_request = getattr(_thread, "is_in_request", False)
            has_view_block = is_in_request and other.settings_dict["ATOMIC_REQUESTS"]
            is_open = atomic_depth(other) > has_view_block
        else:
            is_open = other.in_atomic_block or not has_autocommit(other)
        if is_open:
            raise _unclear(other.alias, "has a transaction", remedy)
    if is_atomic and (routed := router.db_for_write(apps.get_model(model))) != DEFAULT_DB_ALIAS:
        raise _unclear(routed, "is chosen by a router", remedy)


def _unclear(alias: str, cause: str, remedy: str) -> InvalidParameterError:
    return InvalidParameterError(
        f"database {alias!r} {cause}, so the call may be part of that transaction, not of the "
        f"default one: name the database, as in {remedy.format(alias)}"
    )
