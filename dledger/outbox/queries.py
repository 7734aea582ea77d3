"""The SQL statements on an outbox table, for SQLAlchemy and Django alike.

Every query of a poll reads a bounded range of one of two indexes. An outbox swings between empty
and full, so the planner's statistics mislead, and each query leaves it no choice of index. Without
the indexes, the same methods scan the table.

Only integers, hexadecimal literals and quoted identifiers are put into the text of a statement.
MySQL replaces each character that a connection's character set lacks with "?", so keys and ids
travel to and from it in hexadecimal.
"""

# ruff: noqa: S608

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any, Final, NamedTuple, Protocol

from dledger.outbox.rows import HOLD_MAX_MS, READY, Failure, Origin, Row, StuckRow

BY_STATE: Final = ("held_until_ms", "topic", "shard_key", "id")
BY_KEY: Final = ("topic", "shard_key", "id")
POSTGRESQL, MYSQL, SQLITE = "postgresql", "mysql", "sqlite"

_MARIADB_COLLATION: Final = "utf8mb4_nopad_bin"
_MYSQL_COLLATION: Final = "utf8mb4_0900_bin"
_IDS_MAX: Final = 500  # in one statement
_KEYS_MAX: Final = 250  # SQLite allows 500 terms in a union
_INDEX_SCANS_ONLY: Final = (
    "SELECT set_config(name, 'off', true) FROM (VALUES ('enable_seqscan'), ('enable_bitmapscan'), "
    "('enable_sort'), ('enable_incremental_sort'), ('jit')) AS settings (name) "
    "WHERE current_setting(name, true) IS NOT NULL"
)
# The server ends a session that is silent for this long while it locks rows.
SILENCE_MAX_S: Final = 10


class Connection(Protocol):
    """A connection to the database of one outbox table.

    Attributes:
        vendor: `POSTGRESQL`, `MYSQL` (also for MariaDB), `SQLITE`, or another name.
        table: The table's quoted name.
        is_nested: Whether the application has a transaction open on the connection.
    """

    vendor: str
    table: str
    is_nested: bool

    def execute(self, sql: str, parameters: Mapping[str, object]) -> Sequence[Sequence[Any]]:
        """Execute a statement with parameters of the form `:name`, and return its rows."""
        ...

    def transaction(self) -> AbstractContextManager[object]:
        """Return a block that is one transaction."""
        ...

    def indexes(self, without: Collection[str] = ()) -> dict[tuple[str, ...], str]:
        """Return the quoted name of each index that is not named in `without`, by its columns."""
        ...


class Layout(NamedTuple):
    """What a table and its server offer.

    Attributes:
        indexes: The names of `BY_STATE` and `BY_KEY`. Empty if the table needs a migration.
        skips_locked: Whether the server has `SKIP LOCKED`.
        invalid: Those of the two indexes that PostgreSQL has not finished building, if both exist.
    """

    indexes: dict[tuple[str, ...], str]
    skips_locked: bool
    invalid: Sequence[str] = ()


class Entry(NamedTuple):
    """A row without its message."""

    id: int
    key: str
    held_until_ms: int


def inspect_table(connection: Connection) -> Layout:
    """Return the layout of the table."""
    invalid = _invalid_indexes(connection) if connection.vendor == POSTGRESQL else []
    found = connection.indexes(without=invalid)
    is_migrated = BY_STATE in found and BY_KEY in found
    skips_locked = connection.vendor == POSTGRESQL
    if connection.vendor == MYSQL:
        is_migrated = is_migrated and has_exact_collation(connection)
        [[text]] = connection.execute("SELECT VERSION()", {})
        version = tuple(map(int, re.findall(r"\d+", text)[:2]))
        skips_locked = version >= ((10, 6) if "MariaDB" in text else (8, 0))
    if is_migrated:
        return Layout(found, skips_locked)
    every = connection.indexes() if invalid else {}
    if BY_STATE not in every or BY_KEY not in every:
        return Layout({}, skips_locked)
    return Layout(
        {}, skips_locked, [every[each] for each in (BY_STATE, BY_KEY) if each not in found]
    )


def _invalid_indexes(connection: Connection) -> list[str]:
    sql = (
        "SELECT relname FROM pg_index JOIN pg_class ON pg_class.oid = indexrelid "
        "WHERE indrelid = to_regclass(:name) AND NOT indisvalid"
    )
    return sorted(row[0] for row in connection.execute(sql, {"name": connection.table}))


def has_exact_collation(connection: Connection) -> bool:
    """Return whether a MySQL table distinguishes all topics and keys."""
    columns = connection.execute(f"SHOW FULL COLUMNS FROM {connection.table}", {})
    collations = {column[2] for column in columns if column[0] in BY_KEY[:2]}
    return collations <= {_MARIADB_COLLATION, _MYSQL_COLLATION}


def exact_collation_sql(table: str, *, is_mariadb: bool) -> str:
    """Return the statement after which MySQL minds case, accents and trailing spaces.

    It also sets the storage engine, because the server's default may lack transactions.
    """
    text = f"CHARACTER SET utf8mb4 COLLATE {_MARIADB_COLLATION if is_mariadb else _MYSQL_COLLATION}"
    return (
        f"ALTER TABLE {table} ENGINE=InnoDB, MODIFY dedup_id VARCHAR(256) {text} NOT NULL, "
        f"MODIFY topic VARCHAR(255) {text} NOT NULL, MODIFY shard_key VARCHAR(255) {text} NULL"
    )


class Queries:
    """The statements, on one connection. Call them inside `reading` or `writing`."""

    def __init__(self, connection: Connection, layout: Layout) -> None:
        self._connection = connection
        self._layout = layout
        self._vendor = connection.vendor
        self._table = connection.table
        self._topic, self._key = self._exact("topic"), self._exact("shard_key")

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Return a block for queries, which take no locks."""
        if self._vendor == POSTGRESQL and self._layout.indexes:
            with self._connection.transaction():
                self._execute(_INDEX_SCANS_ONLY)
                yield
        else:
            yield

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Return a block that is one transaction. Its locks end if the process freezes."""
        with self._mysql_session(), self._connection.transaction():
            if self._vendor == SQLITE:  # it cannot wait for the lock once a transaction has read
                self._execute(f"UPDATE {self._table} SET attempts = 0 WHERE 0")
            elif self._vendor == POSTGRESQL:
                self._execute(_INDEX_SCANS_ONLY)
                if not self._connection.is_nested:
                    setting = "idle_in_transaction_session_timeout"
                    self._execute(f"SET LOCAL {setting} = {1000 * SILENCE_MAX_S:d}")
            yield

    def check_writable(self) -> None:
        """Raise the driver's error if the server is read-only. Call outside a block."""
        if self._vendor in (POSTGRESQL, MYSQL):
            with self._connection.transaction():
                self._execute(f"UPDATE {self._table} SET attempts = 0 WHERE 1 = 0")

    @contextmanager
    def _mysql_session(self) -> Iterator[None]:
        """Set MySQL's session variables for the time of a block.

        The timeout ends a frozen relay's locks. Safe-update mode would refuse the joins by id.
        """
        if self._vendor != MYSQL or self._connection.is_nested:
            yield
            return
        [[usual_s, mode]] = self._execute("SELECT @@session.wait_timeout, @@sql_safe_updates")
        self._execute(f"SET SESSION wait_timeout = {SILENCE_MAX_S:d}, sql_safe_updates = 0")
        try:
            yield
        finally:
            self._execute(f"SET SESSION wait_timeout = {usual_s:d}, sql_safe_updates = {mode:d}")

    # --- ranges of an index ---------------------------------------------------------------------

    def expired(self, now_ms: int, limit: int, skip: int) -> list[int]:
        """Return the rows whose holds have ended or are far ahead, after `skip` of each kind."""
        ended = f"held_until_ms > {READY:d} AND held_until_ms <= {now_ms:d}"
        ahead = f"held_until_ms > {now_ms + HOLD_MAX_MS:d}"
        parts = [
            f"SELECT id FROM {self._indexed(BY_STATE)} WHERE {condition} "
            f"ORDER BY {', '.join(BY_STATE)} {self._limit(limit, skip)}"
            for condition in (ended, ahead)
        ]
        return [row[0] for row in self._execute(_union(parts))]

    def topics(self, state: int, after: str | None, limit: int) -> list[str]:
        """Return the topic of each of the first rows in a state, from the topic after `after`."""
        where = [] if after is None else [f"{self._topic} > {self._exact(':after')}"]
        sql = self._in_state("topic", state, where, [self._topic], limit)
        return [row[0] for row in self._execute(sql, after=after)]

    def unordered(self, topic: str, after: int, until: int | None, limit: int) -> list[int]:
        """Return the ids of a topic's ready rows that have no key, with `after < id <= until`."""
        where = [self._is_topic(), "shard_key IS NULL", f"id > {after:d}"]
        where += [] if until is None else [f"id <= {until:d}"]
        sql = self._in_state("id", READY, where, ["id"], limit)
        return [row[0] for row in self._execute(sql, topic=topic)]

    def keyed(
        self, state: int, topic: str, after: str | None, until: str | None, limit: int
    ) -> list[Entry]:
        """Return a topic's rows in a state, by key and id, with `after < key <= until`."""
        where = [self._is_topic()]
        if after is None:
            where.append(f"{self._key} >= ''")
        else:
            where.append(f"{self._key} > {self._key_value('after', after)}")
        if until is not None:
            where.append(f"{self._key} <= {self._key_value('until', until)}")
        sql = self._in_state(
            f"id, {self._text('shard_key')}", state, where, [self._key, "id"], limit
        )
        found = self._execute(sql, topic=topic, after=after, until=until)
        return [Entry(row_id, self._decode(key), state) for row_id, key in found]

    def fronts(self, topic: str, limits: Mapping[str, int]) -> dict[str, list[Entry]]:
        """Return the oldest rows of some keys, in order. Those of a key come from one query."""
        fronts: dict[str, list[Entry]] = {key: [] for key in limits}
        for keys in _chunks(list(limits), _KEYS_MAX):
            named = {f"k{number}": key for number, key in enumerate(keys)}
            sql = self._fronts_sql(
                {self._key_value(*each): limits[each[1]] for each in named.items()}
            )
            for row_id, text, state in sorted(map(tuple, self._execute(sql, topic=topic, **named))):
                if len(fronts[key := self._decode(text)]) < limits[key]:
                    fronts[key].append(Entry(row_id, key, state))
        return fronts

    def _fronts_sql(self, limits: Mapping[str, int]) -> str:
        """`limits` has the number of rows for each `_key_value`."""
        columns = f"id, {self._text('shard_key')}, held_until_ms"
        if not self._layout.indexes:
            keys = ", ".join(limits)
            return (
                f"SELECT {columns} FROM (SELECT id, shard_key, held_until_ms, "
                f"ROW_NUMBER() OVER (PARTITION BY {self._key} ORDER BY id) AS place "
                f"FROM {self._table} WHERE {self._is_topic()} AND {self._key} IN ({keys})) ranked "
                f"WHERE place <= {max(limits.values()):d}"
            )
        if self._vendor == POSTGRESQL:
            pairs = ", ".join(f"({key}, {limit:d})" for key, limit in limits.items())
            return (
                f"SELECT front.* FROM (VALUES {pairs}) AS wanted (name, most), LATERAL ("
                f"SELECT {columns} FROM {self._table} "
                "WHERE topic IN (:topic, :topic) AND shard_key = wanted.name "  # see `_in_state`
                "ORDER BY topic, id LIMIT wanted.most) AS front"
            )
        return _union(
            f"SELECT {columns} FROM {self._indexed(BY_KEY)} "
            f"WHERE topic = :topic AND shard_key = {key} ORDER BY id {self._limit(limit)}"
            for key, limit in limits.items()
        )

    def _in_state(
        self, columns: str, state: int, where: list[str], order: Sequence[str], limit: int
    ) -> str:
        is_state = f"held_until_ms = {state:d}"
        if self._vendor == POSTGRESQL:
            # PostgreSQL has no hints, but only one index has this order. With `=`, the planner
            # would drop the first column from the order.
            is_state, order = f"held_until_ms IN ({state:d}, {state:d})", BY_STATE
        return (
            f"SELECT {columns} FROM {self._indexed(BY_STATE)} "
            f"WHERE {' AND '.join([is_state, *where])} "
            f"ORDER BY {', '.join(order)} {self._limit(limit)}"
        )

    # --- rows by id -----------------------------------------------------------------------------

    def sizes(self, ids: Collection[int]) -> dict[int, int]:
        """Return the size of each row's message."""
        length = "DATALENGTH" if self._vendor == "mssql" else "LENGTH"
        return dict(self._select(f"id, {length}(message)", ids))

    def rows(self, ids: Collection[int]) -> list[Row]:
        """Return rows with their messages, in order."""
        texts = f"{self._text('dedup_id')}, topic, {self._text('shard_key')}"
        found = map(Row._make, self._select(f"id, {texts}, message, attempts", ids))
        return sorted(
            _with_bytes(row)._replace(
                dedup_id=self._decode(row.dedup_id),
                shard_key=row.shard_key and self._decode(row.shard_key),
            )
            for row in found
        )

    def origins(self, ids: Collection[int]) -> dict[int, Origin]:
        """Return the origin of each row."""
        found = self._select(f"id, topic, {self._text('dedup_id')}", ids)
        return {row_id: Origin(topic, self._decode(text)) for row_id, topic, text in found}

    def keys_of(self, ids: Collection[int]) -> dict[str, set[str]]:
        """Return the keys of some rows, by topic."""
        keys = defaultdict(set)
        for topic, key in self._select(f"topic, {self._text('shard_key')}", ids):
            if key is not None:
                keys[topic].add(self._decode(key))
        return keys

    def lock(self, ids: Collection[int]) -> dict[int, int]:
        """Lock the rows that nobody else has locked, and return their `held_until_ms`."""
        suffix = " FOR UPDATE" if self._vendor in (POSTGRESQL, MYSQL) else ""
        suffix += " SKIP LOCKED" if self._layout.skips_locked else ""
        return dict(self._select("id, held_until_ms", ids, suffix))

    def set_state(self, ids: Collection[int], held_until_ms: int) -> None:
        """Make rows ready, held or blocked."""
        self._update(f"held_until_ms = {held_until_ms:d}", ids)

    def errors(self, ids: Collection[int]) -> dict[int, str]:
        """Lock rows, and return their column `error`."""
        suffix = " FOR UPDATE" if self._vendor in (POSTGRESQL, MYSQL) else ""
        return dict(self._select("id, error", ids, suffix))

    def set_errors(self, errors: Mapping[int, str], held_until_ms: int) -> None:
        """Set the state of rows, and the column `error` of each."""
        alike = defaultdict(list)
        for row_id, error in errors.items():
            alike[error].append(row_id)
        for error, ids in alike.items():
            self._update(f"error = :error, held_until_ms = {held_until_ms:d}", ids, error=error)

    def record(self, failures: Iterable[Failure]) -> None:
        """Count a failed attempt of each row, and hold it until the next."""
        alike = defaultdict(list)
        for failure in failures:
            alike[failure.error, failure.retry_at_ms].append(failure.id)
        changes = "attempts = attempts + 1, error = :error, held_until_ms = :until"
        for (error, until_ms), ids in alike.items():
            text = error.encode("ascii", "backslashreplace").decode()  # fits any character set
            self._update(changes, ids, error=text, until=until_ms)

    def delete(self, ids: Collection[int]) -> None:
        """Delete rows."""
        target = self._table if self._vendor == MYSQL else ""
        for source, where in self._by_id(ids):
            self._execute(f"DELETE {target} FROM {source} {where}")

    # --- for operators --------------------------------------------------------------------------

    def count(self, limit: int) -> int:
        """Return the number of rows, or `limit` if there are more."""
        some = f"SELECT 1 AS one FROM {self._table} {self._limit(limit)}"
        return int(self._execute(f"SELECT COUNT(*) FROM ({some}) counted")[0][0])

    def first_id(self) -> int | None:
        """Return the lowest id, or None if the table is empty."""
        first: int | None = self._execute(f"SELECT MIN(id) FROM {self._table}")[0][0]
        return first

    def stuck(self, topic: str | None, ids: Collection[int], limit: int | None) -> list[StuckRow]:
        """Return the oldest rows that have failed. This scans the table."""
        where = ["attempts > 0"]
        where += [] if topic is None else [self._is_topic()]
        where += [f"id IN ({_listed(ids)})"] if ids else []
        sql = (
            f"SELECT id, topic, {self._text('shard_key')}, attempts, error FROM {self._table} "
            f"WHERE {' AND '.join(where)} ORDER BY id {'' if limit is None else self._limit(limit)}"
        )
        found = map(StuckRow._make, self._execute(sql, topic=topic))
        return [row._replace(key=row.key and self._decode(row.key)) for row in found]

    # --- building blocks ------------------------------------------------------------------------

    def _execute(self, sql: str, **parameters: object) -> Sequence[Any]:
        return self._connection.execute(sql, parameters)

    def _select(self, columns: str, ids: Collection[int], suffix: str = "") -> list[Any]:
        return [
            row
            for source, where in self._by_id(ids)
            for row in self._execute(f"SELECT {columns} FROM {source} {where}{suffix}")
        ]

    def _update(self, changes: str, ids: Collection[int], **parameters: object) -> None:
        for source, where in self._by_id(ids):
            self._execute(f"UPDATE {source} SET {changes} {where}", **parameters)

    def _by_id(self, ids: Collection[int]) -> Iterator[tuple[str, str]]:
        """Yield the table expression and the WHERE clause for each part of some rows."""
        for some in _chunks(sorted(ids), _IDS_MAX):
            if self._vendor != MYSQL:
                yield self._table, f"WHERE id IN ({_listed(some)})"
                continue
            # For IN, MySQL may scan a small table despite a hint, and so wait for the rows of
            # every open transaction. A join in this order looks each row up.
            wanted = " UNION ALL ".join(f"SELECT {row_id:d} AS wanted_id" for row_id in some)
            table = f"{self._table} FORCE INDEX (PRIMARY)"
            yield f"({wanted}) wanted STRAIGHT_JOIN {table} ON id = wanted_id", ""

    def _indexed(self, index: tuple[str, ...]) -> str:
        name = self._layout.indexes.get(index)
        if name is not None and self._vendor == MYSQL:
            return f"{self._table} FORCE INDEX ({name})"
        if name is not None and self._vendor == SQLITE:
            return f"{self._table} INDEXED BY {name}"
        return self._table

    def _exact(self, text: str) -> str:
        """Return an expression that compares text byte by byte, whatever the column's collation."""
        if self._vendor == MYSQL and not self._layout.indexes:
            return f"CAST(CONVERT({text} USING utf8mb4) AS BINARY)"
        return text

    def _key_value(self, name: str, key: str) -> str:
        """Return the expression for a key that is also passed as the parameter `name`."""
        is_literal = self._vendor == MYSQL
        return self._exact(f"_utf8mb4 x'{key.encode().hex()}'" if is_literal else f":{name}")

    def _text(self, column: str) -> str:
        """Return the expression that selects a text column, for `_decode`."""
        if self._vendor == MYSQL:
            return f"HEX(CONVERT({column} USING utf8mb4)) AS {column}_hex"
        return column

    def _decode(self, value: str) -> str:
        return bytes.fromhex(value).decode() if self._vendor == MYSQL else value

    def _is_topic(self) -> str:
        return f"{self._topic} = {self._exact(':topic')}"

    def _limit(self, count: int, skip: int = 0) -> str:
        if self._vendor in (POSTGRESQL, MYSQL, SQLITE):
            return f"LIMIT {count:d} OFFSET {skip:d}"
        return f"OFFSET {skip:d} ROWS FETCH NEXT {count:d} ROWS ONLY"


def _union(parts: Iterable[str]) -> str:
    return " UNION ALL ".join(f"SELECT * FROM ({sql}) p{n}" for n, sql in enumerate(parts))


def _listed(ids: Iterable[int]) -> str:
    return ", ".join(f"{row_id:d}" for row_id in ids)


def _chunks(items: list[Any], size: int) -> Iterator[list[Any]]:
    return (items[at : at + size] for at in range(0, len(items), size))


def _with_bytes(row: Row) -> Row:
    message: object = row.message  # some drivers return a view
    return row._replace(message=bytes(message)) if isinstance(message, memoryview) else row
