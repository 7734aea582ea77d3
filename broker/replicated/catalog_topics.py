"""The catalog's rows about topics. No I/O.

    "topic/", topic, "/", member -> msgpack `Facts`, which only that member changes
    "holders/", topic            -> msgpack `Holdings`, which the owner derives from those rows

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
from dledger.catalog import Version
from dledger.errors import InvalidParameterError
from dledger.topic_facts import Facts, TopicKey
from store.state.feature_tables import CATALOG, RowChanges

FACTS: Final = "topic/"
HOLDERS: Final = "holders/"
COMPLETE: Final = ""
EVERY_TOPIC: Final = "/"  # among the changed topics, after the whole copy was replaced
_STATED, _TRUSTED = b"s", b"t"

# By holder: its generation and the topic's ID there. A restore or a new creation changes them.
type Holdings = dict[str, tuple[int, int]]

decode_facts = Decoder(Facts).decode
_decode_holdings = Decoder(dict[str, tuple[int, int]]).decode


class Holders(NamedTuple):
    """The members that have reported a topic, and the version of the last change of `holdings`."""

    holdings: Holdings
    version: Version


class Trusted(NamedTuple):
    """The members that a leader has not doubted, and its generation and term."""

    term: tuple[int, int] = (0, 0)
    members: tuple[str, ...] = ()


def holders_of(rows: Rows, topic: str) -> Holders:
    """Return a topic's holders in the copy. A retired member stays until it is forgotten."""
    row = read_row(rows, HOLDERS + topic)
    return Holders(_decode_holdings(row.value) if row.value else {}, row.version)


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
            if value is not None and key.startswith((FACTS, HOLDERS)):
                (decode_facts if key.startswith(FACTS) else _decode_holdings)(value)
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


def changed_holders(rows: Rows, values: Mapping[str, bytes | None]) -> dict[str, bytes | None]:
    """Return the rows of holders that change with some rows of facts."""
    before = {topic: holders_of(rows, topic).holdings for topic in sorted(topics_in(values))}
    after = {topic: dict(holdings) for topic, holdings in before.items()}
    for key, value in values.items():
        if key.startswith(FACTS):
            (topic, member), facts = split_key(key), decode_facts(value) if value else Facts()
            if facts.topic_id:
                after[topic][member] = facts.generation, facts.topic_id
            else:
                after[topic].pop(member, None)
    return {
        HOLDERS + topic: encode(holdings) if holdings else None
        for topic, holdings in after.items()
        if holdings != before[topic]
    }
