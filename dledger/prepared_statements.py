"""Statements of the outbox and the inbox that work behind a connection pooler."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any


@contextmanager
def unprepared(driver: Any) -> Iterator[None]:
    """Keep a connection of psycopg 3 from preparing statements. Other drivers are left alone.

    A prepared statement belongs to one session of the server, but a pooler such as PgBouncer may
    run each transaction in another. There the name is unknown, or means another statement.
    """
    threshold = getattr(driver, "prepare_threshold", None)
    if threshold is None:
        yield
        return
    driver.prepare_threshold = None
    try:
        yield
    finally:
        driver.prepare_threshold = threshold
