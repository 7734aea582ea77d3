"""Access to an outbox table by a database URL, with errors that never show the password."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import sqlalchemy as sa

from dledger.errors import DLedgerError, InvalidParameterError, NotFoundError
from dledger.outbox.sqlalchemy import EngineStore, Outbox

_EXAMPLE = "postgresql+psycopg://user:password@host/name"


class DatabaseError(DLedgerError):
    """The database could not be reached, or a statement failed."""


@contextmanager
def open_store(text: str, table: str) -> Iterator[EngineStore]:
    """Connect to the table `[schema.]name`, which must exist.

    Raises:
        InvalidParameterError: The URL is invalid, or its driver is missing.
        NotFoundError: The table does not exist.
        DatabaseError: Here or in the block.
    """
    url = _parse(text)
    schema, _, name = table.rpartition(".")
    engine = None
    try:
        engine = _engine(url)
        if not sa.inspect(engine).has_table(name, schema or None):
            raise NotFoundError(f"the database has no table {table!r}: check the URL and --table")
        yield Outbox(sa.MetaData(schema=schema or None), name).store(engine)
    except DLedgerError:
        raise
    except Exception as error:  # a driver reports a bad option with any class
        reason = str(getattr(error, "orig", None) or error)
        for secret in _secrets(url):
            reason = reason.replace(secret, "***")
        raise DatabaseError(f"cannot use the database: {' '.join(reason.split())}") from None
    finally:
        if engine is not None:
            engine.dispose()


def without_secrets(text: str) -> str:
    """Return a valid URL without its password and its options, which may hold one too."""
    return sa.make_url(text).set(query={}).render_as_string(hide_password=True)


def _parse(text: str) -> sa.URL:
    try:
        url = sa.make_url(text)
    except sa.exc.ArgumentError, ValueError:
        url = None
    # With an unescaped "@", a part of the password would pass for the host or the database.
    is_file = url is not None and url.get_backend_name() == "sqlite"
    if url is None or (not is_file and "@" in f"{url.host}{url.database}"):
        raise InvalidParameterError(
            f"the database URL is invalid: expected a form such as {_EXAMPLE}, with special "
            "characters of the password percent-encoded"
        )
    if is_file and "uri" not in url.query and not Path(url.database or "").is_file():
        raise NotFoundError(f"the SQLite database {url.database!r} does not exist: check the URL")
    return url


def _engine(url: sa.URL) -> sa.Engine:
    try:
        if not url.get_dialect().is_async:
            return sa.create_engine(url)
        problem = "is for asyncio"
    except sa.exc.NoSuchModuleError, ImportError:
        problem = "is not installed"
    raise InvalidParameterError(
        f"the driver of {url.drivername} {problem}: name an installed, blocking one, as in "
        f"{_EXAMPLE}"
    )


def _secrets(url: sa.URL) -> list[str]:
    named = [
        value
        for name, values in url.normalized_query.items()
        for value in values
        if "pass" in name.lower() or "pwd" in name.lower()
    ]
    return [secret for secret in (url.password, *named) if secret]
