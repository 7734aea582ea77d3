"""How the commands for operators select stuck rows and describe them."""

from __future__ import annotations

from collections.abc import Sequence

from dledger.errors import InvalidParameterError, NotFoundError
from dledger.outbox.rows import StuckRow
from dledger.outbox.sql_store import SqlStore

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


def drop_prompt(count: int) -> str:
    """Return the question before rows are dropped."""
    return f"Drop {count:,} rows of the outbox? No relay will send them again."


def rest_notice(count: int) -> str:
    """Return the explanation of the selected rows that a command has not changed."""
    return f"{count:,} rows were sent meanwhile, are being sent, or are locked"


def to_json(rows: Sequence[StuckRow]) -> list[dict[str, object]]:
    """Return rows as JSON values."""
    return [row._asdict() for row in rows]
