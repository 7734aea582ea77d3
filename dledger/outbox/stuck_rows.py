"""How the commands for operators select stuck rows and describe them."""

from __future__ import annotations

import time
from collections.abc import Sequence

from dledger.errors import InvalidParameterError, NotFoundError
from dledger.outbox.rows import StuckRow
from dledger.outbox.sql_store import COUNTED_ROWS_MAX, SqlStore
from dledger.units import format_duration

_DIGITS_MAX = 18


def parse_ids(words: Sequence[str]) -> list[int]:
    """Return the row ids on a command line.

    Raises:
        InvalidParameterError: A word is not an id. It is not quoted, since it may be a URL with a
            password.
    """
    for number, word in enumerate(words, 1):
        if not (word.isascii() and word.isdigit() and len(word) <= _DIGITS_MAX):
            raise InvalidParameterError(
                f"row id number {number} is not a whole number: pass ids that `list` shows"
            )
    return [int(word) for word in words]


def check_selection(ids: Sequence[int], topic: str | None, *, is_all: bool) -> None:
    """Check that a command that changes rows names them in one way.

    Raises:
        InvalidParameterError: It does not.
    """
    if bool(ids) + (topic is not None) + is_all != 1:
        raise InvalidParameterError("select the rows with one of: their ids, --topic or --all")


def select(store: SqlStore, ids: Sequence[int], topic: str | None) -> list[int]:
    """Return the ids of the selected stuck rows.

    Raises:
        NotFoundError: One of `ids` is not that of a stuck row.
    """
    found = [row.id for row in store.stuck(topic=topic, ids=ids)]
    if missing := sorted(set(ids).difference(found)):
        raise NotFoundError(
            f"row {missing[0]} is not stuck or does not exist: `list` shows the stuck rows"
        )
    return found


def backlog_notice(store: SqlStore) -> str:
    """Describe all waiting rows. Without a relay, none of them is attempted, and none is stuck."""
    count, oldest_ms = store.backlog()
    if oldest_ms is None:
        return "the outbox is empty"
    age = format_duration(max(0, time.time() - oldest_ms / 1000))
    return (
        f"rows that wait to be sent: {'at least ' * (count >= COUNTED_ROWS_MAX)}{count:,}, the "
        f"oldest for {age}; only those with a failed attempt are listed; if others stay, check "
        "that a relay runs"
    )


def drop_notice(database: str, count: int) -> str:
    """Name the database and count the rows before they are dropped, even without a question."""
    return f"Database: {database}. Rows that are dropped unsent: {count:,}."


def drop_prompt(count: int) -> str:
    """Return the question before rows are dropped."""
    return f"Drop {count:,} rows of the outbox? No relay will send them again."


def rest_notice(count: int) -> str:
    """Return the explanation of the selected rows that a command has not changed."""
    return f"{count:,} rows were sent meanwhile, are being sent, or are locked"


def to_json(rows: Sequence[StuckRow]) -> list[dict[str, object]]:
    """Return rows as JSON values."""
    return [row._asdict() for row in rows]
