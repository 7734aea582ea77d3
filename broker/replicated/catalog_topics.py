"""The catalog's rows about topics. No I/O.

    "topic/", topic, "/", member -> msgpack `Facts`, which only that member changes

Beside the copy, each broker group stores the unreported facts that other members have stated:

    "s", topic, "/", member      -> msgpack `Facts`, as a row in `catalog`
    "t"                          -> msgpack `Trusted`, as a row in `catalog`

A member reports the row of the topic `COMPLETE` after all others. A catalog with a single member
has none of these rows. Retry topics and reserved topics are local, and have none either.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from msgspec import DecodeError, convert
from msgspec.msgpack import Decoder, decode, encode

from broker.replicated.catalog_table import KEY_BYTES_MAX, Rows, key_pages, read_row, read_rows
from dledger.errors import InvalidParameterError
from dledger.topic_facts import Facts, TopicKey
from store.state.feature_tables import CATALOG, RowChanges

FACTS: Final = "topic/"
COMPLETE: Final = ""
EVERY_TOPIC: Final = "/"  # among the changed topics, after the whole copy was replaced
_STATED, _TRUSTED = b"s", b"t"

decode_facts = Decoder(Facts).decode


class Trusted(NamedTuple):
    """The members that a leader has not doubted, its generation and term.

    `leaders_ms` has the times at which the latest leaders began to serve, ending with this one.
    """

    term: tuple[int, int] = (0, 0)
    members: tuple[str, ...] = ()
    leaders_ms: tuple[int, ...] = ()


def reported(rows: Rows, topic: str) -> dict[str, Facts]:
    """Return each member's facts about a topic in the copy."""
    found = read_rows(rows, key_of(topic, ""))
    return {split_key(row.key)[1]: decode_facts(row.value) for row in found if row.value}


def reported_by(rows: Rows, topic: str, member: str) -> Facts | None:
    """Return one member's facts about a topic in the copy."""
    value = read_row(rows, key_of(topic, member)).value
    return decode_facts(value) if value else None


def topic_pages(rows: Rows) -> Iterator[set[str]]:
    """Yield the topics that have rows, in pages that are read on demand."""
    return map(topics_in, key_pages(rows, FACTS))


def read_stated(rows: Rows) -> dict[str, dict[str, Facts]]:
    """Return the stored unreported facts of other members, by member and topic."""
    found: dict[str, dict[str, Facts]] = {}
    for key, value in rows.scan(CATALOG, _STATED):
        topic, _, member = key[len(_STATED) :].decode().partition("/")
        found.setdefault(member, {})[topic] = decode_facts(value)
    return found


def put_stated(rows: RowChanges, member: str, changes: Mapping[str, Facts | None]) -> None:
    """Store or delete a member's unreported facts. Leave out those whose key is too long."""
    for topic, facts in changes.items():
        if len(key := _STATED + f"{topic}/{member}".encode()) > KEY_BYTES_MAX:
            continue
        if facts is None:
            rows.delete(CATALOG, key)
        else:
            rows.put(CATALOG, key, encode(facts))


def read_trusted(rows: Rows) -> Trusted:
    """Return what the latest leader has stored with `put_trusted`."""
    raw = rows.get(CATALOG, _TRUSTED)
    return Trusted() if raw is None else decode(raw, type=Trusted)


def put_trusted(rows: RowChanges, trusted: Trusted) -> None:
    """Store the members that the leader does not doubt."""
    rows.put(CATALOG, _TRUSTED, encode(trusted))


def check_rows(values: Mapping[str, bytes | None]) -> None:
    """Raise `InvalidParameterError` if a row about a topic is unreadable."""
    for key, value in values.items():
        try:
            if key.startswith(FACTS):
                convert(split_key(key)[0], TopicKey)
                if value is not None:
                    decode_facts(value)
        except (DecodeError, ValueError) as error:
            raise InvalidParameterError(f"the row {key[:80]!r} is invalid: {error}") from None


def key_of(topic: str, member: str) -> str:
    """Return the key of a member's facts about a topic."""
    return f"{FACTS}{topic}/{member}"


def split_key(key: str) -> tuple[str, str]:
    """Return the topic and the member of a row of facts."""
    topic, _, member = key.removeprefix(FACTS).partition("/")
    return topic, member


def topics_in(keys: Iterable[str]) -> set[str]:
    """Return the topics whose facts are among some rows."""
    return {split_key(key)[0] for key in keys if key.startswith(FACTS)}
