"""The vocabulary of explanations: states, causes and their texts. No I/O."""

from __future__ import annotations

import datetime
import string
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from enum import Enum
from typing import TYPE_CHECKING, Final

from dledger.findings import CATALOG, Advice, Kind

if TYPE_CHECKING:
    from dledger.remoting.bodies.backlogs import Hold


class State(Enum):
    """The severity of an explanation, most urgent first."""

    STUCK = "stuck"  # needs intervention
    UNKNOWN = "unknown"  # there is no evidence
    WAITING = "waiting"  # until a known time
    MOVING = "moving"  # with a consumer
    PASSED = "passed"  # the group went on without acknowledging it
    DONE = "done"


class Cause(Enum):
    """The finding of an explanation. The values are the labels that users see."""

    UNKNOWN = "Unknown"
    NO_LAG = "No lag"
    ACKNOWLEDGED = "Acknowledged"
    FILTERED = "Filtered out"
    BEFORE_START = "Before start"
    RESET = "Skipped by reset"
    SKIPPED = "Skipped"
    ROUTED = "Routed"
    RETRY = "Retry scheduled"
    DEAD_LETTER = "Dead letter"
    REPLAYED = "Replayed"
    IN_FLIGHT = "In flight"
    FAILING = "Failing"
    PAUSED = "Paused"
    QUEUED = "Queued"
    REFUSED = "Refused"
    DISABLED = "Disabled"
    NO_CONSUMER = "No consumer"
    CRASH_LOOP = "Crash loop"
    WITHHELD = "Withheld"
    DELAYED = "Delayed"
    UNCOMMITTED = "Uncommitted"


# The kind of finding for each cause of an unfinished message. A hold brings its own kind.
KINDS: Final[Mapping[Cause, Kind]] = {
    Cause.RETRY: Kind.NOT_DUE,
    Cause.DEAD_LETTER: Kind.DEAD_LETTER,
    Cause.IN_FLIGHT: Kind.IN_FLIGHT,
    Cause.FAILING: Kind.FAILING,
    Cause.PAUSED: Kind.PAUSED,
    Cause.QUEUED: Kind.CONSUMER_LAG,
    Cause.REFUSED: Kind.REFUSED,
    Cause.DISABLED: Kind.DISABLED,
    Cause.NO_CONSUMER: Kind.NO_CONSUMER,
    Cause.CRASH_LOOP: Kind.CRASH_LOOP,
    Cause.DELAYED: Kind.NOT_DUE,
    Cause.UNCOMMITTED: Kind.TRANSACTION,
}
_OF_HOLDS: Final[Mapping[str, Cause]] = {
    Kind.DISABLED: Cause.DISABLED,
    Kind.UNREADABLE: Cause.DISABLED,
    Kind.PAUSED: Cause.PAUSED,
    Kind.DELIVERY_QUOTA: Cause.REFUSED,
    Kind.SUBSCRIPTIONS: Cause.REFUSED,
    Kind.CRASH_LOOP: Cause.CRASH_LOOP,
}


class At(int):
    """A timestamp in ms since the epoch, which the caller formats for display."""


@dataclass(frozen=True)
class Reason:
    """An explanation of the state of a message, or of a queue's next message.

    Attributes:
        state: The severity.
        text: A format string with placeholders for `fields`.
        fields: The values to insert: user-supplied strings, numbers and timestamps (`At`).
        cause: The finding.
        kind: Its kind of finding, or "" if it is finished or unknown.
    """

    state: State
    text: str
    fields: Mapping[str, object] = field(default_factory=dict)
    cause: Cause = Cause.UNKNOWN
    kind: str = ""

    @property
    def advice(self) -> Advice | None:
        """The remedy and the manual page, unless the message is on its way."""
        return CATALOG.get(self.kind) if self.state in (State.STUCK, State.WAITING) else None

    def pieces(self) -> Iterator[tuple[str, object]]:
        """Yield (literal text, following value or None) pairs in order."""
        for words, name, _, _ in string.Formatter().parse(self.text):
            yield words, None if name is None else self.fields[name]

    def to_text(self, moment: Callable[[int], str]) -> str:
        """Return the explanation as plain text, formatting timestamps with `moment`."""
        parts = []
        for words, value in self.pieces():
            parts.append(words)
            if value is not None:
                parts.append(moment(value) if isinstance(value, At) else str(value))
        return "".join(parts)

    def after(self, text: str, **fields: object) -> Reason:
        """Return the explanation with `text` in front. The field names must be new."""
        return replace(self, text=text + self.text, fields={**self.fields, **fields})


def because(cause: Cause, state: State, text: str, **fields: object) -> Reason:
    """Return an explanation that has evidence."""
    return Reason(state, text, fields, cause, KINDS.get(cause, ""))


def of_hold(hold: Hold, *, is_long: bool = False) -> Reason:
    """Return the explanation that a broker gives. `is_long` is whether nothing moved for long."""
    cause = _OF_HOLDS.get(hold.kind, Cause.WITHHELD if hold.is_stuck else Cause.QUEUED)
    state = State.STUCK if hold.is_stuck or is_long or cause is Cause.REFUSED else State.WAITING
    return Reason(state, hold.text.replace("{", "{{").replace("}", "}}"), {}, cause, hold.kind)


def unknown(text: str, **fields: object) -> Reason:
    """Return the explanation that there is no evidence; `text` says why."""
    return Reason(State.UNKNOWN, f"unknown: {text}", fields)


def moment(timestamp_ms: int) -> str:
    """Format a timestamp in the local time zone."""
    at = datetime.datetime.fromtimestamp(timestamp_ms / 1000, datetime.UTC).astimezone()
    return at.isoformat(sep=" ", timespec="seconds")


def plural(count: int, noun: str) -> str:
    """Format a count with a regular noun, such as `1 message` or `1,200 messages`."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def times(count: int) -> str:
    """Format a number of repetitions, such as `twice`."""
    return {1: "once", 2: "twice"}.get(count, f"{count:,} times")
